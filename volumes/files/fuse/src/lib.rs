//! `files_fuse`: a file system, mounted on this host.
//!
//! A caller claims a [`MountPoint`], connects a [`Mount`], serves it, and disconnects it.
//!
//! `kernel` reads requests on a thread of its own, and posts them to the gateway's thread (`dispatch`). There each becomes a task
//! of the state machine in `files_gateway::mount`, which makes all decisions. Its `env` reaches the kernel through `notify` and `callers`.
//! `background` runs a mount in a process of its own, and `watchdog` replaces that when it dies, with its `submounts`.

mod background;
mod callers;
mod convert;
mod dispatch;
mod env;
mod error;
mod kernel;
mod mount;
mod mount_point;
mod notify;
mod reply;
mod submounts;
mod syscalls;
mod watchdog;

pub use background::{LOG, detach, is_detached};
pub use error::Error;
pub use files_gateway::ClientConfig;
pub use mount::{Caching, LEADER_TIMEOUT, Mount, MountOptions, split_source};
pub use mount_point::{MountFlags, MountPoint, UnmountMode, find_mount, remount, unmount};
pub use watchdog::{is_watchdog, watch};
