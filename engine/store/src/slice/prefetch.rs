//! Prefetches the metadata of a batch of writes.
//!
//! One write follows a chain of cache misses: index, overlay, page. Taking each link for all writes before the next link
//! lets the misses overlap.

use wire::{FrameKind, Header};

use crate::page::{page_of, record_of};
use crate::slice::store::SliceStore;

/// Writes in one batch; further ones are not prefetched.
const WRITES_MAX: usize = 64;

#[derive(Clone, Copy)]
struct ComingWrite<'a> {
    store: &'a SliceStore,
    header: &'a Header,
    slot: Option<u32>,
}

/// Writes that stores are about to get. Their headers need not be valid.
pub struct ComingWrites<'a> {
    writes: [Option<ComingWrite<'a>>; WRITES_MAX],
    len: usize,
}

impl Default for ComingWrites<'_> {
    fn default() -> Self {
        Self { writes: [None; WRITES_MAX], len: 0 }
    }
}

impl<'a> ComingWrites<'a> {
    /// Adds a write to the batch.
    #[inline]
    pub fn add(&mut self, store: &'a SliceStore, header: &'a Header) {
        if let Some(place) = self.writes.get_mut(self.len) {
            *place = Some(ComingWrite { store, header, slot: None });
            self.len += 1;
        }
    }

    /// Changes nothing but the processor's caches.
    pub fn prefetch(&mut self) {
        let writes = self.writes.get_mut(..self.len).unwrap_or_default();
        for write in writes.iter_mut().flatten() {
            write.slot = write.store.objects.index().find(write.header.object);
        }

        let found =
            || writes.iter().flatten().filter_map(|write| Some((write.store, write.header, write.slot?)));
        for (store, _, slot) in found() {
            store.prefetch_slot(slot);
        }

        for (store, header, slot) in found() {
            // The frames of shards have a mask there.
            let is_mask = matches!(header.kind, FrameKind::SubShard | FrameKind::SubRead);
            store.prefetch_block(slot, if is_mask { header.block.trailing_zeros() } else { header.block });
            if let Some(group) = store.group(header.pg.pool, header.pg.index) {
                reactor::prefetch(&group.objects);
                group
                    .digests
                    .get(crate::slice::objects::groups::bucket_of(header.object))
                    .map(reactor::prefetch);
            }
        }
    }
}

impl SliceStore {
    /// Prefetches what it takes to enter settled states into the overlay.
    pub(crate) fn prefetch_settled(&self, slots: &[u32]) {
        let slots = || slots.iter().rev().take(WRITES_MAX).copied();
        for slot in slots() {
            self.prefetch_slot(slot);
        }
        for state in slots().filter_map(|slot| self.undecided.get(slot)).filter(|state| state.mask != 0) {
            self.undecided.prefetch_blocks(state);
            self.prefetch_block(state.slot, state.mask.trailing_zeros());
        }
    }

    /// Prefetches what is known of an object, and the beginning of its page's map.
    #[inline]
    pub(crate) fn prefetch_slot(&self, slot: u32) {
        self.objects.index().prefetch(slot);
        self.overlays.active().prefetch(slot);
        self.pages.maps().get(page_of(slot)).and_then(|map| map.bytes.first()).map(reactor::prefetch);
    }

    /// Prefetches the address of a block, wherever it is noted.
    #[inline]
    pub(crate) fn prefetch_block(&self, slot: u32, block: u32) {
        let is_changed =
            self.overlays.newest_first().iter().any(|overlay| overlay.prefetch_block(slot, block));
        if !is_changed && let Some(map) = self.pages.maps().get(page_of(slot)) {
            map.prefetch(record_of(slot), block as usize);
        }
    }
}
