//! Which part of the ring an opening reads, so that the size of a region costs no time and no memory.
//!
//! It reads the log that follows the newest snapshot, and `LOOKAHEAD_BLOCKS` beyond. A block of that log among those shows that
//! its end is damage. Where the superblocks or the anchor are lost, the whole ring is read.

use super::blocks::{Anchor, Geometry, LogBlockHeader};
use crate::bounds::{IO_BYTES_MAX, LOOKAHEAD_BLOCKS};
use std::ops::Range;
use wire::BLOCK_BYTES;

const READ_BLOCKS: u64 = (IO_BYTES_MAX / BLOCK_BYTES) as u64;

/// The blocks that a replay may need.
#[derive(Clone, Copy, Debug)]
pub struct LiveLog {
    pub log_id: u64,
    /// The number of the first.
    pub start: u64,
}

#[derive(Debug)]
pub struct RingScan {
    ring_blocks: u64,
    /// Without a superblock every valid block counts.
    live: Option<LiveLog>,
    next_slot: u64,
    scanned_blocks: u64,
    wanted_blocks: u64,
}

impl RingScan {
    pub fn whole(geometry: Geometry) -> Self {
        let ring_blocks = geometry.ring_blocks;
        Self { ring_blocks, live: None, next_slot: 0, scanned_blocks: 0, wanted_blocks: ring_blocks }
    }

    /// For a region that seems blank. Every log begins in the first slot, so one that was ever written shows there.
    pub fn of_blank(geometry: Geometry) -> Self {
        Self { wanted_blocks: LOOKAHEAD_BLOCKS, ..Self::whole(geometry) }
    }

    pub fn of_log(geometry: Geometry, live: LiveLog, anchor: Option<&Anchor>) -> Self {
        let mut scan = Self { live: Some(live), ..Self::whole(geometry) };
        let Some(anchor) = anchor.filter(|anchor| anchor.superblock.log_id == live.log_id) else {
            return scan;
        };

        let first_slot = live.start % scan.ring_blocks;
        let lead_in = first_slot % READ_BLOCKS;
        scan.next_slot = first_slot - lead_in;
        scan.wanted_blocks = lead_in + anchor.log_end.saturating_sub(live.start) + LOOKAHEAD_BLOCKS;
        scan
    }

    /// The slots to read next, or `None` at the end.
    pub fn next_read(&self) -> Option<Range<u64>> {
        let is_done = self.scanned_blocks >= self.wanted_blocks.min(self.ring_blocks);
        (!is_done).then(|| self.next_slot..self.ring_blocks.min(self.next_slot + READ_BLOCKS))
    }

    /// Goes past the next slot, which has a block with this header if it is valid. Returns whether that block counts.
    pub fn pass(&mut self, header: Option<&LogBlockHeader>) -> bool {
        let slot = self.next_slot;
        self.next_slot = (slot + 1) % self.ring_blocks;
        self.scanned_blocks += 1;

        let counts = header.is_some_and(|header| {
            let is_live = |live: LiveLog| header.log_id == live.log_id && header.number >= live.start;
            header.number % self.ring_blocks == slot && self.live.is_none_or(is_live)
        });
        if counts {
            self.wanted_blocks = self.wanted_blocks.max(self.scanned_blocks + LOOKAHEAD_BLOCKS);
        }
        counts
    }
}
