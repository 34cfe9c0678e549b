//! What a primary has counted of its images that have exempt snapshots, and which it counts next. `primary::exempt` has the rules.
//!
//! # Invariants
//!
//! - An image that has been counted is charged no more than that count, so no write is refused for blocks that may be exempt.
//! - An image is in the queue at most once.

use reactor::Mono;
use std::collections::{BTreeMap, VecDeque};
use wire::{ImageId, OBJECT_BLOCKS, ObjectId};

/// Each block that has changed pays for the examination of this many objects. So a count lags by 1/64 of the image at most.
const OBJECTS_PER_CHANGED_BLOCK: u64 = 2;
/// Smaller changes are counted after this many milliseconds for each object of the PG: about 1 % of a core that leads 100 PGs.
const PAUSE_MS_PER_OBJECT: u64 = 5;

/// An image's blocks in the PG, as one pass has found them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Count {
    /// What the store had of the image when the pass began.
    pub(crate) stored: u64,
    /// The `Exemptions::generation` at that time.
    pub(crate) generation: u64,
    pub(crate) began_at: Mono,
    /// The blocks that the owner's views read.
    pub(crate) charged: u64,
    /// The objects examined.
    pub(crate) objects: u64,
}

/// A count that is under way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pass {
    pub(crate) count: Count,
    /// The first stack that it has not examined.
    pub(crate) next: ObjectId,
}

#[derive(Debug, Default)]
struct ImageCharge {
    last: Option<Count>,
    /// The blocks that discards may have hidden since the last pass began. The store's count does not show those.
    discarded: u64,
    is_queued: bool,
}

impl ImageCharge {
    fn is_due(&self, stored: u64, generation: u64, pg_objects: u64, now: Mono) -> bool {
        let Some(last) = self.last.filter(|last| last.generation == generation) else { return true };
        let changed = stored.abs_diff(last.stored) + self.discarded;

        let is_paid_for = changed * OBJECTS_PER_CHANGED_BLOCK >= last.objects;
        let is_old = now >= last.began_at.plus_ms(pg_objects * PAUSE_MS_PER_OBJECT);
        changed > 0 && (is_paid_for || is_old)
    }
}

#[derive(Default)]
pub(crate) struct Charges {
    images: BTreeMap<ImageId, ImageCharge>,
    /// The images that are due. The pass is that of the first.
    queue: VecDeque<ImageId>,
    pub(crate) pass: Option<Pass>,
    /// All images have been counted once. Until then the primary knows nothing of what was written under its predecessor.
    is_warm: bool,
    /// Rises whenever `charge` may give other results.
    version: u64,
    /// The PG is in the core's round of counts.
    pub(crate) is_scheduled: bool,
}

impl Charges {
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Takes the images that have exemptions, each with its stored blocks and its generation, and queues those that are due.
    pub(crate) fn review(&mut self, exempt: &BTreeMap<ImageId, (u64, u64)>, pg_objects: u64, now: Mono) {
        let known = self.images.len();
        self.images.retain(|image, charge| charge.is_queued || exempt.contains_key(image));
        self.version += u64::from(self.images.len() != known);

        for (image, (stored, generation)) in exempt {
            let charge = self.images.entry(*image).or_default();
            if !charge.is_queued && charge.is_due(*stored, *generation, pg_objects, now) {
                charge.is_queued = true;
                self.queue.push_back(*image);
            }
        }
        self.is_warm |= self.queue.is_empty();
    }

    #[inline]
    pub(crate) fn note_discard(&mut self, image: ImageId) {
        if let Some(charge) = self.images.get_mut(&image) {
            charge.discarded += OBJECT_BLOCKS as u64;
        }
    }

    /// The image whose turn it is.
    pub(crate) fn current(&self) -> Option<ImageId> {
        self.queue.front().copied()
    }

    /// A pass over the current image begins, and will see all discards so far.
    pub(crate) fn begin(&mut self) {
        if let Some(charge) = self.queue.front().and_then(|image| self.images.get_mut(image)) {
            charge.discarded = 0;
        }
    }

    /// Ends the turn of the current image. It has no count if it has lost its exemptions.
    pub(crate) fn finish(&mut self, count: Option<Count>) {
        self.pass = None;
        self.version += 1;
        if let Some(charge) = self.queue.pop_front().and_then(|image| self.images.get_mut(&image)) {
            charge.last = count;
            charge.is_queued = false;
        }
        self.is_warm |= self.queue.is_empty();
    }

    /// The blocks that count for each image, given those that are stored, or `None` while that is unknown.
    pub(crate) fn charge(&self, stored: &[(ImageId, u64)]) -> Option<Vec<(ImageId, u64)>> {
        if !self.is_warm && !self.queue.is_empty() {
            return None;
        }

        let charge = |&(image, blocks): &(ImageId, u64)| match self.images.get(&image).and_then(|it| it.last)
        {
            // Blocks that were freed since the last count may all have been charged ones, so the charge falls by as many.
            Some(last) => (image, last.charged.saturating_sub(last.stored.saturating_sub(blocks))),
            // The first exempt snapshot has just been taken, and holds nothing alone yet.
            None => (image, blocks),
        };
        Some(stored.iter().map(charge).collect())
    }
}
