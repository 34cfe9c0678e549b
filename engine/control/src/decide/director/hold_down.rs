//! Live members that a primary has dropped stay out for a while: taken back at once, they would be dropped
//! again at once, and each time stops the PG's I/O. They are members whose store has failed. The network is the arbiter's
//! business, and a member that a route omits is not held down.
//!
//! A member that is dropped again soon after it was taken back stays out for twice as long. What one primary held against it does
//! not bind the next. Where nobody serves there is nothing to stop, and the pause stays short.

use crate::periods::HOLD_DOWN;
use placement::PgRecord;
use reactor::{Mono, Probation};
use std::collections::{BTreeMap, BTreeSet};
use wire::{PgId, SliceId};

#[derive(Clone, Copy, Debug)]
struct HoldDown {
    /// The earlier end that counts while nobody serves the PG.
    until_unserved: Mono,
    probation: Probation,
    /// The primary that has dropped the member. `None` if it stepped back itself, which counts for every primary.
    by: Option<SliceId>,
}

impl HoldDown {
    /// Whether the member stays out of a PG with this record.
    fn binds(&self, record: Option<&PgRecord>, now: Mono) -> bool {
        let Some(record) = record else { return self.probation.is_in_force(now) };

        let is_primary_replaced = match record.primary {
            Some(primary) => Some(primary) != self.by,
            None => record.primary_session.is_none(),
        };
        if self.by.is_some() && is_primary_replaced {
            return false;
        }

        let end = if record.primary.is_some() { self.probation.end() } else { self.until_unserved };
        now < end
    }
}

#[derive(Debug, Default)]
pub struct HoldDowns {
    holds: BTreeMap<(PgId, SliceId), HoldDown>,
    /// When something about a hold changes.
    deadlines: BTreeSet<(Mono, PgId, SliceId)>,
}

impl HoldDowns {
    /// A live member has left the acting set of a PG whose primary was `primary`.
    pub fn on_dropped(&mut self, pg: PgId, slice: SliceId, primary: Option<SliceId>, now: Mono) {
        let by = primary.filter(|primary| *primary != slice);
        let before = self.holds.get(&(pg, slice));
        if before.is_some_and(|hold| hold.by == by && hold.probation.is_in_force(now)) {
            return; // left out because it is held
        }

        let mut probation = before.map(|hold| hold.probation).unwrap_or_default();
        probation.begin(now, HOLD_DOWN);
        let hold = HoldDown { until_unserved: now.plus_ms(HOLD_DOWN.term.min_ms), probation, by };
        self.holds.insert((pg, slice), hold);
        self.deadlines.insert((hold.until_unserved, pg, slice));
    }

    /// Members that are not to be taken back into a PG with this record yet.
    pub fn of(&self, pg: PgId, record: Option<&PgRecord>, now: Mono) -> BTreeSet<SliceId> {
        let holds = self.holds.range((pg, SliceId(0))..=(pg, SliceId(u64::MAX)));
        let bound = holds.filter(|(_, hold)| hold.binds(record, now)).map(|((_, slice), _)| *slice);

        // A member that was taken back because nobody served without it stays: the PG would stop and start without end.
        let serving = record.filter(|record| record.primary.is_some());
        bound.filter(|slice| serving.is_none_or(|record| !record.acting.contains(slice))).collect()
    }

    /// The PGs to decide again: a hold of theirs is over, or would be if nobody served.
    pub fn due(&mut self, now: Mono) -> BTreeSet<PgId> {
        let mut pgs = BTreeSet::new();
        while let Some(&(at, pg, slice)) = self.deadlines.first().filter(|(at, ..)| *at <= now) {
            self.deadlines.remove(&(at, pg, slice));
            let Some(hold) = self.holds.get(&(pg, slice)) else { continue };
            let forgiven_at = HOLD_DOWN.forgiven_at(hold.probation.end());
            let next = if now < hold.until_unserved {
                hold.until_unserved
            } else if hold.probation.is_in_force(now) {
                hold.probation.end()
            } else {
                forgiven_at
            };

            pgs.insert(pg);
            if now < forgiven_at {
                self.deadlines.insert((next, pg, slice));
            } else {
                self.holds.remove(&(pg, slice));
            }
        }
        pgs
    }

    /// What these slices were held for is over: their process is another one.
    pub fn release(&mut self, is_released: impl Fn(SliceId) -> bool) {
        self.holds.retain(|(_, slice), _| !is_released(*slice));
    }

    /// The PG is gone.
    pub fn forget(&mut self, pg: PgId) {
        let holds = self.holds.range((pg, SliceId(0))..=(pg, SliceId(u64::MAX)));
        let gone: Vec<(PgId, SliceId)> = holds.map(|(key, _)| *key).collect();
        for key in gone {
            self.holds.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::PoolId;

    #[test]
    fn nobody_is_held_out_of_what_it_serves() {
        let (pg, slice, now) = (PgId { pool: PoolId(1), index: 0 }, SliceId(3), Mono(0));
        let mut holds = HoldDowns::default();
        holds.on_dropped(pg, slice, None, now);
        let again = now.plus_ms(HOLD_DOWN.term.min_ms + 1);
        holds.on_dropped(pg, slice, None, again);
        // The second time it stays out for longer where somebody serves, as long as the first time where nobody does.
        let later = again.plus_ms(HOLD_DOWN.term.min_ms + 1);
        let record = |primary: Option<u64>| PgRecord {
            primary: primary.map(SliceId),
            acting: Vec::from_iter(primary.map(SliceId)),
            ..PgRecord::default()
        };
        assert_eq!(holds.of(pg, Some(&record(Some(4))), later), [slice].into());
        assert_eq!(holds.of(pg, Some(&record(None)), later), [].into());
        assert_eq!(
            holds.of(pg, Some(&record(Some(3))), later),
            [].into(),
            "taken back, it is not dropped again"
        );
    }
}
