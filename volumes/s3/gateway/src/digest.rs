//! Tells the zeroes of a deleted object from freed addresses, when no leader can.
//!
//! Only the leader that has found a version knows whether it has begun to discard it. After a takeover, the reader reads the part
//! once more and compares its MD5 with the ETag. If they match, it has learned which of the part's blocks are zeroes, for good.

use crate::Store;
use crate::store::with_timeout;
use md5::{Digest, Md5};
use s3_protocol::{Error, GarbageMark};
use tokio::sync::OnceCell;
use volume::Range;
use volume_client::zero_blocks;
use wire::BLOCK_BYTES;

/// The bound on the runs of zeroes that are remembered of one part.
const ZERO_RUNS_MAX: usize = 1 << 16;
const BLOCK: u64 = BLOCK_BYTES as u64;

/// A part, or a whole object, that is not encrypted. Ciphertext has no blocks of zeroes.
pub(crate) struct PlainPart {
    pub addresses: Range,
    md5: [u8; 16],
    /// Sorted runs of whole blocks.
    zeroes: OnceCell<Result<Vec<Range>, Error>>,
}

/// For the bytes of one block that were not all written as zeroes. If they are still there, they were there for every earlier read.
async fn is_freed(store: &Store, mark: GarbageMark, addresses: Range) -> Result<bool, Error> {
    let buf = store.thread().buffers.allocate(addresses.end - addresses.start)?;
    with_timeout(store.read_addresses(mark.generation, addresses.start, &buf)).await?;
    Ok(buf.as_slice().iter().all(|byte| *byte == 0))
}

impl PlainPart {
    pub(crate) fn new(addresses: Range, md5: [u8; 16]) -> Self {
        Self { addresses, md5, zeroes: OnceCell::new() }
    }

    /// Whether the part has been read again, so that asking a leader would add nothing.
    pub(crate) fn is_digested(&self) -> bool {
        self.zeroes.initialized()
    }

    /// Fails with `Freed` unless all blocks of zeroes in this data were written so.
    pub(crate) async fn verify(
        &self,
        store: &Store,
        mark: GarbageMark,
        address: u64,
        data: &[u8],
    ) -> Result<(), Error> {
        let runs = self
            .zeroes
            .get_or_init(|| self.find_zeroes(store, mark))
            .await
            .as_ref()
            .map_err(|error| *error)?;
        let is_written = |block: u64| {
            let next = runs.partition_point(|run| run.end <= block);
            runs.get(next).is_some_and(|run| run.contains(&block))
        };

        for block in zero_blocks(address, data) {
            // A range may begin or end within a block, among zeroes that have other bytes beside them.
            let own = block.max(self.addresses.start)..(block + BLOCK).min(self.addresses.end);
            let is_whole = own.start >= address && own.end <= address + data.len() as u64;
            if !is_written(block) && (is_whole || is_freed(store, mark, own).await?) {
                return Err(Error::Freed);
            }
        }
        Ok(())
    }

    async fn find_zeroes(&self, store: &Store, mark: GarbageMark) -> Result<Vec<Range>, Error> {
        let buffers = &store.thread().buffers;
        let mut digest = Md5::new();
        let mut runs: Vec<Range> = Vec::new();

        let mut address = self.addresses.start;
        while address < self.addresses.end {
            // No block is split between two reads, since half of one could pass for zeroes.
            let end = address - address % BLOCK + buffers.window().chunk_bytes;
            let buf = buffers.allocate(end.min(self.addresses.end) - address)?;
            with_timeout(store.read_addresses(mark.generation, address, &buf)).await?;
            digest.update(buf.as_slice());

            for block in zero_blocks(address, buf.as_slice()) {
                match runs.last_mut() {
                    Some(last) if last.end == block => last.end += BLOCK,
                    _ => runs.push(block..block + BLOCK),
                }
            }
            if runs.len() > ZERO_RUNS_MAX {
                return Err(Error::Freed);
            }
            address += buf.len() as u64;
        }

        if digest.finalize()[..] == self.md5 { Ok(runs) } else { Err(Error::Freed) }
    }
}
