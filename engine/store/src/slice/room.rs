//! Whether there is room for a mutation: the reserve, and what will be free soon.
//!
//! While the file system beneath a sparse disk is full, a free block may have no space behind it. The store then withholds all of them but
//! the reserve and a margin, and so is full like any other. What its mutations free has been written before, and is used again.

use wire::BLOCK_BYTES;

use crate::planted::Bug;
use crate::slice::store::SliceStore;
use crate::types::StoreError;

/// The part of a slice that is kept for log, checkpoints, overwrites and deletes (1/64), and its bounds: enough for a
/// checkpoint's pages and all commits in flight on the smallest slice, 128 MiB on large ones.
const RESERVE_DIVISOR: u64 = 64;
const RESERVE_BLOCKS_MIN: u64 = 768;
const RESERVE_BLOCKS_MAX: u64 = 32_768;
/// The bound of `margin_of`: 4 MiB.
const MARGIN_BLOCKS_MAX: u64 = 1024;

/// What a mutation may take beside its data: its commit block, the next commit's block, one more page and one more node.
const MUTATION_OVERHEAD_BLOCKS: u64 = 4;

fn reserve_of(blocks: u64) -> u64 {
    (blocks / RESERVE_DIVISOR).clamp(RESERVE_BLOCKS_MIN, RESERVE_BLOCKS_MAX)
}

/// Blocks beyond the reserve that stay free when the device lacks space. They are for the changes that are on their way, and for the
/// databases of volumes, which may grow in a full pool.
fn margin_of(blocks: u64) -> u64 {
    (reserve_of(blocks) / 2).min(MARGIN_BLOCKS_MAX)
}

/// About how much new space a slice of this size continues to take after it was told that its device lacks space.
pub fn working_bytes(slice_bytes: u64) -> u64 {
    let blocks = slice_bytes / BLOCK_BYTES as u64;
    (reserve_of(blocks) + margin_of(blocks)) * BLOCK_BYTES as u64
}

/// A mutation's effect on the space it needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpaceEffect {
    /// More blocks than before.
    Grow,
    /// As many blocks as before, new ones before the old ones come back.
    Same,
    /// Fewer, or none.
    Shrink,
}

impl SliceStore {
    /// Blocks kept for other things than new data.
    pub(crate) fn reserve(&self) -> u64 {
        reserve_of(self.device.blocks())
    }

    /// Whether it withholds its free space.
    #[inline]
    pub fn lacks_space(&self) -> bool {
        self.space.withholds()
    }

    /// Tells an open store what `Disk::lacks_space` says of its device.
    pub fn set_lacks_space(&mut self, lacks_space: bool) {
        if !lacks_space {
            self.space.release_withheld();
        } else if !self.lacks_space() {
            tracing::warn!(
                slice = self.device.slice().0,
                "no space left beneath the disk: the slice is full until there is room"
            );
            let kept = self.kept_from(SpaceEffect::Grow) + margin_of(self.device.blocks());
            self.space.withhold(self.space.free_blocks().saturating_sub(kept));
        }
    }

    /// Blocks that can be used now.
    pub(crate) fn available(&self) -> u64 {
        self.space.free_blocks() + self.log.held_blocks()
    }

    /// Blocks that a mutation has to leave free. The less it adds, the more of the reserve it may use.
    #[inline]
    pub(crate) fn kept_from(&self, effect: SpaceEffect) -> u64 {
        let reserve = self.reserve();
        let kept = match effect {
            SpaceEffect::Grow => reserve,
            SpaceEffect::Same => reserve / 2,
            // What is left has to hold the new parity beside the old.
            SpaceEffect::Shrink => (reserve / 4).max(self.pages.table().parity_blocks_max() + reserve / 8),
        };
        self.checkpoint_need() + kept
    }

    /// Whether what is free now will be used soon.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.available() < 2 * self.kept_from(SpaceEffect::Grow)
    }

    /// Checks that there is room for a mutation. `Busy` means that there will be.
    pub(crate) fn admit(&mut self, effect: SpaceEffect, data_blocks: u64) -> Result<(), StoreError> {
        if self.log.is_full() || self.overlay_is_full() {
            return Err(StoreError::Busy);
        }

        let needed = self.kept_from(effect) + data_blocks + MUTATION_OVERHEAD_BLOCKS;
        if self.available() >= needed {
            return Ok(());
        }

        self.log.request_space();
        let mut expected = self.available() + self.recyclable() + self.passing_need();
        if self.options.planted.has(Bug::TentativeIsSoonFree) {
            expected += self.undecided.former_blocks();
        }

        Err(if expected >= needed { StoreError::Busy } else { StoreError::NoSpace })
    }

    /// Blocks that commits, moves or the drive will free without any further mutation.
    pub(crate) fn soon_free(&self) -> u64 {
        self.log.recyclable()
            + self.background.discarding_blocks()
            + self.moves.taken()
            + self.undecided.settled_blocks()
    }

    /// `soon_free`, and the blocks that a checkpoint will free. Not among them is what the fate of a tentative state frees: that fate may
    /// depend on the very change that asks for room.
    fn recyclable(&self) -> u64 {
        self.soon_free()
            + self.overlays.unsettled()
            + self.overlays.log_block_count()
            + self.pages.checkpoint().old_blocks()
    }
}
