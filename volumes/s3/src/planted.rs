//! Deliberate bugs, for proving that the simulator sees them. `reactor::Planted` switches them on.

use volume::DriverBug;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// Changes are answered before they are durable.
    ReplyBeforeCommit,
    /// A leader answers after its lease has ended.
    AnswerWithoutLease,
    /// A new leader does not know the stored replies.
    ForgetReplies,
    /// Data counts although its reservation has ended.
    AdoptUnreserved,
    /// A reader is never told that its data has been freed.
    AlwaysIntact,
    /// Garbage is discarded before its row is durable.
    DiscardBeforeCommit,
    /// Aborting a complete upload frees its parts.
    AbortAfterComplete,
    /// Lifecycle deletes locked versions.
    ExpireLocked,
    /// Completing an upload ignores its condition.
    CompleteUnconditionally,
    /// A copy is not counted among the owners of its data.
    CopyUncounted,
}

impl Bug {
    pub const ALL: &[Self] = &[
        Self::ReplyBeforeCommit,
        Self::AnswerWithoutLease,
        Self::ForgetReplies,
        Self::AdoptUnreserved,
        Self::AlwaysIntact,
        Self::DiscardBeforeCommit,
        Self::AbortAfterComplete,
        Self::ExpireLocked,
        Self::CompleteUnconditionally,
        Self::CopyUncounted,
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
