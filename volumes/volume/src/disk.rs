//! SQLite's two files, as ranges of the image. Writes are gathered until the sync, and then sent as whole blocks, all at once.
//!
//! No length is stored. The database has its own in its first page, and the log ends at the first frame with a wrong checksum.
//!
//! # Invariants
//!
//! - SQLite writes the database in whole pages, and a commit or a checkpoint reaches the device only in [`OpenMode::Live`].
//! - Each of these operations is awaited before the next begins, so their completions need only one tag.
//! - While a fault stands, none of them is started.

mod damage;
pub(crate) mod log;
mod mirror;
mod restored;
pub(crate) mod spares;
mod trim;

pub(crate) use mirror::LostEnd;
pub(crate) use restored::restored;

use crate::chunks::{CHUNK_PAGES, ChunkCache};
use crate::page::{FREE_PAGE_COUNT_OFFSET, word_at};
use crate::{Completion, Device, Fault, Io};
use reactor::invariant::holds;
use std::collections::{BTreeMap, VecDeque};
use wire::{BLOCK_BYTES, OBJECT_BYTES};

pub(crate) const LOG_AT: u64 = 1 << 20;
const SPARES_AT: u64 = placement::files::COPIES.start;
const MIRROR_AT: u64 = 296 << 20;
/// The mirror of the longest log ends before this.
pub(crate) const COPIES_END: u64 = placement::files::COPIES.end;
pub(crate) const DATABASE_AT: u64 = 1 << 30;
/// The log is kept in memory, too. A checkpoint is due long before.
pub(crate) const LOG_BYTES_MAX: usize = 256 << 20;
const WRITE_BYTES_MAX: usize = 1 << 20;
/// The tag of this module's own operations. No operation on data has this bit.
const DATABASE_TAG: u64 = 1 << 63;
/// Where SQLite's file format has the "in-header database size", a big-endian count of pages.
pub(crate) const IN_HEADER_DATABASE_SIZE_OFFSET: u64 = 28;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    Live,
    /// What is written stays in memory.
    Snapshot,
    /// The same for a live image that cannot be written.
    ReadOnly,
}

/// What the pages take that are not free.
#[derive(Clone, Copy)]
pub(crate) struct UsedBytes {
    pub checkpointed: u64,
    pub committed: u64,
}

pub(crate) struct Disk {
    device: Box<dyn Device>,
    pub mode: OpenMode,
    /// Operations on data that have completed while the database waited for its own.
    data_completions: VecDeque<Completion>,
    /// The first fault other than a damaged read. No I/O of the database succeeds after it.
    pub fault: Option<Fault>,
    pub damage: damage::KnownDamage,
    log: log::Log,
    spares: spares::Spares,
    trim: trim::Trim,
    /// Where the last write to the log ended.
    pub log_end: usize,
    pub database_bytes: u64,
    checkpointed_bytes: u64,
    /// The pages that the next sync writes, by their numbers.
    dirty_pages: BTreeMap<u64, Vec<u8>>,
    pub chunks: ChunkCache,
}

fn address_of(page: u64) -> u64 {
    DATABASE_AT + page * BLOCK_BYTES as u64
}

fn used_bytes_of(first_page: &[u8]) -> u64 {
    let pages = word_at(first_page, IN_HEADER_DATABASE_SIZE_OFFSET as usize).unwrap_or(0);
    let free_pages = word_at(first_page, FREE_PAGE_COUNT_OFFSET).unwrap_or(0);
    u64::from(pages.saturating_sub(free_pages)) * BLOCK_BYTES as u64
}

pub(crate) fn is_blank(bytes: &[u8]) -> bool {
    static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes.chunks(BLOCK_BYTES).all(|block| ZEROES.starts_with(block))
}

/// Fills `into` with the bytes of `source` from an offset on.
fn copy_out(source: &[u8], offset: usize, into: &mut [u8]) -> Result<(), Fault> {
    let bytes = source.get(offset..offset + into.len()).ok_or(Fault::Failed)?;
    into.copy_from_slice(bytes);
    Ok(())
}

/// Writes blocks at their addresses. Adjacent ones share one write.
pub(crate) fn writes_of_blocks(blocks: impl IntoIterator<Item = (u64, Vec<u8>)>) -> Vec<Io> {
    let mut writes = Vec::new();
    for (next, block) in blocks {
        if let Some(Io::Write { address, bytes }) = writes.last_mut()
            && *address + bytes.len() as u64 == next
            && bytes.len() < WRITE_BYTES_MAX
        {
            bytes.extend(block);
        } else {
            writes.push(Io::Write { address: next, bytes: block });
        }
    }
    writes
}

impl Disk {
    pub(crate) fn new(device: Box<dyn Device>, mode: OpenMode) -> Self {
        Self {
            device,
            mode,
            data_completions: VecDeque::new(),
            fault: None,
            damage: damage::KnownDamage::default(),
            log: log::Log::default(),
            spares: spares::Spares::default(),
            trim: trim::Trim::default(),
            log_end: 0,
            database_bytes: 0,
            checkpointed_bytes: 0,
            dirty_pages: BTreeMap::new(),
            chunks: ChunkCache::new(),
        }
    }

    pub(crate) fn submit(&mut self, io: Io, tag: u64) {
        self.device.submit(io, tag & !DATABASE_TAG);
    }

    pub(crate) fn next_completion(&mut self) -> Option<Completion> {
        self.data_completions.pop_front().or_else(|| self.poll_device(false))
    }

    fn poll_device(&mut self, wait: bool) -> Option<Completion> {
        loop {
            let completion = self.device.completed(wait)?;
            if let Some(completion) = self.absorb(completion) {
                return Some(completion);
            }
        }
    }

    /// Consumes the completions for which nobody waits.
    fn absorb(&mut self, completion: Completion) -> Option<Completion> {
        self.damage.absorb(self.trim.absorb(completion)?)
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

        // After a failure the others are awaited too, or their completions would be taken for those of later operations.
        let mut result = Ok(Vec::new());
        for _ in 0..count {
            match self.wait_for_one() {
                Err(Fault::Lost) => return Err(*self.fault.insert(Fault::Lost)),
                next => result = result.and(next),
            }
        }
        result
    }

    fn wait_for_one(&mut self) -> Result<Vec<u8>, Fault> {
        while let Some(completion) = self.poll_device(true) {
            if completion.tag == DATABASE_TAG {
                return completion.result;
            }
            self.data_completions.push_back(completion);
        }
        Err(Fault::Lost)
    }

    /// Returns `None` if a block has no good copy.
    pub(crate) fn read_if_intact(&mut self, address: u64, len: usize) -> Result<Option<Vec<u8>>, Fault> {
        self.check_fault()?;
        match self.submit_and_wait(vec![Io::Read { address, len }]) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(Fault::Damaged) => Ok(None),
            Err(fault) => Err(*self.fault.insert(fault)),
        }
    }

    pub(crate) fn write(&mut self, writes: Vec<Io>) -> Result<(), Fault> {
        if self.mode == OpenMode::Live {
            self.submit_and_wait(writes).inspect_err(|fault| self.fault = Some(*fault))?;
        }
        Ok(())
    }

    /// Makes writes that the volume can do without, and returns whether they have succeeded.
    fn try_write(&mut self, writes: Vec<Io>) -> Result<bool, Fault> {
        let is_written = self.mode == OpenMode::Live && self.submit_and_wait(writes).is_ok();
        self.check_fault().map(|()| is_written)
    }

    /// Takes the size from the first page. If that is lost, the log may still have it, which SQLite opens only if the size is not 0.
    pub(crate) fn load_database_size(&mut self, must_exist: bool) -> Result<(), Fault> {
        let mut pages = [0; 4];
        let first_page = self.fetch_page(0)?;
        if let Some(page) = &first_page {
            copy_out(page, IN_HEADER_DATABASE_SIZE_OFFSET as usize, &mut pages)?;
            self.checkpointed_bytes = used_bytes_of(page);
        }

        let exists = must_exist || first_page.is_none() || !self.log.is_block_blank(0);
        self.database_bytes = u64::from(u32::from_be_bytes(pages).max(exists.into())) * BLOCK_BYTES as u64;
        Ok(())
    }

    pub(crate) fn used_bytes(&self) -> UsedBytes {
        let checkpointed = self.checkpointed_bytes;
        UsedBytes { checkpointed, committed: self.log.page(1).map_or(checkpointed, used_bytes_of) }
    }

    /// Reads within one page.
    pub(crate) fn read_database(&mut self, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        let page = offset / BLOCK_BYTES as u64;
        let offset_in_page = offset as usize % BLOCK_BYTES;
        if let Some(bytes) = self.dirty_pages.get(&page) {
            return copy_out(bytes, offset_in_page, into);
        }
        if let Some(bytes) = self.chunks.page(page)
            && !is_blank(bytes)
        {
            return copy_out(bytes, offset_in_page, into);
        }

        self.damage.check(page)?;
        let bytes = self.fetch_page(page)?;
        // SQLite peeks at the first page before it opens the log, and takes zeroes for its defaults.
        if page == 0 && into.len() < BLOCK_BYTES {
            return copy_out(bytes.as_deref().unwrap_or(&[0; BLOCK_BYTES]), offset_in_page, into);
        }

        // SQLite would take a blank page for the end of a long value.
        if let Some(bytes) = bytes
            && (!is_blank(&bytes) || self.is_blank_by_right(page)?)
        {
            return copy_out(&bytes, offset_in_page, into);
        }
        self.damage.add_page(page);
        Err(Fault::Damaged)
    }

    /// Reads a page by SQLite's number, which counts from 1, as the last checkpoint has left it. Returns `None` if it is lost.
    fn read_page_if_intact(&mut self, number: u32) -> Result<Option<Vec<u8>>, Fault> {
        let mut page = vec![0; BLOCK_BYTES];
        match self.read_database(u64::from(number - 1) * BLOCK_BYTES as u64, &mut page) {
            Err(Fault::Damaged) => Ok(None),
            result => result.map(|()| Some(page)),
        }
    }

    /// Reads a page from the device, or its spare copy if it is lost.
    fn fetch_page(&mut self, page: u64) -> Result<Option<Vec<u8>>, Fault> {
        match self.fetch_original(page)? {
            Some(bytes) if !is_blank(&bytes) => Ok(Some(bytes)),
            lost => Ok(self.restore_page(page as u32 + 1)?.or(lost)),
        }
    }

    /// Reads a page from the device, perhaps with its chunk. Returns `None` only if the page itself has no good copy.
    fn fetch_original(&mut self, page: u64) -> Result<Option<Vec<u8>>, Fault> {
        let chunk = page / CHUNK_PAGES;
        if !self.damage.has_chunk(chunk) && self.chunks.page(page).is_none() && self.chunks.record_miss(page)
        {
            match self.read_if_intact(address_of(chunk * CHUNK_PAGES), OBJECT_BYTES)? {
                Some(bytes) => self.chunks.fill(page, bytes),
                None => self.damage.add_chunk(chunk),
            }
        }

        match self.chunks.page(page) {
            Some(bytes) => Ok(Some(bytes.to_vec())),
            None => self.read_if_intact(address_of(page), BLOCK_BYTES),
        }
    }

    /// Writes one whole page.
    pub(crate) fn write_database(&mut self, offset: u64, page: &[u8]) -> Result<(), Fault> {
        if page.len() != BLOCK_BYTES || DATABASE_AT + offset >= placement::files::DATA_AT {
            return Err(Fault::Failed);
        }

        holds(offset.is_multiple_of(BLOCK_BYTES as u64));
        self.dirty_pages.insert(offset / BLOCK_BYTES as u64, page.to_vec());
        self.database_bytes = self.database_bytes.max(offset + BLOCK_BYTES as u64);
        Ok(())
    }

    pub(crate) fn sync_database(&mut self) -> Result<(), Fault> {
        if self.mode != OpenMode::Live {
            return Ok(());
        }

        self.interrupt_trim()?;
        let used_bytes = self.dirty_pages.get(&0).map_or(self.checkpointed_bytes, |page| used_bytes_of(page));

        let mut blocks = Vec::new();
        for (number, page) in std::mem::take(&mut self.dirty_pages) {
            self.damage.remove_page(number);
            self.spares.remove(number as u32 + 1);
            if let Some(cached) = self.chunks.page(number) {
                cached.copy_from_slice(&page);
            }
            blocks.push((address_of(number), page));
        }
        self.write(writes_of_blocks(blocks))?;

        self.checkpointed_bytes = used_bytes;
        Ok(())
    }
}
