//! An image as it reads with the help of its `mirror` and `spares`, for those who read it without SQLite.

use super::{Disk, LostEnd, OpenMode};
use crate::{Completion, Device, Error, Fault, Io, Range, Result};
use placement::losses::Ledger;
use std::collections::BTreeMap;
use wire::BLOCK_BYTES;

struct Restored {
    device: Box<dyn Device>,
    blocks: BTreeMap<u64, Vec<u8>>,
    /// The addresses of the reads in flight, by their tags.
    reads: BTreeMap<u64, Range>,
}

/// Writes nothing. A longer read still fails at a block without a good copy, and has to be repeated for single blocks.
pub(crate) fn restored(device: Box<dyn Device>) -> Result<Box<dyn Device>> {
    let mut disk = Disk::new(device, OpenMode::Snapshot);
    let mut blocks = disk.restore_log(LostEnd::Leave).map_err(Error::Device)?.blocks;
    disk.load_spares().map_err(Error::Device)?;
    blocks.extend(disk.restore_pages().map_err(Error::Device)?);
    Ok(Box::new(Restored { device: disk.device, blocks, reads: BTreeMap::new() }))
}

impl Device for Restored {
    fn submit(&mut self, io: Io, tag: u64) {
        if let Io::Read { address, len } = io {
            self.reads.insert(tag, address..address + len as u64);
        }
        self.device.submit(io, tag);
    }

    fn completed(&mut self, wait: bool) -> Option<Completion> {
        let mut completion = self.device.completed(wait)?;
        let read = self.reads.remove(&completion.tag).unwrap_or_default();

        for (address, block) in self.blocks.range(read.clone()) {
            let offset = (address - read.start) as usize;
            if read == (*address..address + BLOCK_BYTES as u64) {
                completion.result = Ok(block.clone());
            } else if let Ok(bytes) = &mut completion.result
                && let Some(lost) = bytes.get_mut(offset..offset + BLOCK_BYTES)
            {
                lost.copy_from_slice(block);
            }
        }
        Some(completion)
    }

    fn suspects(&self, ledger: Ledger, addresses: &Range) -> Result<Option<bool>, Fault> {
        self.device.suspects(ledger, addresses)
    }
}
