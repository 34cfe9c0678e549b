//! `files_fuse`: a file system, mounted on this host.
//!
//! A caller claims a [`MountPoint`], connects a [`Mount`], serves it, and disconnects it.
//!
//! `kernel` reads requests on a thread of its own, and posts them to the gateway's thread (`dispatch`). There each becomes a task
//! (`request`, `data`, `lock`, `permissions`) of the mount's one `client`, which has the lease, the open files and the locks. `inodes` records what
//! the kernel caches, and `coherence` keeps that up to date through `notify`. `background` runs a mount in a process of its own.
//!
//! Under `leases` the client answers from its cache, gives the kernel `timeouts`, and makes `opens` by itself. With `write_back` it
//! also keeps data in `buffers`.

mod background;
mod buffered_attrs;
mod buffers;
mod client;
mod coherence;
mod convert;
mod data;
mod dispatch;
mod error;
mod inodes;
mod interrupt;
mod kernel;
mod leases;
mod listing;
mod lock;
mod mount;
mod mount_point;
mod notify;
mod opens;
mod overlay;
mod permissions;
mod reply;
mod request;
mod timeouts;
mod write_back;

pub use background::{LOG, detach, is_detached};
pub use error::Error;
pub use files_gateway::ClientConfig;
pub use mount::{Caching, LEADER_TIMEOUT, Mount, MountOptions, split_source};
pub use mount_point::{MountPoint, UnmountMode, find_mount, unmount};
