//! Former members are searched for lost blocks.
//!
//! When lost blocks go on record, the PG's record keeps the members that have left it (`PgRecord::former`). Each acts again as soon as
//! it is up, wherever placement wants the copies, and the primary repairs all lost objects with it. Only then is it called in sync,
//! which ends its place in that list.
//!
//! *Limit:* after a failover only the objects on record are known, `LOST_LISTED_MAX` for each PG.

use super::{PgContext, Primary};
use wire::{ObjectId, SliceId};

/// The searches that one core makes at a time.
const SEARCHES_MAX: usize = 16;

impl Primary {
    /// Whether a former member acts.
    pub(super) fn has_former(&self, cx: &PgContext) -> bool {
        self.members.iter().any(|member| cx.update.record.former.contains(&member.slice))
    }

    /// Whether a slice that has had the PG's data does not act.
    pub(super) fn misses_former(cx: &PgContext) -> bool {
        let record = &cx.update.record;
        record.lapsed.iter().chain(&record.former).any(|slice| !record.acting.contains(slice))
    }

    /// Looks for all lost objects again, if a former member is among the new ones.
    pub(super) fn start_former_search(&mut self, cx: &mut PgContext) {
        if self.has_former(cx) {
            self.damage.start_search();
            self.continue_former_search(cx);
        } else {
            self.damage.cancel_search();
        }
    }

    /// Starts further repairs. An object counts as unsearched until one of them has come to its end.
    pub(super) fn continue_former_search(&mut self, cx: &mut PgContext) {
        let room = SEARCHES_MAX.saturating_sub(cx.work.fetches.len());
        let due: Vec<ObjectId> = self.damage.unsearched().iter().copied().take(room).collect();

        for object in due {
            if let Some(entry_key) = self.ensure_entry(cx, object) {
                self.start_repair(cx, entry_key);
                self.drop_if_idle(cx, entry_key);
            }
        }
    }

    /// Whether calling this member in sync could make the record forget a slice that may have a lost block.
    pub(super) fn would_forget_former(&self, cx: &PgContext, slice: SliceId) -> bool {
        let is_unsearched = cx.update.record.former.contains(&slice) && !self.damage.unsearched().is_empty();
        is_unsearched || (Self::misses_former(cx) && !self.damage.is_recorded_in(&cx.update.lost))
    }
}
