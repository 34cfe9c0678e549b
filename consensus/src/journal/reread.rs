//! A read of the region that has failed is repeated block by block, so that one bad sector counts like any other damage to its block.

use reactor::DiskError;
use wire::BLOCK_BYTES;

/// How often a block is read before it counts as unreadable.
const TRIES: u8 = 4;
/// With more unreadable blocks the device has failed. A flash page of 64 KiB touches up to 17.
const UNREADABLE_MAX: usize = 64;
/// Stands for an unreadable block. It is neither valid nor blank.
const FILLER: [u8; BLOCK_BYTES] = [0xff; BLOCK_BYTES];

/// A read in progress. Offsets count from the region's start.
#[derive(Debug)]
pub(crate) struct Reread {
    offset: u64,
    len: usize,
    tries: u8,
    bytes: Vec<u8>,
}

impl Reread {
    pub(crate) fn new(offset: u64, len: usize) -> Self {
        Self { offset, len, tries: 0, bytes: Vec::with_capacity(len) }
    }

    /// The block to read next; `None` when all are there.
    pub(crate) fn next_offset(&self) -> Option<u64> {
        (self.bytes.len() < self.len).then(|| self.offset + self.bytes.len() as u64)
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Takes the result of reading at `next_offset`. A block that is given up is added to `unreadable`.
    pub(crate) fn on_read(
        &mut self,
        read: Result<&[u8], DiskError>,
        unreadable: &mut Vec<u64>,
    ) -> Result<(), DiskError> {
        self.tries += 1;
        match read {
            Ok(_) => {}
            Err(_) if self.tries < TRIES => return Ok(()),
            Err(error) if unreadable.len() >= UNREADABLE_MAX => return Err(error),
            Err(_) => unreadable.extend(self.next_offset()),
        }

        self.tries = 0;
        self.bytes.extend_from_slice(read.unwrap_or(&FILLER));
        Ok(())
    }
}
