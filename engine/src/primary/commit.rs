//! The end of a change: its copies confirm it, its client is answered, and whatever waited for it continues.

use super::state::members::Desync;
use super::{PgContext, Primary};
use crate::member_set::MemberSet;
use crate::op::{Op, OpKind};
use crate::planted::Bug;
use crate::slab::Key;
use reactor::invariant::OrBug;
use wire::frame::FLAG_FULL;
use wire::{Header, ObjectId, Status};

impl Primary {
    /// The local store has made a change durable.
    pub(super) fn on_stored(&mut self, cx: &mut PgContext, key: Key) {
        let Some(entry_key) = cx.shared.ops.get(key).or_bug().map(|op| op.entry) else { return };
        self.confirm(cx, key, MemberSet::LOCAL);
        self.poll_draining_job(cx, entry_key);
    }

    pub(super) fn on_change_reply(&mut self, cx: &mut PgContext, key: Key, header: &Header) {
        // A reply is late if its change has ended or has been undone, or if its sender has left.
        let Some(op) = cx.shared.ops.get(key).filter(|op| op.is_in_flight()) else { return };
        if self.is_coded() && header.version != op.version {
            return;
        }
        let Some(index) = self.members.index_of(header.slice) else { return };

        let object = op.object();
        let entry_key = op.entry;
        if header.status != Status::Ok {
            return self.on_change_refused(cx, key, object, index, header);
        }

        let mut replaces = op.replaces();
        if cx.planted.has(Bug::AcceptOutOfOrderSubwrite) {
            replaces = true;
        }

        let is_full = header.flags & FLAG_FULL != 0;
        cx.shared.just_full.note(header.slice, is_full, || cx.env.now());

        // A change that replaces the object leaves nothing to recover.
        if replaces
            && let Some(member) = self.members.get_mut(index)
            && member.missing.remove(&object).is_some()
        {
            self.send_dedup_logs(cx);
            self.publish_in_sync(cx);
        }

        self.confirm(cx, key, MemberSet::of(index));
        if self.is_coded() {
            self.poll_draining_job(cx, entry_key);
        }
    }

    #[cold]
    fn on_change_refused(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        object: ObjectId,
        index: usize,
        header: &Header,
    ) {
        match header.status {
            // Unless the member shows a newer epoch, the change is sent again once it has promised this one.
            Status::StaleEpoch => self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary | Status::NotFound => self.reactivate(cx, index),
            // A record without the member follows.
            Status::ShuttingDown => {}
            Status::NoSpace => {
                // Others have applied the change, so it stays in flight and readers wait, until it is undone or a new epoch has
                // taken the full member out of the in-sync set. Only the client is answered now.
                self.answer_change(cx, key, Status::NoSpace);
                if !self.undo_later(cx, key, index) {
                    self.desync(cx, index, Desync::Behind);
                }
            }
            Status::OutOfSync => self.desync(cx, index, Desync::Behind),
            status => {
                tracing::warn!(%object, slice = %header.slice, %status, "member failed a change");
                self.desync(cx, index, Desync::Failed);
            }
        }
    }

    /// Ends a change's wait for these copies. The change is finished with the last one.
    pub(super) fn confirm(&mut self, cx: &mut PgContext, key: Key, copies: MemberSet) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        // A change that was sent again may be confirmed twice.
        if !op.pending.intersects(copies) {
            return;
        }

        op.pending -= copies;
        let pending = op.pending;
        if pending.is_empty() {
            return self.finish_change(cx, key);
        }

        if cx.planted.any() {
            self.finish_early_if_planted(cx, key, pending);
        }
    }

    fn finish_early_if_planted(&mut self, cx: &mut PgContext, key: Key, pending: MemberSet) {
        if cx.planted.has(Bug::AckBeforeAllMembers) && !pending.intersects(MemberSet::PEERING) {
            cx.answer(key, Status::Ok, None);
        }
        if cx.planted.has(Bug::StableWithEnough)
            && self.copies_with(cx, !pending) >= cx.update.pool.scheme().needed()
        {
            self.commit_or_undo(cx, key);
        }
    }

    /// Ends a change that waits for no copy any more.
    pub(super) fn finish_change(&mut self, cx: &mut PgContext, key: Key) {
        if self.is_coded() && !self.commit_or_undo(cx, key) {
            return;
        }

        let status = cx.ok_under_lease(Status::Unknown);
        self.answer_change(cx, key, status);

        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let Op { kind, mask, entry: entry_key, .. } = *op;
        let object = op.object();
        self.retire_change(cx, key);
        self.record_rewritten(cx, object, mask);

        match kind {
            OpKind::Delete => self.schedule_purge(cx),
            OpKind::Purge => cx.shared.metrics.purged.add(1),
            OpKind::Decide => {
                self.schedule_divergences(cx);
                self.schedule_recovery(cx);
                self.schedule_purge(cx);
            }
            OpKind::Read | OpKind::Write | OpKind::Zero => {}
        }
        if kind.is_own() {
            cx.release_background_slot(kind);
            cx.unlock(entry_key);
        }

        self.poll_draining_job(cx, entry_key);
        self.poll_draining_check(cx, entry_key);
        self.start_waiters(cx, entry_key);
    }

    /// Discards a change in flight that has been answered.
    pub(super) fn retire_change(&mut self, cx: &mut PgContext, key: Key) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let Op { entry: entry_key, next, .. } = *op;
        self.unconfirmed_changes -= op.counter_step();

        if self.is_coded() {
            self.end_joined(cx, key);
        }
        self.ops.discard(&mut cx.shared.ops, key);

        let Some(entry) = cx.shared.entries.get_mut(entry_key).or_bug() else { return };
        entry.inflight.unlink(&mut cx.shared.ops, key, next);
        entry.inflight_mask = entry.inflight.blocks(&cx.shared.ops);
    }
}
