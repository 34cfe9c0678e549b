//! SQLite's two files, as ranges of the image. Writes are gathered until the sync, and then sent as whole blocks, all at once.
//!
//! No length is stored. The database has its own in its first page, and the log ends at the first frame with a wrong checksum.

use crate::chunks::{CHUNK_PAGES, ChunkCache};
use crate::{Completion, Device, Fault, Io};
use std::collections::{BTreeMap, VecDeque};
use wire::{BLOCK_BYTES, OBJECT_BYTES};

const LOG_AT: u64 = 1 << 20;
const DATABASE_AT: u64 = 1 << 30;
/// The log is kept in memory, too. A checkpoint is due long before.
pub(crate) const LOG_BYTES_MAX: usize = 256 << 20;
/// How much of the log is fetched at once.
const LOG_READ_BYTES: usize = 2 << 20;
const WRITE_BYTES_MAX: usize = 1 << 20;
/// The tag of this module's own operations. No operation on data has this bit.
const DATABASE_TAG: u64 = 1 << 63;
/// Where SQLite's file format has the "in-header database size", a big-endian count of pages.
const IN_HEADER_DATABASE_SIZE_OFFSET: u64 = 28;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    Live,
    /// What is written stays in memory.
    Snapshot,
}

pub(crate) struct Disk {
    device: Box<dyn Device>,
    mode: OpenMode,
    /// Operations on data that have completed while the database waited for its own.
    data_completions: VecDeque<Completion>,
    /// The first fault. No I/O of the database succeeds after it.
    pub fault: Option<Fault>,
    /// The start of the log, as far as it was read or written.
    log: Vec<u8>,
    /// The bytes of the log that the next sync writes.
    dirty_log: Option<std::ops::Range<usize>>,
    /// Where the last write to the log ended.
    pub log_end: usize,
    pub database_bytes: u64,
    /// The pages that the next sync writes, by their numbers.
    dirty_pages: BTreeMap<u64, Vec<u8>>,
    pub chunks: ChunkCache,
}

fn address_of(page: u64) -> u64 {
    DATABASE_AT + page * BLOCK_BYTES as u64
}

/// Fills `into` with the bytes of `source` from an offset on.
fn copy_out(source: &[u8], offset: usize, into: &mut [u8]) -> Result<(), Fault> {
    let bytes = source.get(offset..offset + into.len()).ok_or(Fault::Failed)?;
    into.copy_from_slice(bytes);
    Ok(())
}

impl Disk {
    pub(crate) fn new(device: Box<dyn Device>, mode: OpenMode) -> Self {
        Self {
            device,
            mode,
            data_completions: VecDeque::new(),
            fault: None,
            log: Vec::new(),
            dirty_log: None,
            log_end: 0,
            database_bytes: 0,
            dirty_pages: BTreeMap::new(),
            chunks: ChunkCache::new(),
        }
    }

    pub(crate) fn submit(&mut self, io: Io, tag: u64) {
        self.device.submit(io, tag & !DATABASE_TAG);
    }

    pub(crate) fn next_completion(&mut self) -> Option<Completion> {
        self.data_completions.pop_front().or_else(|| self.device.completed(false))
    }

    pub(crate) fn has_completed(&self) -> bool {
        !self.data_completions.is_empty()
    }

    fn check_fault(&self) -> Result<(), Fault> {
        match self.fault {
            Some(fault) => Err(fault),
            None => Ok(()),
        }
    }

    /// Runs operations concurrently, and returns the bytes of the last to complete.
    fn submit_and_wait(&mut self, operations: Vec<Io>) -> Result<Vec<u8>, Fault> {
        self.check_fault()?;

        let count = operations.len();
        for io in operations {
            self.device.submit(io, DATABASE_TAG);
        }

        let mut bytes = Vec::new();
        for _ in 0..count {
            bytes = self.wait_for_one().inspect_err(|fault| self.fault = Some(*fault))?;
        }
        Ok(bytes)
    }

    fn wait_for_one(&mut self) -> Result<Vec<u8>, Fault> {
        while let Some(completion) = self.device.completed(true) {
            if completion.tag == DATABASE_TAG {
                return completion.result;
            }
            self.data_completions.push_back(completion);
        }
        Err(Fault::Lost)
    }

    pub(crate) fn read(&mut self, address: u64, len: usize) -> Result<Vec<u8>, Fault> {
        self.submit_and_wait(vec![Io::Read { address, len }])
    }

    pub(crate) fn write(&mut self, writes: Vec<Io>) -> Result<(), Fault> {
        if self.mode == OpenMode::Live {
            self.submit_and_wait(writes)?;
        }
        Ok(())
    }

    pub(crate) fn load_database_size(&mut self) -> Result<(), Fault> {
        let mut pages = [0; 4];
        self.read_database(IN_HEADER_DATABASE_SIZE_OFFSET, &mut pages)?;
        self.database_bytes = u64::from(u32::from_be_bytes(pages)) * BLOCK_BYTES as u64;
        Ok(())
    }

    pub(crate) fn read_log(&mut self, offset: usize, into: &mut [u8]) -> Result<(), Fault> {
        while self.log.len() < offset + into.len() {
            let more = self.read(LOG_AT + self.log.len() as u64, LOG_READ_BYTES)?;
            self.log.extend(more);
        }
        copy_out(&self.log, offset, into)
    }

    pub(crate) fn write_log(&mut self, offset: usize, bytes: &[u8]) -> Result<(), Fault> {
        let end = offset + bytes.len();
        if self.log.len() < end && end <= LOG_BYTES_MAX {
            self.log.resize(end.next_multiple_of(BLOCK_BYTES), 0);
        }
        self.log.get_mut(offset..end).ok_or(Fault::NoSpace)?.copy_from_slice(bytes);

        let dirty = self.dirty_log.get_or_insert(offset..end);
        dirty.start = dirty.start.min(offset);
        dirty.end = dirty.end.max(end);
        self.log_end = end;
        Ok(())
    }

    pub(crate) fn sync_log(&mut self) -> Result<(), Fault> {
        let Some(dirty) = self.dirty_log.take() else { return self.check_fault() };
        let start = dirty.start - dirty.start % BLOCK_BYTES;
        let end = dirty.end.next_multiple_of(BLOCK_BYTES);
        let blocks = self.log.get(start..end).ok_or(Fault::Failed)?;

        let addresses = (LOG_AT + start as u64..).step_by(WRITE_BYTES_MAX);
        let writes = blocks
            .chunks(WRITE_BYTES_MAX)
            .zip(addresses)
            .map(|(bytes, address)| Io::Write { address, bytes: bytes.to_vec() })
            .collect();
        self.write(writes)
    }

    /// Reads within one page.
    pub(crate) fn read_database(&mut self, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        let page = offset / BLOCK_BYTES as u64;
        let offset_in_page = offset as usize % BLOCK_BYTES;
        if let Some(bytes) = self.dirty_pages.get(&page) {
            return copy_out(bytes, offset_in_page, into);
        }

        if self.chunks.page(page).is_none() {
            let wants_chunk = self.chunks.record_miss(page);
            if !wants_chunk {
                let bytes = self.read(address_of(page), BLOCK_BYTES)?;
                return copy_out(&bytes, offset_in_page, into);
            }

            let chunk = self.read(address_of(page - page % CHUNK_PAGES), OBJECT_BYTES)?;
            self.chunks.fill(page, chunk);
        }

        let bytes = self.chunks.page(page).ok_or(Fault::Failed)?;
        copy_out(bytes, offset_in_page, into)
    }

    /// Writes one whole page.
    pub(crate) fn write_database(&mut self, offset: u64, page: &[u8]) -> Result<(), Fault> {
        if page.len() != BLOCK_BYTES || DATABASE_AT + offset >= placement::files::DATA_AT {
            return Err(Fault::Failed);
        }

        self.dirty_pages.insert(offset / BLOCK_BYTES as u64, page.to_vec());
        self.database_bytes = self.database_bytes.max(offset + BLOCK_BYTES as u64);
        Ok(())
    }

    pub(crate) fn sync_database(&mut self) -> Result<(), Fault> {
        if self.mode == OpenMode::Snapshot {
            return Ok(());
        }

        let mut writes = Vec::new();
        for (number, page) in std::mem::take(&mut self.dirty_pages) {
            if let Some(cached) = self.chunks.page(number) {
                cached.copy_from_slice(&page);
            }

            // Adjacent pages share one write.
            if let Some(Io::Write { address, bytes }) = writes.last_mut()
                && *address + bytes.len() as u64 == address_of(number)
                && bytes.len() < WRITE_BYTES_MAX
            {
                bytes.extend(page);
            } else {
                writes.push(Io::Write { address: address_of(number), bytes: page });
            }
        }
        self.write(writes)
    }
}
