//! The core gives compaction its turns. `crate::compaction` has the rules.

use super::DataCore;
use crate::compaction::{Job, PARALLEL, PAUSE_MAX_MS, Pass, Progress};
use crate::config::ERASE_COST_BYTES;
use crate::primary::PgEvent;
use crate::share::Turn;
use crate::shared::ShutdownStage;
use crate::slab::Key;
use placement::pg_of;
use reactor::invariant::OrBug;
use reactor::{Env, Mono};
use wire::{ImageId, Layer, ObjectId, PoolId};

/// Stacks looked at in one turn: some tens of microseconds.
const STACKS_PER_TURN: usize = 32;
/// Pause before a pass that had to leave something is repeated, in milliseconds: at least, and in multiples of what it took.
const RETRY: (u64, u64) = (1_000, 4);

impl DataCore {
    #[inline]
    pub(crate) fn pump_compaction(&mut self, env: &mut dyn Env) {
        if self.shared.compactor.next.is_some() {
            self.compaction_turn(env);
        }
    }

    fn compaction_turn(&mut self, env: &mut dyn Env) {
        if self.shared.life != ShutdownStage::Running || !self.shared.cluster_settings.images.are_confirmed()
        {
            return;
        }
        let Some(mut pass) = self.shared.compactor.pass.take().or_else(|| self.next_pass(env)) else {
            return;
        };
        let turn = match self.shared.piece_left(pass.at) {
            // `open_pieces` brings the loop back.
            Some(0) => Turn::Wait(env.now()),
            Some(_) => Turn::Beside,
            None => self.shared.background_turn(env),
        };
        let parallel = match turn {
            Turn::Alone => PARALLEL.0,
            Turn::Beside => PARALLEL.1,
            Turn::Wait(_) => 0,
        };
        if parallel > 0 {
            self.shared.compactor.jobs.keys().into_iter().for_each(|job| self.step_job(env, &mut pass, job));
        }
        let goes_on = |core: &Self, pass: &Pass| {
            core.shared.compactor.jobs.len() < parallel && pass.at < core.shared.slices.len()
        };
        for _ in 0..STACKS_PER_TURN {
            if !goes_on(self, &pass) {
                break;
            }
            self.next_stack(env, &mut pass);
        }
        let is_over = pass.at >= self.shared.slices.len() && self.shared.compactor.jobs.len() == 0;
        if is_over || goes_on(self, &pass) {
            self.shared.wake_in(env, 0);
        }
        if !is_over {
            self.shared.compactor.pass = Some(pass);
        } else if let Some(names) = self.pass_over_names(&pass) {
            self.shared.compactor.pass = Some(Pass { left: pass.left, ..names });
        } else if pass.left {
            let pause_ms = (env.now().since(pass.began) / 1_000_000 * RETRY.1).clamp(RETRY.0, PAUSE_MAX_MS);
            self.shared.compactor.want(pass.next.image, env.now().plus_ms(pause_ms));
        }
    }

    fn next_pass(&mut self, env: &mut dyn Env) -> Option<Pass> {
        let (compactor, now) = (&mut self.shared.compactor, env.now());
        // The tick comes by here.
        compactor.next.filter(|next| *next <= now)?;
        let first = compactor.due.iter().map(|(image, at)| (*at, *image)).min();
        compactor.next = first.map(|(at, _)| at);
        let (_, image) = first.filter(|(at, _)| *at <= now)?;
        compactor.due.remove(&image);
        self.shared.wake_in(env, 0);
        let pools = self.shared.cluster_settings.layers.of(image)?.record()?.pools();
        pools.iter().find_map(|pool| self.pass_over(image, pool, now))
    }

    /// What follows a pass over the data of a volume that has a names pool.
    fn pass_over_names(&self, ended: &Pass) -> Option<Pass> {
        let pool = self.shared.names_pool_of(ended.next.image).filter(|pool| *pool != ended.next.pool)?;
        self.pass_over(ended.next.image, pool, ended.began)
    }

    /// `None` if this core has no PG of the pool.
    fn pass_over(&self, image: ImageId, pool: PoolId, began: Mono) -> Option<Pass> {
        let pg_count = self
            .pgs
            .iter()
            .filter_map(|(_, pg)| pg.update.as_ref())
            .find(|update| update.pool.id == pool)?
            .pool
            .pg_count;
        Some(Pass { at: 0, next: ObjectId { pool, image, index: 0 }, pg_count, began, left: false })
    }

    fn next_stack(&mut self, env: &mut dyn Env, pass: &mut Pass) {
        let found = self.shared.store_ref(pass.at).and_then(|store| store.next_stack(pass.next));
        let Some(index) = found.filter(|index| *index < u64::MAX) else {
            (pass.at, pass.next.index) = (pass.at + 1, 0);
            return;
        };
        let object = ObjectId { index, ..pass.next }.in_layer(Layer::BASE);
        self.shared.spend(pass.at, env.now(), ERASE_COST_BYTES / 8);
        let leads = |pg: &Key| self.primary(*pg).is_some_and(|primary| primary.at == pass.at);
        let Some(pg) = self.pg_key(pg_of(object, pass.pg_count)).filter(leads) else {
            pass.next.index = (index | (placement::PG_STRIPE_OBJECTS - 1)).saturating_add(1);
            return;
        };
        pass.next.index = index + 1;
        let job = self.shared.compactor.jobs.insert(Job {
            pg,
            object,
            progress: Progress::Planning,
            since: env.now(),
            untouched: None,
        });
        self.step_job(env, pass, job);
    }

    fn step_job(&mut self, env: &mut dyn Env, pass: &mut Pass, key: Key) {
        let Some(pg) = self.shared.compactor.jobs.get(key).or_bug().map(|job| job.pg) else { return };
        if !self.step(env, pg, PgEvent::Compact(key))
            && let Some(job) = self.shared.compactor.jobs.remove(key)
        {
            pass.left |= !matches!(job.progress, Progress::Done);
        }
    }
}
