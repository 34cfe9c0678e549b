//! A cache of the database below SQLite's, in chunks of one object.
//!
//! The leader waits for each read, and rows that are made together lie together. So the second miss in a chunk fetches all of it.
//! The first does not: in a database far larger than the cache, most chunks are gone before they are needed again.

use std::collections::{BTreeMap, VecDeque};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS};

pub(crate) const CHUNK_PAGES: u64 = OBJECT_BLOCKS as u64;

pub(crate) struct ChunkCache {
    /// The chunks by their numbers. A chunk that was missed only once has no bytes.
    chunks: BTreeMap<u64, Vec<u8>>,
    /// The keys of `chunks`, the oldest first.
    order: VecDeque<u64>,
    capacity: usize,
}

impl ChunkCache {
    pub(crate) fn new() -> Self {
        Self { chunks: BTreeMap::new(), order: VecDeque::new(), capacity: 1 }
    }

    pub(crate) fn page(&mut self, page: u64) -> Option<&mut [u8]> {
        let chunk = self.chunks.get_mut(&(page / CHUNK_PAGES))?;
        let offset = (page % CHUNK_PAGES) as usize * BLOCK_BYTES;
        chunk.get_mut(offset..offset + BLOCK_BYTES)
    }

    /// Returns whether the page's whole chunk is to be fetched.
    pub(crate) fn record_miss(&mut self, page: u64) -> bool {
        let number = page / CHUNK_PAGES;
        if self.chunks.contains_key(&number) {
            return true;
        }

        self.chunks.insert(number, Vec::new());
        self.order.push_back(number);
        self.evict();
        false
    }

    /// Stores the chunk that `record_miss` has asked for.
    pub(crate) fn fill(&mut self, page: u64, bytes: Vec<u8>) {
        if let Some(chunk) = self.chunks.get_mut(&(page / CHUNK_PAGES)) {
            *chunk = bytes;
        }
    }

    pub(crate) fn limit(&mut self, bytes_max: usize) {
        // The chunk that is being read has to fit.
        self.capacity = (bytes_max / wire::OBJECT_BYTES).max(1);
        self.evict();
    }

    fn evict(&mut self) {
        while self.order.len() > self.capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.chunks.remove(&oldest);
        }
    }
}
