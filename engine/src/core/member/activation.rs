//! A member promises an epoch to its primary.
//!
//! An `Activate` waits in `LocalMember::activating` for three things:
//!
//! - The record of its epoch. Believing the sender would let one bad frame lock the PG out for as long as its epoch is ahead. And a
//!   restarted process does not remember its promises, but its first record is newer than all of them.
//! - The end of the member's earlier changes, since only then does a listing show what is durable.
//! - The store's count of the PG, which the primary asks for next. A large slice that is out of sync answers `Busy` instead, so that
//!   the PG serves without it meanwhile.

use super::EpochRefusal;
use crate::config::AWAITED_COUNT_WINDOWS;
use crate::core::DataCore;
use crate::core::pg::Pg;
use crate::dedup::DedupLog;
use crate::payload::attach;
use crate::planted::{Bug, Planted};
use crate::shared::Shared;
use crate::slab::Key;
use crate::slices::SliceState;
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, frames};
use wire::{FrameKind, Header, SessionId, Status};

/// Fails if a later epoch than that of an `Activate` is known.
fn check_epoch(pg: &Pg, request: &Header, planted: Planted) -> Result<(), EpochRefusal> {
    if planted.has(Bug::SkipEpochCheck) {
        return Ok(());
    }

    if request.epoch < pg.promised {
        return Err(EpochRefusal { status: Status::StaleEpoch, promised: pg.promised });
    }
    Ok(())
}

fn takes_long_to_count(shared: &Shared, at: usize) -> bool {
    let awaited_max = AWAITED_COUNT_WINDOWS * shared.config.window_objects as u64;
    shared.store_ref(at).is_some_and(|store| store.records() > awaited_max)
}

impl DataCore {
    /// Takes a primary's request for a promise.
    pub(super) fn activate(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, request: Header) {
        let Some(key) = self.pg_entry(request.pg) else {
            return self.shared.answer_status(env, conn, &request, Status::Busy);
        };
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };

        if let Err(refusal) = check_epoch(pg, &request, self.shared.config.planted) {
            return self.refuse_sender(env, conn, &request, refusal);
        }
        if request.epoch == pg.promised
            && pg.promised_primary.is_some_and(|primary| primary != request.primary)
        {
            return self.shared.answer_status(env, conn, &request, Status::NotPrimary);
        }
        if !self.shared.slices.get(at).is_some_and(SliceState::is_open) {
            return self.shared.answer_status(env, conn, &request, Status::NotActive);
        }

        pg.add_local(at, request.slice);
        let Some(local) = pg.local_mut(request.slice).or_bug() else { return };
        local.dedup.forget_expected();

        // Whoever has asked under another epoch asks again, if it is still primary.
        if let Some((earlier_conn, earlier)) = local.activating.replace((conn, request))
            && earlier.epoch != request.epoch
        {
            self.shared.answer_status(env, earlier_conn, &earlier, Status::NotActive);
        }
        self.poll_activation(env, key, at);
    }

    /// Polls the activations of all this core's members of a PG.
    pub(crate) fn poll_activations(&mut self, env: &mut dyn Env, key: Key) {
        let Some(pg) = self.pgs.get(key).or_bug() else { return };
        let waiting = pg.locals.iter().filter(|local| local.activating.is_some());
        let slices: Vec<usize> = waiting.map(|local| local.at).collect();

        for at in slices {
            self.poll_activation(env, key, at);
        }
    }

    /// Answers a member's `Activate`, if there is one and it has nothing more to wait for.
    pub(crate) fn poll_activation(&mut self, env: &mut dyn Env, key: Key, at: usize) {
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        let Some((conn, request)) = pg.local_at(at).and_then(|local| local.activating) else { return };
        if pg.update.as_ref().is_none_or(|update| update.record.epoch < request.epoch) {
            return;
        }

        if pg.primary.as_ref().is_some_and(|primary| primary.epoch < request.epoch) {
            self.step_down(env, key, Status::StaleEpoch);
        }

        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        let is_in_sync =
            pg.update.as_ref().is_some_and(|update| update.record.in_sync.contains(&request.slice));
        let Some(local) = pg.local_at(at).or_bug() else { return };
        let is_counted = self.shared.group(at, request.pg).is_some();
        if !is_counted && !is_in_sync && takes_long_to_count(&self.shared, at) {
            local.activating = None;
            return self.shared.answer_status(env, conn, &request, Status::Busy);
        }
        if local.inflight > 0 || !is_counted {
            return;
        }
        local.activating = None;

        // Further records may have come while the request waited.
        if let Err(refusal) = check_epoch(pg, &request, self.shared.config.planted) {
            return self.refuse_sender(env, conn, &request, refusal);
        }
        if request.epoch == pg.promised && pg.promised_primary != Some(request.primary) {
            return self.shared.answer_status(env, conn, &request, Status::NotPrimary);
        }
        self.promise(env, conn, at, key, &request);
    }

    /// Obeys the sender from now on, and answers with the dedup log if that was asked for.
    fn promise(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, key: Key, request: &Header) {
        let Some(slice) = self.shared.slices.get(at).or_bug() else { return };
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        let Some(update) = pg.update.as_ref().or_bug() else { return };
        let tentative = self.shared.tentative_in(at, update);

        let Some(local) = pg.local_at(at).or_bug() else { return };
        local.activated = request.epoch;
        local.seal.covers_images = false;
        local.dedup.prune(request.pg.pool, slice.store.as_deref());
        local.tentative = tentative;

        let process = self.process.map_or(0, |process| slice.reopen.process(process.0));
        let reply = request
            .reply(FrameKind::ActivateReply, Status::Ok)
            .with_member_capabilities()
            .with_member_process(SessionId(process))
            .with_all_origins(local.dedup.is_complete());
        let origins =
            if request.wants_origins() { DedupLog::encode(local.dedup.entries()) } else { Vec::new() };

        // Without memory for the log the promise still holds, but must not claim to bring all origins.
        let without_origins = frames::bare(reply.with_all_origins(false));
        self.shared.send(env, conn, attach(reply, &origins).unwrap_or(without_origins));
    }
}
