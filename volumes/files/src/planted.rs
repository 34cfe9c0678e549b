//! Deliberate bugs, for proving that the simulator sees them. `reactor::Planted` switches them on.

use volume::DriverBug;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// Changes are answered before they are durable.
    ReplyBeforeCommit,
    /// A write counts before its data is durable.
    CommitBeforeData,
    /// Garbage is discarded before its row is durable.
    DiscardBeforeCommit,
    /// A leader answers after its lease has ended.
    AnswerWithoutLease,
    /// A new leader does not know the stored replies.
    ForgetReplies,
    /// Data is written before its reservation is durable.
    WriteBeforeReservation,
    /// A truncation does not wait for writes in flight.
    TruncateBesideWrites,
    /// A new leader leaves the times of overwritten files as it finds them.
    ForgetHotFiles,
    /// A request does not wait for the leases that it has recalled.
    AnswerBeforeReturn,
    /// A silent holder is ignored while it still trusts its cache.
    ExpireHolderEarly,
    /// A holder that returns no lease is renewed for ever.
    RenewPastRecall,
    /// A new leader does not wait for the last one's holders.
    ForgetHolders,
    /// Leases are granted beyond their bound.
    UnboundedLeases,
    /// Other gateways see volatile changes before their commit.
    ShareVolatileChanges,
    /// `Op::Sync` does nothing.
    SyncWithoutCommit,
    /// A replay gets a new time and inode number.
    ReplayAsNew,
    /// The buffer of a mount that comes back lands on what another host has written since.
    FlushOverLaterChange,
    /// A mount's replays continue after one was refused.
    ReplayPastRefusal,
    /// An evicted client can still change files.
    ServeEvictedClient,
    /// Mounts may buffer whether or not there is space.
    GrantMissingSpace,
    /// A snapshot waits neither for buffers nor for volatile changes.
    SnapshotWithoutRecall,
    /// A removed file is destroyed while a mount that may have it open is away.
    ForgetLapsedOpens,
    /// An evicted client's direct writes still land.
    AdoptForEvictedClient,
    /// The unstable writes of an NFS server that comes back land on what another host has written since.
    UnstableOverLaterChange,
    /// A mount that has missed one grace period counts as timely in the next.
    ReplayInLaterGrace,
}

impl Bug {
    /// The bugs that can be noticed without cache leases.
    pub const ALL: [Self; 8] = [
        Self::ReplyBeforeCommit,
        Self::CommitBeforeData,
        Self::DiscardBeforeCommit,
        Self::AnswerWithoutLease,
        Self::ForgetReplies,
        Self::WriteBeforeReservation,
        Self::TruncateBesideWrites,
        Self::ForgetHotFiles,
    ];
}

impl From<DriverBug> for Bug {
    fn from(bug: DriverBug) -> Self {
        match bug {
            DriverBug::AnswerWithoutLease => Self::AnswerWithoutLease,
            DriverBug::DiscardBeforeCommit => Self::DiscardBeforeCommit,
            DriverBug::ForgetReplies => Self::ForgetReplies,
        }
    }
}
