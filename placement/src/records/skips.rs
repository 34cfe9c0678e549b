//! The numbers that forgotten changes of the metadata may have issued.
//!
//! An election without one of the voters may lose committed changes (`consensus::Leap`), while the disks keep the objects that were
//! written under them. So after each such election the counters of pools, images and layers *skip*.
//!
//! # Invariants
//!
//! - A skipped pool or image counts as never issued, not as removed, so its objects stay.
//! - Skipped layers belong to the head that skips them. A forgotten snapshot thus costs none of the writes after it.
//! - While there are findings, only a person ends the skips.

use super::layers::Layers;
use super::map::NextId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use wire::{ImageId, Layer, PoolId, Revision};

/// Key of [`Skips`].
pub const SKIPS: &str = "/skips";
/// The skips on record, some 150 bytes each. The oldest gives way.
pub const SKIPS_MAX: usize = 64;
/// The images in `Skips::findings`, some 25 bytes each.
pub const FINDINGS_MAX: usize = 500;

/// A counter skips at least this many steps.
const STEPS_MIN: u32 = 64;
/// A skip can itself be forgotten, and the next one must then end elsewhere. So the time of the election adds up to this many steps.
const STEPS_CYCLE: u64 = 4_096;
/// The time for one such step: less than voters wait for each other at a start.
const STEP_MS: u64 = 8_000;
/// The 32 bits of a pool's number last for 250,000 skips.
const POOLS_PER_STEP: u32 = 4;
/// So do the 40 bits of an image's number.
const IMAGES_PER_STEP: u64 = 1_024;
/// The 24 bits of a layer last for 16,000 skips.
const SKIPPED_LAYERS: u32 = 1_024;

/// Names a skip. Later ones are higher.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct SkipId(pub u64);

/// What was skipped after one election.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Skip {
    /// Its name.
    pub id: SkipId,
    /// The changes after this revision may be forgotten.
    pub base: Revision,
    /// The numbers of pools.
    pub pools: Range<PoolId>,
    /// The numbers of images.
    pub images: Range<ImageId>,
}

/// What one image has skipped last. It does so only when it needs a new layer, or turns out to have one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SkippedLayers {
    /// The newest skip at that time.
    pub skip: SkipId,
    /// From the former head to the new one.
    pub layers: Range<Layer>,
}

/// What was forgotten of an image.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Forgotten {
    /// That it exists.
    Creation,
    /// A rollback, a resize, or the creation or removal of a snapshot; or anything of an ancestor.
    Change,
    /// That it was removed.
    Removal,
}

/// The skips whose numbers may still turn up.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Skips {
    /// The revision of the last leap that has led to a skip.
    pub leap: Revision,
    /// That skip, also after it has ended.
    pub newest: SkipId,
    /// The oldest first.
    pub open: Vec<Skip>,
    /// The images of which something was indeed forgotten.
    pub findings: BTreeMap<ImageId, Forgotten>,
}

impl Skips {
    /// Adds the skip for a leap, whose term is usually the time in milliseconds. Returns the new counters.
    pub fn add(&mut self, leap: Revision, term: u64, base: Revision, next: &NextId) -> NextId {
        let steps = STEPS_MIN + (term / STEP_MS % STEPS_CYCLE) as u32;
        let pool = PoolId(next.pool.0.saturating_add(steps * POOLS_PER_STEP));
        let image = ImageId(next.image.0.saturating_add(u64::from(steps) * IMAGES_PER_STEP));

        self.leap = leap;
        self.newest = SkipId(term.max(self.newest.0.saturating_add(1)));
        self.open.push(Skip { id: self.newest, base, pools: next.pool..pool, images: next.image..image });
        self.open.drain(..self.open.len().saturating_sub(SKIPS_MAX));
        NextId { pool, image }
    }

    /// The record with which all skipped numbers count as removed.
    pub fn ended(&self) -> Self {
        Self { leap: self.leap, newest: self.newest, ..Self::default() }
    }

    /// Whether a pool's number was skipped.
    pub fn has_pool(&self, pool: PoolId) -> bool {
        self.open.iter().any(|skip| skip.pools.contains(&pool))
    }

    /// Whether an image's number was skipped.
    pub fn has_image(&self, image: ImageId) -> bool {
        self.open.iter().any(|skip| skip.images.contains(&image))
    }

    /// Whether an image is older than a skip, so that it may have forgotten layers.
    pub fn may_affect(&self, image: ImageId) -> bool {
        self.open.last().is_some_and(|skip| image < skip.images.start)
    }

    /// Whether an image has to skip before it gets a new layer.
    pub fn is_due_for(&self, record: &Layers) -> bool {
        self.may_affect(record.image) && record.skipped.as_ref().is_none_or(|last| last.skip != self.newest)
    }

    /// Raises an image's head above the layers that may have been forgotten.
    pub fn skip_layers(&self, record: &mut Layers) {
        let from = record.head.layer;
        record.head.layer = Layer(from.0.saturating_add(SKIPPED_LAYERS)).min(Layer::MAX);
        record.skipped = Some(SkippedLayers { skip: self.newest, layers: from..record.head.layer });
    }

    /// Adds a finding if there is room for it. Of two on one image the graver one stays.
    pub fn add_finding(&mut self, image: ImageId, forgotten: Forgotten) {
        if let Some(known) = self.findings.get_mut(&image) {
            *known = forgotten.max(*known);
        } else if !self.open.is_empty() && self.findings.len() < FINDINGS_MAX {
            self.findings.insert(image, forgotten);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_covers_the_numbers_after_a_forgotten_one() {
        let first = Skips::default().add(Revision(1_030), 1 << 40, Revision(6), &NextId::default());

        let mut skips = Skips::default();
        skips.add(Revision(1_030), (1 << 40) + 10_000, Revision(6), &NextId::default());
        assert!(skips.has_image(first.image) && skips.has_pool(first.pool));
    }

    #[test]
    fn the_record_is_bounded() {
        let mut skips = Skips::default();
        let mut next = NextId::default();
        for count in 0..1_000 {
            skips.add_finding(next.image, Forgotten::Creation);
            next = skips.add(Revision(count), 1 << 40, Revision(count), &next);
        }

        assert_eq!((skips.open.len(), skips.findings.len()), (SKIPS_MAX, FINDINGS_MAX));
        assert!(serde_json::to_string(&skips).is_ok_and(|json| json.len() < 32 << 10));
    }
}
