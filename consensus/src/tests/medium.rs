//! What tests do to a voter's disk behind its back.

use sim_env::disk::SimDisk;
use wire::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Access to the blocks of a disk, as a tool has it.
pub trait Medium {
    /// The numbers of the blocks that were ever written, in order.
    fn written_blocks(&self) -> Vec<u64>;

    fn block(&self, number: u64) -> Vec<u8>;

    /// Changes a block, which must hold more than zeroes: a test that damages unused space shows nothing.
    fn edit(&mut self, number: u64, change: impl FnOnce(&mut [u8]));

    /// Writes from the start of a block, and leaves the rest of the last one as it is.
    fn write(&mut self, offset: u64, bytes: &[u8]);

    /// Whether it holds nothing but zeroes.
    fn is_blank(&self) -> bool {
        self.written_blocks().into_iter().all(|number| self.block(number) == [0; BLOCK_BYTES])
    }

    /// Whether any block contains these bytes.
    fn contains(&self, needle: &[u8]) -> bool {
        let has_needle = |number| self.block(number).windows(needle.len()).any(|bytes| bytes == needle);
        self.written_blocks().into_iter().any(has_needle)
    }
}

impl Medium for SimDisk {
    fn written_blocks(&self) -> Vec<u64> {
        self.resting_blocks_of_any_kind(0)
    }

    fn block(&self, number: u64) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        self.peek(number, &mut block);
        block
    }

    fn edit(&mut self, number: u64, change: impl FnOnce(&mut [u8])) {
        let mut block = self.block(number);
        assert!(block != [0; BLOCK_BYTES], "block {number} is blank");

        change(&mut block);
        self.preload(number * BLOCK, &block);
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        assert!(offset.is_multiple_of(BLOCK));
        for (number, chunk) in (offset / BLOCK..).zip(bytes.chunks(BLOCK_BYTES)) {
            let mut block = self.block(number);
            block[..chunk.len()].copy_from_slice(chunk);
            self.preload(number * BLOCK, &block);
        }
    }
}
