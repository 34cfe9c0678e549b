//! When a PG may purge tombstones, and which come next. `primary::purge` has the rules.
//!
//! # Invariants
//!
//! - `whole_ticks` counts only an unbroken time under one epoch, in which no member has restarted.
//! - In that time, no tombstone of an earlier epoch appears. So after a pass that has met none, no further pass is made.
//! - While `is_scheduled`, the PG is in the core's round of purging.

use engine_store::Group;
use std::ops::Bound;
use wire::ObjectId;

/// The tombstones that are examined in one turn.
const TOMBSTONES_PER_TURN: usize = 16;
/// Tombstones are many when a PG has at most this many objects for each.
const OBJECTS_PER_TOMBSTONE: u64 = 8;
/// Fewer tombstones get their new epoch after this many retention periods, which is an hour by default.
const RETENTIONS_FOR_FEW: u32 = 24;

/// The result of one turn's search.
pub(crate) enum NextTombstone {
    Due(ObjectId),
    /// None of those examined is due, and more may follow.
    NotYetFound,
    /// All have been examined. The next search begins with the first.
    End,
}

#[derive(Default)]
pub(crate) struct Purging {
    /// For how long every wanted copy has been present and complete. A tick is a second.
    whole_ticks: u32,
    /// The tombstone that was examined last.
    cursor: Option<ObjectId>,
    /// This pass has met a tombstone of an earlier epoch.
    has_met_earlier: bool,
    /// A whole pass has met none.
    is_exhausted: bool,
    is_scheduled: bool,
}

impl Purging {
    pub(crate) fn count_whole_tick(&mut self) {
        self.whole_ticks = self.whole_ticks.saturating_add(1);
    }

    pub(crate) fn restart_retention(&mut self) {
        *self = Self { is_scheduled: self.is_scheduled, ..Self::default() };
    }

    pub(crate) fn has_retained_for(&self, seconds: u32) -> bool {
        self.whole_ticks > seconds
    }

    /// Whether a pass has ended, and the tombstones that it had to leave are worth a new epoch.
    pub(crate) fn needs_new_epoch(&self, group: &Group, retention_s: u32) -> bool {
        let tombstones = group.tombstones.len() as u64;
        let has_passed = self.has_retained_for(retention_s.saturating_add(1)) && !self.is_scheduled;
        let are_many = tombstones * OBJECTS_PER_TOMBSTONE >= group.objects;
        let are_old = self.has_retained_for(retention_s.saturating_mul(RETENTIONS_FOR_FEW));

        has_passed && tombstones > 0 && (are_many || are_old)
    }

    /// The tombstones for the next turn.
    pub(crate) fn candidates(&self, group: &Group) -> Vec<ObjectId> {
        let start = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        group.tombstones.range((start, Bound::Unbounded)).take(TOMBSTONES_PER_TURN).copied().collect()
    }

    pub(crate) fn note_earlier_epoch(&mut self) {
        self.has_met_earlier = true;
    }

    /// Whether only tombstones of this epoch are left.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Moves on to the first of the candidates that is due, or past all of them.
    pub(crate) fn advance(&mut self, candidates: &[ObjectId], first_due: Option<ObjectId>) -> NextTombstone {
        if let Some(object) = first_due {
            self.cursor = Some(object);
            NextTombstone::Due(object)
        } else if candidates.len() == TOMBSTONES_PER_TURN {
            self.cursor = candidates.last().copied();
            NextTombstone::NotYetFound
        } else {
            self.cursor = None;
            self.is_exhausted = !std::mem::take(&mut self.has_met_earlier);
            NextTombstone::End
        }
    }

    pub(crate) fn is_scheduled(&self) -> bool {
        self.is_scheduled
    }

    pub(crate) fn mark_scheduled(&mut self) {
        self.is_scheduled = true;
    }

    pub(crate) fn begin_turn(&mut self) {
        self.is_scheduled = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pass of two turns that purges nothing. Returns whether it was the last.
    fn pass(purging: &mut Purging, meets_earlier: bool) -> bool {
        if meets_earlier {
            purging.note_earlier_epoch();
        }
        purging.advance(&[ObjectId::default(); TOMBSTONES_PER_TURN], None);
        assert!(!purging.is_exhausted());

        purging.advance(&[], None);
        purging.is_exhausted()
    }

    #[test]
    fn tombstones_of_this_epoch_are_walked_once_and_not_at_every_tick() {
        let mut purging = Purging::default();
        assert!(!pass(&mut purging, true), "one that was busy is tried again");
        assert!(pass(&mut purging, false));

        purging.restart_retention();
        assert!(!purging.is_exhausted());
    }
}
