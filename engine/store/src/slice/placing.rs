//! Where data goes on flash.
//!
//! Small writes are cheapest side by side after their commit block. But each overwrite then takes a block of a long run and frees
//! one in the middle of its object, so objects scatter and free space falls into crumbs. That is the price while less than half of the
//! slice is in use. From then on it is *crowded*, and an overwrite goes to its object's home (`home`), into the hole that an earlier
//! overwrite has left. The object stays together, is read in two device reads, and leaves a long run when it goes.
//!
//! Log and strays go round in the slice's first part, the *zone*, which grows with the data. A drive keeps every block that was ever
//! written, so what the slice leaves alone is spare flash for the drive's garbage collection.
//!
//! Once long runs are *scarce*, they are kept for large writes, which would otherwise fall into hundreds of pieces. Small writes without
//! a home then take holes: on a crowded slice wherever those are.

use std::ops::Range;

use crate::alloc::{Extent, LONG_BLOCKS};
use crate::home::{HOME_BLOCKS, HOME_BLOCKS_MIN, home_of};
use crate::page::{WHITEOUT, page_of, record_of};
use crate::slice::store::SliceStore;

/// Blocks from which on a write is large.
pub(crate) const LARGE_BLOCKS: u64 = 16;
/// Blocks taken from free space at a time for commits and their data to lie side by side: 4 MiB.
pub(crate) const EXTENT_BLOCKS: u64 = 1024;
/// An extent has at most this part of the free space.
pub(crate) const EXTENT_DIVISOR: u64 = 32;
/// Where the log has no long run, it looks for one of this many blocks. A zone has enough of them for a search to be short.
const SHORT_EXTENT_BLOCKS: u64 = 8;
/// Long runs are scarce below half of the free space, or below this part of the slice if that is less.
const LONG_DIVISOR: u64 = 8;
/// A slice is crowded when less than this part of it is free.
const CROWDED_DIVISOR: u64 = 2;

/// The zone in percent of the blocks in use. The denser it is, the shorter are the log's device writes.
const ZONE_PERCENT: u64 = 240;
/// The same on a crowded slice, where only commit blocks and strays need room.
const CROWDED_ZONE_PERCENT: u64 = 106;
/// The zone has at least this part of the slice, and room for both lanes of the log: 16 MiB.
const ZONE_DIVISOR: u64 = 5;
const ZONE_BLOCKS_MIN: u64 = 4 * EXTENT_BLOCKS;

impl SliceStore {
    /// Blocks in long runs that small writes leave alone.
    pub(crate) fn long_reserve(&self) -> u64 {
        (self.space.free_blocks() / 2).min(self.device.blocks() / LONG_DIVISOR)
    }

    #[inline]
    fn long_runs_are_scarce(&self) -> bool {
        self.space.long_blocks() < self.long_reserve()
    }

    #[inline]
    pub(crate) fn is_crowded(&self) -> bool {
        self.space.free_blocks() < self.device.blocks() / CROWDED_DIVISOR && !self.is_on_hard_disk()
    }

    fn zone_blocks(&self) -> u64 {
        let blocks = self.device.blocks();
        let log_blocks = self.log.held_blocks() + self.overlays.log_block_count();
        let used = (blocks - self.space.free_blocks()).saturating_sub(log_blocks);

        let percent = if self.is_crowded() { CROWDED_ZONE_PERCENT } else { ZONE_PERCENT };
        (used * percent / 100).max(blocks / ZONE_DIVISOR).max(ZONE_BLOCKS_MIN)
    }

    /// The blocks that a lane of the log asks for.
    pub(crate) fn extent_blocks(&self, least: u64) -> u64 {
        EXTENT_BLOCKS.min(self.space.free_blocks() / EXTENT_DIVISOR).max(least)
    }

    /// Takes a run for the log's head. On a crowded slice it is mostly for commit blocks, which a checkpoint frees together, and it
    /// leaves the holes of homes alone while there is a long run.
    pub(crate) fn take_extent(&mut self, least: u64) -> Option<Extent> {
        let want = self.extent_blocks(least);
        if self.is_on_hard_disk() {
            return self.space.take(want.min(self.front_reserve() / 2).max(least));
        }

        self.space.set_zone(self.zone_blocks());
        if self.is_crowded() {
            return self.space.take(want);
        }

        let long = if self.long_runs_are_scarce() { None } else { self.space.take_long_in_zone(want) };
        let short_blocks =
            if least < LARGE_BLOCKS { least.max(SHORT_EXTENT_BLOCKS) } else { SHORT_EXTENT_BLOCKS };
        long.or_else(|| self.space.take_short_in_zone(short_blocks)).or_else(|| self.space.take(want))
    }

    /// Takes a place on flash for up to `want` blocks of an object, from `block` on. `None` when they belong at the log's head, which
    /// then has room for them if that could be found.
    #[inline]
    pub(crate) fn take_apart(&mut self, slot: u32, block: usize, want: u64) -> Option<Extent> {
        let is_large = want >= LARGE_BLOCKS;
        if is_large && self.long_runs_are_scarce() {
            self.moves.request_long_run();
            return self.space.take(want);
        }

        if !is_large && self.is_crowded() {
            let at_home = self.take_at_home(slot, block, want);
            if at_home.is_some() {
                return at_home;
            }
            if self.long_runs_are_scarce() {
                return self.space.take_short(want);
            }
        }

        self.lengthen_head(want);
        if is_large && self.log.head().len < want { self.space.take(want) } else { None }
    }

    /// Takes `len` blocks in a row in an object's home, or else among strays. `None` if it has no home, or no hole for new blocks.
    fn take_at_home(&mut self, slot: u32, block: usize, len: u64) -> Option<Extent> {
        let (old, home) = self.locate(slot, block)?;
        // The first and the last blocks of a home may be holes, too.
        let around = home.end.saturating_sub(HOME_BLOCKS)..home.start + HOME_BLOCKS;

        // The last hole is for a block that leaves another. A stray stays where those of its kind are.
        let is_stray = old > WHITEOUT && !home.contains(&old);
        let hole = if is_stray && self.space.free_in(around.clone()) <= len {
            self.space.take_in(old.saturating_sub(LONG_BLOCKS)..old + LONG_BLOCKS, len)
        } else {
            self.space.take_in(home, len).or_else(|| self.space.take_in(around, len))
        };

        // A block that is new leaves no hole, and belongs beside the object's other new ones.
        if old <= WHITEOUT { hole } else { hole.or_else(|| self.space.take_away(len)) }
    }

    /// The address of a block and its object's home. `None` without a home, or if it would have to be read.
    #[inline]
    fn locate(&self, slot: u32, block: usize) -> Option<(u64, Range<u64>)> {
        if self.own_mask(slot).count_ones() < HOME_BLOCKS_MIN {
            return None;
        }

        // The home of the last checkpoint will do while the block lies there. And few changes since then have not made a new one.
        if let Some(map) = self.pages.maps().get(page_of(slot)) {
            let record = map.record(record_of(slot));
            match record.home() {
                Some(home) => {
                    let changed = self.overlays.changes(slot, 1 << block).last();
                    let old = changed.map_or_else(|| record.address(block), |change| change.to.addr);
                    if home.contains(&old) {
                        return Some((old, home));
                    }
                }
                None if self.overlays.changed_mask(slot).count_ones() < HOME_BLOCKS_MIN => return None,
                None => {}
            }
        }

        let addresses = self.blocks_of(slot)?.map(|block| block.addr);
        Some((*addresses.get(block)?, home_of(&addresses)?))
    }
}
