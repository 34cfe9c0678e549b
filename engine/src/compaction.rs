//! Passes over the stacks of images that may have garbage: after a removal, a rollback, flattening, and for each new primary.
//!
//! What is left to do follows from the stacks themselves, so nothing is recorded and any primary can go on. One image after the
//! other, within the background's share; `primary::compact` makes the changes. Nothing is compacted while restored metadata is not
//! confirmed.

use crate::shared::Shared;
use crate::slab::{Key, Slab};
use crate::stripe::Decoded;
use crate::ticket;
use engine_store::{ObjectData, StoreError};
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::{ImageId, OBJECT_BYTES, ObjectId};

/// Stacks that one core compacts at once while no client is waiting, and beside clients.
pub(crate) const PARALLEL: (usize, usize) = (16, 2);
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
    pub(crate) untouched: Option<Decoded>,
}

pub(crate) struct Pass {
    /// The slice, and the next stack on it.
    pub(crate) at: usize,
    pub(crate) next: ObjectId,
    pub(crate) pg_count: u32,
    pub(crate) began: Mono,
    pub(crate) left: bool,
}

pub(crate) struct Compactor {
    /// When each image's next pass may begin.
    pub(crate) due: BTreeMap<ImageId, Mono>,
    /// No pass begins earlier; `None` with nothing to do.
    pub(crate) next: Option<Mono>,
    pub(crate) pass: Option<Pass>,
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
            (Some(job), Ok(found)) if class == ticket::COMPACT_UNTOUCHED => {
                (job.progress, job.untouched, job.since) = (Progress::Planning, Some(found), env.now());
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
