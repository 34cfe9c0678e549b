//! The start of a change: it gets its object's next version, and goes to the local store and to the members at once.

use super::{PgContext, Primary};
use crate::member_set::MemberSet;
use crate::op::{ObjectEntry, ObjectLock, Op, OpKind, OpStage};
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use crate::ticket;
use engine_store::{Presence, StoreError, digest_of};
use reactor::invariant::{OrBug, impossible};
use reactor::{Frame, IoBuf};
use wire::crc::ZERO_BLOCK_CRC;
use wire::frame::{FLAG_FULL, FLAG_RECOVERY};
use wire::{FrameKind, Layer, Status, Version};

/// Whether a change is a discard that leaves an object of the base layer without blocks.
#[inline]
fn empties_object(cx: &PgContext, op: &Op) -> bool {
    if cx.planted.has(Bug::EmptyObjectsStay) {
        return false;
    }

    op.kind == OpKind::Zero
        && op.object().layer() == Layer::BASE
        && cx.store_ref().is_some_and(|store| store.written_mask(op.object()) & !op.mask == 0)
}

#[inline]
fn makes_whiteouts(op: &Op) -> bool {
    op.object().layer() != Layer::BASE
        && (op.kind == OpKind::Zero || op.crcs.as_slice().first() == Some(&ZERO_BLOCK_CRC))
}

impl Primary {
    /// Starts a change whose turn it is, or answers it at once.
    pub(super) fn start_change(&mut self, cx: &mut PgContext, key: Key, entry_key: Key) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        if op.is_inquiry() && !op.is_duplicate && cx.shared.refusal(op).is_none() {
            return self.answer_inquiry(cx, key, entry.presence);
        }
        if let Some(status) = self.immediate_answer(cx, op, entry) {
            if self.may_erase_holes(op, entry) && self.defer_hole_erasure(cx, key) {
                return;
            }
            return self.conclude(cx, key, status);
        }

        let version = self.next_version(op, entry.presence);
        let object = op.object();
        let counter_step = version.counter - entry.presence.version().unwrap_or_default().counter;
        let needs_encoding = self.is_coded() && op.kind != OpKind::Purge;
        let makes_whiteouts = makes_whiteouts(op);
        let mut recipients = self.recipients(cx, op);

        if empties_object(cx, op)
            && let Some(op) = cx.shared.ops.get_mut(key)
        {
            op.kind = OpKind::Delete;
            op.mask = ALL_BLOCKS;
            recipients = self.members.all() - self.withheld_from(object);
        }

        if needs_encoding && !self.encode(cx, key, entry_key) {
            return;
        }

        cx.set_in_flight_bound(self.in_flight_bound(counter_step));
        if let Err(error) = self.store_change(cx, key, version) {
            let status = if error == StoreError::NotOpen { Status::NotActive } else { error.status() };
            return self.conclude(cx, key, status);
        }

        if makes_whiteouts {
            Self::compact_if_empty(cx, object);
            self.charges.note_discard(object.image.base());
        }
        self.schedule_quota_report(cx);

        self.put_in_flight(cx, key, entry_key, version, recipients);
        for index in recipients.iter() {
            self.send_change(cx, key, index);
        }
    }

    /// The answer to a change that must not be made, or need not be.
    #[inline(always)]
    fn immediate_answer(&self, cx: &PgContext, op: &Op, entry: &ObjectEntry) -> Option<Status> {
        if let Some(status) = cx.shared.refusal(op) {
            return Some(status);
        }
        if op.is_duplicate {
            return Some(cx.ok_under_lease(Status::Unknown));
        }
        if self.may_erase_holes(op, entry) {
            if Self::absentee_relying_on_holes(cx).is_some() {
                return Some(Status::NotActive);
            }
            if self.removes_nothing(op, entry) {
                return Some(cx.ok_under_lease(Status::NotActive));
            }
        }
        if op.kind == OpKind::Purge && !matches!(entry.presence, Presence::Tombstone(_)) {
            return Some(Status::NotFound);
        }

        let may_pass_full = || op.client.is_some() && op.header.flags & FLAG_FULL != 0;
        if self.lacks_space_for(cx, op.kind, op.object(), op.mask) && !may_pass_full() {
            return Some(self.refusal_for_space(cx, op.object()));
        }
        None
    }

    /// Whether a change erases blocks without giving their objects a version. A shrink does: it skips the objects that it does not find.
    #[inline(always)]
    fn may_erase_holes(&self, op: &Op, entry: &ObjectEntry) -> bool {
        matches!(op.kind, OpKind::Zero | OpKind::Delete)
            && (op.header.truncation().is_some() || self.removes_nothing(op, entry))
    }

    /// Whether a discard or deletion finds its object gone already.
    #[inline(always)]
    fn removes_nothing(&self, op: &Op, entry: &ObjectEntry) -> bool {
        let is_gone = || !matches!(entry.presence, Presence::Live(_)) && entry.inflight.is_empty();
        match op.kind {
            // Recovery removes the object from the members that a discard may leave out.
            OpKind::Zero => is_gone() && op.object().layer() == Layer::BASE,
            OpKind::Delete => is_gone() && self.members.known_to_lack(op.object()).is_empty(),
            OpKind::Read | OpKind::Write | OpKind::Purge | OpKind::Decide => false,
        }
    }

    #[inline(always)]
    fn next_version(&self, op: &Op, presence: Presence) -> Version {
        let current = presence.version().unwrap_or_default();
        let highest = match op.kind {
            // A purge names the tombstone that it removes.
            OpKind::Purge => return current,
            // A decision also outranks every version that a member has shown.
            OpKind::Decide => current.counter.max(op.header.version.counter),
            _ => current.counter,
        };
        Version { epoch: self.epoch, counter: highest + 1 }
    }

    /// The members that get a change itself. The others get it with its object, through recovery.
    #[inline(always)]
    fn recipients(&self, cx: &PgContext, op: &Op) -> MemberSet {
        let mut needs_base = !op.replaces();
        if cx.planted.has(Bug::AcceptOutOfOrderSubwrite) {
            needs_base = false;
        }

        let left_out = if needs_base {
            self.members.lacking(op.object())
        } else if op.kind == OpKind::Decide {
            // Nobody relies on these members, so a decision need not wait for them.
            self.members.lacking(op.object()) - self.members.promotable()
        } else {
            self.withheld_from(op.object())
        };
        self.members.all() - left_out
    }

    /// Records a change that the local store has accepted.
    #[inline(always)]
    fn put_in_flight(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        entry_key: Key,
        version: Version,
        recipients: MemberSet,
    ) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let Some(entry) = cx.shared.entries.get_mut(entry_key).or_bug() else { return };

        self.last_seq += 1;
        op.seq = self.last_seq;
        op.stage = OpStage::Started;
        op.entry = entry_key;
        op.version = version;
        op.before = entry.presence.version().unwrap_or_default();
        op.pending = MemberSet::LOCAL | recipients;
        op.at = self.at;
        self.unconfirmed_changes += op.counter_step();

        entry.inflight_mask |= op.mask;
        entry.presence = if op.kind == OpKind::Purge {
            Presence::Absent
        } else if op.deletes() {
            Presence::Tombstone(version)
        } else {
            Presence::Live(version)
        };
        if op.kind.is_own() {
            entry.lock = ObjectLock::OwnChange;
        }

        cx.local.dedup.record(op.object(), op.header.origin(), version);
        cx.local.dedup.horizon.stamp_if_due(|| cx.env.now());
        cx.local.inflight += 1;
        entry.inflight.push(&mut cx.shared.ops, key);

        if self.is_coded() {
            self.join(cx, key, entry_key);
        }
    }

    /// Submits a change to the local store.
    fn store_change(&mut self, cx: &mut PgContext, key: Key, version: Version) -> Result<(), StoreError> {
        let op = cx.shared.ops.get(key).or_bug().ok_or(StoreError::Invalid)?;
        let slice = cx.shared.slices.get_mut(self.at).ok_or(StoreError::NotOpen)?;
        slice.metrics.writes.add(u64::from(slice.is_open()));
        let store = slice.open_store()?;

        let ticket = key.tagged(ticket::OP);
        let object = op.object();
        if let Some(encoding) = &op.coded
            && let Some(shard) = self.shard
        {
            return encoding.store(store, cx.env, ticket, object, version, shard);
        }

        let header = &op.header;
        let data = op.payload.as_slice();
        match op.kind {
            OpKind::Write => store.write(cx.env, ticket, object, version, header.block, data, &op.crcs),
            OpKind::Zero => store.zero(cx.env, ticket, object, version, header.block, header.blocks.into()),
            OpKind::Delete => store.delete(cx.env, ticket, object, version),
            OpKind::Purge => store.purge(cx.env, ticket, object, version),
            OpKind::Decide => {
                let mask = header.block_mask();
                match header.kind {
                    FrameKind::SubDelete => store.delete(cx.env, ticket, object, version),
                    FrameKind::SubZero => store.trim(cx.env, ticket, object, version, mask),
                    _ if op.replaces() => {
                        store.replace(cx.env, ticket, object, version, mask, data, &op.crcs)
                    }
                    _ => store.write_blocks(cx.env, ticket, object, version, mask, data, &op.crcs),
                }
            }
            OpKind::Read => {
                impossible();
                Err(StoreError::Invalid)
            }
        }
    }

    /// Sends a change to a member. One whose link is down gets it after its next promise.
    pub(super) fn send_change(&mut self, cx: &mut PgContext, key: Key, index: usize) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let Some(member) = self.members.get(index).or_bug() else { return };
        if !member.is_up() {
            return;
        }

        let kind = match op.kind {
            OpKind::Write => FrameKind::SubWrite,
            OpKind::Zero => FrameKind::SubZero,
            OpKind::Delete => FrameKind::SubDelete,
            OpKind::Purge => FrameKind::SubPurge,
            OpKind::Decide => op.header.kind,
            OpKind::Read => return impossible(),
        };
        let mut header =
            self.header_for(member, kind, key.tagged(request::OP)).with_origin(op.header.origin());
        header.object = op.object();
        header.version = op.version;
        header.block = op.header.block;
        header.blocks = op.header.blocks;

        // With this flag a member takes the deletion whichever version it has.
        if op.kind == OpKind::Delete && member.lacks(op.object()) {
            header.flags |= FLAG_RECOVERY;
        }
        if op.kind == OpKind::Decide {
            header.flags = op.header.flags;
            header = header.with_base_digest(digest_of(header.object, Presence::Live(op.before)));
        }

        header = header.with_in_flight(self.in_flight_bound_of(member));

        let frame = if let Some(encoding) = &op.coded
            && let Some(shard) = self.shard_of(index)
        {
            if encoding.is_undo {
                header.flags |= FLAG_RECOVERY;
            }
            let frame = encoding.frame(header, shard);
            self.send_joined(cx, key, header, member.peer);
            frame
        } else {
            header.payload_len = op.payload.as_ref().map_or(0, IoBuf::len) as u32;
            Frame { header, crcs: op.crcs.clone(), payload: op.payload.clone() }
        };

        if header.flags & FLAG_RECOVERY != 0 {
            self.send_object_origins(cx, member, header.object, header.version);
        }
        cx.send_peer(member.peer, frame);
    }
}
