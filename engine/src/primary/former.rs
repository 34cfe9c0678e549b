//! Former members are searched for lost blocks.
//!
//! When lost blocks go on record, the PG's record keeps the members that have left it (`PgRecord::former`). Each acts again as soon as
//! it is up, wherever placement wants the copies, and the primary repairs all lost objects with it. Only then is it called in sync,
//! which ends its place in that list.
//!
//! *Limit:* after a failover only the objects on record are known, `LOST_LISTED_MAX` for each PG.

use super::{Context, Primary};
use wire::{ObjectId, SliceId};

/// Searches that one core makes at a time.
const SEARCHES_MAX: usize = 16;

impl Primary {
    /// Whether a former member acts.
    pub(super) fn has_former(&self, cx: &Context) -> bool {
        self.members.iter().any(|member| cx.update.record.former.contains(&member.slice))
    }

    /// Whether a slice that has had the PG's data does not act.
    pub(super) fn misses_former(cx: &Context) -> bool {
        let record = &cx.update.record;
        record.lapsed.iter().chain(&record.former).any(|slice| !record.acting.contains(slice))
    }

    /// The members are new: with a former one among them, all lost objects are looked for again.
    pub(super) fn search_former(&mut self, cx: &mut Context) {
        self.damage.unsought.clear();
        if self.has_former(cx) {
            self.damage.unsought = self.damage.lost_objects().collect();
            self.continue_search(cx);
        }
    }

    /// Begins further repairs. An object stays on the list until one of them has come to its end.
    pub(super) fn continue_search(&mut self, cx: &mut Context) {
        let room = SEARCHES_MAX.saturating_sub(cx.work.fetches.len());
        let due: Vec<ObjectId> = self.damage.unsought.iter().copied().take(room).collect();
        for object in due {
            if let Some(obj) = self.make(cx, object) {
                self.repair(cx, obj);
                self.drop_idle(cx, obj);
            }
        }
    }

    /// Whether calling this member in sync could make the record forget a slice that may have a lost block.
    pub(super) fn would_forget_former(&self, cx: &Context, slice: SliceId) -> bool {
        let is_unsearched = cx.update.record.former.contains(&slice) && !self.damage.unsought.is_empty();
        is_unsearched || Self::misses_former(cx) && !self.damage.is_recorded_in(&cx.update.lost)
    }
}
