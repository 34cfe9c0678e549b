//! A mount, as a state machine. It names no clock, thread or socket: FUSE and the simulator both drive it, through `env`.
//!
//! Each of the kernel's requests is a task (`request`, `listing`, `data`, `lock`, `permissions`) of the mount's one `client`, which has
//! the lease, and in its `state` the open files and locks. `inodes` records what the kernel caches, and `coherence` and `shrinkage` keep
//! that up to date.
//!
//! Under `leases` the client answers from its cache, gives the kernel `timeouts`, and makes `opens` by itself. With `write_back` it
//! also keeps data in `buffers`. `eviction` fences what was open, and `lost_changes` stops the `dependents` of what was lost.

mod buffered_attrs;
mod buffers;
mod client;
mod coherence;
mod data;
mod dependents;
mod env;
mod errno;
mod eviction;
mod executables;
mod inodes;
mod interrupt;
mod leases;
mod listing;
mod lock;
mod lost_changes;
mod opens;
mod overlay;
mod permissions;
mod planted;
mod request;
mod shrinkage;
mod state;
mod timeouts;
mod warnings;
mod write_back;

pub use client::{MountClient, kernel_credentials};
pub use data::{IoPath, WriteRequest};
pub use dependents::ProcessGroup;
pub use env::{AccessMode, FileHandle, MountEnv, Notification, NotificationGuard, OpenFlags, RunnableThread};
pub use errno::{Errno, KernelResult, errno};
pub use interrupt::{Interrupt, abort_on};
pub use listing::DirEntry;
pub use lock::LockRequest;
pub use planted::Bug;
pub use request::{Lookup, Opened, OpenedEntry, RequestContext, TimedAttr};
pub use state::OwnerId;
