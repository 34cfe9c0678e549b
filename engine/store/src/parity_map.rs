//! The *parity map*: where the index's `parity` is stored. It is one block, of which the superblock names two copies.
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 64 | header of a block of parity, with level 4 |
//! | 64 | 8 each | the digests of the four levels |
//! | 96 | 1 | the root's stripe |
//! | 97 | 5 | the block of that stripe |
//! | 128 | 5 each | for each of the three lower levels, the blocks of its 256 stripes |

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
