//! A cache of the database below SQLite's, in chunks of one object.
//!
//! The leader waits for each read, and rows that are made together lie together. So the second miss in a chunk fetches all of it.
//! The first does not: in a database far larger than the cache, most chunks are gone before they are needed again.

use std::collections::{BTreeMap, VecDeque};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS};

pub(crate) const CHUNK_PAGES: u64 = OBJECT_BLOCKS as u64;

/// See the module.
pub(crate) struct Chunks {
    /// By their numbers. One that was missed only once has no bytes.
    known: BTreeMap<u64, Vec<u8>>,
    /// The oldest first.
    order: VecDeque<u64>,
    most: usize,
}

impl Chunks {
    pub(crate) fn new() -> Self {
        Self { known: BTreeMap::new(), order: VecDeque::new(), most: 1 }
    }

    pub(crate) fn page(&mut self, page: u64) -> Option<&mut [u8]> {
        let at = (page % CHUNK_PAGES) as usize * BLOCK_BYTES;
        self.known.get_mut(&(page / CHUNK_PAGES))?.get_mut(at..at + BLOCK_BYTES)
    }

    /// Notes a miss. Returns whether the page's chunk is to be fetched.
    pub(crate) fn missed(&mut self, page: u64) -> bool {
        let number = page / CHUNK_PAGES;
        if self.known.contains_key(&number) {
            return true;
        }
        self.known.insert(number, Vec::new());
        self.order.push_back(number);
        self.evict();
        false
    }

    pub(crate) fn limit(&mut self, bytes_max: usize) {
        // The chunk that is being read has to fit.
        self.most = (bytes_max / wire::OBJECT_BYTES).max(1);
        self.evict();
    }

    fn evict(&mut self) {
        while self.order.len() > self.most
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
    }

    /// Keeps the chunk that `missed` has asked for.
    pub(crate) fn keep(&mut self, page: u64, chunk: Vec<u8>) {
        self.known.entry(page / CHUNK_PAGES).and_modify(|known| *known = chunk);
    }
}
