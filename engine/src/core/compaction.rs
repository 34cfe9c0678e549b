//! The core gives compaction its turns. `crate::compaction` has the rules.

use super::DataCore;
use crate::compaction::{
    COMPACTION_PARALLEL, COMPACTION_PARALLEL_BUSY, CompactionJob, CompactionPass, CompactionStage, DuePass,
    PAUSE_MAX_MS,
};
use crate::config::{ERASE_COST_BYTES, NS_PER_MS};
use crate::primary::PgEvent;
use crate::share::BackgroundTurn;
use crate::slab::Key;
use placement::pg_of;
use reactor::invariant::OrBug;
use reactor::{Env, Mono};
use wire::{ImageId, Layer, ObjectId, PgId, PoolId};

/// Stacks looked at in one turn: some tens of microseconds.
const STACKS_PER_TURN: usize = 32;
/// What examining a stack costs the background's share.
const STACK_COST_BYTES: u64 = ERASE_COST_BYTES / 8;
/// An incomplete pass is repeated after this multiple of the time that it took, and no sooner than `PAUSE_MIN_MS`.
const PAUSE_FACTOR: u64 = 4;
const PAUSE_MIN_MS: u64 = 1_000;

impl DataCore {
    #[inline]
    pub(crate) fn pump_compaction(&mut self, env: &mut dyn Env) {
        if self.shared.compactor.has_work() {
            self.compaction_turn(env);
        }
    }

    fn compaction_turn(&mut self, env: &mut dyn Env) {
        if !self.shared.is_running() || !self.shared.cluster_settings.images.are_confirmed() {
            return;
        }
        let Some(mut pass) = self.shared.compactor.pass.take().or_else(|| self.begin_compaction_pass(env))
        else {
            return;
        };

        let jobs_max = self.compaction_jobs_max(env, pass.at);
        if jobs_max > 0 {
            for job in self.shared.compactor.jobs.keys() {
                self.step_job(env, &mut pass, job);
            }
        }
        for _ in 0..STACKS_PER_TURN {
            if !self.may_begin_job(&pass, jobs_max) {
                break;
            }
            self.next_stack(env, &mut pass);
        }

        let is_over = pass.at >= self.shared.slices.len() && self.shared.compactor.jobs.len() == 0;
        if is_over || self.may_begin_job(&pass, jobs_max) {
            self.shared.wake_in(env, 0);
        }
        if is_over {
            self.end_compaction_pass(&pass, env.now());
        } else {
            self.shared.compactor.pass = Some(pass);
        }
    }

    /// How many jobs the background's share allows now on a slice.
    fn compaction_jobs_max(&mut self, env: &mut dyn Env, at: usize) -> usize {
        match self.shared.piece_left(at) {
            // `open_pieces` wakes the loop for the hard disk's next turn.
            Some(0) => 0,
            Some(_) => COMPACTION_PARALLEL_BUSY,
            None => match self.shared.background_turn(env) {
                BackgroundTurn::Alone => COMPACTION_PARALLEL,
                BackgroundTurn::Beside => COMPACTION_PARALLEL_BUSY,
                BackgroundTurn::Wait(_) => 0,
            },
        }
    }

    fn may_begin_job(&self, pass: &CompactionPass, jobs_max: usize) -> bool {
        self.shared.compactor.jobs.len() < jobs_max && pass.at < self.shared.slices.len()
    }

    fn begin_compaction_pass(&mut self, env: &mut dyn Env) -> Option<CompactionPass> {
        let now = env.now();
        let DuePass { image, only } = self.shared.compactor.take_due(now)?;
        // If this image needs no pass, the next one must not wait for an event.
        self.shared.wake_in(env, 0);

        // A forgotten snapshot can be restored only while its layers are apart.
        if self.shared.cluster_settings.images.skips.findings.contains_key(&image) {
            return None;
        }

        let pools = self.shared.cluster_settings.layers.of(image)?.record()?.pools();
        let Some(pg) = only else { return pools.iter().find_map(|pool| self.pass_over(image, pool, now)) };

        // If the PG has another primary by now, that one goes over it.
        let at = self.primary(self.pg_key(pg)?)?.at;
        Some(CompactionPass { at, only, ..self.pass_over(image, pg.pool, now)? })
    }

    fn end_compaction_pass(&mut self, pass: &CompactionPass, now: Mono) {
        if let Some(names) = self.pass_over_names(pass) {
            self.shared.compactor.pass = Some(CompactionPass { is_incomplete: pass.is_incomplete, ..names });
        } else if pass.is_incomplete {
            let took_ms = now.since(pass.began) / NS_PER_MS;
            let pause_ms = (took_ms * PAUSE_FACTOR).clamp(PAUSE_MIN_MS, PAUSE_MAX_MS);
            self.shared.compactor.want(pass.next.image, now.plus_ms(pause_ms));
        }
    }

    /// What follows a pass over the data of a volume that has a names pool.
    fn pass_over_names(&self, ended: &CompactionPass) -> Option<CompactionPass> {
        let pool = self
            .shared
            .names_pool_of(ended.next.image)
            .filter(|pool| *pool != ended.next.pool && ended.only.is_none())?;
        self.pass_over(ended.next.image, pool, ended.began)
    }

    /// A new pass over an image's objects in a pool, unless this core has no PG of that pool.
    fn pass_over(&self, image: ImageId, pool: PoolId, began: Mono) -> Option<CompactionPass> {
        let pg_count = self.updates().find(|update| update.pool.id == pool)?.pool.pg_count;
        Some(CompactionPass {
            at: 0,
            next: ObjectId { pool, image, index: 0 },
            pg_count,
            only: None,
            began,
            is_incomplete: false,
        })
    }

    fn next_stack(&mut self, env: &mut dyn Env, pass: &mut CompactionPass) {
        let found = self.shared.store_ref(pass.at).and_then(|store| store.next_stack(pass.next));
        let Some(index) = found.filter(|index| *index < u64::MAX) else { return self.end_slice(pass) };

        let object = ObjectId { index, ..pass.next }.in_layer(Layer::BASE);
        self.shared.spend(pass.at, env.now(), STACK_COST_BYTES);

        let id = pg_of(object, pass.pg_count);
        if let Some(only) = pass.only.filter(|only| *only != id) {
            return self.skip_to_pg(pass, only, object);
        }

        let leads = |pg: &Key| self.primary(*pg).is_some_and(|primary| primary.at == pass.at);
        let Some(pg) = self.pg_key(id).filter(leads) else {
            // The rest of this stripe belongs to the same PG.
            pass.next.index = (index | (placement::PG_STRIPE_OBJECTS - 1)).saturating_add(1);
            return;
        };

        pass.next.index = index + 1;
        let job = self.shared.compactor.jobs.insert(CompactionJob {
            pg,
            object,
            progress: CompactionStage::Planning,
            since: env.now(),
            untouched: None,
        });
        self.step_job(env, pass, job);
    }

    /// Continues at the image's next object in a PG, past the stacks of all others.
    fn skip_to_pg(&self, pass: &mut CompactionPass, pg: PgId, from: ObjectId) {
        // The slice is closing, or is being counted for a split. A new primary follows both.
        let Some(store) = self.shared.store_ref(pass.at).filter(|_| self.shared.group(pass.at, pg).is_some())
        else {
            return self.end_slice(pass);
        };

        let mut found = Vec::new();
        store.list_image(pg.index, from, 1, &mut found);
        match found.first() {
            Some(entry) => pass.next.index = entry.object.index.max(from.index + 1),
            None => self.end_slice(pass),
        }
    }

    fn end_slice(&self, pass: &mut CompactionPass) {
        pass.at = if pass.only.is_some() { self.shared.slices.len() } else { pass.at + 1 };
        pass.next.index = 0;
    }

    fn step_job(&mut self, env: &mut dyn Env, pass: &mut CompactionPass, key: Key) {
        let Some(pg) = self.shared.compactor.jobs.get(key).or_bug().map(|job| job.pg) else { return };
        if !self.step(env, pg, PgEvent::Compact(key))
            && let Some(job) = self.shared.compactor.jobs.remove(key)
        {
            pass.is_incomplete |= !matches!(job.progress, CompactionStage::Done);
        }
    }
}
