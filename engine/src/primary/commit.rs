//! The end of changes: counting confirmations, answering, and letting go what waited.

use super::{Context, Primary};
use crate::msg::ToControl;
use crate::op::{Exclusive, HOLD, LOCAL, Op, OpKind};
use crate::planted::Bug;
use crate::slab::Key;
use reactor::invariant::OrBug;
use wire::frame::{FLAG_BACKGROUND, FLAG_FULL};
use wire::{Header, Status};

impl Primary {
    /// The own store has made a change durable.
    pub(super) fn stored(&mut self, cx: &mut Context, key: Key) {
        let Some(obj) = cx.shared.ops.get(key).or_bug().map(|op| op.obj) else { return };
        self.bits_done(cx, key, LOCAL);
        self.repair_after_local(cx, obj);
    }

    /// A member's answer to a change.
    pub(super) fn sub_reply(&mut self, cx: &mut Context, key: Key, header: &Header) {
        let Some(op) = cx.shared.ops.get(key).filter(|op| op.is_in_flight()) else { return };
        let (object, obj, replaces) = (op.object(), op.obj, op.replaces());
        // The answer to what has been undone since.
        if self.is_coded() && header.version != op.version {
            return;
        }
        let Some(index) = self.member_index(header.slice) else { return };
        match header.status {
            Status::Ok => {
                let is_full = header.flags & FLAG_FULL != 0;
                cx.shared.just_full.note(header.slice, is_full, || cx.env.now());
                let whole = replaces || cx.bug(Bug::AcceptOutOfOrderSubwrite);
                if whole
                    && let Some(member) = self.members.get_mut(index)
                    && member.missing.remove(&object).is_some()
                {
                    // It took the object, or its deletion, whatever it had: there is nothing left to recover.
                    self.teach_members(cx);
                    self.check_in_sync(cx);
                }
                self.bits_done(cx, key, 1 << index);
                if self.is_coded() {
                    self.repair_after_local(cx, obj);
                }
            }
            // Unless it shows a newer epoch, the change is sent again when the member has activated this one.
            Status::StaleEpoch => self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary | Status::NotFound => self.reactivate(cx, index),
            Status::ShuttingDown => {}
            Status::NoSpace => {
                // Others have applied it, so it stays in flight (readers wait) until a new epoch has
                // taken the full member out of the in-sync set, or it is undone. The client hears the reason now.
                self.answer_change(cx, key, Status::NoSpace);
                if !self.undo_later(cx, key, index) {
                    self.desync(cx, index, false);
                }
            }
            Status::OutOfSync => self.desync(cx, index, false),
            status => {
                tracing::warn!(%object, slice = %header.slice, %status, "member failed a change");
                self.desync(cx, index, true);
            }
        }
    }

    /// A member cannot follow: the control core is asked for an epoch without it.
    pub(super) fn desync(&mut self, cx: &mut Context, index: usize, failed: bool) {
        let epoch = self.epoch;
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        if member.desynced.is_some_and(|before| before || !failed) {
            return;
        }
        member.desynced = Some(failed);
        let slice = member.slice;
        tracing::warn!(pg = %self.id, %slice, failed, "member is out of sync");
        cx.shared.metrics.out_of_sync.add(1);
        cx.tell(ToControl::OutOfSync { pg: self.id, epoch, slice, failed });
    }

    /// Some copies of a change are durable. With the last of them the change ends.
    pub(super) fn bits_done(&mut self, cx: &mut Context, key: Key, bits: u32) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        if op.pending & bits == 0 {
            return;
        }
        op.pending &= !bits;
        let pending = op.pending;
        if pending == 0 {
            self.finish(cx, key);
        } else if cx.bug(Bug::AckBeforeAllMembers) && pending & HOLD == 0 {
            cx.answer(key, Status::Ok, None);
        } else if cx.bug(Bug::StableWithEnough)
            && self.count(cx, !pending) as usize >= cx.update.pool.scheme().needed()
        {
            self.commit_or_undo(cx, key);
        }
    }

    /// Every copy has the change.
    pub(super) fn finish(&mut self, cx: &mut Context, key: Key) {
        if self.is_coded() && !self.commit_or_undo(cx, key) {
            return;
        }
        // The copies are there, but a primary whose lease is over no longer speaks for them.
        let status = if cx.lease_holds() { Status::Ok } else { Status::Unknown };
        self.answer_change(cx, key, status);
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let (kind, object, mask, obj_key) = (op.kind, op.object(), op.mask, op.obj);
        self.take_out(cx, key);
        self.note_repaired(cx, object, mask);
        match kind {
            OpKind::Delete => self.want_purge(cx),
            OpKind::Purge => cx.shared.metrics.purged.add(1),
            OpKind::Decide => {
                self.want_divergences(cx);
                self.want_recovery(cx);
                self.want_purge(cx);
            }
            _ => {}
        }
        if kind.is_own() {
            self.end_own(cx, kind);
            self.set_exclusive(cx, obj_key, Exclusive::Free);
        }
        self.repair_after_local(cx, obj_key);
        self.check_after_change(cx, obj_key);
        self.progress(cx, obj_key);
    }

    /// Takes a change out of its object's queue of changes in flight.
    pub(super) fn take_out(&mut self, cx: &mut Context, key: Key) {
        let Some(&Op { obj, next, .. }) = cx.shared.ops.get(key).or_bug() else { return };
        if self.is_coded() {
            self.end_joined(cx, key);
        }
        self.ops.discard(&mut cx.shared.ops, key);
        if let Some(obj) = cx.shared.objs.get_mut(obj) {
            obj.inflight.unlink(&mut cx.shared.ops, key, next);
            obj.inflight_mask = obj.inflight.iter(&cx.shared.ops).fold(0, |mask, (_, op)| mask | op.mask);
        }
    }

    /// Whoever waits for an object that cannot be had now goes on where nothing hinders, and else hears `status`.
    pub(super) fn turn_away(&mut self, cx: &mut Context, obj_key: Key, status: Status) {
        while let Some(at) =
            cx.shared.objs.get_mut(obj_key).and_then(|obj| obj.waiting.pop(&mut cx.shared.ops))
        {
            let tried_first = cx.shared.objs.get(obj_key).is_some_and(|obj| !obj.inflight.is_empty());
            let Some(op) = cx.shared.ops.get(at).or_bug() else { continue };
            // Nobody waits for it: its client has sent it again, or given it up.
            let abandoned = op.client.is_none() && op.kind != OpKind::Purge;
            if !abandoned && self.may_start(cx, at, obj_key, true) {
                self.launch(cx, at, obj_key);
                continue;
            }
            // Who takes an image asks each PG for an object's blocks. Of a damaged one, any may be written.
            let asks = op.kind == OpKind::Read
                && op.header.is_block_query()
                && op.header.flags & FLAG_BACKGROUND == 0;
            if asks && self.is_damaged(op.object()) {
                if let Some(op) = cx.shared.ops.get_mut(at) {
                    op.header = op.header.with_written_blocks(u32::MAX);
                }
                self.answer_read(cx, at, Status::Ok, None);
                continue;
            }
            // Only who wants to write is told that there is no space: the others are helped by the next record.
            // What was done before waits for the first try to end, which may still succeed.
            let hears = op.kind == OpKind::Write && !(op.done_before && tried_first);
            let is_told = status != Status::NoSpace || hears;
            self.fail(cx, at, if is_told { status } else { Status::NotActive });
        }
    }

    /// Starts what waits on an object, in order, as far as it may.
    pub(super) fn progress(&mut self, cx: &mut Context, obj_key: Key) {
        while let Some(obj) = cx.shared.objs.get(obj_key) {
            let head = obj.waiting.head;
            let Some(op) = cx.shared.ops.get(head) else { break };
            let abandoned = op.client.is_none() && op.kind != OpKind::Purge;
            if !abandoned && !self.may_start(cx, head, obj_key, true) {
                self.start_repair(cx, obj_key, false);
                break;
            }
            if let Some(obj) = cx.shared.objs.get_mut(obj_key) {
                obj.waiting.pop(&mut cx.shared.ops);
            }
            if abandoned {
                self.ops.discard(&mut cx.shared.ops, head);
            } else {
                self.launch(cx, head, obj_key);
            }
        }
        self.drop_idle(cx, obj_key);
    }
}
