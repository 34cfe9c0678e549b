//! Deliberate bugs, for proving that the simulator sees them. Without the feature `planted` none can be switched on.

/// See the module.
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
}

impl Bug {
    /// All of them.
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
    ];
}

impl crate::state::State {
    pub(crate) fn bug(&self, bug: Bug) -> bool {
        cfg!(feature = "planted") && self.terms.bug == Some(bug)
    }
}
