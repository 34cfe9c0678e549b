//! The index's parity, from which an opening restores bad pages and nodes.
//!
//! Only the index says whose a block of data is, so a sole copy could not even name what it loses with a page. An opening reads
//! every level whole anyway, and can compute a bad block from the others.
//!
//! A checkpoint writes its pages side by side, so a drive loses many at once. Each of the four levels therefore has 256 *stripes*. A
//! block belongs to the one that is its address modulo 256, and so does the block with the stripe's XOR. So 1 MiB of damage takes at most
//! one block of each stripe.
//!
//! The parity follows each change, and is never read while the slice runs. A mistake in it must not pass for a page. So a level has a
//! *digest*, the XOR of hashes of all its records, which the restored blocks have to match. The hash is not linear, as a CRC alone
//! would be.

use wire::{BLOCK_BYTES, SliceId, block_crc};

use crate::layout::TWIN_GAP_BLOCKS;
use crate::mix::mix;
use crate::page::{self, Damaged, ENTRY_BYTES, HEADER_BYTES, RECORD_BYTES};

/// The levels of the index: pages (`None`), and the nodes above them.
pub(crate) const LEVELS: [Option<u8>; 4] = [None, Some(0), Some(1), Some(2)];
pub(crate) const STRIPES: usize = TWIN_GAP_BLOCKS as usize;
const BODY_BYTES: usize = BLOCK_BYTES - HEADER_BYTES;

/// The place of a level in `LEVELS`.
pub(crate) fn height_of(level: Option<u8>) -> usize {
    level.map_or(0, |level| usize::from(level) + 1)
}

pub(crate) fn stripe_of(addr: u64) -> usize {
    addr as usize % STRIPES
}

/// Where the parity of a level is stored.
#[derive(Clone, Default)]
pub(crate) struct StoredParity {
    pub(crate) digest: u64,
    /// The block of each stripe; 0 for one whose XOR is all zeroes. Their number divides `STRIPES`, and is 0 without parity.
    pub(crate) stripes: Vec<u64>,
}

impl StoredParity {
    /// The block of parity that covers the address, if one is stored.
    pub(crate) fn block_for(&self, addr: u64) -> Option<u64> {
        let stripe = (addr as usize).checked_rem(self.stripes.len())?;
        Some(self.stripes[stripe]).filter(|block| *block != 0)
    }
}

/// Checks that a block is parity of this level.
pub(crate) fn check_parity(block: &[u8], slice: SliceId, level: Option<u8>) -> Result<(), Damaged> {
    page::check_parity(block, slice, height_of(level) as u8).map(drop)
}

/// A bad page or node.
pub(crate) struct Erasure {
    pub(crate) number: u32,
    pub(crate) addr: u64,
    /// The block that `StoredParity::block_for` names; empty if there is none, or it is unreadable.
    pub(crate) parity: Vec<u8>,
}

/// The parity of some records of one level. Records are numbered through their whole level, and toggling one twice takes it out again.
pub(crate) struct Parity {
    level: Option<u8>,
    stripes: Vec<Stripe>,
    /// Bodies of zeroes, for reuse. So a level needs memory for no more stripes than it has blocks, wherever those move.
    unused: Vec<Box<[u8]>>,
    digest: u64,
}

#[derive(Clone, Default)]
struct Stripe {
    /// The XOR of its members. `None` stands for zeroes.
    body: Option<Box<[u8]>>,
    has_changed: bool,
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
        Self {
            level,
            stripes: vec![Stripe::default(); STRIPES],
            unused: Vec::with_capacity(STRIPES),
            digest: 0,
        }
    }

    #[inline]
    fn change(&mut self, addr: u64) -> &mut [u8] {
        let stripe = &mut self.stripes[stripe_of(addr)];
        stripe.has_changed = true;
        stripe.body.get_or_insert_with(|| self.unused.pop().unwrap_or_else(|| Box::new([0; BODY_BYTES])))
    }

    /// Empty where it is all zeroes.
    fn body(&self, stripe: usize) -> &[u8] {
        self.stripes[stripe].body.as_deref().unwrap_or_default()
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
        xor(&mut self.change(addr)[offset..], record);
    }

    /// As `toggle_record`, for all records of a page or node.
    pub(crate) fn toggle_body(&mut self, addr: u64, block: &[u8]) {
        xor(self.change(addr), body_of(block));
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

    /// Whether a stripe has changed since the last call. If it has become all zeroes, it loses its body.
    pub(crate) fn take_change(&mut self, stripe: usize) -> bool {
        let Stripe { body, has_changed } = &mut self.stripes[stripe];
        self.unused.extend(body.take_if(|body| *has_changed && **body == [0; BODY_BYTES]));
        std::mem::take(has_changed)
    }

    pub(crate) fn has_body(&self, stripe: usize) -> bool {
        !self.body(stripe).is_empty()
    }

    pub(crate) fn encode_stripe(&self, stripe: usize, block: &mut [u8], slice: SliceId, checkpoint: u64) {
        block.fill(0);
        xor(block.get_mut(HEADER_BYTES..).unwrap_or_default(), self.body(stripe));
        page::seal_parity(block, slice, height_of(self.level) as u8, checkpoint);
    }

    /// Whether a stored stripe has the XOR that it should.
    pub(crate) fn agrees_with(&self, stored: &StoredParity, stripe: usize, parity: &[u8]) -> bool {
        self.difference(stored, stripe as u64, parity) == [0; BLOCK_BYTES]
    }

    /// What the stored block of parity that covers `addr` has beyond this parity, as a block with a blank header.
    fn difference(&self, stored: &StoredParity, addr: u64, parity: &[u8]) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        let body = &mut block[HEADER_BYTES..];
        xor(body, body_of(parity));

        let count = stored.stripes.len().max(1);
        for stripe in (addr as usize % count..STRIPES).step_by(count) {
            xor(body, self.body(stripe));
        }
        block
    }

    /// The bad blocks of a level, where this is the parity of all others. They pass the digest together or not at all.
    pub(crate) fn restore(
        &self,
        slice: SliceId,
        stored: &StoredParity,
        erasures: &[Erasure],
    ) -> Result<Vec<Vec<u8>>, Damaged> {
        let mut digest = self.digest;
        let mut blocks = Vec::new();
        for erasure in erasures {
            if stored.block_for(erasure.addr).is_some() {
                check_parity(&erasure.parity, slice, self.level)?;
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

    /// Restores block `number` at address 515 from stripe 3 of `all`.
    fn restore(
        all: &Parity,
        others: &Parity,
        number: u32,
        stored: &StoredParity,
    ) -> Result<Vec<Vec<u8>>, Damaged> {
        let mut parity = block(0);
        all.encode_stripe(3, &mut parity, SLICE, 0);
        others.restore(
            SLICE,
            &StoredParity { digest: all.digest, ..stored.clone() },
            &[Erasure { number, addr: 515, parity }],
        )
    }

    #[test]
    fn a_block_is_restored_only_from_a_parity_without_a_mistake() {
        for level in LEVELS {
            // A block of an earlier release also covers what lies in other stripes.
            for (stripes, other_addr) in [(STRIPES, 259), (16, 19), (1, 20)] {
                let stored = &StoredParity { digest: 0, stripes: vec![9; stripes] };
                let mut others = Parity::new(level);
                others.add_block(other_addr, 0, &block(1));
                let mut all = Parity::new(level);
                all.add_block(259, 0, &block(1));
                all.add_block(515, 7, &block(2));
                assert_eq!(restore(&all, &others, 7, stored), Ok(vec![block(2)]));
                assert_eq!(restore(&all, &others, 6, stored), Err(Damaged), "another block's number");

                // A change that took out something else than what the block had.
                all.add_block(515, 7, &block(4));
                all.add_block(515, 7, &block(8));
                assert_eq!(restore(&all, &others, 7, stored), Err(Damaged));
            }
        }
    }
}
