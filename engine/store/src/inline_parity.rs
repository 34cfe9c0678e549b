//! The index's parity on slices that a release before 0.10.0 has written last.
//!
//! Those releases have fewer stripes and no `parity_map`: they name the stripes in the superblock itself.

use crate::parity::{LEVELS, StoredParity};
use crate::parity_map::ParityMap;
use wire::layout::Field;

/// The fields of a slice's superblock for the lowest level, and how far apart those of the levels are.
const UNSTRIPED_BLOCK: Field<u64> = Field::at(192);
const UNSTRIPED_DIGEST: Field<u64> = Field::at(200);
const UNSTRIPED_BYTES: usize = 16;
const DIGEST: Field<u64> = Field::at(272);
const STRIPE_BLOCKS: Field<u64> = Field::at(280);
const STRIPED_BYTES: usize = 136;
const INLINE_STRIPES: usize = 16;

/// What the superblock of a release before 0.10.0 says of a level's parity. It is kept until the next checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InlineParity {
    /// The level's digest.
    pub digest: u64,
    /// The block of each stripe; 0 for one whose XOR is all zeroes. A level without any block has no parity.
    pub stripes: [u64; INLINE_STRIPES],
    /// Instead of those, the one block for the whole level that releases before 0.9.0 write; else 0.
    pub unstriped: u64,
}

impl InlineParity {
    pub(crate) fn blocks(&self) -> impl Iterator<Item = u64> + use<> {
        self.stripes.into_iter().chain([self.unstriped]).filter(|block| *block != 0)
    }

    fn stored(&self) -> StoredParity {
        let stripes = match self.blocks().next() {
            None => Vec::new(),
            Some(_) if self.unstriped != 0 => vec![self.unstriped],
            Some(_) => self.stripes.to_vec(),
        };
        StoredParity { digest: self.digest, stripes }
    }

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

impl ParityMap {
    pub(crate) fn from_inline(levels: &[InlineParity; LEVELS.len()]) -> Self {
        Self { levels: levels.each_ref().map(InlineParity::stored) }
    }
}
