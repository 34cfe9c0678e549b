//! Client operations on the primary: order per object, and the start of a change.
//!
//! A change starts when nothing on its object keeps it waiting: it gets the object's next version, goes to
//! the own store, and at once to every other acting member. Several changes of one object may be in flight,
//! unless it is coded; stores and connections keep their order.

use super::{Context, Link, Primary};
use crate::config::*;
use crate::msg::PgUpdate;
use crate::op::{Exclusive, LOCAL, Obj, Op, OpKind, Stage};
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use crate::slices::SliceLife;
use crate::ticket;
use engine_store::{Presence, StoreError, digest_of};
use reactor::invariant::OrBug;
use reactor::{Frame, IoBuf};
use wire::crc::ZERO_BLOCK_CRC;
use wire::frame::{FLAG_FULL, FLAG_RECOVERY, FLAG_RESENT};
use wire::{FrameKind, Header, Layer, ObjectId, Status, Version};

/// Copies that a change needs before it is answered, where a member that lacks the object is left out.
fn copies_wanted(update: &PgUpdate) -> u32 {
    u32::from(update.pool.min_copies).max(COPIES_BESIDE_RECOVERY_MIN)
}

impl Primary {
    /// An admitted operation: start it, or put it in its object's waiting list.
    pub(super) fn begin(&mut self, cx: &mut Context, key: Key) {
        let Some(op) = self.ops.adopt(&mut cx.shared.ops, key).or_bug() else { return };
        op.at = self.at;
        let kind = op.kind;
        let object = op.object();
        cx.shared.cluster_settings.holds.learn(&op.header);
        let is_plain = cx.shared.cluster_settings.is_plain(&op.header);
        if op.header.flags & FLAG_RESENT != 0 && kind != OpKind::Read {
            let origin = op.header.origin();
            // The answer is final: the earlier attempt has committed here, or is fenced off.
            let done_before = self.was_done(cx, object, origin);
            cx.shared.metrics.recognised.add(u64::from(done_before));
            if let Some(op) = cx.shared.ops.get_mut(key) {
                op.done_before = done_before;
            }
        }
        if !is_plain {
            return self.route(cx, key, Key::NONE);
        }
        if kind == OpKind::Read && self.find(cx, object).is_none() && self.lacking(object) == 0 {
            return self.start_read(cx, key);
        }
        let Some(obj) = self.make(cx, object) else { return self.fail(cx, key, Status::NotPrimary) };
        if self.may_start(cx, key, obj, false) {
            self.launch(cx, key, obj);
        } else {
            self.wait(cx, key, obj, false);
            // It may need members to have the object first.
            self.start_repair(cx, obj, false);
            if cx.bug(Bug::PushWithoutBlockingWrites) {
                self.progress(cx, obj);
            }
        }
        self.drop_idle(cx, obj);
    }

    /// Whether an operation may start now. `first`: it is at the head of the waiting list.
    pub(super) fn may_start(&self, cx: &Context, key: Key, obj: Key, first: bool) -> bool {
        let (Some(op), Some(obj)) = (cx.shared.ops.get(key).or_bug(), cx.shared.objs.get(obj).or_bug())
        else {
            return false;
        };
        if !self.serves() || self.awaits(op.object()) {
            return false;
        }
        let lacking = self.lacking(op.object());
        match if op.as_reader { OpKind::Read } else { op.kind } {
            // Made before, and to be answered like a change that ends now: every copy has it, and all before.
            _ if op.done_before && !op.as_reader => {
                let alone = obj.exclusive == Exclusive::Free && obj.inflight.is_empty();
                let without = lacking == 0 || self.goes_without(cx, op, obj, lacking);
                (first || obj.waiting.is_empty()) && alone && without
            }
            OpKind::Read => {
                let mask = if cx.bug(Bug::ReadOverlappingInflight) { 0 } else { op.mask };
                // A possible primary that lacks the object could later answer with something older.
                !obj.hinders_reading(mask) && self.in_sync_of(lacking) == 0
            }
            OpKind::Purge | OpKind::Decide => {
                first && obj.exclusive == Exclusive::Free && obj.inflight.is_empty() && lacking == 0
            }
            OpKind::Write | OpKind::Zero | OpKind::Delete => {
                let hindered = lacking != 0 && !self.goes_without(cx, op, obj, lacking);
                // What is in flight over its block belongs into it.
                let merges = op.is_piece() && obj.inflight_mask & op.mask != 0;
                let mut blocked = obj.exclusive != Exclusive::Free || hindered || merges;
                if cx.bug(Bug::PushWithoutBlockingWrites) && matches!(obj.exclusive, Exclusive::Repair(_)) {
                    blocked = false;
                }
                if cx.bug(Bug::ScrubWithoutHold) && matches!(obj.exclusive, Exclusive::Scrub(_)) {
                    blocked = hindered;
                }
                if cx.bug(Bug::MergeWithoutHold) && obj.exclusive == Exclusive::Merge {
                    blocked = hindered;
                }
                if cx.bug(Bug::AcceptOutOfOrderSubwrite) && obj.exclusive == Exclusive::Free {
                    blocked = false;
                }
                // A delete replaces the object whole: it needs no recovery first.
                if op.kind == OpKind::Delete && obj.exclusive == Exclusive::Free {
                    blocked = false;
                }
                blocked |= self.is_coded() && !obj.inflight.is_empty() && !cx.bug(Bug::TwoInFlight);
                (first || obj.waiting.is_empty()) && !blocked
            }
        }
    }

    /// Whether a change of an object may leave out the members that lack it: recovery brings them the object with the
    /// change in it, and until then none of them can become primary. Waiting for recovery would cost the client the
    /// reading and sending of a whole object.
    fn goes_without(&self, cx: &Context, op: &Op, obj: &Obj, lacking: u32) -> bool {
        // A deletion on its way to such a member replaces what it lacks: what follows must not leave it out.
        let awaited = obj.inflight.iter(&cx.shared.ops).any(|(_, op)| op.pending & lacking != 0);
        !awaited && (self.can_do_without(cx, obj.id, lacking) || self.makes_room_without(op.kind, lacking))
    }

    /// Whether none of the members that lack an object could become primary, and the others are enough for a change of it.
    fn can_do_without(&self, cx: &Context, object: ObjectId, lacking: u32) -> bool {
        self.in_sync_of(lacking) == 0 && self.is_enough_without(cx, object, lacking)
    }

    /// Whether a change of an object has enough copies beside the members that lack it.
    pub(super) fn is_enough_without(&self, cx: &Context, object: ObjectId, lacking: u32) -> bool {
        let copies = self.count(cx, !lacking);
        // Members get an object with lost blocks late: meanwhile the pool's own minimum has to do.
        let lost = self.damage.lost_since(object).is_some();
        copies >= if lost { u32::from(cx.update.pool.min_copies) } else { copies_wanted(cx.update) }
    }

    /// Starts an operation that may.
    pub(super) fn launch(&mut self, cx: &mut Context, key: Key, obj: Key) {
        // An image that was removed meanwhile looks plain, but whoever waited as a reader may not change the object.
        let is_routed = |op: &Op| op.as_reader || !cx.shared.cluster_settings.is_plain(&op.header);
        match cx.shared.ops.get(key).or_bug() {
            Some(op) if op.client.is_some() && is_routed(op) => self.route(cx, key, obj),
            Some(op) if op.kind == OpKind::Read => self.start_read(cx, key),
            Some(op) if op.is_piece() && !op.done_before => self.start_merge(cx, key, obj, Layer::BASE),
            Some(_) => self.start_change(cx, key, obj),
            None => {}
        }
    }

    /// Ends an operation that never started.
    pub(super) fn fail(&mut self, cx: &mut Context, key: Key, status: Status) {
        if let Some(kind) = cx.shared.ops.get(key).map(|op| op.kind) {
            self.end_own(cx, kind);
        }
        cx.answer(key, status, None);
        self.ops.discard(&mut cx.shared.ops, key);
    }

    /// A change of the primary's own is through, or has come to nothing.
    pub(super) fn end_own(&mut self, cx: &mut Context, kind: OpKind) {
        match kind {
            OpKind::Purge => cx.shared.rounds.purges = cx.shared.rounds.purges.saturating_sub(1),
            OpKind::Decide => cx.shared.rounds.deciding = cx.shared.rounds.deciding.saturating_sub(1),
            _ => {}
        }
    }

    /// Whether zeroing these blocks leaves an object of the base layer without any.
    fn empties(cx: &Context, object: ObjectId, mask: u32) -> bool {
        object.layer() == Layer::BASE
            && cx.store_ref().is_some_and(|store| store.written_mask(object) & !mask == 0)
            && !cx.bug(Bug::EmptyObjectsStay)
    }

    pub(super) fn start_change(&mut self, cx: &mut Context, key: Key, obj_key: Key) {
        let (Some(op), Some(obj)) = (cx.shared.ops.get(key).or_bug(), cx.shared.objs.get(obj_key).or_bug())
        else {
            return;
        };
        let (mut kind, object, presence) = (op.kind, op.object(), obj.presence);
        if let Some(status) = cx.shared.refusal(op) {
            return self.fail(cx, key, status);
        }
        let empties = kind == OpKind::Zero && Self::empties(cx, object, op.mask);
        let mut members = self.all_members();
        if !op.replaces() && !empties && !cx.bug(Bug::AcceptOutOfOrderSubwrite) {
            members &= !self.lacking(object);
        }
        if kind == OpKind::Decide {
            // Nobody relies on the others that lack it, and recovery brings it.
            let lacking = self.lacking(object);
            members &= !lacking | self.in_sync_of(lacking);
        }
        if op.done_before {
            let status = if cx.lease_holds() { Status::Ok } else { Status::Unknown };
            return self.fail(cx, key, status);
        }
        let exists = matches!(presence, Presence::Live(_));
        let removes = kind == OpKind::Delete || kind == OpKind::Zero && object.layer() == Layer::BASE;
        let nothing = !exists && removes && obj.inflight.is_empty();
        if nothing && (kind == OpKind::Zero || self.lacking(object) == 0) {
            // Nothing to remove, here or anywhere; or recovery removes it from members that are left out.
            let status = if cx.lease_holds() { Status::Ok } else { Status::NotActive };
            return self.fail(cx, key, status);
        }
        let may_pass = op.client.is_some() && op.header.flags & FLAG_FULL != 0;
        if self.lacks_space_for(cx, kind, object, op.mask) && !may_pass {
            return self.fail(cx, key, Status::NoSpace);
        }
        let makes_whiteouts = object.layer() != Layer::BASE
            && (kind == OpKind::Zero || op.crcs.as_slice().first() == Some(&ZERO_BLOCK_CRC));
        // A decision names the highest counter that was met.
        let met = if kind == OpKind::Decide { op.header.version.counter } else { 0 };
        if empties && let Some(op) = cx.shared.ops.get_mut(key) {
            (kind, op.kind, op.mask) = (OpKind::Delete, OpKind::Delete, u32::MAX);
        }
        if self.is_coded() && kind != OpKind::Purge && !self.encode(cx, key, obj_key) {
            return;
        }
        let version = match (kind, presence) {
            (OpKind::Purge, Presence::Tombstone(version)) => version,
            (OpKind::Purge, _) => return self.fail(cx, key, Status::NotFound),
            _ => {
                let had = presence.version().map_or(0, |version| version.counter);
                Version { epoch: self.epoch, counter: had.max(met) + 1 }
            }
        };
        if let Err(error) = self.store_change(cx, key, version) {
            let status = if error == StoreError::NotOpen { Status::NotActive } else { error.status() };
            return self.fail(cx, key, status);
        }
        if makes_whiteouts {
            Self::compact_if_empty(cx, object);
        }
        self.report_for_quotas(cx);
        self.seq += 1;
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let Some(obj) = cx.shared.objs.get_mut(obj_key).or_bug() else { return };
        op.stage = Stage::Started;
        op.obj = obj_key;
        op.version = version;
        op.before = presence.version().unwrap_or_default();
        op.pending = LOCAL | members;
        op.seq = self.seq;
        op.at = self.at;
        let (mask, origin, deletes) = (op.mask, op.header.origin(), op.header.kind == FrameKind::SubDelete);
        obj.inflight.push(&mut cx.shared.ops, key);
        obj.inflight_mask |= mask;
        obj.presence = match kind {
            OpKind::Delete => Presence::Tombstone(version),
            OpKind::Decide if deletes => Presence::Tombstone(version),
            OpKind::Purge => Presence::Absent,
            _ => Presence::Live(version),
        };
        if kind.is_own() {
            obj.exclusive = Exclusive::Own;
        }
        cx.local.dedup.record(object, origin, version);
        cx.local.inflight += 1;
        if self.is_coded() {
            self.join(cx, key, obj_key);
        }
        for index in (0..self.members.len()).filter(|index| members >> index & 1 == 1) {
            self.send_change(cx, key, index);
        }
    }

    /// Hands a change to the own store.
    fn store_change(&mut self, cx: &mut Context, key: Key, version: Version) -> Result<(), StoreError> {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return Err(StoreError::Invalid) };
        let ticket = key.tagged(ticket::OP);
        let (object, block, blocks) = (op.object(), op.header.block, u32::from(op.header.blocks));
        let slice = cx.shared.slices.get_mut(self.at).ok_or(StoreError::NotOpen)?;
        slice.metrics.writes.add(u64::from(slice.life == SliceLife::Open));
        let store = slice.open_store()?;
        if let Some((encoding, shard)) = op.coded.as_ref().zip(self.shard) {
            return encoding.store(store, cx.env, ticket, object, version, shard);
        }
        match op.kind {
            OpKind::Write => {
                let data = op.payload.as_slice();
                store.write(cx.env, ticket, object, version, block, data, &op.crcs)
            }
            OpKind::Zero => store.zero(cx.env, ticket, object, version, block, blocks),
            OpKind::Delete => store.delete(cx.env, ticket, object, version),
            OpKind::Purge => store.purge(cx.env, ticket, object, version),
            OpKind::Decide if op.header.kind == FrameKind::SubDelete => {
                store.delete(cx.env, ticket, object, version)
            }
            OpKind::Decide if op.header.kind == FrameKind::SubZero => {
                store.trim(cx.env, ticket, object, version, op.header.block_mask())
            }
            OpKind::Decide => {
                let data = op.payload.as_slice();
                let mask = op.header.block_mask();
                match op.replaces() {
                    true => store.replace(cx.env, ticket, object, version, mask, data, &op.crcs),
                    false => store.write_blocks(cx.env, ticket, object, version, mask, data, &op.crcs),
                }
            }
            OpKind::Read => Err(StoreError::Invalid),
        }
    }

    /// Sends a change to a member, now if it can be reached, else when it can.
    pub(super) fn send_change(&mut self, cx: &mut Context, key: Key, index: usize) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let Some(member) = self.members.get(index).filter(|member| member.link == Link::Up) else { return };
        let kind = match op.kind {
            OpKind::Write => FrameKind::SubWrite,
            OpKind::Zero => FrameKind::SubZero,
            OpKind::Delete => FrameKind::SubDelete,
            OpKind::Purge => FrameKind::SubPurge,
            OpKind::Decide => op.header.kind,
            OpKind::Read => return,
        };
        let (peer, mut header) = (member.peer, Header::new(kind, key.tagged(request::OP)));
        (header.pg, header.epoch) = (self.id, self.epoch);
        (header.slice, header.primary) = (member.slice, self.slice);
        header.object = op.object();
        header.version = op.version;
        header.block = op.header.block;
        header.blocks = op.header.blocks;
        header = header.with_origin(op.header.origin());
        // A member that lacks the object takes a delete whatever it has.
        let whole = op.kind == OpKind::Delete && member.missing.contains_key(&op.object());
        if whole {
            header.flags |= FLAG_RECOVERY;
        }
        if op.kind == OpKind::Decide {
            header.flags = op.header.flags;
            header = header.with_base_digest(digest_of(header.object, Presence::Live(op.before)));
        }
        let frame = if let Some((encoding, shard)) =
            op.coded.as_ref().and_then(|coded| Some((coded, self.shard_of(index)?)))
        {
            header.flags |= if encoding.is_undo { FLAG_RECOVERY } else { 0 };
            let frame = encoding.frame(header, shard);
            self.send_joined(cx, key, header, peer);
            frame
        } else {
            header.payload_len = op.payload.as_ref().map_or(0, IoBuf::len) as u32;
            Frame { header, crcs: op.crcs.clone(), payload: op.payload.clone() }
        };
        if header.flags & FLAG_RECOVERY != 0 {
            self.send_object_origins(cx, index, header.object, header.version);
        }
        cx.send_peer(peer, frame);
    }
}
