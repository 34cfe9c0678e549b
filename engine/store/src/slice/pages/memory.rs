//! A slice's memory: what it may take, and pages that are read because their maps did not fit.
//!
//! The index is always there, and so are the changes since the last checkpoint. What is left is for block maps (`maps`). A read
//! whose map is not in memory reads the page first. A write never does: the checkpoint finds out what it has superseded.

use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS};

use crate::page::{BlockRef, Damaged, check_page, page_of, record_of};
use crate::slice::device::queue::OpKind;
use crate::slice::store::SliceStore;
use crate::types::StoreError;

/// Chunks of maps given up in one call of `set_memory`: 32 MiB, in some five milliseconds.
const SHRINK_CHUNKS: usize = 256;
/// The time without a checkpoint after which an empty overlay gives its memory back.
const SHRINK_AFTER_S: u32 = 20;

impl SliceStore {
    /// Changes `StoreOptions::memory_bytes`. To be called about once a second, also with the same number: the index grows, and
    /// memory is given back in steps.
    pub fn set_memory(&mut self, bytes: usize) {
        self.options.memory_bytes = bytes;
        if self.pages.checkpoint.is_idle() && self.overlays.active().age_s() >= SHRINK_AFTER_S {
            self.overlays.shrink();
            self.undecided.shrink();
        }

        self.allow_maps();
        self.pages.maps.sweep(SHRINK_CHUNKS);
    }

    pub(crate) fn allow_maps(&mut self) {
        self.pages
            .maps
            .allow(self.options.memory_bytes.saturating_sub(self.index_bytes() + self.overlay_bytes()));
    }

    pub(crate) fn index_bytes(&self) -> usize {
        self.objects.bytes()
            + self.space.bytes()
            + self.pages.table.bytes()
            + self.pages.maps.places_bytes()
            + self.moves.bytes()
    }

    pub(crate) fn overlay_bytes(&self) -> usize {
        self.overlays.bytes() + self.undecided.bytes()
    }

    /// Where a block is that the active overlay does not have; `None` when that is not in memory.
    #[inline]
    pub(crate) fn block_beneath(&self, slot: u32, block: usize) -> Option<BlockRef> {
        let frozen = self.overlays.frozen().block(slot, block).map(|change| change.to);
        frozen.or_else(|| Some(self.pages.maps.get(page_of(slot))?.record(record_of(slot)).block(block)))
    }

    /// Where all blocks of an object are, changes not yet durable included; `None` when that is not in memory. Of a shard, the
    /// stable state.
    pub(crate) fn blocks_of(&self, slot: u32) -> Option<[BlockRef; OBJECT_BLOCKS]> {
        let stored = self.pages.maps.get(page_of(slot)).map(|map| map.record(record_of(slot)).blocks());
        let mut missing = if stored.is_some() { 0 } else { self.own_mask(slot) };
        let mut blocks = stored.unwrap_or_default();
        for change in self.overlays.changes(slot, u32::MAX) {
            *blocks.get_mut(change.block)? = change.to;
            missing &= !(1 << change.block);
        }
        (missing == 0).then_some(blocks)
    }

    /// Begins to read a page whose map is not in memory, unless that is in flight.
    pub(crate) fn load_page(&mut self, env: &mut dyn Env, page: u32) -> Result<(), StoreError> {
        if self.reads.is_loading(page) {
            return Ok(());
        }

        let buf = Self::buffer(env, BLOCK_BYTES).map_err(|_| StoreError::Busy)?;
        let offset = self.device.offset_of(self.pages.table.get(page).addr);
        self.submit(env, OpKind::Page { page }, DiskOp::Read { offset, buf });

        self.reads.begin_loading(page);
        self.counters.page_misses += 1;
        Ok(())
    }

    pub(crate) fn page_read(
        &mut self,
        env: &mut dyn Env,
        page: u32,
        buf: &IoBuf,
        result: Result<(), DiskError>,
    ) {
        let result = result.map_err(|_| StoreError::Io).and_then(|()| {
            check_page(buf.as_slice(), self.device.slice(), page, self.pages.table.get(page).crc)
                .map_err(|Damaged| StoreError::Corrupt)
        });
        self.counters.corrupt += u64::from(result == Err(StoreError::Corrupt));

        match result {
            Ok(()) => self.pages.maps.loaded(page, buf.as_slice()),
            Err(error) => self.checkpoint_page_failed(page, error),
        }
        self.resume_page(env, page, result);
    }
}
