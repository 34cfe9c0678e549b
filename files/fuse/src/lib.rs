//! `files_fuse`: a file system, mounted on this host.
//!
//! `kernel` reads requests on a thread of its own, and posts them to the gateway's thread (`serving`). There each is a task
//! (`request`, `data`) of the mount's one `client`, which has the lease, the open files and the locks. `inodes` records what the
//! kernel caches, and `coherence` keeps that up to date through `notify`. `place` is about the directory, and `background` about a
//! mount in a process of its own.

mod background;
mod client;
mod coherence;
mod convert;
mod data;
mod inodes;
mod kernel;
mod notify;
mod overlay;
mod place;
mod request;
mod serving;
mod signal;

pub use background::detach;
pub use place::unmount;
pub use serving::{Settings, mount};
