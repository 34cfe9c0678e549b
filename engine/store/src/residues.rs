//! Checksums that say nothing about a block's contents, and the vote that decides in their place.
//!
//! The CRC of any message that ends with its own CRC of the same polynomial is a constant, the *residue*. So all blocks of one such
//! format share a checksum. The constant depends on the format's seed and final inversion, and on the size of its records.

use std::sync::LazyLock;

use wire::crc::ZERO_BLOCK_CRC;
use wire::{BLOCK_BYTES, block_crc};

/// The seeds in use: the standard one, none, and the magic number of F2FS.
const SEEDS: [u32; 3] = [u32::MAX, 0, 0xf2f5_2010];
const FINAL_XORS: [u32; 2] = [u32::MAX, 0];
const RECORD_BYTES: [usize; 9] = [16, 32, 64, 128, 256, 512, 1024, 2048, BLOCK_BYTES];

static RESIDUES: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut residues = Vec::new();
    for seed in SEEDS {
        for final_xor in FINAL_XORS {
            residues.extend(RECORD_BYTES.map(|bytes| residue(seed, final_xor, bytes)));
        }
    }
    residues
});

/// The checksum of any block that consists of such records.
fn residue(seed: u32, final_xor: u32, record_bytes: usize) -> u32 {
    // A message that begins with the seed clears the CRC's register, and zeroes leave it clear.
    let mut record = seed.to_le_bytes().to_vec();
    record.resize(record_bytes - size_of::<u32>(), 0);
    record.extend(final_xor.to_le_bytes());

    block_crc(&record.repeat(BLOCK_BYTES / record_bytes))
}

/// Whether all blocks of some known format have the checksum of this one. An equal checksum is then no sign of equal contents.
pub fn has_shared_crc(block: &[u8]) -> bool {
    is_shared_crc(block_crc(block), block)
}

/// `has_shared_crc` for a block whose checksum is known.
pub fn is_shared_crc(crc: u32, block: &[u8]) -> bool {
    match crc {
        // This is also the residue of a CRC without seed and inversion.
        ZERO_BLOCK_CRC => block != [0; BLOCK_BYTES],
        crc => RESIDUES.contains(&crc),
    }
}

/// The contents that more copies have than any other; `None` for a tie.
pub fn plurality<T: PartialEq>(copies: &[T]) -> Option<&T> {
    let votes = |candidate: &T| copies.iter().filter(|copy| *copy == candidate).count();
    let leader = copies.iter().max_by_key(|copy| votes(copy))?;

    copies.iter().all(|copy| copy == leader || votes(copy) < votes(leader)).then_some(leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel's `crc32_le`, bit by bit.
    fn crc32_le(seed: u32, bytes: &[u8]) -> u32 {
        let shift = |crc: u32, _| crc >> 1 ^ if crc & 1 == 1 { 0xedb8_8320 } else { 0 };
        bytes.iter().fold(seed, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
    }

    #[test]
    fn blocks_that_check_themselves_are_recognised_and_no_others() {
        for (seed, final_xor) in [(u32::MAX, u32::MAX), (u32::MAX, 0), (0, 0), (0xf2f5_2010, 0)] {
            for record_bytes in [512, BLOCK_BYTES] {
                let mut block: Vec<u8> = (0..BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
                assert!(!has_shared_crc(&block));

                for record in block.chunks_mut(record_bytes) {
                    let (message, crc) = record.split_last_chunk_mut().unwrap();
                    *crc = (crc32_le(seed, message) ^ final_xor).to_le_bytes();
                }
                assert!(has_shared_crc(&block), "{seed:x} {final_xor:x} {record_bytes}");
            }
        }

        assert!((0..=u8::MAX).all(|fill| !has_shared_crc(&[fill; BLOCK_BYTES])));
    }
}
