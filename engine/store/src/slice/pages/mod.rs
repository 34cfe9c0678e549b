//! The object pages of the last checkpoint: where they lie (`table`), their block `maps` in memory, and their parity. An opening
//! reads them (`load`), and the next `checkpoint` replaces them.
//!
//! # Invariants
//!
//! - Only an opening and a checkpoint give a page, a node or a stripe of parity its place.
//! - The table has an entry for the page of every slot in use. A page that no checkpoint has written has no place.
//! - A block that the superblock refers to is freed only by the end of the checkpoint that has retired it.

mod checkpoint;
mod checkpoint_policy;
pub(crate) mod load;
mod maps;
mod memory;
mod packed;
mod parity_writer;
mod table;
mod unread;

use crate::parity_map::ParityMap;
use checkpoint::Checkpoint;
use maps::Maps;
use parity_writer::ParityWriter;
use table::PageTable;
use unread::PageRetry;

pub(crate) struct Pages {
    table: PageTable,
    maps: Maps,
    parity_map: ParityMap,
    checkpoint: Checkpoint,
    parity_writer: ParityWriter,
    page_retry: PageRetry,
}

impl Pages {
    pub(crate) fn new(blocks: u64) -> Self {
        Self {
            table: PageTable::new(),
            maps: Maps::new(blocks),
            parity_map: ParityMap::default(),
            checkpoint: Checkpoint::new(),
            parity_writer: ParityWriter::default(),
            page_retry: PageRetry::default(),
        }
    }

    #[inline]
    pub(crate) fn table(&self) -> &PageTable {
        &self.table
    }

    #[inline]
    pub(crate) fn maps(&self) -> &Maps {
        &self.maps
    }

    pub(crate) fn parity_map(&self) -> &ParityMap {
        &self.parity_map
    }

    #[inline]
    pub(crate) fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Makes the table have at least this many pages.
    #[inline]
    pub(crate) fn grow(&mut self, pages: u32) {
        self.table.grow(pages);
    }

    /// A read uses the map of this page, which therefore survives the next sweep.
    #[inline]
    pub(crate) fn touch_map(&mut self, page: u32) {
        self.maps.touch(page);
    }

    /// Frees a block when the next superblock is durable, which must not refer to it.
    pub(crate) fn retire(&mut self, block: u64) {
        self.checkpoint.retire(block);
    }

    /// A second has passed.
    pub(crate) fn tick(&mut self) {
        self.page_retry.resume();
    }
}
