//! Whether there is room for a mutation: the reserve, and what will be free soon.

use crate::planted::Bug;
use crate::store::SliceStore;
use crate::types::StoreError;

/// Share of a slice kept for log, checkpoints, overwrites and deletes (1/64), and its bounds: enough for a
/// checkpoint's pages and all commits in flight on the smallest slice, 128 MiB on large ones.
const RESERVE_SHARE: u64 = 64;
const RESERVE_BLOCKS_MIN: u64 = 768;
const RESERVE_BLOCKS_MAX: u64 = 32_768;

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
        (self.blocks / RESERVE_SHARE).clamp(RESERVE_BLOCKS_MIN, RESERVE_BLOCKS_MAX)
    }

    /// Blocks that can be used now.
    pub(crate) fn available(&self) -> u64 {
        self.space.free_blocks() + self.log.head.len
    }

    /// Whether there is room for a mutation.
    pub(crate) fn admit(&mut self, need: SpaceEffect, data_blocks: u64) -> Result<(), StoreError> {
        if self.log.is_full() || self.overlay_is_full() {
            return Err(StoreError::Busy);
        }
        let reserve = self.reserve();
        let keep = self.checkpoint_need()
            + match need {
                SpaceEffect::Grow => reserve,
                SpaceEffect::Same => reserve / 2,
                SpaceEffect::Shrink => reserve / 4,
            };
        // Its data, its commit block, the next commit's block, one more page and node.
        let want = keep + data_blocks + 4;
        if self.available() >= want {
            return Ok(());
        }
        self.log.want_space = true;
        if self.available() + self.recyclable() + self.passing_need() >= want {
            Err(StoreError::Busy)
        } else {
            Err(StoreError::NoSpace)
        }
    }

    /// Blocks that commits, moves or the drive will free without any further mutation.
    pub(crate) fn soon_free(&self) -> u64 {
        self.log.recyclable() + self.discards.blocks() + self.moves.taken() + self.undecided.settled_blocks
    }

    /// The same with those that a checkpoint will free. Not among them is what the fate of a tentative state frees: that fate may
    /// depend on the very change that asks for room.
    fn recyclable(&self) -> u64 {
        let tentative = if self.options.planted.has(Bug::TentativeIsSoonFree) {
            self.undecided.former_blocks()
        } else {
            0
        };
        self.soon_free()
            + tentative
            + self.active.unsettled
            + self.frozen.unsettled
            + self.active.log_blocks.len() as u64
            + self.frozen.log_blocks.len() as u64
            + self.checkpoint.old_blocks()
    }
}
