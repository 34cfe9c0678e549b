//! Notices objects that are read in order and lie scattered, so that `moves` can write them again in order.

use wire::OBJECT_BLOCKS;

use crate::page::{BlockRef, WHITEOUT};
use crate::slice::placing::LARGE_BLOCKS;
use crate::slice::reads::fetch::GAP_BLOCKS_MAX;
use crate::slice::store::SliceStore;
use crate::slot_set::SlotSet;

/// Objects that may be read in order at once, in small reads, and be noticed.
const SCANS: usize = 16;
/// Blocks are scattered when they take more than one device read for this many: an object when it takes more than four. A home with
/// some strays does not make it so.
const BLOCKS_PER_READ_MIN: u32 = 8;

/// The runs that the blocks of data lie in.
pub(crate) fn pieces_of(blocks: &[BlockRef]) -> u32 {
    let mut pieces = 0;
    let mut next = 0;
    for block in blocks.iter().filter(|block| block.addr > WHITEOUT) {
        pieces += u32::from(block.addr != next);
        next = block.addr + 1;
    }
    pieces
}

/// The device reads that fetch some blocks of an object together. Their order does not matter to that (`fetch`).
pub(crate) fn reads_of(blocks: &[BlockRef]) -> u32 {
    let mut addresses = [0; OBJECT_BLOCKS];
    for (address, block) in addresses.iter_mut().zip(blocks) {
        *address = block.addr;
    }
    addresses.sort_unstable();

    let stored = &addresses[addresses.partition_point(|addr| *addr <= WHITEOUT)..];
    stored.chunk_by(|lower, upper| upper - lower <= GAP_BLOCKS_MAX + 1).count() as u32
}

pub(crate) fn is_scattered(blocks: u32, reads: u32) -> bool {
    u64::from(blocks) >= LARGE_BLOCKS && reads * BLOCKS_PER_READ_MIN > blocks
}

/// Whether one read shows that its blocks are not scattered, although they lie in many pieces. A small one shows nothing.
fn is_fetched_in_few_reads(found: &[BlockRef]) -> bool {
    let stored = found.iter().filter(|block| block.addr > WHITEOUT).count() as u32;
    u64::from(stored) >= LARGE_BLOCKS && !is_scattered(stored, reads_of(found))
}

/// An object that is being read in order.
#[derive(Clone, Copy, Default)]
struct ObjectScan {
    slot: u32,
    /// The block and the address that would follow.
    next_block: u32,
    next_addr: u64,
    blocks: u32,
    pieces: u32,
}

#[derive(Default)]
pub(crate) struct ScanDetector {
    scans: [ObjectScan; SCANS],
    /// Objects that are to be written in order.
    scattered: SlotSet,
    /// Blocks that were read in order, and the runs that they lay in.
    ordered_blocks: u64,
    ordered_pieces: u64,
}

impl ScanDetector {
    /// A range of an object is read, from block `first` on. Returns whether it is read in order, and lies in many pieces.
    #[inline]
    fn note_read(&mut self, slot: u32, first: u32, found: &[BlockRef]) -> bool {
        let scan = &mut self.scans[slot as usize % SCANS];
        // Reads of sectors meet a block twice, and those of a layer leave out what other layers have.
        if scan.slot != slot || first + 1 < scan.next_block {
            *scan = ObjectScan { slot, ..ObjectScan::default() };
        }

        let repeated = usize::from(first < scan.next_block);
        scan.next_block = first + found.len() as u32;
        for block in found.iter().skip(repeated).filter(|block| block.addr != 0) {
            scan.pieces += u32::from(block.addr != scan.next_addr);
            scan.blocks += 1;
            scan.next_addr = block.addr + 1;
        }

        if u64::from(scan.blocks) >= LARGE_BLOCKS {
            let blocks = std::mem::take(&mut scan.blocks);
            let pieces = std::mem::take(&mut scan.pieces);
            self.ordered_blocks += u64::from(blocks);
            self.ordered_pieces += u64::from(pieces);

            // Pieces are quicker to count than device reads, and never fewer.
            return is_scattered(blocks, pieces);
        }
        false
    }

    pub(crate) fn mark_scattered(&mut self, slot: u32) {
        self.scattered.insert(slot);
    }

    pub(crate) fn unmark_scattered(&mut self, slot: u32) {
        self.scattered.remove(slot);
    }

    pub(crate) fn take_scattered(&mut self) -> Option<u32> {
        self.scattered.take()
    }

    pub(crate) fn forget_scattered(&mut self) {
        self.scattered = SlotSet::default();
    }

    #[inline]
    pub(crate) fn scattered_count(&self) -> u64 {
        self.scattered.len()
    }

    pub(crate) fn ordered_blocks(&self) -> u64 {
        self.ordered_blocks
    }

    pub(crate) fn ordered_pieces(&self) -> u64 {
        self.ordered_pieces
    }

    pub(crate) fn bytes(&self) -> usize {
        self.scattered.bytes()
    }
}

impl SliceStore {
    /// A client reads an object from block `first` on, and its blocks lie at `found`. Returns whether it may have to be put in order.
    #[inline(always)]
    pub(crate) fn note_read(&mut self, slot: u32, first: u32, found: &[BlockRef]) -> bool {
        self.moves.defrag.note_read();
        if !self.moves.scans.note_read(slot, first, found) {
            return false;
        }

        // A hard disk judges whole rows.
        if !self.is_on_hard_disk() && (self.lacks_long_runs() || is_fetched_in_few_reads(found)) {
            return false;
        }

        self.moves.scans.mark_scattered(slot);
        true
    }
}
