//! Where the blocks of a slice's `journal` lie.
//!
//! A *map* is a block of 512 addresses of 8 bytes. The superblock has the number of the journal's blocks, and the address and the
//! checksum of each map. All maps but the last are full, so an append rewrites only that one.

use wire::layout::Field;
use wire::{BLOCK_BYTES, block_crc};

/// Addresses in one map.
pub(crate) const MAP_ENTRIES: usize = BLOCK_BYTES / size_of::<u64>();
const MAPS_MAX: usize = 64;
/// The most blocks of a journal: 128 MiB.
pub(crate) const JOURNAL_BLOCKS_MAX: usize = MAPS_MAX * MAP_ENTRIES;

/// Fields of the slice's superblock.
const BLOCKS: Field<u32> = Field::at(1032);
const MAP_BLOCK: Field<u64> = Field::at(1040);
const MAP_CRC: Field<u32> = Field::at(1552);

const ENTRY: Field<u64> = Field::at(0);

/// The maps of a journal, as the superblock names them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalMaps {
    blocks: u32,
    addresses: [u64; MAPS_MAX],
    crcs: [u32; MAPS_MAX],
}

impl Default for JournalMaps {
    fn default() -> Self {
        Self { blocks: 0, addresses: [0; _], crcs: [0; _] }
    }
}

impl JournalMaps {
    /// The length of the journal.
    pub fn blocks(&self) -> usize {
        (self.blocks as usize).min(JOURNAL_BLOCKS_MAX)
    }

    /// The blocks of the maps themselves.
    pub fn addresses(&self) -> &[u64] {
        &self.addresses[..self.blocks().div_ceil(MAP_ENTRIES)]
    }

    /// Only the first `count` maps, which have to be full.
    pub(crate) fn first(&self, count: usize) -> Self {
        let mut first = Self { blocks: (count * MAP_ENTRIES) as u32, ..Self::default() };
        first.addresses[..count].copy_from_slice(&self.addresses[..count]);
        first.crcs[..count].copy_from_slice(&self.crcs[..count]);
        first
    }

    /// Adds a map after full ones. It will lie at `address`, and is encoded into `map`.
    pub(crate) fn push(&mut self, address: u64, entries: impl Iterator<Item = u64>, map: &mut [u8]) {
        let nth = self.addresses().len();
        map.fill(0);
        for (entry, block) in entries.take(MAP_ENTRIES).enumerate() {
            ENTRY.element(entry).put(map, block);
            self.blocks += 1;
        }

        self.addresses[nth] = address;
        self.crcs[nth] = block_crc(map);
    }

    /// The addresses in map `nth`, if these are its bytes.
    pub(crate) fn entries(&self, nth: usize, map: &[u8]) -> Option<Vec<u64>> {
        let count = self.blocks().checked_sub(nth * MAP_ENTRIES)?.min(MAP_ENTRIES);
        let is_intact = self.crcs.get(nth) == Some(&block_crc(map));
        is_intact.then(|| (0..count).map(|entry| ENTRY.element(entry).get(map)).collect())
    }

    /// The journal's blocks, up to the first map that is damaged.
    pub(crate) fn read(&self, mut read_block: impl FnMut(u64) -> Option<Vec<u8>>) -> Vec<u64> {
        let maps = self.addresses().iter().enumerate();
        maps.map_while(|(nth, address)| self.entries(nth, &read_block(*address)?)).flatten().collect()
    }

    pub(crate) fn encode_into(&self, superblock: &mut [u8]) {
        BLOCKS.put(superblock, self.blocks);
        for (nth, (address, crc)) in self.addresses.into_iter().zip(self.crcs).enumerate() {
            MAP_BLOCK.element(nth).put(superblock, address);
            MAP_CRC.element(nth).put(superblock, crc);
        }
    }

    pub(crate) fn decode(superblock: &[u8]) -> Self {
        Self {
            blocks: BLOCKS.get(superblock),
            addresses: std::array::from_fn(|nth| MAP_BLOCK.element(nth).get(superblock)),
            crcs: std::array::from_fn(|nth| MAP_CRC.element(nth).get(superblock)),
        }
    }
}
