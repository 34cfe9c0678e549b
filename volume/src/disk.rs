//! SQLite's two files, as ranges of the image. Writes are gathered until the sync, and then sent as whole blocks, all at once.
//!
//! No length is stored. The database has its own in its first page, and the log ends at the first frame with a wrong checksum.

use crate::chunks::{CHUNK_PAGES, Chunks};
use crate::{Device, Done, Fault, Io};
use std::collections::{BTreeMap, VecDeque};
use wire::{BLOCK_BYTES, OBJECT_BYTES};

const LOG_AT: u64 = 1 << 20;
const DATABASE_AT: u64 = 1 << 30;
/// The log is kept in memory, too. A checkpoint is due long before.
pub(crate) const LOG_BYTES_MAX: usize = 256 << 20;
/// How much of the log is fetched at once.
const LOG_READ_BYTES: usize = 2 << 20;
/// Longest write.
const WRITE_BYTES_MAX: usize = 1 << 20;
/// Marks the tags of this module's own operations.
const OWN: u64 = 1 << 63;

pub(crate) struct Disk {
    device: Box<dyn Device>,
    /// Completions of the owner's operations that came while this waited.
    others: VecDeque<Done>,
    /// A snapshot: what is written stays in memory.
    is_frozen: bool,
    /// Nothing succeeds after the first one.
    pub fault: Option<Fault>,
    /// The start of the log, as far as it was read or written.
    log: Vec<u8>,
    log_unsynced: Option<std::ops::Range<usize>>,
    /// Where the last write to the log ended.
    pub log_end: usize,
    pub database_bytes: u64,
    unsynced: BTreeMap<u64, Vec<u8>>,
    pub chunks: Chunks,
}

fn address_of(page: u64) -> u64 {
    DATABASE_AT + page * BLOCK_BYTES as u64
}

impl Disk {
    pub(crate) fn new(device: Box<dyn Device>, is_frozen: bool) -> Self {
        let (others, fault, log, log_unsynced, log_end, database_bytes, unsynced) = Default::default();
        let chunks = Chunks::new();
        Self {
            device,
            others,
            is_frozen,
            fault,
            log,
            log_unsynced,
            log_end,
            database_bytes,
            unsynced,
            chunks,
        }
    }

    pub(crate) fn submit(&mut self, io: Io, tag: u64) {
        self.device.submit(io, tag & !OWN);
    }

    pub(crate) fn completed(&mut self) -> Option<Done> {
        self.others.pop_front().or_else(|| self.device.completed(false))
    }

    pub(crate) fn has_completed(&self) -> bool {
        !self.others.is_empty()
    }

    /// Does operations side by side, and returns the bytes of the last to complete.
    fn perform(&mut self, all: Vec<Io>) -> Result<Vec<u8>, Fault> {
        self.fault.map_or(Ok(()), Err)?;
        let (mut left, mut bytes) = (all.len(), Vec::new());
        all.into_iter().for_each(|io| self.device.submit(io, OWN));
        while left > 0 {
            match self.device.completed(true) {
                Some(Done { tag: OWN, result: Ok(read) }) => (left, bytes) = (left - 1, read),
                Some(Done { tag: OWN, result: Err(fault) }) => return Err(*self.fault.insert(fault)),
                Some(done) => self.others.push_back(done),
                None => return Err(*self.fault.insert(Fault::Lost)),
            }
        }
        Ok(bytes)
    }

    pub(crate) fn read(&mut self, address: u64, len: usize) -> Result<Vec<u8>, Fault> {
        self.perform(vec![Io::Read { address, len }])
    }

    pub(crate) fn write(&mut self, all: Vec<Io>) -> Result<(), Fault> {
        if self.is_frozen { Ok(()) } else { self.perform(all).map(drop) }
    }

    /// Learns the database's length from its first page.
    pub(crate) fn measure(&mut self) -> Result<(), Fault> {
        let mut pages = [0; 4];
        self.read_database(28, &mut pages)?;
        self.database_bytes = u64::from(u32::from_be_bytes(pages)) * BLOCK_BYTES as u64;
        Ok(())
    }

    pub(crate) fn read_log(&mut self, at: usize, into: &mut [u8]) -> Result<(), Fault> {
        while self.log.len() < at + into.len() {
            let more = self.read(LOG_AT + self.log.len() as u64, LOG_READ_BYTES)?;
            self.log.extend(more);
        }
        into.copy_from_slice(self.log.get(at..at + into.len()).ok_or(Fault::Failed)?);
        Ok(())
    }

    pub(crate) fn write_log(&mut self, at: usize, bytes: &[u8]) -> Result<(), Fault> {
        let end = at + bytes.len();
        if self.log.len() < end && end <= LOG_BYTES_MAX {
            self.log.resize(end.next_multiple_of(BLOCK_BYTES), 0);
        }
        self.log.get_mut(at..end).ok_or(Fault::NoSpace)?.copy_from_slice(bytes);
        let before = self.log_unsynced.take().unwrap_or(at..end);
        (self.log_unsynced, self.log_end) = (Some(before.start.min(at)..before.end.max(end)), end);
        Ok(())
    }

    pub(crate) fn sync_log(&mut self) -> Result<(), Fault> {
        let Some(range) = self.log_unsynced.take() else { return self.fault.map_or(Ok(()), Err) };
        let first = range.start - range.start % BLOCK_BYTES;
        let blocks = self.log.get(first..range.end.next_multiple_of(BLOCK_BYTES)).ok_or(Fault::Failed)?;
        let addresses = (LOG_AT + first as u64..).step_by(WRITE_BYTES_MAX);
        let write = |(bytes, address): (&[u8], u64)| Io::Write { address, bytes: bytes.to_vec() };
        let all = blocks.chunks(WRITE_BYTES_MAX).zip(addresses).map(write).collect();
        self.write(all)
    }

    /// Reads within one page.
    pub(crate) fn read_database(&mut self, at: u64, into: &mut [u8]) -> Result<(), Fault> {
        let (page, within) = (at / BLOCK_BYTES as u64, at as usize % BLOCK_BYTES);
        let mut copy = |bytes: &[u8]| {
            bytes
                .get(within..within + into.len())
                .map(|bytes| into.copy_from_slice(bytes))
                .ok_or(Fault::Failed)
        };
        if let Some(bytes) = self.unsynced.get(&page) {
            return copy(bytes);
        }
        if self.chunks.page(page).is_none() {
            if !self.chunks.missed(page) {
                return copy(&self.read(address_of(page), BLOCK_BYTES)?);
            }
            let chunk = self.read(address_of(page - page % CHUNK_PAGES), OBJECT_BYTES)?;
            self.chunks.keep(page, chunk);
        }
        copy(self.chunks.page(page).ok_or(Fault::Failed)?)
    }

    /// Writes one whole page.
    pub(crate) fn write_database(&mut self, at: u64, page: &[u8]) -> Result<(), Fault> {
        if page.len() != BLOCK_BYTES || DATABASE_AT + at >= placement::files::DATA_AT {
            return Err(Fault::Failed);
        }
        self.unsynced.insert(at / BLOCK_BYTES as u64, page.to_vec());
        self.database_bytes = self.database_bytes.max(at + BLOCK_BYTES as u64);
        Ok(())
    }

    pub(crate) fn sync_database(&mut self) -> Result<(), Fault> {
        if self.is_frozen {
            return Ok(());
        }
        let mut all = Vec::new();
        for (number, page) in std::mem::take(&mut self.unsynced) {
            if let Some(kept) = self.chunks.page(number) {
                kept.copy_from_slice(&page);
            }
            let at = address_of(number);
            match all.last_mut() {
                Some(Io::Write { address, bytes })
                    if *address + bytes.len() as u64 == at && bytes.len() < WRITE_BYTES_MAX =>
                {
                    bytes.extend(page);
                }
                _ => all.push(Io::Write { address: at, bytes: page }),
            }
        }
        self.write(all)
    }
}
