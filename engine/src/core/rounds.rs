//! The core gives out the turns of the background. `crate::rounds` has the rules.

use super::DataCore;
use crate::config::{
    PIECE_OBJECTS, PURGE_PARALLEL, RECOVERY_PARALLEL, SCAN_SLOTS_PER_STEP, SCAN_STEPS_PER_EVENT,
};
use crate::primary::{PgEvent, PgJob};
use crate::share::BackgroundTurn;
use crate::slab::Key;
use reactor::Env;
use reactor::invariant::OrBug;
use std::collections::VecDeque;
use wire::ObjectId;

/// Turns of purging after one event.
const PURGE_STEPS_PER_EVENT: usize = 64;

fn group_of(object: ObjectId, count: u32) -> u32 {
    placement::pg_of(object, count).index
}

impl DataCore {
    /// Begins to keep account of a PG's pool on those of its slices that are open.
    pub(crate) fn track_groups(&mut self, env: &mut dyn Env, key: Key) {
        let Some(pg) = self.pgs.get(key).or_bug() else { return };
        let Some(update) = &pg.update else { return };
        let pool = pg.id.pool;
        let is_whole = update.record.acting.len() >= usize::from(update.pool.copies) && update.is_in_sync();

        for local in &pg.locals {
            let Some(slice) = self.shared.slices.get_mut(local.at).or_bug() else { continue };
            if !slice.is_open() || self.splits.drains(pool, local.at) {
                continue;
            }
            let Some(store) = slice.store.as_deref_mut().or_bug() else { continue };

            // The feature is enabled now, so that the first shard need not wait for it.
            if local.shard.is_some() {
                store.enable_shards(env);
            }
            let started = store.track(pool, update.pool.pg_count, group_of);
            // Notes begin before this epoch's first change, so they cover all that an absent member misses.
            store.note_changes(pool, pg.id.index, !is_whole);
            if started && !self.tracking.contains(&local.at) {
                self.tracking.push_back(local.at);
            }
        }

        if !self.tracking.is_empty() {
            self.shared.wake_in(env, 0);
        }
    }

    /// Works off passes over slices, a bounded number of steps; continues in the next batch.
    pub(crate) fn pump_scans(&mut self, env: &mut dyn Env) {
        if let Some(at) = self.tracking.pop_front() {
            let store = self.shared.slices.get_mut(at).and_then(|slice| slice.store.as_deref_mut());
            if store.is_none_or(|store| store.track_step(SCAN_SLOTS_PER_STEP as u32)) {
                self.on_groups_counted(env, at);
            } else {
                self.tracking.push_back(at);
            }
        }

        let more = self.work.discarded.free_some();
        if more || !self.tracking.is_empty() {
            self.shared.wake_in(env, 0);
        }
    }

    /// A slice knows what it holds of each PG: those that have waited for that continue.
    fn on_groups_counted(&mut self, env: &mut dyn Env, at: usize) {
        self.orphans.on_counted(at);
        for key in self.pgs.select(|pg| pg.locals.iter().any(|local| local.at == at)) {
            self.poll_activation(env, key, at);
            self.step(env, key, PgEvent::Settled);
        }
    }

    /// Asks for the next windows of members that catch up, within the background's share.
    pub(crate) fn pump_backfills(&mut self, env: &mut dyn Env) {
        for _ in 0..SCAN_STEPS_PER_EVENT {
            let Some(&key) = self.shared.rounds.backfilling.front() else { return };
            let is_hurried = self.shared.cluster_settings.prefers_recovery();
            if !is_hurried && matches!(self.shared.background_turn(env), BackgroundTurn::Wait(_)) {
                return;
            }

            self.shared.rounds.backfilling.pop_front();
            self.step(env, key, PgEvent::Turn(PgJob::Backfill));
        }
        self.shared.wake_in(env, 0);
    }

    /// Gives one PG a turn to count the blocks for quotas, within the background's share.
    pub(crate) fn pump_counts(&mut self, env: &mut dyn Env) {
        if self.shared.rounds.counting.is_empty() {
            return;
        }
        if let BackgroundTurn::Wait(until) = self.shared.background_turn(env) {
            return self.shared.wake_at(env, until);
        }

        if let Some(key) = self.shared.rounds.counting.pop_front() {
            self.step(env, key, PgEvent::Turn(PgJob::Count));
        }
        self.shared.wake_in(env, 0);
    }

    /// Begins to resolve divergences up to the bound, whether or not somebody waits for their objects.
    pub(crate) fn pump_divergences(&mut self, env: &mut dyn Env) {
        if self.shared.rounds.divergent.is_empty() {
            return;
        }

        let mut paused = VecDeque::new();
        while self.work.may_decide(&self.shared.rounds)
            && let Some(key) = self.shared.rounds.divergent.pop_front()
        {
            if self.step(env, key, PgEvent::Turn(PgJob::Divergence)) {
                paused.push_back(key);
            }
        }
        self.shared.rounds.divergent.append(&mut paused);
    }

    /// Starts background recoveries up to the bound: few while clients are served, one PG after the other.
    pub(crate) fn pump_recovery(&mut self, env: &mut dyn Env) {
        if !self.shared.rounds.parked_recoveries.is_empty() {
            for (pg, recovery) in std::mem::take(&mut self.shared.rounds.parked_recoveries) {
                self.step(env, pg, PgEvent::Turn(PgJob::Retry(recovery)));
            }
        }

        // A disk that has to wait holds up no other one.
        let mut waiting = Vec::new();
        while let Some((urgency, key)) =
            self.shared.rounds.recovering.take_due(&self.shared.cluster_settings.settings)
        {
            if self.may_recover(env, key) {
                self.step(env, key, PgEvent::Turn(PgJob::Recovery(urgency)));
            } else if self.shared.has_spindles {
                waiting.push((urgency, key));
            } else {
                return self.shared.rounds.recovering.push_front(urgency, key);
            }
        }

        for (urgency, key) in waiting.into_iter().rev() {
            self.shared.rounds.recovering.push_front(urgency, key);
        }
    }

    fn may_recover(&mut self, env: &mut dyn Env, pg: Key) -> bool {
        let due_at = self.shared.rounds.recovery_rate.due_at();
        if env.now() < due_at {
            self.shared.wake_at(env, due_at);
            return false;
        }
        if let Some(left) = self.slice_of(pg).and_then(|at| self.shared.piece_left(at)) {
            return left > 0;
        }

        if self.shared.cluster_settings.prefers_recovery() {
            return self.recoveries_on_flash() < RECOVERY_PARALLEL;
        }

        let bound = match self.shared.background_turn(env) {
            BackgroundTurn::Alone => RECOVERY_PARALLEL,
            BackgroundTurn::Beside => self.shared.share.pieces(),
            BackgroundTurn::Wait(_) => return false,
        };
        self.recoveries_on_flash() < bound
    }

    pub(crate) fn pump_purges(&mut self, env: &mut dyn Env) {
        for _ in 0..PURGE_STEPS_PER_EVENT {
            if self.shared.rounds.purges >= PURGE_PARALLEL || !self.shared.is_running() {
                return;
            }
            let Some(key) = self.shared.rounds.purging.pop_front() else { return };
            self.step(env, key, PgEvent::Turn(PgJob::Purge));
        }
        self.shared.wake_in(env, 0);
    }

    /// Hands over the blocks of coded objects that have been found.
    #[inline]
    pub(crate) fn hand_over_rows(&mut self, env: &mut dyn Env) {
        for _ in 0..self.shared.rounds.decoded.len() {
            if let Some(key) = self.shared.rounds.decoded.pop_front()
                && let Some(pg) = self.work.rows.get(key).map(|rows| rows.pg)
            {
                self.step(env, pg, PgEvent::RowsFound(key));
            }
        }
    }

    /// Continues with the first scrub, a bounded number of steps.
    pub(crate) fn pump_scrubs(&mut self, env: &mut dyn Env) {
        // A piece begins whole, so that the disk gets its reads together.
        let piece_steps = if self.shared.has_spindles { PIECE_OBJECTS } else { 0 };
        for _ in 0..SCAN_STEPS_PER_EVENT + piece_steps {
            let Some(&key) = self.shared.rounds.scrubbing.front() else { return };
            if !self.step(env, key, PgEvent::Turn(PgJob::Scrub)) {
                return;
            }
        }
        self.shared.wake_in(env, 0);
    }

    /// Forgets lost objects beyond the core's bound.
    pub(crate) fn bound_losses(&mut self, env: &dyn Env) {
        while self.work.damaged.has_too_many_losses() {
            let primaries = self.pgs.iter_mut().filter_map(|(_, pg)| pg.primary.as_deref_mut());
            let losses =
                primaries.filter_map(|primary| Some((primary.most_evictable_loss(env.now())?, primary)));
            let Some((loss, primary)) = losses.max_by_key(|(loss, _)| *loss) else { return };
            primary.damage.evict_loss(&mut self.work.damaged, loss.object);
        }
    }
}
