//! What a primary has last reported of its PG, and whether the next report is due.
//!
//! # Invariants
//!
//! - A change of state, flags or epoch never waits. Counts alone are sent at most once in an interval.
//! - While `is_scheduled`, the PG is in the core's round of reports.

use crate::pg_state::{PG_FLAGS, PgFlags, PgState};
use placement::PgWord;
use reactor::Mono;
use wire::Epoch;

/// The part of a report that is urgent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PgCondition {
    pub(crate) state: PgState,
    pub(crate) flags: PgFlags,
    pub(crate) epoch: Epoch,
}

impl PgCondition {
    /// State and flags, as people read them: `active+clean+inconsistent`.
    pub(crate) fn name(&self) -> String {
        let flags = PG_FLAGS.iter().zip(self.flags.set()).filter(|(_, is_set)| *is_set);
        PgWord::join(self.state.words().chain(flags.map(|(flag, _)| *flag)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PgCounts {
    pub(crate) objects: u64,
    pub(crate) bytes: u64,
    pub(crate) missing: u64,
    pub(crate) images_digest: Option<u64>,
}

/// What a turn of reporting has to do.
pub(crate) enum ReportAction {
    Nothing,
    /// Only counts have changed, and their interval has not passed. The PG stays scheduled.
    Wait,
    SendCounts,
    SendCondition,
}

#[derive(Default)]
pub(crate) struct Reports {
    condition: Option<PgCondition>,
    counts: PgCounts,
    sent_at: Mono,
    is_scheduled: bool,
}

impl Reports {
    pub(crate) fn last_counts(&self) -> PgCounts {
        self.counts
    }

    pub(crate) fn counts_due_at(&self, interval_ms: u64) -> Mono {
        self.sent_at.plus_ms(interval_ms)
    }

    #[inline]
    pub(crate) fn is_scheduled(&self) -> bool {
        self.is_scheduled
    }

    pub(crate) fn mark_scheduled(&mut self) {
        self.is_scheduled = true;
    }

    /// Compares the present with the last report. What is to be sent counts as sent.
    pub(crate) fn take_turn(
        &mut self,
        now: Mono,
        interval_ms: u64,
        condition: PgCondition,
        counts: PgCounts,
    ) -> ReportAction {
        let action = if self.condition != Some(condition) {
            ReportAction::SendCondition
        } else if self.counts == counts {
            self.is_scheduled = false;
            return ReportAction::Nothing;
        } else if now < self.counts_due_at(interval_ms) {
            return ReportAction::Wait;
        } else {
            ReportAction::SendCounts
        };

        *self = Self { condition: Some(condition), counts, sent_at: now, is_scheduled: false };
        action
    }
}
