//! The latest state of each page, from the log or the database, and the records that begin on it.

use super::blocks::{Blocks, is_end, suspects};
use super::log::{Log, Version};
use crate::chunks::{CHUNK_PAGES, ChunkCache};
use crate::disk::{DATABASE_AT, IN_HEADER_DATABASE_SIZE_OFFSET, is_blank};
use crate::page::{BtreePage, Payload, Value, decode_record, word_at};
use crate::{Device, Result};
use std::collections::BTreeMap;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

const CACHE_BYTES: usize = 64 << 20;
const FILE_MAGIC: &[u8] = b"SQLite format 3\0";

/// A *shadow* is the state of a page in a commit whose end is lost. Its number is the page's with this bit.
pub(super) const SHADOW: u32 = 1 << 31;

/// The contents of a cell. In the interior of a table with rowids it has no values.
#[derive(Clone)]
pub(super) struct Record {
    pub rowid: Option<i64>,
    pub values: Vec<Value>,
}

/// A decoded b-tree page.
pub(super) struct Node {
    pub has_rowids: bool,
    pub records: Vec<Record>,
    pub children: Vec<u32>,
    pub overflow_pages: Vec<u32>,
}

impl Node {
    pub(super) fn has_rows(&self) -> bool {
        !self.records.is_empty() && (!self.has_rowids || self.children.is_empty())
    }
}

pub(super) struct Pager {
    pub device: Box<dyn Device>,
    pub log: Log,
    chunks: ChunkCache,
    /// A page of the unfinished commit has replaced a lost one.
    pub has_stand_in: bool,
    /// The cells with overflow pages that the log's pages had before its gap: the local bytes of each by its first overflow page.
    cells_before_gap: BTreeMap<u32, Vec<u8>>,
    /// Pages count from 1 up to this.
    pub page_count: u32,
}

impl Pager {
    pub(super) fn open(device: Box<dyn Device>, log: Log) -> Result<Self> {
        let mut pager = Self {
            device,
            page_count: log.page_count.max(1),
            log,
            chunks: ChunkCache::new(),
            has_stand_in: false,
            cells_before_gap: BTreeMap::new(),
        };
        pager.chunks.limit(CACHE_BYTES);

        let stored_count = pager.header_word(IN_HEADER_DATABASE_SIZE_OFFSET as usize)?;
        pager.page_count = pager.page_count.max(stored_count.unwrap_or(0));
        if stored_count.is_none() || pager.has_lost_commits() {
            pager.probe_end()?;
        }

        // A newer state may stand in for a lost page.
        for (number, frame) in std::mem::take(&mut pager.log.unfinished) {
            let stands_in = number <= pager.page_count && pager.page(number)?.is_none();
            pager.has_stand_in |= stands_in;
            pager.log.accept(if stands_in { number } else { number | SHADOW }, frame);
        }

        pager.collect_cells_before_gap()?;
        Ok(pager)
    }

    fn collect_cells_before_gap(&mut self) -> Result {
        let Some(gap) = self.log.gap.clone() else { return Ok(()) };
        for number in self.log.pages() {
            let number = number & !SHADOW;
            let bytes = self.page_before(number, gap.start)?.unwrap_or_default();
            for cell in BtreePage::decode(number, &bytes).into_iter().flat_map(|page| page.cells) {
                if let Some(Payload { local, overflow: Some(first), .. }) = cell.payload {
                    self.cells_before_gap.insert(first, local.to_vec());
                }
            }
        }
        Ok(())
    }

    fn probe_end(&mut self) -> Result {
        for index in self.page_count..u32::MAX {
            let address = DATABASE_AT + u64::from(index) * BLOCK_BYTES as u64;
            if !is_blank(&self.read_database(index.into())?) {
                self.page_count = index + 1;
            } else if is_end(self.device.as_mut(), (index + 1 - self.page_count) as usize, address)? {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn has_lost_commits(&self) -> bool {
        self.log.gap.is_some()
    }

    /// A word of the file's header, unless the first page is lost.
    pub(super) fn header_word(&mut self, offset: usize) -> Result<Option<u32>> {
        Ok(self.page(1)?.filter(|page| page.starts_with(FILE_MAGIC)).and_then(|page| word_at(&page, offset)))
    }

    pub(super) fn version(&self, number: u32) -> Version {
        self.log.frame(number, Version::MAX).map_or(0, |frame| frame.version)
    }

    /// Returns `None` for a lost page. An older state never stands in for it, since that may have deleted rows and old rights.
    pub(super) fn page(&mut self, number: u32) -> Result<Option<Vec<u8>>> {
        self.page_before(number, Version::MAX)
    }

    fn page_before(&mut self, number: u32, version: Version) -> Result<Option<Vec<u8>>> {
        if number >= SHADOW {
            return Ok(self
                .log
                .frame(number, version)
                .and_then(|frame| self.log.contents(frame))
                .map(<[u8]>::to_vec));
        }
        if !(1..=self.page_count).contains(&number) {
            return Ok(None);
        }
        if let Some(frame) = self.log.frame(number, version) {
            return Ok(self.log.contents(frame).map(<[u8]>::to_vec));
        }

        let bytes = self.read_database(u64::from(number) - 1)?;
        Ok((!is_blank(&bytes)).then_some(bytes))
    }

    fn read_database(&mut self, index: u64) -> Result<Vec<u8>> {
        let mut read = |index: u64, len| {
            Blocks::read(self.device.as_mut(), DATABASE_AT + index * BLOCK_BYTES as u64, len)
                .map(|read| read.bytes)
        };

        if self.chunks.page(index).is_none() && self.chunks.record_miss(index) {
            self.chunks.fill(index, read(index - index % CHUNK_PAGES, OBJECT_BYTES)?);
        }
        match self.chunks.page(index) {
            Some(bytes) => Ok(bytes.to_vec()),
            None => read(index, BLOCK_BYTES),
        }
    }

    /// Returns `None` if the page is lost, or is not a page of a b-tree.
    pub(super) fn node(&mut self, number: u32) -> Result<Option<Node>> {
        let Some(bytes) = self.page(number)? else { return Ok(None) };
        let Some(BtreePage { has_rowids, cells, children }) = BtreePage::decode(number, &bytes) else {
            return Ok(None);
        };

        let mut node = Node { has_rowids, records: Vec::new(), children, overflow_pages: Vec::new() };
        for cell in cells {
            let values = match cell.payload {
                None => Some(Vec::new()),
                Some(Payload { len, local, overflow: None }) => decode_record(local, len),
                Some(payload) => {
                    decode_record(&self.gather(number, &payload, &mut node.overflow_pages)?, payload.len)
                }
            };
            let Some(values) = values else { return Ok(None) };
            node.records.push(Record { rowid: cell.rowid, values });
        }
        Ok(Some(node))
    }

    /// Returns a payload as far as its overflow pages are left, and lists these in `visited`.
    fn gather(&mut self, owner: u32, payload: &Payload<'_>, visited: &mut Vec<u32>) -> Result<Vec<u8>> {
        let trusted = self.trusted_overflow(owner, payload)?;
        let mut bytes = payload.local.to_vec();
        let mut next = payload.overflow.unwrap_or(0);

        while bytes.len() < payload.len && trusted.contains(&self.version(next)) {
            visited.push(next);
            let Some(page) = self.overflow_page(next)? else { break };
            let Some((link, contents)) = page.split_first_chunk() else { break };
            next = u32::from_be_bytes(*link);
            bytes.extend(contents);
        }
        bytes.truncate(payload.len);
        Ok(bytes)
    }

    /// The last page of a long value may be blank by right, unless the cluster may have given it up.
    fn overflow_page(&mut self, number: u32) -> Result<Option<Vec<u8>>> {
        let page = self.page(number)?;
        if page.is_some() || self.has_lost_commits() || !(1..=self.page_count).contains(&number) {
            return Ok(page);
        }

        let address = DATABASE_AT + u64::from(number - 1) * BLOCK_BYTES as u64;
        Ok((suspects(self.device.as_mut(), address)? == Some(false)).then(|| vec![0; BLOCK_BYTES]))
    }

    /// The versions of overflow pages that belong to a cell. One from across a gap in the log may have another row's bytes.
    fn trusted_overflow(&mut self, owner: u32, payload: &Payload<'_>) -> Result<std::ops::Range<Version>> {
        let Some(gap) = self.log.gap.clone() else { return Ok(0..Version::MAX) };
        let first = payload.overflow.unwrap_or(0);
        let first_version = self.version(first);
        if first_version >= gap.end && self.version(owner) >= gap.end {
            return Ok(gap.end..Version::MAX);
        }

        // A cell keeps its overflow pages when the balancing of its tree moves it to another page.
        if first_version < gap.start
            && self.cells_before_gap.get(&first).is_some_and(|local| local == payload.local)
        {
            return Ok(0..gap.start);
        }

        // The pages of one version are of one commit, so they fit the cell that this commit has left.
        let versions =
            if first_version < gap.start { 0..gap.start } else { first_version..first_version + 1 };
        let frame = self.log.frame(owner, versions.end);
        let is_contemporary = versions.contains(&frame.map_or(0, |frame| frame.version));

        let cell = [payload.local, &first.to_be_bytes()].concat();
        let page = self.page_before(owner, versions.end)?.unwrap_or_default();
        let had_cell = page.windows(cell.len()).any(|window| window == cell);
        Ok(if is_contemporary && had_cell { versions } else { 0..0 })
    }
}
