//! From record to record: what a change of a PG's configuration does to this core's part in it.
//!
//! - Not primary (any more): what waits is refused, what is in flight is forgotten (its outcome unknown).
//! - Primary of the very next epoch in the same process: *contiguous*. Changes in flight are kept and
//!   completed against the new members; members that stay keep what is known of them.
//! - Primary otherwise: *fresh*. Nothing is known of the members; everything is compared.

use super::DataCore;
use super::in_flight::bequeath_bounds;
use super::pg::Pg;
use crate::config::PGS_MAX;
use crate::member_set::MEMBERS_MAX;
use crate::msg::{PgReport, PgUpdate, ToControl};
use crate::planted::Bug;
use crate::primary::{MemberState, PgEvent, Primary};
use crate::slab::Key;
use placement::PgRecord;
use reactor::Env;
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use wire::{Epoch, PgId, PoolId, SliceId, Status};

/// The slice of this core that a record makes primary.
#[derive(Clone, Copy)]
struct OwnPrimary {
    /// Its index in `Pg::locals`.
    local: usize,
    slice: SliceId,
}

/// What a record means for this core's part as primary.
enum Transition {
    NotPrimary,
    SameEpoch,
    Contiguous { own: OwnPrimary, from: Epoch },
    Fresh(OwnPrimary),
}

impl DataCore {
    /// The key of a PG, whose entry is made if there is none. `None` at the bound.
    pub(crate) fn pg_entry(&mut self, id: PgId) -> Option<Key> {
        if let Some(key) = self.pg_key(id) {
            return Some(key);
        }
        if self.pgs.len() >= PGS_MAX {
            tracing::error!(pg = %id, "too many placement groups on one core");
            return None;
        }

        let key = self.pgs.insert(Pg::new(id));
        self.pg_index.insert(id, key);
        Some(key)
    }

    /// Applies a `ToData::Pg`.
    pub(crate) fn pg_update(&mut self, env: &mut dyn Env, mut update: PgUpdate) {
        let Some(key) = self.pg_entry(update.pg) else { return };
        self.follow_count(env, &mut update);
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        if pg.update.as_ref().is_some_and(|known| update.revision < known.revision) {
            return;
        }

        for member in &update.members {
            if let Some(at) = self.shared.slice_at(member.slice) {
                pg.add_local(at, member.slice);
            }
        }
        for local in &mut pg.locals {
            local.shard = update.pool.scheme().shard(&update.record, local.slice);
            if let Some(inherited) = self.splits.take_inherited(pg.id, local.slice) {
                local.dedup = inherited;
            }
        }

        let leaves_orphans = pg.loses_local(&update);
        pg.gone = false;
        pg.promise(&update.record);
        pg.update = Some(update);

        if leaves_orphans {
            self.schedule_orphan_sweep(env);
        }
        self.poll_activations(env, key);
        self.reconsider(env, key);
    }

    pub(crate) fn remove_pg(&mut self, env: &mut dyn Env, id: PgId) {
        let Some(key) = self.pg_key(id) else { return };
        self.step_down(env, key, Status::NotPrimary);
        if let Some(pg) = self.pgs.get_mut(key) {
            pg.gone = true;
            pg.update = None;
        }

        self.refuse_queue(env, key, Status::NotPrimary);
        self.forget_pgs();
        self.schedule_orphan_sweep(env);
    }

    /// Refuses the `Activate`s of PGs that have no record here. The record may never come, if its epoch was over before this
    /// node learned of it. A sender that is still primary asks again.
    pub(crate) fn fail_unrecorded_activations(&mut self, env: &mut dyn Env) {
        let mut waiting = Vec::new();
        for (_, pg) in self.pgs.iter_mut().filter(|(_, pg)| pg.update.is_none()) {
            waiting.extend(pg.locals.iter_mut().filter_map(|local| local.activating.take()));
            pg.gone = true;
        }

        for (conn, header) in waiting {
            self.shared.answer_status(env, conn, &header, Status::NotActive);
        }
    }

    /// Removes the entries of PGs that are gone and have nothing in flight.
    pub(crate) fn forget_pgs(&mut self) {
        let finished = self.pgs.select(Pg::is_finished);
        if finished.is_empty() {
            return;
        }
        for key in finished {
            if let Some(pg) = self.pgs.remove(key).or_bug() {
                self.pg_index.remove(&pg.id);
                bequeath_bounds(&pg.locals, &mut self.shared.slices);
            }
        }

        // Nothing is kept for a pool that has no PG here any more.
        let pools: BTreeSet<PoolId> = self.pgs.iter().map(|(_, pg)| pg.id.pool).collect();
        self.splits.retain(&pools);
        for store in self.shared.slices.iter_mut().filter_map(|slice| slice.store.as_deref_mut()) {
            store.track_only(|pool| pools.contains(&pool));
        }
    }

    pub(crate) fn reconsider_all(&mut self, env: &mut dyn Env) {
        for key in self.pgs.keys() {
            self.reconsider(env, key);
        }
    }

    /// The slice of this core that may act as primary under a record, if any.
    fn own_primary(&self, pg: &Pg, update: &PgUpdate) -> Option<OwnPrimary> {
        let record = &update.record;
        let slice = record.primary?;
        let (index, local) = pg.locals.iter().enumerate().find(|(_, local)| local.slice == slice)?;
        if !self.shared.slices.get(local.at).or_bug()?.is_open() || !self.is_named_process(record) {
            return None;
        }

        let mut has_given_away = pg.gave_away == record.epoch;
        if self.shared.bug(Bug::ServeAfterFailure) {
            has_given_away = false;
        }
        // A higher promise means that the record's epoch is over.
        if has_given_away || pg.promised != record.epoch {
            return None;
        }

        let has_positions =
            local.shard.is_some() && record.acting.iter().all(|slice| record.positions.contains_key(slice));
        let is_usable =
            record.acting.len() <= MEMBERS_MAX + 1 && (update.pool.code.is_none() || has_positions);
        is_usable.then_some(OwnPrimary { local: index, slice })
    }

    /// Whether a record gives the primary's authority to this very process.
    fn is_named_process(&self, record: &PgRecord) -> bool {
        self.process.is_some() && record.primary_session == self.process
    }

    fn transition(&self, pg: &Pg, update: &PgUpdate) -> Transition {
        let Some(own) = self.own_primary(pg, update) else { return Transition::NotPrimary };
        let epoch = update.record.epoch;

        match pg.primary.as_deref().filter(|primary| primary.slice == own.slice) {
            Some(primary) if primary.epoch == epoch => Transition::SameEpoch,
            Some(primary) if primary.can_continue_under(&update.record) => {
                Transition::Contiguous { own, from: primary.epoch }
            }
            _ => Transition::Fresh(own),
        }
    }

    /// Brings this core's part in a PG in line with its record.
    fn reconsider(&mut self, env: &mut dyn Env, key: Key) {
        let Some(pg) = self.pgs.get(key).or_bug() else { return };
        // The PG is gone, or only an `Activate` has named it so far.
        let Some(update) = pg.update.clone() else { return };
        let transition = self.transition(pg, &update);
        self.track_groups(env, key);

        match transition {
            Transition::NotPrimary => {
                self.step_down(env, key, Status::NotPrimary);
                if update.record.primary.is_none() && self.is_named_process(&update.record) {
                    self.consent_to_hand_over(&update);
                }
            }
            Transition::SameEpoch => {
                self.step(env, key, PgEvent::SameEpoch);
            }
            Transition::Contiguous { own, from } => self.continue_primary(env, key, own.slice, from, &update),
            Transition::Fresh(own) => {
                self.step_down(env, key, Status::StaleEpoch);
                self.start_primary(env, key, own, &update);
            }
        }

        self.recheck_queue(env, key);
        self.shared.rounds.reports_due = true;
    }

    /// The director replaces a working primary only with its consent: this report says that it no longer serves.
    fn consent_to_hand_over(&mut self, update: &PgUpdate) {
        self.shared.send_control(ToControl::PgReport(PgReport {
            pg: update.pg,
            epoch: update.record.epoch,
            state: "handed-over".into(),
            objects: 0,
            bytes: 0,
            missing: 0,
            images: None,
        }));
    }

    /// The acting members beside the primary `slice`, each with a connection on its way.
    fn new_members(&mut self, env: &mut dyn Env, slice: SliceId, update: &PgUpdate) -> Vec<MemberState> {
        let mut members = Vec::new();
        for acting in update.record.acting.iter().filter(|acting| **acting != slice) {
            match update.members.iter().find(|member| member.slice == *acting) {
                Some(member) => {
                    let peer = self.shared.peer_at(env, member);
                    members.push(MemberState::new(member, peer, &update.record));
                }
                None => tracing::error!(pg = %update.pg, slice = %acting, "acting member without an address"),
            }
        }
        members
    }

    /// Ends this core's time as primary of a PG. Changes in flight may or may not have been made.
    pub(crate) fn step_down(&mut self, env: &mut dyn Env, key: Key, waiting: Status) {
        self.step(env, key, PgEvent::StepDown(waiting));
        if let Some(pg) = self.pgs.get_mut(key) {
            pg.primary = None;
        }
    }

    fn start_primary(&mut self, env: &mut dyn Env, key: Key, own: OwnPrimary, update: &PgUpdate) {
        let members = self.new_members(env, own.slice, update);
        if members.len() + 1 != update.record.acting.len() || !update.record.acting.contains(&own.slice) {
            tracing::error!(pg = %update.pg, "record names members that cannot be resolved");
            return;
        }

        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        let Some(local) = pg.locals.get(own.local).or_bug() else { return };
        pg.primary = Some(Box::new(Primary::new(key, pg.id, update.record.epoch, own.local, local, members)));
        self.step(env, key, PgEvent::FirstEpoch);
    }

    fn continue_primary(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        slice: SliceId,
        before: Epoch,
        update: &PgUpdate,
    ) {
        let members = self.new_members(env, slice, update);
        if members.len() + 1 != update.record.acting.len() {
            return self.step_down(env, key, Status::NotPrimary);
        }

        // Nobody else was primary in between: what is queued follows the PG.
        for queued in self.pgs.get(key).iter().flat_map(|pg| &pg.queue) {
            if let Some(op) = self.shared.ops.get_mut(*queued).filter(|op| op.header.epoch == before) {
                op.header.epoch = update.record.epoch;
            }
        }
        self.step(env, key, PgEvent::NextEpoch(members));
    }

    /// Ends the primaries that were shown a newer epoch, once the lease is over: their next record may never come.
    pub(crate) fn end_superseded(&mut self, env: &mut dyn Env) {
        if !self.shared.lease_holds(env) {
            for key in self.primaries(|primary| primary.peering.is_superseded()) {
                self.step_down(env, key, Status::StaleEpoch);
            }
        }
    }
}
