//! Where data goes, so that free space stays in long runs.
//!
//! Small writes are cheapest side by side after their commit block. But each overwrite then takes a block of a long run and frees
//! one in the middle of its object, until all free space is in crumbs and a large write falls into hundreds of pieces. So long runs
//! are kept for large writes once they are *scarce*, and small ones take short runs.
//!
//! On a slice that is also *crowded*, short runs are hardly longer than a block. There an overwrite goes to its object's *home*, the
//! place where most of its blocks lie, into the hole that an earlier overwrite has left. The object stays together, is read in one
//! or two device reads, and leaves a long run when it goes.

use std::ops::Range;

use wire::OBJECT_BLOCKS;

use crate::alloc::{Extent, LONG_BLOCKS};
use crate::page::{BlockRef, WHITEOUT};
use crate::slice::store::SliceStore;

/// Blocks from which on a write is large, and this many of an object's blocks make a home.
pub(crate) const LARGE_BLOCKS: u64 = 16;
/// Blocks taken from free space at a time for commits and their data to lie side by side: 4 MiB.
pub(crate) const EXTENT_BLOCKS: u64 = 1024;
/// An extent has at most this part of the free space.
pub(crate) const EXTENT_DIVISOR: u64 = 32;
/// Long runs are scarce below half of the free space, or below this part of the slice if that is less.
const LONG_DIVISOR: u64 = 8;
/// A slice is crowded when less than this part of it is free.
const CROWDED_DIVISOR: u64 = 4;

/// The stretch of an object's length that has most of its blocks, from the first of them to the last; `None` when they are few.
pub(crate) fn home_of(blocks: &[BlockRef; OBJECT_BLOCKS]) -> Option<Range<u64>> {
    let mut addresses = blocks.map(|block| block.addr);
    addresses.sort_unstable();
    let addresses = addresses.get(addresses.partition_point(|addr| *addr <= WHITEOUT)..)?;
    let mut best = &addresses[..0];
    let mut first = 0;
    for (last, addr) in addresses.iter().enumerate() {
        first += addresses.iter().skip(first).take_while(|from| addr - **from >= LONG_BLOCKS).count();
        if last - first >= best.len() {
            best = addresses.get(first..=last)?;
        }
    }
    (best.len() as u64 >= LARGE_BLOCKS).then_some(*best.first()?..best.last()? + 1)
}

impl SliceStore {
    /// Blocks in long runs that small writes leave alone.
    pub(crate) fn long_reserve(&self) -> u64 {
        (self.space.free_blocks() / 2).min(self.device.blocks() / LONG_DIVISOR)
    }

    #[inline]
    pub(crate) fn long_runs_are_scarce(&self) -> bool {
        self.space.long_blocks() < self.long_reserve() && !self.is_on_hard_disk()
    }

    fn is_crowded(&self) -> bool {
        self.space.free_blocks() < self.device.blocks() / CROWDED_DIVISOR
    }

    /// Takes a run for the log's head. On a crowded slice it is for commit blocks, which a checkpoint frees together.
    pub(crate) fn take_extent(&mut self, least: u64) -> Option<Extent> {
        let want = EXTENT_BLOCKS.min(self.space.free_blocks() / EXTENT_DIVISOR).max(least);
        if self.is_on_hard_disk() {
            return self.space.take(want.min(self.front_reserve() / 2).max(least));
        }
        if self.long_runs_are_scarce() && !self.is_crowded() {
            return self.space.take_short(want);
        }
        self.space.take(want)
    }

    /// Takes a place apart from the log's head for up to `want` blocks of an object, from `block` on. `None` when the head is
    /// where they belong.
    pub(crate) fn take_apart(&mut self, slot: u32, block: usize, want: u64) -> Option<Extent> {
        if want >= LARGE_BLOCKS {
            self.moves.request_long_run();
            return self.space.take(want);
        }
        if !self.is_crowded() {
            return None;
        }
        self.take_near(slot, block, want).or_else(|| self.space.take_short(want))
    }

    fn take_near(&mut self, slot: u32, block: usize, len: u64) -> Option<Extent> {
        let blocks = self.blocks_of(slot)?;
        let old = blocks.get(block)?.addr;
        let home = home_of(&blocks)?;
        // The first and the last blocks of a home may be holes, too.
        let around = home.end.saturating_sub(LONG_BLOCKS)..home.start + LONG_BLOCKS;
        // The last hole is for a block that leaves another. One that is away stays where those of its kind are.
        let is_away = old > WHITEOUT && !home.contains(&old);
        let hole = if is_away && self.space.free_in(around.clone()) <= len {
            self.space.take_in(old.saturating_sub(LONG_BLOCKS)..old + LONG_BLOCKS, len)
        } else {
            self.space.take_in(home, len).or_else(|| self.space.take_in(around, len))
        };
        hole.or_else(|| self.space.take_away(len))
    }
}
