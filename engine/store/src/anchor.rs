//! The anchor: how far the log is known to have come, in a place that does not depend on the log.
//!
//! A chain of commits cannot say that it is cut short. So a slice that has changed names its last durable commit in a superblock
//! copy, once a second (`super_writer`). No mutation waits for that write. The copies take turns, and differ in nothing else, so either
//! may be torn.

/// The last durable commit that has records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Anchor {
    /// Its number; 0 if there is none after the checkpoint.
    pub commit: u64,
    /// Its block.
    pub block: u64,
    /// The block of its successor.
    pub next: u64,
}
