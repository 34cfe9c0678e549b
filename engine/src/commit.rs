//! The end of changes: counting confirmations, answering, and letting go what waited.

use crate::core::DataCore;
use crate::msg::CoreMsg;
use crate::op::{HOLD, LOCAL, Op, OpKind, Stage};
use crate::pg::Link;
use crate::planted::Bug;
use crate::reach::SLICE_FAILED;
use crate::slab::Key;
use reactor::Env;
use store::StoreError;
use wire::{Header, Status};

impl DataCore {
    /// The own store has made a change durable, or failed to.
    pub(crate) fn local_done(&mut self, env: &mut dyn Env, key: Key, result: Result<(), StoreError>) {
        let Some(op) = self.ops.get(key) else { return };
        let (pg, stage, object, obj, at) = (op.pg, op.stage, op.header.object, op.obj, op.at);
        if let Some(slice) = self.slices.get(at) {
            slice.metrics.change_latency.record(env.now().since(op.arrived));
        }
        if stage == Stage::Orphan {
            self.ops.remove(key);
            return self.count_inflight(env, pg, at, false);
        }
        match result {
            Ok(()) => {
                self.bits_done(env, key, LOCAL);
                self.count_inflight(env, pg, at, false);
                self.repair_after_local(env, obj);
            }
            // The store stops with its first failed write; the slice is being given up (`slice_failed`),
            // and what became of this change is for the next primary to say.
            Err(error) => {
                tracing::error!(%object, %error, "own store could not keep a change");
                if let Some(op) = self.ops.get_mut(key) {
                    op.pending &= !LOCAL;
                }
                self.count_inflight(env, pg, at, false);
                self.give_away(env, pg, SLICE_FAILED);
            }
        }
    }

    /// A member's answer to a change.
    pub(crate) fn sub_reply(&mut self, env: &mut dyn Env, key: Key, header: &Header) {
        let Some(op) = self.ops.get(key) else { return };
        if op.stage != Stage::Started || op.kind == OpKind::Read {
            return;
        }
        let (pg, object, replaces) = (op.pg, op.object(), op.replaces());
        let Some(primary) = self.primary_mut(pg) else { return };
        let epoch = primary.epoch;
        let Some(index) = primary.member_index(header.slice) else { return };
        match header.status {
            Status::Ok => {
                let whole = replaces || self.bug(Bug::AcceptOutOfOrderSubwrite);
                let Some(primary) = self.primary_mut(pg) else { return };
                if whole
                    && let Some(member) = primary.members.get_mut(index)
                    && member.missing.remove(&object).is_some()
                {
                    // It took the object, or its deletion, whatever it had: there is nothing left to recover.
                    self.teach_members(env, pg);
                    self.check_in_sync(pg);
                }
                self.bits_done(env, key, 1 << index);
            }
            Status::StaleEpoch if header.epoch > epoch => self.supersede(pg, header.epoch),
            // Sent under an epoch before this one; sent again when the member has activated this one.
            Status::StaleEpoch => {}
            Status::NotActive | Status::NotPrimary | Status::NotFound => {
                // It restarted, or its core has not heard of us: activate, then send again.
                if let Some(member) = primary.members.get_mut(index)
                    && member.link == Link::Up
                {
                    member.link = Link::Down;
                    self.send_activate(env, pg, index);
                }
            }
            Status::ShuttingDown => {}
            Status::NoSpace => {
                // Others have applied it, so it stays in flight (readers wait) until a new epoch has
                // taken the full member out of the in-sync set. The client hears the reason now.
                self.answer(env, key, Status::NoSpace, None);
                self.desync(pg, index, false);
            }
            Status::OutOfSync => self.desync(pg, index, false),
            status => {
                tracing::warn!(%object, slice = %header.slice, %status, "member failed a change");
                self.desync(pg, index, true);
            }
        }
    }

    /// A member cannot follow: the control core is asked for an epoch without it.
    pub(crate) fn desync(&mut self, pg: Key, index: usize, failed: bool) {
        let Some(entry) = self.pgs.get_mut(pg) else { return };
        let id = entry.id;
        let Some(primary) = entry.primary.as_deref_mut() else { return };
        let epoch = primary.epoch;
        let Some(member) = primary.members.get_mut(index) else { return };
        if member.desynced.is_some_and(|before| before || !failed) {
            return;
        }
        member.desynced = Some(failed);
        let slice = member.slice;
        tracing::warn!(pg = %id, %slice, failed, "member is out of sync");
        self.metrics.out_of_sync.add(1);
        self.tell(CoreMsg::OutOfSync { pg: id, epoch, slice, failed });
    }

    /// Some copies of a change are durable. With the last of them the change ends.
    pub(crate) fn bits_done(&mut self, env: &mut dyn Env, key: Key, bits: u32) {
        let Some(op) = self.ops.get_mut(key) else { return };
        if op.pending & bits == 0 {
            return;
        }
        op.pending &= !bits;
        let pending = op.pending;
        if pending == 0 {
            self.finish(env, key);
        } else if self.bug(Bug::AckBeforeAllMembers) && pending & HOLD == 0 {
            self.answer(env, key, Status::Ok, None);
        }
    }

    /// Every copy has the change.
    fn finish(&mut self, env: &mut dyn Env, key: Key) {
        // The copies are there, but a primary whose lease is over no longer speaks for them.
        let status = if self.lease_holds(env) { Status::Ok } else { Status::Unknown };
        self.answer(env, key, status, None);
        let Some(op) = self.take_out(key) else { return };
        self.mend_damage(op.pg, op.object(), op.mask);
        match op.kind {
            OpKind::Delete => self.want_purge(op.pg),
            OpKind::Purge => self.metrics.purged.add(1),
            OpKind::Decide => {
                self.want_contests(op.pg);
                self.want_recovery(op.pg);
                self.want_purge(op.pg);
            }
            _ => {}
        }
        self.end_own(op.kind);
        let obj_key = op.obj;
        if let Some(obj) = self.objs.get_mut(obj_key)
            && op.kind.is_own()
        {
            obj.exclusive = crate::op::Exclusive::Free;
        }
        self.repair_after_local(env, obj_key);
        self.check_after_change(env, obj_key);
        self.progress(env, obj_key);
    }

    /// Takes a change out of its object's queue of changes in flight.
    pub(crate) fn take_out(&mut self, key: Key) -> Option<Op> {
        // Its successor is still in `op.next`.
        let op = self.ops.remove(key)?;
        if let Some(obj) = self.objs.get_mut(op.obj) {
            obj.inflight.unlink(&mut self.ops, key, op.next);
            obj.inflight_mask = obj.inflight.iter(&self.ops).fold(0, |mask, (_, op)| mask | op.mask);
        }
        Some(op)
    }

    /// Whoever waits for an object that cannot be had now goes on where nothing hinders, and else hears `status`.
    pub(crate) fn turn_away(&mut self, env: &mut dyn Env, obj_key: Key, status: Status) {
        while let Some(at) = self.objs.get_mut(obj_key).and_then(|obj| obj.waiting.pop(&mut self.ops)) {
            let tried_first = self.objs.get(obj_key).is_some_and(|obj| !obj.inflight.is_empty());
            let Some(op) = self.ops.get(at) else { continue };
            // Nobody waits for it: its client has sent it again, or given it up.
            let abandoned = op.client.is_none() && op.kind != OpKind::Purge;
            if !abandoned && self.may_start(at, obj_key, true) {
                self.launch(env, at, obj_key);
                continue;
            }
            // Only who wants to write is told that there is no space: the others are helped by the next record.
            // What was done before waits for the first try to end, which may still succeed.
            let hears = op.kind == OpKind::Write && !(op.done_before && tried_first);
            let is_told = status != Status::NoSpace || hears;
            self.fail(env, at, if is_told { status } else { Status::NotActive });
        }
    }

    /// Starts what waits on an object, in order, as far as it may.
    pub(crate) fn progress(&mut self, env: &mut dyn Env, obj_key: Key) {
        while let Some(obj) = self.objs.get(obj_key) {
            let head = obj.waiting.head;
            let Some(op) = self.ops.get(head) else { break };
            let abandoned = op.client.is_none() && op.kind != OpKind::Purge;
            if !abandoned && !self.may_start(head, obj_key, true) {
                self.repair_for_waiting(env, obj_key);
                break;
            }
            if let Some(obj) = self.objs.get_mut(obj_key) {
                obj.waiting.pop(&mut self.ops);
            }
            if abandoned {
                self.ops.remove(head);
            } else {
                self.launch(env, head, obj_key);
            }
        }
        self.drop_idle(obj_key);
    }
}
