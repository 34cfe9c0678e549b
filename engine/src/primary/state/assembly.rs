//! An object that is assembled block by block from several copies.
//!
//! # Invariants
//!
//! - Each block before the current one is found, lost, or not written.
//! - `data` and `crcs` have exactly the blocks of `written`, in order. A lost block is zeroes with `LOST_BLOCK_CRC`.

use crate::stripe::ZEROES;
use reactor::invariant::holds;
use wire::crc::{LOST_BLOCK_CRC, ZERO_BLOCK_CRC};
use wire::layers::blocks;
use wire::{BLOCK_BYTES, BlockCrcs, OBJECT_BLOCKS, Version};

/// Some blocks of an assembly, back to back.
#[derive(Default)]
pub(crate) struct AssembledBlocks {
    pub(crate) data: Vec<u8>,
    pub(crate) crcs: BlockCrcs,
}

#[derive(Default)]
pub(crate) struct Assembly {
    /// The block that is being looked for.
    current: usize,
    /// Its checksum, if a holder of a bad copy still knew it.
    expected_crc: Option<u32>,
    written: u32,
    lost: u32,
    repaired: u32,
    /// The blocks that some disk could not read. Unlike those that fail their checksums everywhere, they may turn up later.
    unread: u32,
    oldest_source: Option<Version>,
    data: Vec<u8>,
    crcs: BlockCrcs,
}

impl Assembly {
    pub(crate) fn current(&self) -> usize {
        self.current
    }

    pub(crate) fn current_mask(&self) -> u32 {
        1 << self.current
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.current >= OBJECT_BLOCKS
    }

    /// The blocks that are found or lost.
    pub(crate) fn written(&self) -> u32 {
        self.written
    }

    /// The blocks that are good on no copy.
    pub(crate) fn lost(&self) -> u32 {
        self.lost
    }

    /// The blocks to write to all copies: those that were bad on the primary, or outvoted on any copy.
    pub(crate) fn repaired(&self) -> u32 {
        self.repaired
    }

    /// Whether every copy of the lost blocks was read, and failed its checksum.
    pub(crate) fn is_loss_certain(&self) -> bool {
        self.lost & self.unread == 0
    }

    /// The oldest version from which a block was taken that may differ from the wanted one.
    pub(crate) fn oldest_source(&self) -> Option<Version> {
        self.oldest_source
    }

    pub(crate) fn expected_crc(&self) -> Option<u32> {
        self.expected_crc
    }

    pub(crate) fn set_expected_crc(&mut self, crc: Option<u32>) {
        self.expected_crc = crc;
    }

    pub(crate) fn mark_unread(&mut self) {
        self.unread |= self.current_mask();
    }

    pub(crate) fn mark_repaired(&mut self) {
        self.repaired |= self.current_mask();
    }

    pub(crate) fn mark_taken_from(&mut self, version: Version) {
        self.oldest_source = Some(self.oldest_source.map_or(version, |oldest| oldest.min(version)));
    }

    /// Adds the current block. `bytes` is empty if it is not written.
    pub(crate) fn push_found(&mut self, bytes: &[u8], crcs: &[u32]) {
        // A repair replaces blocks and cannot remove one, so a bad block that an older state lacks becomes zeroes.
        if bytes.is_empty() && self.repaired & self.current_mask() != 0 {
            self.push(&ZEROES[..], &[ZERO_BLOCK_CRC]);
        } else {
            self.push(bytes, crcs);
        }
    }

    pub(crate) fn push_lost(&mut self) {
        self.lost |= self.current_mask();
        self.push(&ZEROES[..], &[LOST_BLOCK_CRC]);
    }

    fn push(&mut self, bytes: &[u8], crcs: &[u32]) {
        holds(!self.is_complete());
        if !bytes.is_empty() {
            self.written |= self.current_mask();
            self.data.extend_from_slice(bytes);
            for crc in crcs {
                self.crcs.push(*crc);
            }
        }

        self.current += 1;
        self.expected_crc = None;
    }

    pub(crate) fn extract(&self, mask: u32) -> AssembledBlocks {
        let stored = self.data.as_chunks::<BLOCK_BYTES>().0.iter().zip(self.crcs.as_slice());

        let mut extracted = AssembledBlocks::default();
        for (block, (bytes, crc)) in blocks(self.written).zip(stored) {
            if mask & (1 << block) != 0 {
                extracted.data.extend_from_slice(bytes);
                extracted.crcs.push(*crc);
            }
        }
        extracted
    }
}
