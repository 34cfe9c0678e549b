//! Cache leases and write-back: the real leader, and the real `Cache` and `ChangeLog` of several mounts.
//!
//! `world` is one seed with its faults, and `mount` drives a cache as a FUSE mount does. `programs` draws requests. `history` judges
//! each answer and each cache by a `tree`, to which it applies the changes in the order in which the leader has made them.

mod history;
mod mount;
mod programs;
mod tree;
mod world;

pub use world::World;

use files_protocol::{Handle, Inode};

/// A handle as a mount makes it, for any generation.
fn handle_of(inode: Inode) -> Handle {
    Handle { inode, generation: 0, ..Handle::root(Default::default()) }
}
