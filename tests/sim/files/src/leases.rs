//! Cache leases and write-back: the real leader, and the real state machines of several mounts.
//!
//! `world` is one seed with its faults. Each `host` gives its mount an `env` with a `clock` and `direct` writes. Two kinds of work
//! run side by side:
//!
//! - `programs` draws single requests. `history` judges each answer and each cache by a `tree`, to which it applies the changes in the
//!   order in which the leader has made them.
//! - `applications` make system calls through models of the `kernel` with its `name_cache` and `page_cache`, or act as a `delegate`
//!   of NFS. They are judged only by the `promises` that those calls have made.

mod applications;
mod bugs;
mod clock;
mod delegate;
mod direct;
mod env;
mod history;
mod host;
mod kernel;
mod name_cache;
mod page_cache;
mod programs;
mod promises;
mod tree;
mod world;

pub use world::World;

use files_protocol::{Handle, Inode};

/// The first host caches nothing, and reads everything in the end.
const HOSTS: usize = 7;
/// This host stands for an NFS server. It caches only under delegations, and opens no file as a mount.
const NFS_HOST: usize = HOSTS - 1;

/// A handle as a mount makes it, for any generation.
fn handle_of(inode: Inode) -> Handle {
    Handle { inode, generation: 0, ..Handle::root(Default::default()) }
}
