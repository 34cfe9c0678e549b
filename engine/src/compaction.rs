//! Passes over the stacks of images that may have garbage: after a removal, a rollback, flattening, and for each new primary.
//! A new primary goes over its own PG only.
//!
//! What is left to do follows from the stacks themselves, so nothing is recorded and any primary can continue. One image after the
//! other, within the background's share; `primary::compact` makes the changes. Nothing is compacted while restored metadata is not
//! confirmed.
//!
//! # Invariants
//!
//! - At most one pass runs, and every job belongs to it.
//! - `Compactor::next` is set while a pass runs or is wanted, and is no later than any wanted pass.
//! - `Compactor::due` and `Compactor::queue` have the same entries.

use crate::shared::Shared;
use crate::slab::{Key, Slab};
use crate::stripe::Decoded;
use crate::ticket;
use crate::vote::Confirmation;
use engine_store::{ObjectData, StoreError};
use reactor::invariant::OrBug;
use reactor::{Env, Mono};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, OBJECT_BYTES, ObjectId, PgId, PoolId};

/// Stacks that one core compacts at once while no client is waiting.
pub(crate) const COMPACTION_PARALLEL: usize = 16;
/// The same while clients are being served.
pub(crate) const COMPACTION_PARALLEL_BUSY: usize = 2;
/// The longest pause before an incomplete pass is repeated, and the pause between passes over a forked image that is being written.
pub(crate) const PAUSE_MAX_MS: u64 = 10_000;
/// Images in a core's report.
pub(crate) const REPORTED_MAX: usize = 16;

/// How far the compaction of a stack is. Stamps are of the whole stack: after any other change the step is planned again.
#[derive(Default)]
pub(crate) enum CompactionStage {
    #[default]
    Planning,
    /// The store reads an object that is to move.
    Reading(u64),
    Read(u64, Result<ObjectData, StoreError>),
    /// The other copies vote on what was read.
    Confirming(u64, ObjectData, Box<Confirmation>),
    /// Its blocks have gone to their new place.
    Copied(u64),
    Done,
    /// The stack is left to another pass.
    Left,
}

/// The compaction of one stack.
pub(crate) struct CompactionJob {
    pub(crate) pg: Key,
    /// An object of it: the one that moves, if any.
    pub(crate) object: ObjectId,
    pub(crate) progress: CompactionStage,
    /// When it last got further.
    pub(crate) since: Mono,
    /// In a coded pool, the blocks that the parity of its next change needs.
    pub(crate) untouched: Option<Decoded>,
}

/// A walk over the stacks of one image, slice by slice.
pub(crate) struct CompactionPass {
    pub(crate) at: usize,
    /// The next stack on the slice `at`.
    pub(crate) next: ObjectId,
    pub(crate) pg_count: u32,
    /// The pass is over this PG alone.
    pub(crate) only: Option<PgId>,
    pub(crate) began: Mono,
    /// Some stack was left, so the pass has to be repeated.
    pub(crate) is_incomplete: bool,
}

/// The passes that an image waits for.
struct WantedPasses {
    /// When they may begin.
    due: Mono,
    /// One over each of these PGs, or, without any, one over all.
    pgs: Vec<PgId>,
}

/// A pass that may begin.
pub(crate) struct DuePass {
    pub(crate) image: ImageId,
    pub(crate) only: Option<PgId>,
}

pub(crate) struct Compactor {
    due: BTreeMap<ImageId, WantedPasses>,
    /// The same images in the order of time.
    queue: BTreeSet<(Mono, ImageId)>,
    /// No pass begins earlier; `None` with nothing to do.
    next: Option<Mono>,
    pub(crate) pass: Option<CompactionPass>,
    pub(crate) jobs: Slab<CompactionJob>,
}

impl Compactor {
    pub(crate) fn new() -> Self {
        Self {
            due: BTreeMap::new(),
            queue: BTreeSet::new(),
            next: None,
            pass: None,
            jobs: Slab::with_capacity(COMPACTION_PARALLEL),
        }
    }

    /// Asks for a pass over an image, to begin by `deadline`.
    pub(crate) fn want(&mut self, image: ImageId, deadline: Mono) {
        self.schedule(image, deadline).pgs = Vec::new();
    }

    /// Asks for a pass over an image's stacks in one PG.
    pub(crate) fn want_in(&mut self, pg: PgId, image: ImageId, deadline: Mono) {
        let is_covered =
            self.due.get(&image).is_some_and(|wanted| wanted.pgs.is_empty() || wanted.pgs.contains(&pg));
        let wanted = self.schedule(image, deadline);
        if !is_covered {
            wanted.pgs.push(pg);
        }
    }

    fn schedule(&mut self, image: ImageId, deadline: Mono) -> &mut WantedPasses {
        let wanted = self.due.entry(image).or_insert(WantedPasses { due: deadline, pgs: Vec::new() });
        self.queue.remove(&(wanted.due, image));
        wanted.due = wanted.due.min(deadline);
        self.queue.insert((wanted.due, image));

        self.next = Some(self.next.map_or(deadline, |next| next.min(deadline)));
        wanted
    }

    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.next.is_some()
    }

    /// Takes the pass that has been due for longest. No timer is set for later ones: the core's tick polls.
    pub(crate) fn take_due(&mut self, now: Mono) -> Option<DuePass> {
        if now < self.next? {
            return None;
        }

        let first = self.queue.first().copied();
        self.next = first.map(|(due, _)| due);

        let (_, image) = first.filter(|(due, _)| *due <= now)?;
        let pgs = &mut self.due.get_mut(&image).or_bug()?.pgs;
        let only = pgs.pop();
        if pgs.is_empty() {
            self.queue.pop_first();
            self.due.remove(&image);
        }
        Some(DuePass { image, only })
    }

    /// Follows the split of a pool. Jobs name PGs of the old count, so their stacks are left to the next pass.
    pub(crate) fn on_split(&mut self, pool: PoolId, pg_count: u32) {
        if let Some(pass) = &mut self.pass
            && pass.next.pool == pool
        {
            pass.pg_count = pg_count;
            pass.is_incomplete = true;
            for job in self.jobs.keys() {
                self.jobs.remove(job);
            }
        }
    }
}

impl Shared {
    /// See `Seen::compacting`.
    pub(crate) fn compaction_progress(&self) -> BTreeMap<ImageId, u64> {
        let waiting = self.compactor.due.keys().take(REPORTED_MAX);
        let mut progress: BTreeMap<ImageId, u64> = waiting.map(|image| (*image, 0)).collect();

        if let Some(pass) = &self.compactor.pass {
            // Each slice stands for an equal part of the image.
            let size_bytes = self.cluster_settings.images.size_of(pass.next.image);
            let slices = self.slices.len().max(1) as u64;
            let offset = pass.next.index.saturating_mul(OBJECT_BYTES as u64).min(size_bytes);
            progress.insert(pass.next.image, size_bytes / slices * pass.at as u64 + offset / slices);
        }
        progress
    }

    /// Blocks of a coded object are here: those that are to move, or those beside them.
    pub(crate) fn compaction_decoded(
        &mut self,
        env: &mut dyn Env,
        class: u8,
        key: Key,
        found: Result<Decoded, StoreError>,
    ) {
        let read = match (self.compactor.jobs.get_mut(key), found) {
            (Some(job), Ok(found)) if class == ticket::COMPACT_UNTOUCHED => {
                job.progress = CompactionStage::Planning;
                job.untouched = Some(found);
                job.since = env.now();
                return self.wake_in(env, 0);
            }
            (_, Ok(found)) if found.marks().lost != 0 => Err(StoreError::Lost),
            (_, Ok(found)) => found.to_object(env),
            (_, Err(error)) => Err(error),
        };
        self.compaction_read(env, key, read);
    }

    /// The store has read an object that is to move.
    pub(crate) fn compaction_read(
        &mut self,
        env: &mut dyn Env,
        job: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        if let Some(job) = self.compactor.jobs.get_mut(job)
            && let CompactionStage::Reading(stamp) = job.progress
        {
            job.progress = CompactionStage::Read(stamp, result);
            job.since = env.now();
            self.wake_in(env, 0);
        }
    }
}
