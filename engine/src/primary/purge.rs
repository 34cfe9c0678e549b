//! Purging tombstones: where nothing is, there is no version to compare. So a tombstone stays until nobody can come back,
//! in sync, without it: until every wanted copy has had it for `TOMBSTONES_S`. A disk that goes back by more than that is
//! known for an older copy of itself (`control::claims`).
//!
//! An object made again begins to count at one. So tombstones are purged only under a later epoch than their own: what comes
//! behind them has the higher version, and wins over one that a disk brings back.
//!
//! A new epoch pauses the PG for a moment and ends its scrub. Discards leave tombstones all the time, so one is asked for only
//! between scrubs, and only when the tombstones are many or have waited for long.

use super::order::QueuePlace;
use super::state::purging::NextTombstone;
use super::{PgContext, Primary};
use crate::config::ERASE_COST_BYTES;
use crate::msg::{PgUpdate, ToControl};
use crate::op::{Op, OpKind};
use crate::planted::Bug;
use engine_store::SliceStore;
use placement::absentee::AbsenteeUpdate;
use wire::{FrameKind, Header, ObjectId, SliceId, Status};

impl Primary {
    /// Whether every member that placement wants acts, is in sync and lacks nothing.
    pub(super) fn is_whole(&self, update: &PgUpdate) -> bool {
        self.peering.is_active()
            && update.record.is_whole(update.pool.copies)
            && self.members.iter().all(|member| member.is_up() && member.is_complete())
    }

    fn may_purge(&self, cx: &PgContext) -> bool {
        self.has_retained_tombstones(cx) && Self::absentee_relying_on_tombstones(cx).is_none()
    }

    /// Whether every copy has had the tombstones of earlier epochs for long enough.
    fn has_retained_tombstones(&self, cx: &PgContext) -> bool {
        let mut has_waited = self.purging.has_retained_for(cx.shared.config.tombstones_s);
        if cx.planted.has(Bug::PurgeAtOnce) {
            has_waited = true;
        }

        if cx.planted.has(Bug::PurgeBehindBackfill)
            && self.members.iter().any(|member| member.backfill.is_some())
        {
            return true;
        }

        has_waited && self.is_whole(cx.update)
    }

    fn is_of_earlier_epoch(&self, cx: &PgContext, store: &SliceStore, object: ObjectId) -> bool {
        let epoch = store.lookup(object).version().unwrap_or_default().epoch;
        epoch < self.epoch || cx.planted.has(Bug::PurgeAtOnce)
    }

    /// Runs once per tick. Asks for a new epoch when only the tombstones of this one are left, and they are worth it.
    pub(super) fn age_tombstones(&mut self, cx: &mut PgContext) {
        if !self.is_whole(cx.update) {
            return self.purging.restart_retention();
        }
        self.purging.count_whole_tick();

        // A copy that was replaced in its absence may never return, so tombstones do not wait for it.
        if let Some(slice) = Self::absentee_relying_on_tombstones(cx)
            && self.has_retained_tombstones(cx)
            && self.local_group(cx).is_some_and(|group| !group.tombstones.is_empty())
        {
            return self.update_absentee(cx, slice, AbsenteeUpdate::Purging);
        }

        let is_idle = cx.shared.rounds.purges == 0 && self.scrubs.is_empty();
        let retention_s = cx.shared.config.tombstones_s;
        if is_idle
            && self.local_group(cx).is_some_and(|group| self.purging.needs_new_epoch(group, retention_s))
        {
            cx.send_control(ToControl::Renew {
                pg: self.id,
                epoch: self.epoch,
                slice: self.slice,
                above: self.epoch,
            });
        }
    }

    /// Joins the round of purging if the PG has tombstones, and may purge.
    pub(super) fn schedule_purge(&mut self, cx: &mut PgContext) {
        let is_exhausted = self.purging.is_exhausted() && !cx.planted.has(Bug::PurgeAtOnce);
        if self.purging.is_scheduled() || is_exhausted || !self.may_purge(cx) {
            return;
        }

        if self.local_group(cx).is_some_and(|group| !group.tombstones.is_empty()) {
            self.purging.mark_scheduled();
            cx.shared.rounds.purging.push_back(self.key);
        }
    }

    /// Starts one purge, if one of the next tombstones is due. After the last one or a failure, the next tick continues.
    pub(super) fn on_purge_turn(&mut self, cx: &mut PgContext) {
        self.purging.begin_turn();
        if !cx.lease_holds() || !self.may_purge(cx) {
            return;
        }

        let Some(store) = cx.store_ref() else { return };
        let Some(group) = self.local_group(cx) else { return };
        let candidates = self.purging.candidates(group);
        let mut earlier = candidates
            .iter()
            .copied()
            .filter(|object| self.is_of_earlier_epoch(cx, store, *object))
            .peekable();
        let has_earlier = earlier.peek().is_some();
        let first_due = earlier.find(|object| self.entry(cx, *object).is_none());
        if has_earlier {
            self.purging.note_earlier_epoch();
        }

        let goes_on = match self.purging.advance(&candidates, first_due) {
            NextTombstone::Due(object) => self.start_purge(cx, object),
            NextTombstone::NotYetFound => true,
            NextTombstone::End => false,
        };
        if goes_on {
            self.schedule_purge(cx);
        }
    }

    /// Returns whether the purge is in flight.
    fn start_purge(&mut self, cx: &mut PgContext, object: ObjectId) -> bool {
        let Some(entry_key) = self.ensure_entry(cx, object) else { return false };
        let header = Header { pg: self.id, object, ..Header::new(FrameKind::SubPurge, 0) };
        let op = Op::own(OpKind::Purge, self.key, entry_key, header, cx.now());
        let key = self.ops.insert(&mut cx.shared.ops, op);
        cx.shared.rounds.purges += 1;

        if self.may_start(cx, key, entry_key, QueuePlace::Front) {
            self.start_op(cx, key, entry_key);
        } else {
            self.conclude(cx, key, Status::Busy);
        }

        self.drop_if_idle(cx, entry_key);
        cx.shared.ops.get(key).is_some()
    }

    /// Starts the deletion of an orphan or an empty object, if this slice is its primary and nothing else is in flight on it.
    /// Asks for another turn if the store is busy.
    pub(super) fn delete_orphan(&mut self, cx: &mut PgContext, slice: SliceId, object: ObjectId) {
        if slice != self.slice || self.entry(cx, object).is_some() || !cx.lease_holds() {
            return;
        }

        let Some(entry_key) = self.ensure_entry(cx, object) else { return };
        let header = Header { pg: self.id, object, ..Header::new(FrameKind::Delete, 0) };
        let op = Op::own(OpKind::Delete, self.key, entry_key, header, cx.now());
        let key = self.ops.insert(&mut cx.shared.ops, op);

        if self.may_start(cx, key, entry_key, QueuePlace::Front) {
            self.start_op(cx, key, entry_key);
            if cx.shared.ops.get(key).is_some() {
                cx.shared.rounds.deleting.push(key);
                cx.shared.share.spend(cx.env.now(), ERASE_COST_BYTES);
            } else {
                cx.outcome.again = cx.store_ref().is_some_and(|store| store.state().is_ok());
            }
        } else {
            self.ops.discard(&mut cx.shared.ops, key);
        }
        self.drop_if_idle(cx, entry_key);
    }
}
