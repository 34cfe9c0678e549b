//! The index's parity: one block for each of its four levels, the XOR of all blocks of that level.
//!
//! Only the index says whose a block of data is, so a sole copy could not even name what it loses with a page. An opening reads
//! every level whole anyway. With the parity it computes one bad block of each from the others.
//!
//! The parity follows each change of a record, and is never read while the slice runs. A mistake in it must not pass for a page. So
//! it has a *digest*, the XOR of hashes of all records, which a restored block has to match. The hash is not linear, as a CRC alone
//! would be.

use wire::{BLOCK_BYTES, SliceId, block_crc};

use crate::index::mix;
use crate::page::{self, ENTRY_BYTES, HEADER_BYTES, RECORD_BYTES};

/// The levels of the index: pages (`None`), and the nodes above them.
pub(crate) const LEVELS: [Option<u8>; 4] = [None, Some(0), Some(1), Some(2)];
const BODY_BYTES: usize = BLOCK_BYTES - HEADER_BYTES;

/// The place of a level in `LEVELS`.
pub(crate) fn height_of(level: Option<u8>) -> usize {
    level.map_or(0, |level| usize::from(level) + 1)
}

/// What a superblock says of a level's parity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ParityRef {
    /// Its block; 0 if there is none.
    pub addr: u64,
    /// Its digest.
    pub digest: u64,
}

/// The parity of some records of one level.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Parity {
    level: Option<u8>,
    body: Box<[u8; BODY_BYTES]>,
    digest: u64,
}

fn xor(into: &mut [u8], bytes: &[u8]) {
    for (to, byte) in into.iter_mut().zip(bytes) {
        *to ^= byte;
    }
}

impl Parity {
    pub(crate) fn new(level: Option<u8>) -> Self {
        Self { level, body: Box::new([0; BODY_BYTES]), digest: 0 }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Adds a record, or takes it out again. Records are numbered through their whole level. One of zeroes changes nothing.
    #[inline]
    pub(crate) fn toggle(&mut self, number: u32, record: &[u8]) {
        if record.iter().all(|byte| *byte == 0) {
            return;
        }

        let at = number as usize * record.len() % BODY_BYTES;
        xor(self.body.get_mut(at..).unwrap_or_default(), record);
        self.digest ^= mix(u64::from(number) << u32::BITS | u64::from(block_crc(record)));
    }

    /// Toggles all records of a page or node.
    pub(crate) fn toggle_block(&mut self, number: u32, block: &[u8]) {
        let record_bytes = if self.level.is_some() { ENTRY_BYTES } else { RECORD_BYTES };
        let first = number * (BODY_BYTES / record_bytes) as u32;
        let body = block.get(HEADER_BYTES..).unwrap_or_default();

        for (number, record) in (first..).zip(body.chunks(record_bytes)) {
            self.toggle(number, record);
        }
    }

    pub(crate) fn encode_into(&self, block: &mut [u8], slice: SliceId, checkpoint: u64) {
        block.fill(0);
        xor(block.get_mut(HEADER_BYTES..).unwrap_or_default(), self.body.as_slice());
        page::seal_parity(block, slice, height_of(self.level) as u8, self.digest, checkpoint);
    }

    /// `None` unless the block is the parity with this digest.
    pub(crate) fn decode(block: &[u8], slice: SliceId, level: Option<u8>, digest: u64) -> Option<Self> {
        page::check_parity(block, slice, height_of(level) as u8, digest).ok()?;
        let body = Box::new(*block.last_chunk()?);
        Some(Self { level, body, digest })
    }

    /// Block `number` of the level, with a blank header, from the parity of all `others`. `None` if it fails the digest.
    pub(crate) fn restore(&self, number: u32, others: &Self) -> Option<Vec<u8>> {
        let mut block = vec![0; BLOCK_BYTES];
        let body = block.get_mut(HEADER_BYTES..)?;
        xor(body, self.body.as_slice());
        xor(body, others.body.as_slice());

        let mut all = others.clone();
        all.toggle_block(number, &block);
        (all == *self).then_some(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(fill: u8) -> Vec<u8> {
        [vec![0; HEADER_BYTES], vec![fill; BODY_BYTES]].concat()
    }

    #[test]
    fn a_block_is_restored_only_from_a_parity_without_a_mistake() {
        for level in LEVELS {
            let mut others = Parity::new(level);
            others.toggle_block(0, &block(1));
            let mut all = others.clone();
            all.toggle_block(7, &block(2));
            assert_eq!(all.restore(7, &others), Some(block(2)));
            assert_eq!(all.restore(6, &others), None, "another block's number");

            // A change that took out something else than what the block had.
            all.toggle_block(7, &block(4));
            all.toggle_block(7, &block(8));
            assert_eq!(all.restore(7, &others), None);
        }
    }
}
