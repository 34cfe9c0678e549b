//! Deliberate bugs, for proving that the simulator sees them. Without the feature `planted` none can be switched on.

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
}

impl Bug {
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

impl crate::state::State {
    pub(crate) fn has_bug(&self, bug: Bug) -> bool {
        cfg!(feature = "planted") && self.bug == Some(bug)
    }
}
