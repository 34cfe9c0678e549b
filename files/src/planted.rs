//! Deliberate bugs, for proving that the simulator sees them. Without the feature `planted` none can be switched on.

/// See the module.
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
}

impl Bug {
    /// All of them.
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

impl crate::state::State {
    pub(crate) fn bug(&self, bug: Bug) -> bool {
        cfg!(feature = "planted") && self.bug == Some(bug)
    }
}
