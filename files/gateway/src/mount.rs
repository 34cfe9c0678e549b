//! A mount, as a state machine. It names no clock, thread or socket: FUSE and the simulator both drive it, through `env`.
//!
//! Each of the kernel's requests is a task (`request`, `listing`, `data`, `lock`, `permissions`) of the mount's one `client`, which has
//! the lease, the open files and the locks. `inodes` records what the kernel caches, and `coherence` keeps that up to date.
//!
//! Under `leases` the client answers from its cache, gives the kernel `timeouts`, and makes `opens` by itself. With `write_back` it
//! also keeps data in `buffers`.

mod buffered_attrs;
mod buffers;
mod client;
mod coherence;
mod data;
mod env;
mod errno;
mod inodes;
mod interrupt;
mod leases;
mod listing;
mod lock;
mod opens;
mod overlay;
mod permissions;
mod request;
mod timeouts;
mod write_back;

pub use client::{MountClient, OwnerId, kernel_credentials};
pub use data::{IoPath, WriteRequest};
pub use env::{AccessMode, FileHandle, MountEnv, Notification, NotificationGuard, OpenFlags};
pub use errno::{Errno, KernelResult, errno};
pub use interrupt::{Interrupt, abort_on};
pub use listing::DirEntry;
pub use lock::LockRequest;
pub use request::{Lookup, Opened, OpenedEntry, RequestContext, TimedAttr};
