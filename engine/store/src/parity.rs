//! The index's parity, from which an opening restores bad pages and nodes.
//!
//! Only the index says whose a block of data is, so a sole copy could not even name what it loses with a page. An opening reads
//! every level whole anyway, and can compute a bad block from the others.
//!
//! A checkpoint writes its pages side by side, so a drive loses several at once. Each of the four levels therefore has 16 *stripes*. A
//! block belongs to the one that is its address modulo 16, and so does the block with the stripe's XOR. So 64 KiB of damage take at most
//! one block of each stripe.
//!
//! The parity follows each change, and is never read while the slice runs. A mistake in it must not pass for a page. So a level has a
//! *digest*, the XOR of hashes of all its records, which the restored blocks have to match. The hash is not linear, as a CRC alone
//! would be.

use wire::layout::Field;
use wire::{BLOCK_BYTES, SliceId, block_crc};

use crate::index::mix;
use crate::page::{self, Damaged, ENTRY_BYTES, HEADER_BYTES, RECORD_BYTES};

/// The levels of the index: pages (`None`), and the nodes above them.
pub(crate) const LEVELS: [Option<u8>; 4] = [None, Some(0), Some(1), Some(2)];
pub(crate) const STRIPES: usize = 16;
const BODY_BYTES: usize = BLOCK_BYTES - HEADER_BYTES;

/// The fields of a slice's superblock for the lowest level, and how far apart those of the levels are.
const UNSTRIPED_BLOCK: Field<u64> = Field::at(192);
const UNSTRIPED_DIGEST: Field<u64> = Field::at(200);
const UNSTRIPED_BYTES: usize = 16;
const DIGEST: Field<u64> = Field::at(272);
const STRIPE_BLOCKS: Field<u64> = Field::at(280);
const STRIPED_BYTES: usize = 136;

/// The place of a level in `LEVELS`.
pub(crate) fn height_of(level: Option<u8>) -> usize {
    level.map_or(0, |level| usize::from(level) + 1)
}

fn stripe_of(addr: u64) -> usize {
    addr as usize % STRIPES
}

/// The blocks of a stripe in a word of the map of free space.
pub(crate) fn blocks_of_stripe(stripe: usize) -> u64 {
    (stripe..u64::BITS as usize).step_by(STRIPES).map(|bit| 1 << bit).sum()
}

/// What a superblock says of a level's parity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ParityRef {
    /// The level's digest.
    pub digest: u64,
    /// The block of each stripe; 0 for one whose XOR is all zeroes. A level without any block has no parity.
    pub stripes: [u64; STRIPES],
    /// Instead of those, the one block for the whole level that releases before 0.9.0 write; else 0.
    pub unstriped: u64,
}

impl ParityRef {
    pub(crate) fn blocks(&self) -> impl Iterator<Item = u64> + use<> {
        self.stripes.into_iter().chain([self.unstriped]).filter(|block| *block != 0)
    }

    /// The block of parity that covers the address, if one is stored.
    pub(crate) fn block_for(&self, addr: u64) -> Option<u64> {
        [self.unstriped, self.stripes[stripe_of(addr)]].into_iter().find(|block| *block != 0)
    }

    /// Stripes leave the older fields zero, so that an earlier release knows that it has to write a parity of its own.
    pub(crate) fn encode_into(&self, superblock: &mut [u8], height: usize) {
        if self.unstriped != 0 {
            UNSTRIPED_BLOCK.in_record(height * UNSTRIPED_BYTES).put(superblock, self.unstriped);
            UNSTRIPED_DIGEST.in_record(height * UNSTRIPED_BYTES).put(superblock, self.digest);
            return;
        }

        DIGEST.in_record(height * STRIPED_BYTES).put(superblock, self.digest);
        for (stripe, block) in self.stripes.into_iter().enumerate() {
            STRIPE_BLOCKS.in_record(height * STRIPED_BYTES).element(stripe).put(superblock, block);
        }
    }

    pub(crate) fn decode(superblock: &[u8], height: usize) -> Self {
        let unstriped = UNSTRIPED_BLOCK.in_record(height * UNSTRIPED_BYTES).get(superblock);
        if unstriped != 0 {
            let digest = UNSTRIPED_DIGEST.in_record(height * UNSTRIPED_BYTES).get(superblock);
            return Self { digest, unstriped, ..Self::default() };
        }

        let blocks = STRIPE_BLOCKS.in_record(height * STRIPED_BYTES);
        Self {
            digest: DIGEST.in_record(height * STRIPED_BYTES).get(superblock),
            stripes: std::array::from_fn(|stripe| blocks.element(stripe).get(superblock)),
            unstriped,
        }
    }
}

/// Checks that a block is parity of this level, with this digest.
pub(crate) fn check_parity(
    block: &[u8],
    slice: SliceId,
    level: Option<u8>,
    digest: u64,
) -> Result<(), Damaged> {
    page::check_parity(block, slice, height_of(level) as u8, digest)
}

/// A bad page or node.
pub(crate) struct Erasure {
    pub(crate) number: u32,
    pub(crate) addr: u64,
    /// The block that `ParityRef::block_for` names; empty if there is none, or it is unreadable.
    pub(crate) parity: Vec<u8>,
}

/// The parity of some records of one level. Records are numbered through their whole level, and toggling one twice takes it out again.
pub(crate) struct Parity {
    level: Option<u8>,
    stripes: Vec<[u8; BODY_BYTES]>,
    digest: u64,
}

#[inline]
fn xor(into: &mut [u8], bytes: &[u8]) {
    for (to, byte) in into.iter_mut().zip(bytes) {
        *to ^= byte;
    }
}

fn body_of(block: &[u8]) -> &[u8] {
    block.get(HEADER_BYTES..).unwrap_or_default()
}

/// What a record adds to the digest. One of zeroes adds nothing.
#[inline]
fn hash_record(number: u32, record: &[u8]) -> u64 {
    if record.iter().all(|byte| *byte == 0) {
        return 0;
    }

    mix(u64::from(number) << u32::BITS | u64::from(block_crc(record)))
}

impl Parity {
    pub(crate) fn new(level: Option<u8>) -> Self {
        Self { level, stripes: vec![[0; BODY_BYTES]; STRIPES], digest: 0 }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Toggles a record in the digest, which does not depend on where it lies.
    #[inline]
    pub(crate) fn toggle_digest(&mut self, number: u32, record: &[u8]) {
        self.digest ^= hash_record(number, record);
    }

    /// Toggles a record in the stripe of the block at `addr`.
    #[inline]
    pub(crate) fn toggle_record(&mut self, addr: u64, number: u32, record: &[u8]) {
        let offset = number as usize * record.len() % BODY_BYTES;
        xor(&mut self.stripes[stripe_of(addr)][offset..], record);
    }

    /// As `toggle_record`, for all records of a page or node.
    pub(crate) fn toggle_body(&mut self, addr: u64, block: &[u8]) {
        xor(&mut self.stripes[stripe_of(addr)], body_of(block));
    }

    /// Adds a page or node to its stripe and to the digest.
    pub(crate) fn add_block(&mut self, addr: u64, number: u32, block: &[u8]) {
        self.toggle_body(addr, block);
        self.digest ^= self.hash_block(number, block);
    }

    fn hash_block(&self, number: u32, block: &[u8]) -> u64 {
        let record_bytes = if self.level.is_some() { ENTRY_BYTES } else { RECORD_BYTES };
        let first = number * (BODY_BYTES / record_bytes) as u32;
        let records = (first..).zip(body_of(block).chunks(record_bytes));
        records.fold(0, |digest, (number, record)| digest ^ hash_record(number, record))
    }

    /// The stripes that need a block. One always has it, which shows that the level has parity.
    pub(crate) fn stored_stripes(&self) -> impl Iterator<Item = usize> + use<> {
        let mut mask = 0;
        for (stripe, body) in self.stripes.iter().enumerate() {
            mask |= u32::from(*body != [0; BODY_BYTES]) << stripe;
        }
        wire::layers::blocks(mask.max(1))
    }

    pub(crate) fn encode_stripe(&self, stripe: usize, block: &mut [u8], slice: SliceId, checkpoint: u64) {
        block.fill(0);
        xor(block.get_mut(HEADER_BYTES..).unwrap_or_default(), &self.stripes[stripe]);
        page::seal_parity(block, slice, height_of(self.level) as u8, self.digest, checkpoint);
    }

    /// What the stored block of parity that covers `addr` has beyond this parity, as a block with a blank header.
    pub(crate) fn difference(&self, stored: &ParityRef, addr: u64, parity: &[u8]) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        let body = &mut block[HEADER_BYTES..];
        xor(body, body_of(parity));

        for (stripe, own) in self.stripes.iter().enumerate() {
            if stored.unstriped != 0 || stripe == stripe_of(addr) {
                xor(body, own);
            }
        }
        block
    }

    /// The bad blocks of a level, where this is the parity of all others. They pass the digest together or not at all.
    pub(crate) fn restore(
        &self,
        slice: SliceId,
        stored: &ParityRef,
        erasures: &[Erasure],
    ) -> Result<Vec<Vec<u8>>, Damaged> {
        let mut digest = self.digest;
        let mut blocks = Vec::new();
        for erasure in erasures {
            if stored.block_for(erasure.addr).is_some() {
                check_parity(&erasure.parity, slice, self.level, stored.digest)?;
            }

            let block = self.difference(stored, erasure.addr, &erasure.parity);
            digest ^= self.hash_block(erasure.number, &block);
            blocks.push(block);
        }

        if digest == stored.digest { Ok(blocks) } else { Err(Damaged) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: SliceId = SliceId(1);

    fn block(fill: u8) -> Vec<u8> {
        [vec![0; HEADER_BYTES], vec![fill; BODY_BYTES]].concat()
    }

    /// Restores block `number` at address 35 from stripe 3 of `all`.
    fn restore(
        all: &Parity,
        others: &Parity,
        number: u32,
        stored: ParityRef,
    ) -> Result<Vec<Vec<u8>>, Damaged> {
        let mut parity = block(0);
        all.encode_stripe(3, &mut parity, SLICE, 0);
        others.restore(
            SLICE,
            &ParityRef { digest: all.digest, ..stored },
            &[Erasure { number, addr: 35, parity }],
        )
    }

    #[test]
    fn a_block_is_restored_only_from_a_parity_without_a_mistake() {
        let striped = ParityRef { stripes: [9; STRIPES], ..ParityRef::default() };
        let unstriped = ParityRef { unstriped: 9, ..ParityRef::default() };
        for level in LEVELS {
            // The one block of an earlier release also covers what lies in other stripes.
            for (stored, other_addr) in [(striped, 19), (unstriped, 20)] {
                let mut others = Parity::new(level);
                others.add_block(other_addr, 0, &block(1));
                let mut all = Parity::new(level);
                all.add_block(19, 0, &block(1));
                all.add_block(35, 7, &block(2));
                assert_eq!(restore(&all, &others, 7, stored), Ok(vec![block(2)]));
                assert_eq!(restore(&all, &others, 6, stored), Err(Damaged), "another block's number");

                // A change that took out something else than what the block had.
                all.add_block(35, 7, &block(4));
                all.add_block(35, 7, &block(8));
                assert_eq!(restore(&all, &others, 7, stored), Err(Damaged));
            }
        }
    }
}
