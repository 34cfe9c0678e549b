//! The fingerprint of a commit's data, by which replay notices a torn write that the checksums miss.
//!
//! A power cut may leave a commit's block on the device, and older contents where its data belongs. All blocks or sectors that end
//! with their own CRC-32 have one and the same checksum, so the older contents may pass for the new. But such sectors differ in that
//! trailing CRC. The fingerprint therefore hashes the last word of each sector, which costs little beside the checksum.
//!
//! Only data that is written with the commit counts: the blocks that a move names were durable before its record was made.

use wire::layout::{Field, Fixed};
use wire::{BLOCK_BYTES, SECTOR_BYTES};

use crate::mix::mix;

const RECORDS: Field<u64> = Field::at(0);
const HASH: Field<u32> = Field::at(8);
const SECTOR_TRAILER: Field<u64> = Field::at(SECTOR_BYTES - size_of::<u64>());
/// The rotation between two sectors, so that their order counts.
const SECTOR_ROTATION: u32 = 7;

/// Releases before 0.9.0 write zeroes in its place, which cover nothing and always match.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Fingerprint {
    /// Bit i: the data of the commit's record i is covered.
    records: u64,
    /// The sum of the hashes of the covered blocks.
    hash: u32,
}

impl Fingerprint {
    /// The most records of a commit that can be covered.
    pub(crate) const RECORDS_MAX: usize = u64::BITS as usize;

    /// Adds blocks of a record's data, which begin at the block `addr` of the slice.
    #[inline]
    pub(crate) fn add(&mut self, record: u16, addr: u64, data: &[u8]) {
        self.records |= 1 << record;
        for (addr, block) in (addr..).zip(data.as_chunks().0) {
            self.hash = self.hash.wrapping_add(hash_of(addr, block));
        }
    }

    fn covers(self, record: u16) -> bool {
        self.records.checked_shr(record.into()).is_some_and(|bits| bits & 1 == 1)
    }
}

#[inline]
fn hash_of(addr: u64, block: &[u8; BLOCK_BYTES]) -> u32 {
    let mut folded = addr;
    for sector in block.as_chunks::<SECTOR_BYTES>().0 {
        folded = folded.rotate_left(SECTOR_ROTATION).wrapping_add(SECTOR_TRAILER.get(sector));
    }
    mix(folded) as u32
}

impl Fixed for Fingerprint {
    const BYTES: usize = HASH.end();

    #[inline(always)]
    fn read(bytes: &[u8]) -> Self {
        Self { records: RECORDS.get(bytes), hash: HASH.get(bytes) }
    }

    #[inline(always)]
    fn write(self, bytes: &mut [u8]) {
        RECORDS.put(bytes, self.records);
        HASH.put(bytes, self.hash);
    }
}

/// Compares what is on the device with a commit's fingerprint.
#[derive(Default)]
pub(crate) struct FingerprintCheck {
    logged: Fingerprint,
    found: Fingerprint,
}

impl FingerprintCheck {
    pub(crate) fn new(logged: Fingerprint) -> Self {
        Self { logged, found: Fingerprint::default() }
    }

    /// Takes a block of any of the commit's records.
    pub(crate) fn add(&mut self, record: u16, addr: u64, block: &[u8]) {
        if self.logged.covers(record) {
            self.found.add(record, addr, block);
        }
    }

    /// The result, once all blocks have been added.
    pub(crate) fn matches(&self) -> bool {
        self.found == self.logged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_frozen() {
        let block: Vec<u8> = (0..BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
        let mut fingerprint = Fingerprint::default();
        fingerprint.add(2, 1000, &block);

        let mut stored = [0; Fingerprint::BYTES];
        fingerprint.write(&mut stored);
        assert_eq!(stored, [4, 0, 0, 0, 0, 0, 0, 0, 153, 156, 8, 255]);
    }

    #[test]
    fn a_commit_of_an_earlier_release_matches() {
        let mut check = FingerprintCheck::new(Fingerprint::read(&[0; Fingerprint::BYTES]));
        check.add(0, 1000, &[1; BLOCK_BYTES]);
        check.add(80, 1001, &[2; BLOCK_BYTES]);
        assert!(check.matches());
    }
}
