//! What a voter reports about itself.

use wire::NodeId;

/// The messages that were ignored, by reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MetaCounters {
    /// Messages of unknown nodes.
    pub foreign_node: u64,
    /// Messages of other clusters.
    pub foreign_cluster: u64,
    /// Messages that could not be decoded.
    pub malformed: u64,
    /// Messages that decode but that no voter sends.
    pub refused: u64,
    /// Entries not taken because the log had no room; they come again.
    pub throttled: u64,
}

/// A voter's state at a glance, for metrics and `status`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MetaStatus {
    /// The replica can be read and watched.
    pub ready: bool,
    /// Leader known to this voter.
    pub leader: Option<NodeId>,
    /// Raft's term.
    pub term: u64,
    /// The last entry in the log.
    pub last_index: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    /// Last entry covered by the snapshot on disk.
    pub snapshot_index: u64,
    /// The blocks of the ring.
    pub log_blocks: MetaUsage,
    /// The bytes of the durable keys.
    pub key_bytes: MetaUsage,
    /// Requests of this node in progress.
    pub requests: usize,
}

/// What a node is in the group, as far as it knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The region is being read, or cannot be used.
    Unknown,
    /// Its region has failed, and will be opened again: see `MetaNode::fault`.
    Stalled,
    /// It has no state, and waits.
    Waits,
    /// Not a member, or not any more.
    Outside,
    /// It gets the log, and does not vote yet.
    Learner,
    /// It votes.
    Voter,
}

/// How much of a part of the region is in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MetaUsage {
    pub used: u64,
    pub capacity: u64,
}

/// How a voter's disk keeps up with the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskPace {
    /// Nothing waits for it.
    Idle,
    /// It is not known to be much slower than those of the majority.
    Writing,
    /// It has long lacked entries that the others have committed.
    Lagging,
}
