//! The catalogue of a disk: what the cluster's metadata must not lose, kept beside the disk's superblocks, so that the disks
//! alone say whose data they hold.
//!
//! It lies in the first MiB, in the two gaps that the superblock copies leave. Each holds a whole catalogue, and a new one
//! goes where the older one is: a torn write leaves the other. Versions that know nothing of it never look there. Not in
//! the slices, because it must be readable when none of them opens. The first slice keeps a third copy (`spare_catalog`).
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `DRYSCATA` |
//! | 8 | 4 | CRC-32 of everything after it, contents included |
//! | 12 | 4 | version, 1 |
//! | 16 | 8 | number: the higher of the two counts |
//! | 24 | 16 | disk: one that was prepared again has none of its former life |
//! | 40 | 4 | bytes of the contents |
//! | 44 | 20 | zero |
//! | 64 | | contents: opaque here |

use crate::superblock::{DISK_SUPER_B_BYTES, FIRST_SLICE_BYTES};
use wire::layout::Field;
use wire::{BLOCK_BYTES, DiskUuid, block_crc};

const CATALOG_MAGIC: u64 = u64::from_le_bytes(*b"DRYSCATA");
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 64;

const MAGIC: Field<u64> = Field::at(0);
const CRC: Field<u32> = Field::at(8);
const FORMAT_NUMBER: Field<u32> = Field::at(12);
const NUMBER: Field<u64> = Field::at(16);
const DISK: Field<u128> = Field::at(24);
const CONTENTS_BYTES: Field<u32> = Field::at(40);

/// Bytes of one gap between superblocks.
pub const CATALOG_GAP_BYTES: usize = DISK_SUPER_B_BYTES as usize - BLOCK_BYTES;
/// Largest contents.
pub const CATALOG_BYTES_MAX: usize = CATALOG_GAP_BYTES - HEADER_BYTES;
/// Where the gaps begin.
pub const CATALOG_OFFSETS: [u64; 2] = [BLOCK_BYTES as u64, DISK_SUPER_B_BYTES + BLOCK_BYTES as u64];

const _: () = assert!(DISK_SUPER_B_BYTES * 2 == FIRST_SLICE_BYTES);

/// What the first block of a catalogue says. It differs between any two catalogues.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct CatalogHeader {
    pub(crate) number: u64,
    pub(crate) blocks: usize,
    end: usize,
    crc: u32,
}

impl CatalogHeader {
    pub(crate) fn decode(bytes: &[u8], disk: DiskUuid) -> Option<Self> {
        let is_ours = MAGIC.get(bytes) == CATALOG_MAGIC
            && FORMAT_NUMBER.get(bytes) == VERSION
            && DISK.get(bytes) == disk.0;
        let len = CONTENTS_BYTES.get(bytes) as usize;
        if !is_ours || len > CATALOG_BYTES_MAX {
            return None;
        }

        let end = HEADER_BYTES + len;
        Some(Self { number: NUMBER.get(bytes), blocks: end.div_ceil(BLOCK_BYTES), end, crc: CRC.get(bytes) })
    }

    /// Whether these bytes begin with the whole catalogue.
    pub(crate) fn matches(&self, bytes: &[u8]) -> bool {
        bytes.get(CRC.end()..self.end).map(block_crc) == Some(self.crc)
    }
}

/// A catalogue as it lies on a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// Rises with every write.
    pub number: u64,
    /// Its disk.
    pub disk: DiskUuid,
    /// What it says.
    pub contents: Vec<u8>,
}

impl Catalog {
    /// Whole blocks for one of the gaps; `None` when the contents do not fit.
    pub fn encode(&self) -> Option<Vec<u8>> {
        if self.contents.len() > CATALOG_BYTES_MAX {
            return None;
        }

        let end = HEADER_BYTES + self.contents.len();
        let mut bytes = vec![0; end.next_multiple_of(BLOCK_BYTES)];
        MAGIC.put(&mut bytes, CATALOG_MAGIC);
        FORMAT_NUMBER.put(&mut bytes, VERSION);
        NUMBER.put(&mut bytes, self.number);
        DISK.put(&mut bytes, self.disk.0);
        CONTENTS_BYTES.put(&mut bytes, self.contents.len() as u32);
        bytes.get_mut(HEADER_BYTES..end)?.copy_from_slice(&self.contents);

        let crc = block_crc(bytes.get(CRC.end()..end)?);
        CRC.put(&mut bytes, crc);
        Some(bytes)
    }

    /// The catalogue at the beginning of these bytes, if one of this disk is there, whole.
    pub fn decode(bytes: &[u8], disk: DiskUuid) -> Option<Self> {
        let header = CatalogHeader::decode(bytes, disk).filter(|header| header.matches(bytes))?;
        Some(Self { number: header.number, disk, contents: bytes.get(HEADER_BYTES..header.end)?.to_vec() })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    const DISK: DiskUuid = DiskUuid(7);

    #[test]
    fn a_catalogue_comes_back_whole_or_not_at_all() {
        let catalog = Catalog { number: 3, disk: DISK, contents: (0..9_000).map(|i| i as u8).collect() };
        let bytes = catalog.encode().unwrap();
        assert_eq!(bytes.len() % BLOCK_BYTES, 0);
        assert_eq!(Catalog::decode(&bytes, DISK), Some(catalog));
        assert_eq!(Catalog::decode(&bytes, DiskUuid(8)), None, "of the disk's former life");
        for at in [0, 8, 12, 20, 30, 41, 64, 9_000] {
            let mut torn = bytes.clone();
            torn[at] ^= 1;
            assert_eq!(Catalog::decode(&torn, DISK), None, "byte {at}");
        }
        assert_eq!(Catalog::decode(&bytes[..8_192], DISK), None);
        assert_eq!(Catalog::decode(&[], DISK), None);
    }

    #[test]
    fn the_largest_one_fits_between_the_superblocks() {
        let largest = |len| Catalog { number: 1, disk: DISK, contents: vec![1; len] }.encode();
        assert_eq!(largest(CATALOG_BYTES_MAX).unwrap().len(), CATALOG_GAP_BYTES);
        assert!(largest(CATALOG_BYTES_MAX + 1).is_none());
        assert_eq!(CATALOG_OFFSETS[1] + CATALOG_GAP_BYTES as u64, FIRST_SLICE_BYTES);
    }
}
