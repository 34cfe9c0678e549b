//! Passes over the stacks of images that may have garbage: after a removal, a rollback, flattening, and for each new primary.
//!
//! What is left to do follows from the stacks themselves, so nothing is recorded and any primary can go on. One image after the
//! other, within the background's share; `primary::compact` makes the changes. Nothing is compacted while restored metadata is not
//! confirmed.

use crate::config::ERASE_COST_BYTES;
use crate::core::{DataCore, Life, ticket};
use crate::invariant::OrBug;
use crate::primary::PgEvent;
use crate::primary::coded::Decoded;
use crate::share::Turn;
use crate::shared::Shared;
use crate::slab::{Key, Slab};
use placement::pg_of;
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use store::{ObjectData, StoreError};
use wire::{ImageId, Layer, OBJECT_BYTES, ObjectId, PoolId};

/// Stacks that one core compacts at once while no client is waiting, and beside clients.
const PARALLEL: (usize, usize) = (16, 2);
/// Stacks looked at in one turn: some tens of microseconds.
const STACKS_PER_TURN: usize = 32;
/// Pause before a pass that had to leave something is repeated, in milliseconds: at least, and in multiples of what it took.
const RETRY: (u64, u64) = (1_000, 4);
/// The longest such pause, and the one between passes over a forked image that is being written.
pub(crate) const PAUSE_MAX_MS: u64 = 10_000;
/// Images in a core's report.
pub(crate) const REPORTED_MAX: usize = 16;

/// How far the compaction of a stack is. Stamps are of the whole stack: after any other change the step is planned again.
#[derive(Default)]
pub(crate) enum Progress {
    #[default]
    Planning,
    /// The store reads an object that is to move.
    Reading(u64),
    Read(u64, Result<ObjectData, StoreError>),
    /// Its blocks have gone to their new place.
    Copied(u64),
    Done,
    /// For another pass.
    Left,
}

/// The compaction of one stack.
pub(crate) struct Job {
    pub(crate) pg: Key,
    /// An object of it: the one that moves, if any.
    pub(crate) object: ObjectId,
    pub(crate) progress: Progress,
    /// When it last got further.
    pub(crate) since: Mono,
    /// In a coded pool, the blocks that the parity of its next change needs.
    pub(crate) others: Option<Decoded>,
}

struct Pass {
    /// The slice, and the next stack on it.
    at: usize,
    next: ObjectId,
    pg_count: u32,
    began: Mono,
    left: bool,
}

pub(crate) struct Compactor {
    /// When each image's next pass may begin.
    due: BTreeMap<ImageId, Mono>,
    /// No pass begins earlier; `None` with nothing to do.
    next: Option<Mono>,
    pass: Option<Pass>,
    pub(crate) jobs: Slab<Job>,
}

impl Compactor {
    pub(crate) fn new() -> Self {
        Self { due: BTreeMap::new(), next: None, pass: None, jobs: Slab::with_capacity(PARALLEL.0) }
    }

    /// Asks for a pass over an image, then at the latest.
    pub(crate) fn want(&mut self, image: ImageId, at: Mono) {
        let due = self.due.entry(image).or_insert(at);
        *due = at.min(*due);
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}

impl Shared {
    /// See `Seen::compacting`.
    pub(crate) fn compaction_progress(&self) -> BTreeMap<ImageId, u64> {
        let reached = |pass: &Pass| {
            let size = self.cluster_settings.images.size_of(pass.next.image);
            let slices = self.slices.len().max(1) as u64;
            (
                pass.next.image,
                size / slices * pass.at as u64
                    + pass.next.index.saturating_mul(OBJECT_BYTES as u64).min(size) / slices,
            )
        };
        self.compactor
            .due
            .keys()
            .take(REPORTED_MAX)
            .map(|image| (*image, 0))
            .chain(self.compactor.pass.as_ref().map(reached))
            .collect()
    }

    /// Blocks of a coded object are here: those that are to move, or those beside them.
    pub(crate) fn compaction_decoded(
        &mut self,
        env: &mut dyn Env,
        class: u8,
        key: Key,
        found: Result<Decoded, StoreError>,
    ) {
        match (self.compactor.jobs.get_mut(key), found) {
            (Some(job), Ok(found)) if class == ticket::COMPACT_OTHERS => {
                (job.progress, job.others, job.since) = (Progress::Planning, Some(found), env.now());
                self.wake_in(env, 0);
            }
            (_, found) => {
                let sound =
                    found.and_then(
                        |found| if found.marks().lost == 0 { Ok(found) } else { Err(StoreError::Lost) },
                    );
                let read = sound.and_then(|found| found.to_object(env));
                self.compaction_read(env, key, read);
            }
        }
    }

    /// The store has read an object that is to move.
    pub(crate) fn compaction_read(
        &mut self,
        env: &mut dyn Env,
        job: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        if let Some(job) = self.compactor.jobs.get_mut(job)
            && let Progress::Reading(stamp) = job.progress
        {
            (job.progress, job.since) = (Progress::Read(stamp, result), env.now());
            self.wake_in(env, 0);
        }
    }
}

impl DataCore {
    #[inline]
    pub(crate) fn pump_compaction(&mut self, env: &mut dyn Env) {
        if self.shared.compactor.next.is_some() {
            self.compaction_turn(env);
        }
    }

    fn compaction_turn(&mut self, env: &mut dyn Env) {
        if self.shared.life != Life::Running || !self.shared.cluster_settings.images.are_confirmed() {
            return;
        }
        let Some(mut pass) = self.shared.compactor.pass.take().or_else(|| self.next_pass(env)) else {
            return;
        };
        let parallel = match self.shared.background_turn(env) {
            Turn::Alone => PARALLEL.0,
            Turn::Beside => PARALLEL.1,
            Turn::Wait(_) => 0,
        };
        if parallel > 0 {
            let jobs: Vec<Key> = self.shared.compactor.jobs.iter().map(|(job, _)| job).collect();
            jobs.into_iter().for_each(|job| self.step_job(env, &mut pass, job));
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
        let pool: PoolId = self.shared.cluster_settings.layers.of(image)?.record()?.pool;
        let pg_count = self
            .pgs
            .iter()
            .filter_map(|(_, pg)| pg.update.as_ref())
            .find(|update| update.pool.id == pool)?
            .pool
            .pg_count;
        Some(Pass { at: 0, next: ObjectId { pool, image, index: 0 }, pg_count, began: now, left: false })
    }

    fn next_stack(&mut self, env: &mut dyn Env, pass: &mut Pass) {
        let found = self.shared.store_ref(pass.at).and_then(|store| store.next_stack(pass.next));
        let Some(index) = found.filter(|index| *index < u64::MAX) else {
            (pass.at, pass.next.index) = (pass.at + 1, 0);
            return;
        };
        let object = ObjectId { index, ..pass.next }.in_layer(Layer::BASE);
        self.shared.share.spend(env.now(), ERASE_COST_BYTES / 8);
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
            others: None,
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
