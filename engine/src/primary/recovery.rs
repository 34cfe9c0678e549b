//! Recovery of single objects: making members equal to the primary.
//!
//! A `Repair` holds its object while it runs: changes that arrive wait, so that what is read here is what the
//! members then have. A client's operation that cannot go on without a member that lacks its object starts one
//! at once, ahead of the background's round. Where the own copy turns out to be bad, that is repaired first (`fetch`).
//!
//! A write to an object that a recovering member lacks does not wait for it: it goes to the others, if they are as many as
//! the pool's minimum and two at least, and recovery brings the member the object with the write in it; until then that
//! member cannot become primary. *Limits:* changes of an object wait while it is recovered; with fewer copies beside the
//! member, a write brings the object first.

use super::push::Push;
use super::{Context, Link, Primary, StateHash};
use crate::config::*;
use crate::op::{Exclusive, LOCAL, Obj};
use crate::rounds::Urgency;
use crate::slab::Key;
use crate::stripe::{Decoded, PackedBlocks};
use crate::ticket;
use engine_store::{ObjectData, Presence, StoreError};
use reactor::invariant::OrBug;
use std::ops::Bound;
use wire::crc::LOST_BLOCK_CRC;
use wire::shard::Marks;
use wire::{Header, ObjectId, Status};

/// How far a repair is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairStage {
    /// Changes in flight must become durable here first.
    Draining,
    /// The own store reads the object.
    Reading,
    /// Members are getting it.
    Sending,
}

/// The recovery of one object.
pub(crate) struct Repair {
    pub(crate) pg: Key,
    pub(crate) obj: Key,
    pub(crate) object: ObjectId,
    pub(crate) step: RepairStage,
    /// Members that have not confirmed yet.
    pub(crate) targets: u32,
    pub(crate) background: bool,
    /// How much of the object members are getting.
    pub(crate) push: Push,
    pub(crate) presence: Presence,
    pub(crate) data: Option<ObjectData>,
    /// In its place for a coded object: the marks, and what each position gets.
    pub(crate) shards: Option<(Marks, Vec<PackedBlocks>)>,
}

impl Primary {
    /// Begins a repair of an object that nothing holds. False when there is nothing to do.
    pub(super) fn start_repair(&mut self, cx: &mut Context, obj_key: Key, background: bool) -> bool {
        let Some(obj) = cx.shared.objs.get(obj_key).or_bug() else { return false };
        let (object, free) = (obj.id, obj.exclusive == Exclusive::Free);
        let targets = self.lacking(object);
        if !free || !self.serves() {
            return false;
        }
        // Members must not get what a newer state may take the place of. What is in flight is newer than any of them.
        let is_open = self.is_divergent(object, cx.shared.config.planted);
        if is_open && (obj.inflight.is_empty() || self.awaits(object)) {
            return (!background || cx.may_decide()) && self.decide(cx, obj_key);
        }
        if targets == 0 {
            return false;
        }
        let Some(key) = self.hold(cx, obj_key, background) else { return false };
        self.step_repair(cx, key);
        true
    }

    /// The repair of an object for the members that lack it.
    fn hold(&mut self, cx: &mut Context, obj_key: Key, background: bool) -> Option<Key> {
        let obj = cx.shared.objs.get_mut(obj_key)?;
        let repair = Repair {
            pg: obj.pg,
            obj: obj_key,
            object: obj.id,
            step: RepairStage::Draining,
            targets: self.lacking(obj.id),
            background,
            push: Push::Whole,
            presence: Presence::Absent,
            data: None,
            shards: None,
        };
        let key = self.repairs.insert(&mut cx.work.repairs, repair);
        obj.exclusive = Exclusive::Repair(key);
        cx.shared.rounds.repairs_background += usize::from(background);
        Some(key)
    }

    /// Members get an object that the own store cannot read as a whole, with marks in the place of lost blocks.
    pub(super) fn pass_on(&mut self, cx: &mut Context, obj_key: Key, found: ObjectData) {
        let Some(key) = self.hold(cx, obj_key, false) else { return };
        if let Some(repair) = cx.work.repairs.get_mut(key) {
            (repair.step, repair.presence, repair.data) = (RepairStage::Sending, found.presence, Some(found));
        }
        self.send_to_all(cx, key);
    }

    /// The same for a coded object, with what each position gets.
    pub(super) fn pass_on_shards(
        &mut self,
        cx: &mut Context,
        obj_key: Key,
        found: &Decoded,
        shards: Vec<PackedBlocks>,
    ) {
        let Some(key) = self.hold(cx, obj_key, false) else { return };
        if let Some(repair) = cx.work.repairs.get_mut(key) {
            repair.step = RepairStage::Sending;
            repair.presence = Presence::Live(found.stripe.version);
            repair.shards = Some((found.marks(), shards));
        }
        self.send_to_all(cx, key);
    }

    /// Changes in flight that a possible primary lacks wait for recovery to bring them.
    pub(super) fn repair_for_inflight(&mut self, cx: &mut Context, obj_key: Key) {
        let Some(obj) = cx.shared.objs.get(obj_key).or_bug() else { return };
        let lacking = self.recovery_brings(obj.id);
        if obj.inflight.iter(&cx.shared.ops).any(|(_, op)| op.pending & lacking != 0) {
            self.start_repair(cx, obj_key, false);
        }
    }

    /// A change of the object became durable here, or ended: a repair may have waited for that.
    pub(super) fn repair_after_local(&mut self, cx: &mut Context, obj: Key) {
        match cx.shared.objs.get(obj).map(|obj| obj.exclusive) {
            Some(Exclusive::Repair(key)) => self.step_repair(cx, key),
            Some(Exclusive::Fetch(_)) => self.begin_repair(cx, obj),
            _ => {}
        }
    }

    pub(super) fn step_repair(&mut self, cx: &mut Context, key: Key) {
        let Some(repair) = cx.work.repairs.get(key).filter(|repair| repair.step == RepairStage::Draining)
        else {
            return;
        };
        let Some(obj) = cx.shared.objs.get(repair.obj).or_bug() else { return };
        let (object, presence) = (repair.object, obj.presence);
        // Shards are computed from those of the other members, so these must have the change, too.
        let sources = if self.is_coded() { !self.recovery_brings(object) } else { LOCAL };
        if obj.inflight.iter(&cx.shared.ops).any(|(_, op)| op.pending & sources != 0 || op.is_refused()) {
            return;
        }
        let targets = repair.targets;
        let push = self.plan_push(cx, object, targets);
        let mut step = RepairStage::Sending;
        if matches!(presence, Presence::Live(_)) {
            let ticket = key.tagged(ticket::REPAIR_READ);
            match self.read_for_push(cx, ticket, object, push, targets) {
                Ok(()) => step = RepairStage::Reading,
                Err(StoreError::Busy) => return cx.shared.rounds.repairs_parked.push((self.key, key)),
                Err(error) => return self.end_repair(cx, key, error.status()),
            }
        }
        if let Some(repair) = cx.work.repairs.get_mut(key) {
            repair.step = step;
            repair.presence = presence;
            repair.push = push;
        }
        if step == RepairStage::Sending {
            self.send_to_all(cx, key);
        }
    }

    pub(super) fn repair_read_done(
        &mut self,
        cx: &mut Context,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let may_decide = cx.may_decide();
        let Some(repair) = cx.work.repairs.get_mut(key).filter(|repair| repair.step == RepairStage::Reading)
        else {
            return;
        };
        match result {
            Ok(data) => {
                repair.presence = data.presence;
                repair.data = Some(data);
                repair.step = RepairStage::Sending;
                self.send_to_all(cx, key);
            }
            // As many at once as divergences.
            Err(error) if error.is_bad_block() && (!repair.background || may_decide) => {
                if let Some(repair) = self.release(cx, key) {
                    self.repair(cx, repair.obj);
                }
            }
            Err(error) => self.end_repair(cx, key, error.status()),
        }
    }

    /// The blocks of a coded object are here.
    pub(super) fn repair_decoded(&mut self, cx: &mut Context, key: Key, found: Result<Decoded, StoreError>) {
        let Some(repair) = cx.work.repairs.get(key).filter(|repair| repair.step == RepairStage::Reading)
        else {
            return;
        };
        let (push, targets) = (repair.push, repair.targets);
        match found.and_then(|found| self.shards_for_push(cx, &found, push, targets)) {
            Ok(shards) => {
                if let Some(repair) = cx.work.repairs.get_mut(key) {
                    (repair.step, repair.shards) = (RepairStage::Sending, Some(shards));
                }
                self.send_to_all(cx, key);
            }
            Err(error) => self.repair_read_done(cx, key, Err(error)),
        }
    }

    /// A member is reachable again: what repairs want of it goes out again.
    pub(super) fn resend_repairs(&mut self, cx: &mut Context, index: usize) {
        for key in self.repairs.keys(&cx.work.repairs) {
            self.send_push(cx, key, index);
        }
        self.want_recovery(cx);
    }

    pub(super) fn push_reply(&mut self, cx: &mut Context, key: Key, header: &Header) {
        let now = cx.now();
        let Some(repair) = cx.work.repairs.get_mut(key) else { return };
        let (obj, object) = (repair.obj, repair.object);
        let Some(index) = self.member_index(header.slice) else { return };
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.quiet_at = None;
        let bit = 1u32 << index;
        if repair.step != RepairStage::Sending || repair.targets & bit == 0 {
            return;
        }
        match header.status {
            Status::Ok => {
                repair.targets &= !bit;
                let last = repair.targets == 0;
                member.missing.remove(&object);
                cx.shared.metrics.recovered_objects.add(1);
                let covered: Vec<Key> = match cx.shared.objs.get(obj) {
                    Some(obj) => obj.inflight.iter(&cx.shared.ops).map(|(at, _)| at).collect(),
                    None => Vec::new(),
                };
                for at in covered {
                    self.bits_done(cx, at, bit);
                }
                self.note_room(cx, index, Status::Ok);
                self.teach_members(cx);
                self.check_in_sync(cx);
                if last {
                    self.end_repair(cx, key, Status::Ok);
                }
            }
            Status::StaleEpoch => self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary | Status::NotFound => self.reactivate(cx, index),
            Status::ShuttingDown => {}
            Status::OutOfSync if repair.push != Push::Whole => {
                // It has another state of the object than it had when it was compared.
                member.missing.insert(object, StateHash::NOTHING);
                repair.step = RepairStage::Draining;
                repair.data = None;
                self.step_repair(cx, key);
            }
            status => {
                if status != Status::NoSpace || !member.too_full {
                    tracing::warn!(%object, slice = %header.slice, %status, "member cannot take an object");
                }
                repair.targets &= !bit;
                let last = repair.targets == 0;
                member.retry_at = now.plus_ms(RECOVERY_RETRY_MS);
                let background = repair.background;
                let possible = self.in_sync_of(bit) != 0;
                match status {
                    Status::Io => self.desync(cx, index, true),
                    Status::NoSpace if possible => self.desync(cx, index, false),
                    Status::NoSpace if !background => self.leave_behind(cx, obj, index),
                    _ => {}
                }
                self.note_room(cx, index, status);
                if last {
                    self.end_repair(cx, key, status);
                }
            }
        }
    }

    /// Lets the object go.
    fn release(&mut self, cx: &mut Context, key: Key) -> Option<Repair> {
        let repair = self.repairs.remove(&mut cx.work.repairs, key)?;
        cx.shared.rounds.repairs_background -=
            usize::from(repair.background).min(cx.shared.rounds.repairs_background);
        self.set_exclusive(cx, repair.obj, Exclusive::Free);
        Some(repair)
    }

    /// Lets the object go. After a failure, whoever still cannot start hears the reason.
    fn end_repair(&mut self, cx: &mut Context, key: Key, status: Status) {
        let Some(repair) = self.release(cx, key).or_bug() else { return };
        let has_marks = repair.data.is_some_and(|data| data.crcs.as_slice().contains(&LOST_BLOCK_CRC))
            // A shard can be whole although other blocks of its object are not.
            || self.is_coded() && self.damage.is_lost(repair.object);
        if status == Status::Ok && !has_marks {
            self.forget_damage(cx, repair.object);
        } else if repair.background {
            self.pause_targets(cx, repair.targets);
        }
        if repair.background && matches!(status, Status::Ok | Status::NoSpace) {
            // A nearly full member refuses what comes in the background only: for whoever waits it is tried once more.
            self.repair_for_inflight(cx, repair.obj);
        } else if status != Status::Ok {
            let reason = if status == Status::NoSpace { status } else { Status::NotActive };
            self.turn_away(cx, repair.obj, reason);
        }
        self.progress(cx, repair.obj);
        self.want_recovery(cx);
        self.want_purge(cx);
        self.report_counts(cx);
    }

    /// For a while the background leaves members alone that could not get an object. What failed once may fail at once and
    /// every time, when the own store closes for instance: the next attempt in the same turn would be the first of an
    /// endless number.
    pub(super) fn pause_targets(&mut self, cx: &mut Context, targets: u32) {
        let until = cx.now().plus_ms(RECOVERY_RETRY_MS);
        for (index, member) in self.members.iter_mut().enumerate() {
            if targets >> index & 1 == 1 {
                member.retry_at = member.retry_at.max(until);
            }
        }
    }

    /// The PG's configuration changes: repairs start over under the next one, if at all.
    pub(super) fn abandon_repairs(&mut self, cx: &mut Context) {
        self.abandon_fetches(cx);
        self.abandon_rows(cx);
        for key in self.repairs.keys(&cx.work.repairs) {
            self.release(cx, key);
        }
    }

    /// A recovery in the background costs its share: what is read here, and what is sent to one member.
    fn charge_repair(&mut self, cx: &mut Context, object: ObjectId) {
        let targets = self.lacking(object);
        let written = cx.store_ref().map_or(0, |store| store.written_mask(object));
        let blocks = (written & self.plan_push(cx, object, targets).blocks()).count_ones();
        let bytes = 2 * u64::from(blocks) * wire::BLOCK_BYTES as u64;
        cx.shared.spend(self.at, cx.env.now(), RECOVERY_COST_BYTES + bytes);
    }

    /// The next object to recover on some reachable member of a PG, going round.
    fn next_missing(&mut self, cx: &Context) -> Option<ObjectId> {
        let (now, is_coded) = (cx.now(), self.is_coded());
        // What is marked as lost does not turn up any more.
        let is_final = |object: ObjectId| {
            is_coded && Self::stripe_of(cx, object).marks.is_some_and(|marks| marks.lost != 0)
        };
        let due = |(object, _): &(&ObjectId, &StateHash)| {
            !self.damage.is_postponed(**object, now) || is_final(**object)
        };
        for member in &mut self.members {
            if member.link != Link::Up || member.missing.is_empty() || now < member.retry_at {
                continue;
            }
            let after = member.next.map_or(Bound::Unbounded, Bound::Excluded);
            let behind = member.missing.range((after, Bound::Unbounded)).find(due);
            let found = behind.or_else(|| member.missing.iter().find(due)).map(|(object, _)| *object);
            member.next = found;
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// Starts the next repair in the background.
    pub(super) fn recovery_turn(&mut self, cx: &mut Context, urgency: Urgency) {
        if self.in_recovery.take_if(|queue| *queue == urgency).is_none() {
            return;
        }
        // A hard disk gets a whole piece of neighbours.
        for _ in 0..cx.shared.piece_left(self.at).unwrap_or(1) {
            let Some(object) = self.next_missing(cx) else { return };
            let Some(obj) = self.make(cx, object) else { return };
            let started = self.start_repair(cx, obj, true);
            if started {
                self.charge_repair(cx, object);
                self.want_recovery(cx);
            }
            self.drop_idle(cx, obj);
            if !started {
                return;
            }
        }
    }

    /// Joins the rounds again: members may have paused, or their links come back.
    pub(super) fn resume_recovery(&mut self, cx: &mut Context) {
        self.want_divergences(cx);
        self.want_recovery(cx);
        self.count_whole(cx);
        self.want_purge(cx);
        for key in self.ops.select(&cx.shared.ops, |op| op.is_refused() && op.pending == 0) {
            self.finish(cx, key);
        }
        // What a repair that failed was to bring is still waited for, and a repair may wait for less than it did.
        let is_held_up = |obj: &Obj| obj.exclusive != Exclusive::Free || self.lacking(obj.id) != 0;
        for obj in self.objs.select(&cx.shared.objs, |obj| !obj.inflight.is_empty() && is_held_up(obj)) {
            self.repair_after_local(cx, obj);
            self.repair_for_inflight(cx, obj);
        }
    }
}
