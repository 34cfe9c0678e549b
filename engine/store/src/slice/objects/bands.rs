//! Some images keep copies of their own blocks, as a volume does of its log and its vital pages. Both are written at the same time,
//! and would so lie side by side, in one flash page.
//!
//! Therefore the slice is divided into periods of 8 MiB. Each has one *band* for such originals and one for their copies, with 1 MiB
//! after either. Any original is then far from any copy, whenever it was written or moved. All other blocks may lie anywhere.
//!
//! This is a way of placing blocks, and no rule of the format. A block stays outside its band if a bounded search finds no room. Such
//! blocks, and those of earlier releases, are moved like scattered ones (`defrag`, `write_back`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use wire::{ImageId, ObjectId};

use crate::alloc::Extent;
use crate::layout::TWIN_GAP_BLOCKS;
use crate::page::WHITEOUT;
use crate::slice::store::SliceStore;

const PERIOD_BLOCKS: u64 = 8 * TWIN_GAP_BLOCKS;
/// A search tries this many periods in a row, and as many that are spread over the slice.
const SEARCH_PERIODS: u64 = 16;

/// The images that keep copies of their own blocks, and where.
#[derive(Clone, Debug)]
pub struct MirroredImages {
    /// Without layers.
    pub images: Arc<BTreeSet<ImageId>>,
    /// The indexes of the objects with the copies.
    pub copies: Range<u64>,
    /// All other objects below this index may have originals.
    pub originals_end: u64,
}

/// Blocks of each period.
#[derive(Clone, Copy)]
pub(crate) struct Band {
    start: u64,
    end: u64,
}

impl Band {
    const ORIGINALS: Self = Self { start: 0, end: Self::COPIES.start - TWIN_GAP_BLOCKS };
    const COPIES: Self =
        Self { start: PERIOD_BLOCKS - 2 * TWIN_GAP_BLOCKS, end: PERIOD_BLOCKS - TWIN_GAP_BLOCKS };

    pub(crate) fn contains(self, extent: Extent) -> bool {
        let start = extent.start % PERIOD_BLOCKS;
        self.start <= start && start + extent.len <= self.end
    }

    fn in_period(self, period: u64, area: &Range<u64>) -> Range<u64> {
        let first = period * PERIOD_BLOCKS;
        (first + self.start).max(area.start)..(first + self.end).min(area.end)
    }
}

impl SliceStore {
    /// Says which objects have to be kept apart. It is not stored.
    pub fn set_mirrored_images(&mut self, mirrored: MirroredImages) {
        self.objects.mirrored = Some(mirrored).filter(|mirrored| !mirrored.images.is_empty());
    }

    pub(crate) fn band_of(&self, object: ObjectId) -> Option<Band> {
        let mirrored = self.objects.mirrored.as_ref()?;
        if object.index >= mirrored.originals_end || !mirrored.images.contains(&object.image.base()) {
            return None;
        }
        Some(if mirrored.copies.contains(&object.index) { Band::COPIES } else { Band::ORIGINALS })
    }

    /// Whether an object is known to have a block outside its band.
    pub(crate) fn is_misplaced(&self, slot: u32) -> bool {
        let Some(band) = self.objects.index.object(slot).and_then(|object| self.band_of(object)) else {
            return false;
        };
        let mut blocks = self.blocks_of(slot).into_iter().flatten();
        blocks.any(|block| block.addr > WHITEOUT && !band.contains(Extent::block(block.addr)))
    }

    /// Exchanges blocks that were just taken for an object, if they are outside its band. It may return fewer.
    pub(crate) fn confine(&mut self, object: ObjectId, taken: Extent) -> Extent {
        let Some(band) = self.band_of(object).filter(|band| !band.contains(taken)) else { return taken };

        let front = self.space.front();
        let back = front..self.device.blocks();
        let area = if taken.start < front { 0..front } else { back.clone() };
        let found = self
            .take_in_band(band, &area, taken, taken.len)
            .or_else(|| self.take_in_band(band, &area, taken, 1))
            .or_else(|| if area == back { None } else { self.take_in_band(band, &back, taken, 1) });
        let Some(found) = found else { return taken };

        self.space.release_run(taken);
        found
    }

    /// Takes at least `least` blocks, and at most as many as `like` has, preferably soon after that.
    fn take_in_band(&mut self, band: Band, area: &Range<u64>, like: Extent, least: u64) -> Option<Extent> {
        let first = area.start / PERIOD_BLOCKS;
        let count = area.end.div_ceil(PERIOD_BLOCKS) - first;
        let near = (like.start / PERIOD_BLOCKS).saturating_sub(first);
        let spread = (1..SEARCH_PERIODS)
            .map(|nth| nth * count / SEARCH_PERIODS)
            .filter(|step| *step >= SEARCH_PERIODS);

        for step in (0..SEARCH_PERIODS.min(count)).chain(spread) {
            let blocks = band.in_period(first + (near + step) % count, area);
            let Some(found) = self.space.take_within(blocks, like.len) else { continue };
            if found.len >= least {
                return Some(found);
            }
            self.space.release_run(found);
        }
        None
    }
}
