//! Giving primaries to other members while their present ones work: when, how many at once, and what follows when
//! one gets no consent.
//!
//! A hand-over has two halves. The director writes a record without a primary; the node of the former one, once its
//! core serves no longer, writes the record with the next (`decide::finish_hand_over`).
//!
//! A drain is a key (`/drain/N`), not a running command: placement gives a drained node no place at the head of a list, or
//! none at all, and the director hands its primaries over at once, each by the same consent as any hand-over, also while the
//! PG is degraded. A clean stop is the same in a hurry: `/live/N` says `leaving`, the director replaces the node in every
//! record while its cores still work, and only then do stores close and the lease end.
//!
//! # Invariants
//!
//! - At most `HAND_OVERS` are in progress, and each has a deadline.

use crate::periods::{CONSENT_MS, HAND_OVER_AFTER_MS, HAND_OVER_PAUSE};
use placement::PgRecord;
use reactor::invariant::holds;
use reactor::{Mono, Retry};
use std::collections::BTreeMap;
use wire::{PgId, SliceId};

/// Hand-overs at once: each stops its PG for some milliseconds.
pub const HAND_OVERS: usize = 8;

/// Why a PG should have another primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandoverReason {
    /// Placement prefers another member: there is time.
    Preferred,
    /// An administrator has drained its node: at once.
    Drained,
}

/// A hand-over that waits for its turn.
#[derive(Clone, Copy, Debug)]
struct WantedHandover {
    why: HandoverReason,
    since: Mono,
}

/// The first half is written, or on its way.
#[derive(Clone, Copy, Debug)]
struct PendingHandover {
    deadline: Mono,
    former: SliceId,
}

/// Whether a PG between the halves is to be left alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConsentWait {
    /// The consent may still come.
    Wait,
    /// There is no hand-over, or no more.
    Proceed,
}

#[derive(Debug, Default)]
pub struct HandOvers {
    /// PGs that would like another primary, and since when.
    wanted: BTreeMap<PgId, WantedHandover>,
    in_progress: BTreeMap<PgId, PendingHandover>,
    /// No hand-over begins before then.
    retry: Retry,
    /// The last hand-over has succeeded: several at once may be tried.
    succeeded: bool,
    /// Last arrival or departure of a node.
    quiet_since: Mono,
}

impl HandOvers {
    /// For a director that begins to lead now.
    pub fn new(now: Mono) -> Self {
        Self { retry: Retry::at(now), quiet_since: now, ..Self::default() }
    }

    /// A node has come or gone.
    pub fn on_membership_change(&mut self, now: Mono) {
        self.quiet_since = now;
    }

    /// The PG is gone.
    pub fn forget(&mut self, pg: PgId) {
        self.wanted.remove(&pg);
        self.in_progress.remove(&pg);
    }

    /// The PG's primary is fine as it is.
    pub fn withdraw(&mut self, pg: PgId) {
        self.wanted.remove(&pg);
    }

    /// A record that names a primary has been written.
    pub fn on_primary_named(&mut self, pg: PgId, record: &PgRecord) {
        if let Some(done) = self.in_progress.remove(&pg) {
            self.wanted.remove(&pg);
            if record.primary != Some(done.former) {
                self.succeeded = true;
                self.retry.succeeded();
            }
        }
    }

    /// The PG's record names a primary: a first half that was begun has not been written.
    pub fn abandon(&mut self, pg: PgId) {
        self.in_progress.remove(&pg);
    }

    /// What a PG without a primary waits for. `members_up`: all acting members are there.
    pub fn poll_consent(&mut self, pg: PgId, members_up: bool, now: Mono) -> ConsentWait {
        let Some(in_progress) = self.in_progress.get(&pg) else { return ConsentWait::Proceed };
        if now < in_progress.deadline && members_up {
            return ConsentWait::Wait;
        }

        self.in_progress.remove(&pg);
        if members_up {
            tracing::warn!(%pg, "no consent to a hand-over, its primary stays");
            self.failed(now);
        }
        ConsentWait::Proceed
    }

    fn failed(&mut self, now: Mono) {
        self.succeeded = false;
        // Those that fail together are one trial: what stood in the way of one stood in the way of all.
        if self.retry.is_due(now) {
            self.retry.failed(now, HAND_OVER_PAUSE);
        }
    }

    fn may_begin(&self, WantedHandover { why, since }: WantedHandover, now: Mono) -> bool {
        let at_once = if self.succeeded { HAND_OVERS } else { 1 };
        let ripe = match why {
            HandoverReason::Drained => true,
            HandoverReason::Preferred => {
                now >= since.plus_ms(HAND_OVER_AFTER_MS)
                    && now >= self.quiet_since.plus_ms(HAND_OVER_AFTER_MS)
            }
        };
        ripe && self.in_progress.len() < at_once && self.retry.is_due(now)
    }

    /// The PG would like another primary than this one. Returns whether the first half is to be written now.
    pub fn request(&mut self, pg: PgId, why: HandoverReason, former: SliceId, now: Mono) -> bool {
        let since = self.wanted.get(&pg).map_or(now, |wanted| wanted.since);
        let wanted = WantedHandover { why, since };
        self.wanted.insert(pg, wanted);
        if !self.may_begin(wanted, now) {
            return false;
        }

        self.in_progress.insert(pg, PendingHandover { deadline: now.plus_ms(CONSENT_MS), former });
        holds(self.in_progress.len() <= HAND_OVERS);
        true
    }

    /// The PGs to decide again: those that wait for a consent for too long, and some that may begin.
    pub fn due(&self, now: Mono) -> Vec<PgId> {
        let late =
            self.in_progress.iter().filter(|(_, hand_over)| hand_over.deadline <= now).map(|(pg, _)| *pg);
        let ripe = self.wanted.iter().filter(|(_, wanted)| self.may_begin(**wanted, now));
        let ripe = ripe.map(|(pg, _)| *pg).filter(|pg| !self.in_progress.contains_key(pg));
        late.chain(ripe.take(HAND_OVERS)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::PoolId;

    fn pg(index: u32) -> PgId {
        PgId { pool: PoolId(1), index }
    }

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    /// Wants the PGs' hand-overs; those that are begun.
    fn begun(hand_overs: &mut HandOvers, pgs: std::ops::Range<u32>, now: Mono) -> Vec<u32> {
        pgs.filter(|index| hand_overs.request(pg(*index), HandoverReason::Drained, SliceId(1), now)).collect()
    }

    #[test]
    fn hand_overs_that_fail_together_are_one_trial() {
        let mut hand_overs = HandOvers::new(at(0));
        hand_overs.succeeded = true;
        assert_eq!(begun(&mut hand_overs, 0..9, at(0)).len(), HAND_OVERS);
        for index in 0..8 {
            assert_eq!(hand_overs.poll_consent(pg(index), true, at(CONSENT_MS)), ConsentWait::Proceed);
        }
        let first = HAND_OVER_PAUSE.min_ms;
        assert!(begun(&mut hand_overs, 0..9, at(CONSENT_MS + first - 1)).is_empty());
        let again = CONSENT_MS + first;
        assert_eq!(
            begun(&mut hand_overs, 0..9, at(again)),
            [0],
            "one after the pause, not eight times twice as long"
        );
        assert_eq!(hand_overs.poll_consent(pg(0), true, at(again + CONSENT_MS)), ConsentWait::Proceed);
        assert!(begun(&mut hand_overs, 0..9, at(again + CONSENT_MS + 2 * first - 1)).is_empty());
        assert_eq!(begun(&mut hand_overs, 0..9, at(again + CONSENT_MS + 2 * first)), [0], "twice as long");
    }
}
