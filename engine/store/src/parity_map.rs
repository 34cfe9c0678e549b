//! The *parity map*: where the index's `parity` is stored. It is one block, of which the superblock names two copies.
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 64 | header of a block of parity, with level 4 |
//! | 64 | 8 each | the digests of the four levels |
//! | 96 | 1 | the root's stripe |
//! | 97 | 5 | the block of that stripe |
//! | 128 | 5 each | for each of the three lower levels, the blocks of its 256 stripes |
//!
//! Earlier releases have fewer stripes, and name them in the superblock itself (`InlineParity`).

use wire::SliceId;
use wire::layout::Field;

use crate::layout::Address;
use crate::page;
use crate::parity::{LEVELS, STRIPES, StoredParity, height_of};

pub(crate) const MAP_COPIES: usize = 2;
const MAP_HEIGHT: u8 = LEVELS.len() as u8;
const DIGESTS: Field<u64> = Field::at(64);
const ROOT_STRIPE: Field<u8> = Field::at(96);
const ROOT_BLOCK: Field<Address> = Field::at(97);
const BLOCKS: Field<Address> = Field::at(128);

/// The fields of a slice's superblock for the lowest level, and how far apart those of the levels are.
const UNSTRIPED_BLOCK: Field<u64> = Field::at(192);
const UNSTRIPED_DIGEST: Field<u64> = Field::at(200);
const UNSTRIPED_BYTES: usize = 16;
const DIGEST: Field<u64> = Field::at(272);
const STRIPE_BLOCKS: Field<u64> = Field::at(280);
const STRIPED_BYTES: usize = 136;
const INLINE_STRIPES: usize = 16;

/// What a superblock says of the parity map.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ParityMapRef {
    /// The blocks of its copies; 0 without a map.
    pub copies: [u64; MAP_COPIES],
    /// Its checksum.
    pub crc: u32,
}

impl ParityMapRef {
    pub(crate) fn blocks(&self) -> impl Iterator<Item = u64> + use<> {
        self.copies.into_iter().filter(|block| *block != 0)
    }

    /// Whether this block is a sound copy.
    pub(crate) fn matches(&self, block: &[u8], slice: SliceId) -> bool {
        page::check_parity(block, slice, MAP_HEIGHT) == Ok(self.crc)
    }
}

#[derive(Default)]
pub(crate) struct ParityMap {
    pub(crate) levels: [StoredParity; LEVELS.len()],
}

impl ParityMap {
    pub(crate) fn from_inline(levels: &[InlineParity; LEVELS.len()]) -> Self {
        Self { levels: levels.each_ref().map(InlineParity::stored) }
    }

    /// The parity of a level, if there is one.
    pub(crate) fn level(&self, level: Option<u8>) -> Option<&StoredParity> {
        self.levels.get(height_of(level)).filter(|stored| !stored.stripes.is_empty())
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = u64> {
        self.levels.iter().flat_map(|level| &level.stripes).copied().filter(|block| *block != 0)
    }

    /// Writes the block, and returns its checksum. Each level has all `STRIPES`.
    pub(crate) fn encode_into(&self, block: &mut [u8], slice: SliceId, checkpoint: u64) -> u32 {
        block.fill(0);
        for (height, level) in self.levels.iter().enumerate() {
            DIGESTS.element(height).put(block, level.digest);
        }

        let [lower @ .., root] = &self.levels;
        for (nth, addr) in lower.iter().flat_map(|level| &level.stripes).enumerate() {
            BLOCKS.element(nth).put(block, Address(*addr));
        }
        if let Some(stripe) = root.stripes.iter().position(|addr| *addr != 0) {
            ROOT_STRIPE.put(block, stripe as u8);
            ROOT_BLOCK.put(block, Address(root.stripes[stripe]));
        }

        page::seal_parity(block, slice, MAP_HEIGHT, checkpoint)
    }

    /// Reads a sound copy. `None` if it names blocks beyond the slice.
    pub(crate) fn decode(block: &[u8], slice_blocks: u64) -> Option<Self> {
        let blank =
            |height| StoredParity { digest: DIGESTS.element(height).get(block), stripes: vec![0; STRIPES] };
        let mut map = Self { levels: std::array::from_fn(blank) };

        let [lower @ .., root] = &mut map.levels;
        for (nth, addr) in lower.iter_mut().flat_map(|level| &mut level.stripes).enumerate() {
            *addr = BLOCKS.element(nth).get(block).0;
        }
        root.stripes[usize::from(ROOT_STRIPE.get(block))] = ROOT_BLOCK.get(block).0;

        let fits = map.blocks().all(|addr| addr < slice_blocks);
        fits.then_some(map)
    }
}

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
