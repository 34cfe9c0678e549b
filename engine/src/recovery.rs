//! Recovery of single objects: making members equal to the primary.
//!
//! A `Repair` holds its object while it runs: changes that arrive wait, so that what is read here is what the
//! members then have. A client's operation that cannot go on without a member that lacks its object starts one
//! at once, ahead of the background's round. Where the own copy turns out to be bad, that is mended first (`fetch`).
//!
//! A write to an object that a recovering member lacks does not wait for it: it goes to the others, if they are as many as
//! the pool's minimum and two at least, and recovery brings the member the object with the write in it; until then that
//! member cannot become primary. *Limits:* changes of an object wait while it is recovered; with fewer copies beside the
//! member, a write brings the object first.

use crate::config::*;
use crate::core::{DataCore, ticket};
use crate::op::{Exclusive, LOCAL};
use crate::pg::{Link, Phase, StateHash};
use crate::push::Push;
use crate::share::Turn;
use crate::slab::Key;
use reactor::{Env, Mono};
use std::ops::Bound;
use store::{ObjectData, Presence, StoreError};
use wire::crc::LOST_BLOCK_CRC;
use wire::{Header, ObjectId, Status};

/// How far a repair is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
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
    pub(crate) step: Step,
    /// Members that have not confirmed yet.
    pub(crate) targets: u32,
    pub(crate) background: bool,
    /// How much of the object members are getting.
    pub(crate) push: Push,
    pub(crate) presence: Presence,
    pub(crate) data: Option<ObjectData>,
    /// Index of the own slice.
    pub(crate) at: usize,
}

impl DataCore {
    /// Begins a repair of an object that nothing holds. False when there is nothing to do.
    fn start_repair(&mut self, env: &mut dyn Env, obj_key: Key, background: bool) -> bool {
        let Some(obj) = self.objs.get(obj_key) else { return false };
        let (pg, object, free) = (obj.pg, obj.id, obj.exclusive == Exclusive::Free);
        let Some(primary) = self.primary(pg) else { return false };
        let targets = primary.lacking(object);
        if !free || primary.phase != Phase::Active || primary.superseded {
            return false;
        }
        // Members must not get what a newer state may take the place of. What is in flight is newer than any of them.
        let is_open = primary.is_contested(object, self.config.planted);
        if is_open && (obj.inflight.is_empty() || primary.awaits(object)) {
            return (!background || self.may_decide()) && self.decide(env, obj_key);
        }
        if targets == 0 {
            return false;
        }
        let Some(key) = self.hold(obj_key, background) else { return false };
        self.step_repair(env, key);
        true
    }

    /// The repair of an object for the members that lack it.
    fn hold(&mut self, obj_key: Key, background: bool) -> Option<Key> {
        let obj = self.objs.get_mut(obj_key)?;
        let primary = self.pgs.get(obj.pg)?.primary.as_deref()?;
        let key = self.repairs.insert(Repair {
            pg: obj.pg,
            obj: obj_key,
            object: obj.id,
            step: Step::Draining,
            targets: primary.lacking(obj.id),
            background,
            push: Push::Whole,
            presence: Presence::Absent,
            data: None,
            at: primary.at,
        });
        obj.exclusive = Exclusive::Repair(key);
        self.repairs_background += usize::from(background);
        Some(key)
    }

    /// Members get an object that the own store cannot read as a whole, with marks in the place of lost blocks.
    pub(crate) fn pass_on(&mut self, env: &mut dyn Env, obj_key: Key, found: ObjectData) {
        let Some(key) = self.hold(obj_key, false) else { return };
        if let Some(repair) = self.repairs.get_mut(key) {
            (repair.step, repair.presence, repair.data) = (Step::Sending, found.presence, Some(found));
        }
        self.send_to_all(env, key);
    }

    /// The head of an object's waiting list may need members to have the object first.
    pub(crate) fn repair_for_waiting(&mut self, env: &mut dyn Env, obj: Key) {
        self.start_repair(env, obj, false);
    }

    /// Changes in flight that a possible primary lacks wait for recovery to bring them.
    pub(crate) fn repair_for_inflight(&mut self, env: &mut dyn Env, obj_key: Key) {
        let Some(obj) = self.objs.get(obj_key) else { return };
        let lacking = self.primary(obj.pg).map_or(0, |p| p.lacking(obj.id));
        if obj.inflight.iter(&self.ops).any(|(_, op)| op.pending & lacking != 0) {
            self.start_repair(env, obj_key, false);
        }
    }

    /// A change of the object became durable here, or ended: a repair may have waited for that.
    pub(crate) fn repair_after_local(&mut self, env: &mut dyn Env, obj: Key) {
        match self.objs.get(obj).map(|obj| obj.exclusive) {
            Some(Exclusive::Repair(key)) => self.step_repair(env, key),
            Some(Exclusive::Fetch(_)) => self.begin_repair(env, obj),
            _ => {}
        }
    }

    fn step_repair(&mut self, env: &mut dyn Env, key: Key) {
        let Some(repair) = self.repairs.get(key).filter(|repair| repair.step == Step::Draining) else {
            return;
        };
        let Some(obj) = self.objs.get(repair.obj) else { return };
        let (at, object, presence) = (repair.at, repair.object, obj.presence);
        if obj.inflight.iter(&self.ops).any(|(_, op)| op.pending & LOCAL != 0) {
            return;
        }
        let push = self.plan_push(repair.pg, object, repair.targets);
        let mut step = Step::Sending;
        if matches!(presence, Presence::Live(_)) {
            let read = match self.store(at) {
                Ok(store) => store.read_blocks(key.tagged(ticket::REPAIR_READ), object, push.blocks()),
                Err(error) => Err(error),
            };
            match read {
                Ok(()) => step = Step::Reading,
                Err(StoreError::Busy) => return self.repairs_parked.push(key),
                Err(error) => return self.end_repair(env, key, error.status()),
            }
        }
        if let Some(repair) = self.repairs.get_mut(key) {
            repair.step = step;
            repair.presence = presence;
            repair.push = push;
        }
        if step == Step::Sending {
            self.send_to_all(env, key);
        }
    }

    pub(crate) fn repair_read_done(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(repair) = self.repairs.get_mut(key).filter(|repair| repair.step == Step::Reading) else {
            return;
        };
        match result {
            Ok(data) => {
                repair.presence = data.presence;
                repair.data = Some(data);
                repair.step = Step::Sending;
                self.send_to_all(env, key);
            }
            // As many at once as contests.
            Err(error) if error.is_bad_block() && (!repair.background || self.may_decide()) => {
                if let Some(repair) = self.release(key) {
                    self.repair(env, repair.obj);
                }
            }
            Err(error) => self.end_repair(env, key, error.status()),
        }
    }

    /// A member is reachable again: what repairs want of it goes out again.
    pub(crate) fn resend_repairs(&mut self, env: &mut dyn Env, pg: Key, index: usize) {
        let keys: Vec<Key> =
            self.repairs.iter().filter(|(_, repair)| repair.pg == pg).map(|(key, _)| key).collect();
        for key in keys {
            self.send_push(env, key, index);
        }
        self.want_recovery(pg);
    }

    pub(crate) fn push_reply(&mut self, env: &mut dyn Env, key: Key, header: &Header) {
        let now = env.now();
        let Some(repair) = self.repairs.get_mut(key) else { return };
        let (pg, obj, object) = (repair.pg, repair.obj, repair.object);
        let Some(primary) = self.pgs.get_mut(pg).and_then(|pg| pg.primary.as_deref_mut()) else { return };
        let epoch = primary.epoch;
        let Some(index) = primary.member_index(header.slice) else { return };
        let Some(member) = primary.members.get_mut(index) else { return };
        let bit = 1u32 << index;
        if repair.step != Step::Sending || repair.targets & bit == 0 {
            return;
        }
        match header.status {
            Status::Ok => {
                repair.targets &= !bit;
                let last = repair.targets == 0;
                member.missing.remove(&object);
                self.metrics.recovered_objects.add(1);
                let covered: Vec<Key> = match self.objs.get(obj) {
                    Some(obj) => obj.inflight.iter(&self.ops).map(|(at, _)| at).collect(),
                    None => Vec::new(),
                };
                for at in covered {
                    self.bits_done(env, at, bit);
                }
                self.note_room(pg, index, Status::Ok);
                self.teach_members(env, pg);
                self.check_in_sync(pg);
                if last {
                    self.end_repair(env, key, Status::Ok);
                }
            }
            Status::StaleEpoch => {
                if header.epoch > epoch {
                    self.supersede(pg, header.epoch);
                }
            }
            Status::NotActive | Status::NotPrimary | Status::NotFound => {
                if member.link == Link::Up {
                    member.link = Link::Down;
                    self.send_activate(env, pg, index);
                }
            }
            Status::ShuttingDown => {}
            Status::OutOfSync if repair.push != Push::Whole => {
                // It has another state of the object than it had when it was compared.
                member.missing.insert(object, StateHash::NOTHING);
                repair.step = Step::Draining;
                repair.data = None;
                self.step_repair(env, key);
            }
            status => {
                if status != Status::NoSpace || !member.too_full {
                    tracing::warn!(%object, slice = %header.slice, %status, "member cannot take an object");
                }
                repair.targets &= !bit;
                let last = repair.targets == 0;
                member.retry_at = now.plus_ms(RECOVERY_RETRY_MS);
                let background = repair.background;
                let possible = primary.in_sync_of(bit) != 0;
                match status {
                    Status::Io => self.desync(pg, index, true),
                    Status::NoSpace if possible => self.desync(pg, index, false),
                    Status::NoSpace if !background => self.leave_behind(env, pg, obj, index),
                    _ => {}
                }
                self.note_room(pg, index, status);
                if last {
                    self.end_repair(env, key, status);
                }
            }
        }
    }

    /// Lets the object go.
    fn release(&mut self, key: Key) -> Option<Repair> {
        let repair = self.repairs.remove(key)?;
        self.repairs_background -= usize::from(repair.background).min(self.repairs_background);
        if let Some(obj) = self.objs.get_mut(repair.obj) {
            obj.exclusive = Exclusive::Free;
        }
        Some(repair)
    }

    /// Lets the object go. After a failure, whoever still cannot start hears the reason.
    pub(crate) fn end_repair(&mut self, env: &mut dyn Env, key: Key, status: Status) {
        let Some(repair) = self.release(key) else { return };
        let has_marks = repair.data.is_some_and(|data| data.crcs.as_slice().contains(&LOST_BLOCK_CRC));
        if status == Status::Ok && !has_marks {
            self.forget_damage(repair.pg, repair.object);
        } else if repair.background {
            self.pause_targets(env, repair.pg, repair.targets);
        }
        if repair.background && matches!(status, Status::Ok | Status::NoSpace) {
            // A nearly full member refuses what comes in the background only: for whoever waits it is tried once more.
            self.repair_for_inflight(env, repair.obj);
        } else if status != Status::Ok {
            let reason = if status == Status::NoSpace { status } else { Status::NotActive };
            self.turn_away(env, repair.obj, reason);
        }
        self.progress(env, repair.obj);
        self.want_recovery(repair.pg);
        self.want_purge(repair.pg);
        self.report_counts(repair.pg);
    }

    /// For a while the background leaves members alone that could not get an object. What failed once may fail at once and
    /// every time, when the own store closes for instance: the next attempt in the same turn would be the first of an
    /// endless number.
    pub(crate) fn pause_targets(&mut self, env: &mut dyn Env, pg: Key, targets: u32) {
        let until = env.now().plus_ms(RECOVERY_RETRY_MS);
        let Some(primary) = self.primary_mut(pg) else { return };
        for (index, member) in primary.members.iter_mut().enumerate() {
            if targets >> index & 1 == 1 {
                member.retry_at = member.retry_at.max(until);
            }
        }
    }

    /// The PG's configuration changes: repairs start over under the next one, if at all.
    pub(crate) fn abandon_repairs(&mut self, pg: Key) {
        self.abandon_fetches(pg);
        let keys: Vec<Key> =
            self.repairs.iter().filter(|(_, repair)| repair.pg == pg).map(|(key, _)| key).collect();
        for key in keys {
            self.release(key);
        }
    }

    /// Tries again what a full store made wait.
    pub(crate) fn retry_repairs(&mut self, env: &mut dyn Env) {
        if self.repairs_parked.is_empty() {
            return;
        }
        for key in std::mem::take(&mut self.repairs_parked) {
            self.step_repair(env, key);
        }
    }

    /// PGs whose members paused, or whose links came back, join the round again; once per tick.
    pub(crate) fn resume_recovery(&mut self, env: &mut dyn Env) {
        let keys: Vec<Key> =
            self.pgs.iter().filter(|(_, pg)| pg.primary.is_some()).map(|(key, _)| key).collect();
        for key in keys {
            self.want_contests(key);
            self.want_recovery(key);
            self.count_whole(key);
            self.want_purge(key);
        }
        // What a repair that failed was to bring is still waited for, and a repair may wait for less than it did.
        let waiting = self.objs.iter().filter(|(_, obj)| !obj.inflight.is_empty());
        let waiting: Vec<Key> = waiting.map(|(key, _)| key).collect();
        for obj in waiting {
            self.repair_after_local(env, obj);
            self.repair_for_inflight(env, obj);
        }
    }

    /// Starts background repairs up to the bound: few while clients are served, one PG after the other.
    pub(crate) fn pump_recovery(&mut self, env: &mut dyn Env) {
        self.retry_repairs(env);
        while self.has_round() {
            let bound = match self.background_turn(env) {
                Turn::Alone => RECOVERY_PARALLEL,
                Turn::Beside => RECOVERY_PARALLEL_BUSY,
                Turn::Wait(_) => return,
            };
            if self.repairs_background >= bound {
                return;
            }
            let Some(key) = self.next_in_round() else { return };
            let started = match self.next_missing(env.now(), key) {
                Some(object) => match self.obj_entry(key, object) {
                    Some(obj) => {
                        let started = self.start_repair(env, obj, true);
                        if started {
                            self.charge_repair(env, key, object);
                        }
                        self.drop_idle(obj);
                        started
                    }
                    None => false,
                },
                None => false,
            };
            if started {
                self.want_recovery(key);
            }
        }
    }

    /// A recovery in the background costs its share: what is read here, and what is sent to one member.
    fn charge_repair(&mut self, env: &mut dyn Env, key: Key, object: ObjectId) {
        let Some((at, targets)) = self.primary(key).map(|primary| (primary.at, primary.lacking(object)))
        else {
            return;
        };
        let written = self.store_ref(at).map_or(0, |store| store.written_mask(object));
        let blocks = (written & self.plan_push(key, object, targets).blocks()).count_ones();
        let bytes = 2 * u64::from(blocks) * wire::BLOCK_BYTES as u64;
        self.share.spend(env.now(), RECOVERY_COST_BYTES + bytes);
    }

    /// The next object to recover on some reachable member of a PG, going round.
    fn next_missing(&mut self, now: Mono, key: Key) -> Option<ObjectId> {
        let Self { pgs, damage, .. } = self;
        let pg = pgs.get_mut(key)?;
        let (id, primary) = (pg.id, pg.primary.as_deref_mut()?);
        let due = |(object, _): &(&ObjectId, &StateHash)| !damage.is_postponed(id, **object, now);
        for member in &mut primary.members {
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
}
