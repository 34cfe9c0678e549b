//! Commits take turns between two *lanes*, which are extents at least 1 MiB apart.
//!
//! The copy of a commit's records is in its successor (`gap`). So damage to a stretch of the drive takes every other commit, and never
//! one together with its copy. That costs no write: a commit still lies before its data.
//!
//! The distance is a way of placing blocks, and no rule of the format. It is not kept where no free block is that far away, nor between
//! commits that follow large writes into the back of a hard disk (`front`). A checkpoint follows then (`exposure`).

use crate::alloc::{Extent, WORD_BITS};
use crate::layout::TWIN_GAP_BLOCKS;
use crate::slice::placing::{EXTENT_BLOCKS, EXTENT_DIVISOR};
use crate::slice::replay::Replay;
use crate::slice::store::SliceStore;
use crate::types::{OpenError, StoreError};

/// Each lane holds at least one block.
pub(crate) const LANES: u64 = 2;
/// On a hard disk the lanes need no more distance than this part of the front. That matters only below 400 MiB.
const FRONT_GAP_DIVISOR: u64 = 8;

impl SliceStore {
    /// Gives the log of an opening its lanes, at the blocks that its last commit has announced. The spare superblock gets its block in
    /// between, before the lanes grow over it.
    pub(crate) fn resume_log(&mut self, replay: &Replay) -> Result<(), OpenError> {
        let next = replay.next_block();
        self.use_block(next)?;
        let after_next = replay.after_next_block();
        let is_announced = self.are_apart(next, after_next) && self.space.mark(Extent::block(after_next));

        let spare = self.spare_block();
        self.superblock.place_spare(spare);

        let head = self.grow_lane(next);
        self.space.set_cursor(head.end());
        let other = if is_announced {
            self.grow_lane(after_next)
        } else {
            self.take_lane(1, next).ok_or(OpenError::NoSpace)?
        };
        self.log.resume(replay.last(), head, other);
        Ok(())
    }

    /// A block that is taken, with the free ones after it.
    fn grow_lane(&mut self, start: u64) -> Extent {
        let want = (self.space.free_blocks() / EXTENT_DIVISOR).min(EXTENT_BLOCKS - 1);
        Extent { start, len: 1 + self.space.take_at(start + 1, want) }
    }

    #[inline]
    fn lane_gap(&self) -> u64 {
        match self.space.front() {
            0 => TWIN_GAP_BLOCKS,
            front => TWIN_GAP_BLOCKS.min(front / FRONT_GAP_DIVISOR),
        }
    }

    #[inline]
    fn are_apart(&self, block: u64, other: u64) -> bool {
        block.abs_diff(other) > self.lane_gap()
    }

    /// Takes an extent, of `least` blocks and apart from the block `other` if there is such a one.
    fn take_lane(&mut self, least: u64, other: u64) -> Option<Extent> {
        let gap = self.lane_gap();
        for _ in 0..2 {
            let found = self.take_extent(least)?;
            if self.are_apart(found.start, other) {
                return Some(found);
            }

            // Half a gap more, so that the lanes may advance at different rates for a while.
            self.space.release_run(found);
            self.space
                .set_cursor((other + gap + gap / 2).next_multiple_of(WORD_BITS).min(self.device.blocks()));
        }

        let near = other.saturating_sub(gap)..other + gap + 1;
        let long = if self.is_crowded() {
            self.space.take_long_from(near.end, self.extent_blocks(least))
        } else {
            None
        };
        long.or_else(|| self.space.take_outside(near, least)).or_else(|| self.take_extent(least))
    }

    /// Gives the head `least` blocks, if it has fewer and they can be found.
    #[inline]
    pub(crate) fn lengthen_head(&mut self, least: u64) {
        if self.log.head().len < least {
            self.renew_head(least);
        }
    }

    /// Moves a head that is too short to an extent of `least` blocks, or else to any longer one. It stays if none is found.
    fn renew_head(&mut self, least: u64) {
        let Some(found) = self.take_lane(least, self.log.other_lane().start) else { return };

        let is_better = found.len > self.log.head().len;
        let unused = if is_better { self.log.replace_head(found) } else { found };
        self.space.release_run(unused);
    }

    /// Gives the head `least` blocks if it can, and fails the store if there is not even one.
    #[inline]
    pub(crate) fn refill_head(&mut self, least: u64) -> Result<(), StoreError> {
        if self.log.head().len >= least {
            return Ok(());
        }

        self.reclaim_lanes();
        self.renew_head(least);
        if self.log.head().len == 0 {
            // `admit` keeps free blocks, so the accounting is wrong.
            self.fail(StoreError::NoSpace);
            return Err(StoreError::NoSpace);
        }
        Ok(())
    }

    /// Moves the head if it has come too near to the other lane.
    #[inline]
    pub(crate) fn separate_lanes(&mut self, least: u64) {
        let other = self.log.other_lane().start;
        if self.are_apart(self.log.head().start, other) {
            return;
        }

        // The far end of the head may be the best place there is.
        self.space.release_run(self.log.replace_head(Extent::default()));
        self.renew_head(least);
    }

    /// What the lanes hold counts as available. So they give it back when nothing else is free.
    pub(crate) fn reclaim_lanes(&mut self) {
        if self.space.free_blocks() == 0 {
            for unused in self.log.shrink_lanes() {
                self.space.release_run(unused);
            }
        }
    }
}
