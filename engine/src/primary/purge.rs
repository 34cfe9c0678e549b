//! Purging tombstones: where nothing is, there is no version to compare. So a tombstone stays until nobody can come back,
//! in sync, without it: until every wanted copy has had it for `TOMBSTONES_S`. A disk that goes back by more than that is
//! known for an older copy of itself (`control::claims`).
//!
//! An object made again begins to count at one. So tombstones are purged only under a later epoch than their own: what comes
//! behind them has the higher version, and wins over one that a disk brings back.
//!
//! A new epoch pauses the PG for a moment and ends its scrub. Discards leave tombstones all the time, so one is asked for only
//! between scrubs, and only when the tombstones are many or have waited for long.

use super::{Context, Link, Phase, Primary};
use crate::config::ERASE_COST_BYTES;
use crate::msg::{PgUpdate, ToControl};
use crate::op::{Op, OpKind};
use crate::planted::Bug;
use engine_store::Group;
use std::ops::Bound;
use wire::{FrameKind, Header, ObjectId, SliceId};

/// Tombstones looked at in one turn of a PG: those of objects in use are passed over.
const LOOK_AT: usize = 16;
/// Tombstones are many when a PG has at most this many objects for each.
const OBJECTS_PER_TOMBSTONE: u64 = 8;
/// Fewer get their new epoch after this many times `TOMBSTONES_S`: an hour.
const FEW_WAIT_TIMES: u32 = 24;

impl Primary {
    /// Whether every member that placement wants acts, is in sync and lacks nothing.
    pub(super) fn is_whole(&self, update: &PgUpdate) -> bool {
        self.phase == Phase::Active
            && update.record.is_whole(update.pool.copies)
            && self.members.iter().all(|member| member.link == Link::Up && member.is_complete())
    }

    /// Whether every copy of a PG has had its tombstones for long enough.
    fn may_purge(&self, cx: &Context) -> bool {
        self.is_whole(cx.update)
            && (self.whole_ticks > cx.shared.config.tombstones_s || cx.bug(Bug::PurgeAtOnce))
    }

    /// Counts for how long a PG has been whole under its epoch, once per tick. What is left when all older tombstones are
    /// purged waits for another epoch.
    pub(super) fn count_whole(&mut self, cx: &mut Context) {
        let (whole, idle, after) =
            (self.is_whole(cx.update), cx.shared.rounds.purges == 0, cx.shared.config.tombstones_s);
        self.whole_ticks = if whole { self.whole_ticks.saturating_add(1) } else { 0 };
        let looked_through = self.whole_ticks > after.saturating_add(1) && !self.in_purging && idle;
        let (pg, epoch, slice) = (self.id, self.epoch, self.slice);
        let waited = self.whole_ticks > after.saturating_mul(FEW_WAIT_TIMES);
        let is_worth_it = |group: &Group| match group.tombstones.len() as u64 {
            0 => false,
            tombstones => waited || tombstones * OBJECTS_PER_TOMBSTONE >= group.objects,
        };
        if looked_through && self.scrubs.is_empty() && self.held(cx).is_some_and(is_worth_it) {
            cx.tell(ToControl::Renew { pg, epoch, slice, above: epoch });
        }
    }

    /// Puts a PG in the round of purging if it has something to purge and may.
    pub(super) fn want_purge(&mut self, cx: &mut Context) {
        let waiting = !self.in_purging && self.held(cx).is_some_and(|group| !group.tombstones.is_empty());
        if waiting && self.may_purge(cx) {
            self.in_purging = true;
            cx.shared.rounds.purging.push_back(self.key);
        }
    }

    /// Starts one purge, if there is one among the next tombstones; false when all have been looked at.
    fn purge_one(&mut self, cx: &mut Context) -> bool {
        let (Some(store), Some(group)) = (cx.store_ref(), self.held(cx)) else { return false };
        let from = self.purge_next.map_or(Bound::Unbounded, Bound::Excluded);
        let next = group.tombstones.range((from, Bound::Unbounded)).take(LOOK_AT);
        let looked_at: Vec<ObjectId> = next.copied().collect();
        let is_due = |object: &&ObjectId| {
            let version = store.lookup(**object).version().unwrap_or_default();
            let earlier = version.epoch < self.epoch || cx.bug(Bug::PurgeAtOnce);
            earlier && self.find(cx, **object).is_none()
        };
        let found = looked_at.iter().find(is_due).copied();
        let last = looked_at.last().copied().filter(|_| looked_at.len() == LOOK_AT);
        let next = found.or(last);
        self.purge_next = next;
        let Some(object) = found else { return next.is_some() };
        let Some(obj) = self.make(cx, object) else { return false };
        let mut header = Header::new(FrameKind::SubPurge, 0);
        header.pg = self.id;
        header.object = object;
        let op = Op::own(OpKind::Purge, self.key, obj, header, cx.now());
        let op = self.ops.insert(&mut cx.shared.ops, op);
        cx.shared.rounds.purges += 1;
        if self.may_start(cx, op, obj, true) {
            self.launch(cx, op, obj);
        } else {
            self.fail(cx, op, wire::Status::Busy);
        }
        let started = cx.shared.objs.get(obj).is_some_and(|obj| !obj.is_idle());
        self.drop_idle(cx, obj);
        started
    }

    pub(super) fn purge_turn(&mut self, cx: &mut Context) {
        self.in_purging = false;
        if cx.lease_holds() && self.may_purge(cx) && self.purge_one(cx) {
            self.want_purge(cx);
        }
    }

    /// Starts the deletion of an orphan or an empty object, if this slice is its primary and nothing else is in flight on it.
    /// Asks for another turn if the store is busy.
    pub(super) fn delete_orphan(&mut self, cx: &mut Context, slice: SliceId, object: ObjectId) {
        if slice != self.slice || self.find(cx, object).is_some() || !cx.lease_holds() {
            return;
        }
        let Some(obj) = self.make(cx, object) else { return };
        let mut header = Header::new(FrameKind::Delete, 0);
        (header.pg, header.object) = (self.id, object);
        let op = Op::own(OpKind::Delete, self.key, obj, header, cx.now());
        let op = self.ops.insert(&mut cx.shared.ops, op);
        if self.may_start(cx, op, obj, true) {
            self.launch(cx, op, obj);
            let serves = cx.store_ref().is_some_and(|store| store.state().is_ok());
            cx.outcome.again = serves && cx.shared.ops.get(op).is_none();
        } else {
            self.ops.discard(&mut cx.shared.ops, op);
        }
        if cx.shared.ops.get(op).is_some() {
            cx.shared.rounds.deleting.push(op);
            cx.shared.share.spend(cx.env.now(), ERASE_COST_BYTES);
        }
        self.drop_idle(cx, obj);
    }
}
