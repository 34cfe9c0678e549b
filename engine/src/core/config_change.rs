//! From record to record: what a change of a PG's configuration does to this core's part in it.
//!
//! - Not primary (any more): what waits is refused, what is in flight is forgotten (its outcome unknown).
//! - Primary of the very next epoch in the same process: *contiguous*. Changes in flight are kept and
//!   completed against the new members; members that stay keep what is known of them.
//! - Primary otherwise: *fresh*. Nothing is known of the members; everything is compared.

use super::DataCore;
use super::pg::Pg;
use crate::config::PGS_MAX;
use crate::local_member::LocalMember;
use crate::msg::{PgReport, PgUpdate, ToControl};
use crate::op::MEMBERS_MAX;
use crate::planted::Bug;
use crate::primary::{MemberState, PgEvent, Primary};
use crate::slab::Key;
use crate::slices::SliceLife;
use placement::PgRecord;
use reactor::Env;
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use wire::{Epoch, PgId, PoolId, SliceId, Status};

impl DataCore {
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

    pub(crate) fn pg_update(&mut self, env: &mut dyn Env, mut update: PgUpdate) {
        let Some(key) = self.pg_entry(update.pg) else { return };
        self.follow_count(env, &mut update);
        let mine: Vec<(usize, SliceId)> = update
            .members
            .iter()
            .filter_map(|member| Some((self.shared.slice_at(member.slice)?, member.slice)))
            .collect();
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        if pg.update.as_ref().is_some_and(|known| update.revision < known.revision) {
            return;
        }
        pg.gone = false;
        for (at, slice) in mine {
            if pg.local(slice).is_none() {
                pg.locals.push(LocalMember::new(at, slice));
            }
        }
        for local in &mut pg.locals {
            local.shard = update.pool.scheme().shard(&update.record, local.slice);
            if let Some(inherited) = self.splits.heirs.remove(&(pg.id, local.slice)) {
                local.dedup = inherited;
            }
        }
        let epoch = update.record.epoch;
        if epoch > pg.promised {
            pg.promised = epoch;
            pg.promised_primary = update.record.primary;
        } else if epoch == pg.promised && update.record.primary.is_some() {
            pg.promised_primary = update.record.primary;
        }
        // Compared with the record before, not with the locals: those stay as long as another slice of the core does.
        let stays = |slice: SliceId| update.members.iter().any(|member| member.slice == slice);
        let before = pg.update.iter().flat_map(|before| &before.members);
        let left = before.map(|member| member.slice).any(|slice| pg.local(slice).is_some() && !stays(slice));
        pg.update = Some(update);
        if left {
            self.look_for_orphans(env);
        }
        self.answer_parked_activates(env, key);
        self.reconsider(env, key);
    }

    pub(crate) fn pg_gone(&mut self, env: &mut dyn Env, id: PgId) {
        let Some(key) = self.pg_key(id) else { return };
        self.step_down(env, key, Status::NotPrimary);
        if let Some(pg) = self.pgs.get_mut(key) {
            pg.gone = true;
            pg.update = None;
        }
        self.refuse_queue(env, key, Status::NotPrimary);
        self.forget_pgs();
        self.look_for_orphans(env);
    }

    /// Turns away who waits for a record that may never come: the primary of an epoch that was over before this
    /// node heard of it, and in which it took part. One that still is primary asks again.
    pub(crate) fn turn_away_unknown_peers(&mut self, env: &mut dyn Env) {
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
        let gone: Vec<(Key, PgId)> = self
            .pgs
            .iter()
            .filter(|(_, pg)| pg.gone && pg.locals.iter().all(LocalMember::is_idle))
            .map(|(key, pg)| (key, pg.id))
            .collect();
        for (key, id) in &gone {
            self.pgs.remove(*key);
            self.pg_index.remove(id);
        }
        if gone.is_empty() {
            return;
        }
        // What slices keep for pools that have no PG here any more.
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

    /// Which of this core's slices may act as primary under the record, if any, and its place in `Pg::locals`.
    fn my_primary(&self, pg: &Pg, record: &PgRecord) -> Option<(usize, SliceId)> {
        let slice = record.primary?;
        let (index, local) = pg.locals.iter().enumerate().find(|(_, local)| local.slice == slice)?;
        let open = self.shared.slices.get(local.at).is_some_and(|s| s.life == SliceLife::Open);
        let this_process = record.primary_session.is_some() && record.primary_session == self.process;
        // A higher promise means that somebody acts under a newer record than the one known here.
        let gave_away = pg.gave_away == record.epoch && !self.shared.bug(Bug::ServeAfterFailure);
        let newest = pg.promised == record.epoch && !gave_away;
        let is_coded = pg.update.as_ref().is_some_and(|update| update.pool.code.is_some());
        let is_placed = !is_coded
            || local.shard.is_some()
                && record.acting.iter().all(|slice| record.positions.contains_key(slice));
        let fits = record.acting.len() <= MEMBERS_MAX + 1 && is_placed;
        (open && this_process && newest && fits).then_some((index, slice))
    }

    /// Brings this core's part in a PG in line with its record.
    fn reconsider(&mut self, env: &mut dyn Env, key: Key) {
        let Some(pg) = self.pgs.get(key).or_bug() else { return };
        let Some(update) = pg.update.clone() else { return };
        let record = &update.record;
        let before = pg.primary.as_ref().map(|p| (p.slice, p.epoch, p.served));
        let mine = self.my_primary(pg, record);
        self.track_groups(env, key);
        match (mine, before) {
            (None, _) => {
                self.step_down(env, key, Status::NotPrimary);
                // The director takes a working primary away only with its consent: this is it. Nothing
                // is served under the record that asked.
                if record.primary.is_none()
                    && self.process.is_some()
                    && record.primary_session == self.process
                {
                    let (pg, epoch) = (update.pg, record.epoch);
                    let (state, objects, bytes, missing) = ("handed-over".into(), 0, 0, 0);
                    let report = PgReport { pg, epoch, state, objects, bytes, missing, images: None };
                    self.shared.tell(ToControl::PgReport(report));
                }
            }
            (Some((_, slice)), Some((was, epoch, ..))) if was == slice && epoch == record.epoch => {
                self.step(env, key, PgEvent::SameEpoch);
            }
            (Some((_, slice)), Some((was, epoch, true)))
                if was == slice && Epoch(epoch.0 + 1) == record.epoch =>
            {
                self.next_epoch(env, key, slice, epoch, &update);
            }
            (Some((local, slice)), _) => {
                self.step_down(env, key, Status::StaleEpoch);
                self.fresh(env, key, local, slice, &update);
            }
        }
        self.recheck_queue(env, key);
        self.shared.rounds.reports_due = true;
    }

    fn new_members(&mut self, env: &mut dyn Env, slice: SliceId, update: &PgUpdate) -> Vec<MemberState> {
        let mut members = Vec::new();
        for acting in update.record.acting.iter().filter(|acting| **acting != slice) {
            let in_sync = update.record.in_sync.contains(acting);
            match update.members.iter().find(|member| member.slice == *acting) {
                Some(member) => {
                    let peer = self.shared.peer_at(env, member);
                    let position = update.record.positions.get(acting).copied().unwrap_or_default();
                    members.push(MemberState { position, ..MemberState::new(member, peer, in_sync) });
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

    fn fresh(&mut self, env: &mut dyn Env, key: Key, local: usize, slice: SliceId, update: &PgUpdate) {
        let members = self.new_members(env, slice, update);
        if members.len() + 1 != update.record.acting.len() || !update.record.acting.contains(&slice) {
            tracing::error!(pg = %update.pg, "record names members that cannot be resolved");
            return;
        }
        if let Some(pg) = self.pgs.get_mut(key) {
            pg.primary = pg.locals.get(local).zip(pg.update.as_ref()).map(|(own, latest)| {
                Box::new(Primary::new(key, pg.id, latest.record.epoch, local, own, members))
            });
        }
        self.step(env, key, PgEvent::FirstEpoch);
    }

    fn next_epoch(&mut self, env: &mut dyn Env, key: Key, slice: SliceId, before: Epoch, update: &PgUpdate) {
        let members = self.new_members(env, slice, update);
        if members.len() + 1 != update.record.acting.len() {
            return self.step_down(env, key, Status::NotPrimary);
        }
        // Nobody else was primary in between: what is queued follows the PG.
        for at in self.pgs.get(key).iter().flat_map(|pg| &pg.queue) {
            if let Some(op) = self.shared.ops.get_mut(*at).filter(|op| op.header.epoch == before) {
                op.header.epoch = update.record.epoch;
            }
        }
        self.step(env, key, PgEvent::NextEpoch(members));
    }

    /// Primaries that were shown a newer epoch and whose lease is over wait for nothing any more.
    pub(crate) fn end_superseded(&mut self, env: &mut dyn Env) {
        if !self.shared.lease_holds(env) {
            for key in self.primaries(|primary| primary.superseded) {
                self.step_down(env, key, Status::StaleEpoch);
            }
        }
    }
}
