//! Deliberate bugs, with which the simulator proves that its checkers see what they claim to see. Without the feature `planted`
//! none can be chosen.

/// One deliberate bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// A write whose connection ended before its answer is reported as done instead of being sent again.
    WriteNotRetriedReportedOk,
    /// Overlapping operations are sent at once instead of one after the other.
    OverlapOrderIgnored,
    /// What was in flight on a queue pair that broke is taken for not done, and asked for again: the device said that it
    /// failed. Only RDMA ends connections so.
    FlushedTakenForFailed,
    /// Read replies are delivered without comparing them with their checksums.
    ReadCrcIgnored,
    /// A restarted service continues under the hold number of its former self, whose writes therefore still land.
    RestartKeepsHold,
    /// A read is put together from shards that answer with different versions.
    ShardVersionsIgnored,
    /// A part that has been sent once goes to a worker, which knows nothing of that try.
    RetryOffloaded,
    /// A worker's reads vouch for everybody's changes instead of the owner's.
    WorkerVouchesForAll,
    /// A worker writes under the hold number that the next holder will get.
    WorkerTakesNextHold,
    /// No node hears of stalled requests.
    StallsNotReported,
    /// A change is simply sent again, also where others may have written since and the nodes have forgotten it.
    RepeatedWithoutInquiry,
}

impl Bug {
    /// Every bug of this room, with its name.
    pub const ALL: [(Bug, &'static str); 11] = [
        (Bug::WriteNotRetriedReportedOk, "write-not-retried-reported-ok"),
        (Bug::OverlapOrderIgnored, "overlap-order-ignored"),
        (Bug::FlushedTakenForFailed, "flushed-taken-for-failed"),
        (Bug::ReadCrcIgnored, "stale-read-crc-ignored"),
        (Bug::RestartKeepsHold, "restart-keeps-hold"),
        (Bug::ShardVersionsIgnored, "shard-versions-ignored"),
        (Bug::RetryOffloaded, "threads-retry-offloaded"),
        (Bug::WorkerVouchesForAll, "threads-worker-vouches-for-all"),
        (Bug::WorkerTakesNextHold, "threads-worker-takes-next-hold"),
        (Bug::StallsNotReported, "stalls-not-reported"),
        (Bug::RepeatedWithoutInquiry, "repeated-without-inquiry"),
    ];
}

/// How a connection ends whose queue pair broke.
pub(crate) const FLUSHED: reactor::CloseReason = reactor::CloseReason::Broken(5);
