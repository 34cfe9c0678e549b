//! The rows of one group in order, so that its objects, or those of one of its images, can be walked from any key. In memory only:
//! about 6 bytes for a row.
//!
//! Only the ids of the rows are kept, in sorted chunks; the index has their keys.
//!
//! # Invariants
//!
//! - A row is in the last chunk whose bound is not above its key. No chunk is empty.
//! - A row leaves the order before the index gives its id to another.

use std::collections::BTreeMap;

use reactor::invariant::OrBug;

use super::index::{Index, RowKey};

/// Rows in a chunk at most. A search in it looks at seven of them.
const CHUNK_ROWS_MAX: usize = 128;
/// Rows by which a chunk's allocation grows.
const GROWTH_ROWS: usize = 16;
/// What a chunk takes beside its rows, with its share of the map.
const CHUNK_BYTES: usize = 72;

#[derive(Debug)]
pub(crate) struct RowOrder {
    /// By a lower bound of their keys.
    chunks: BTreeMap<RowKey, Vec<u32>>,
    /// Rows that all chunks have room for.
    capacity: usize,
}

/// Where a key is in a chunk, or where it belongs.
fn position(index: &Index, chunk: &[u32], key: RowKey) -> usize {
    // Most images are first written in order.
    if chunk.last().is_some_and(|last| index.row_key(*last) < key) {
        return chunk.len();
    }
    chunk.partition_point(|row| index.row_key(*row) < key)
}

impl RowOrder {
    pub(crate) const fn new() -> Self {
        Self { chunks: BTreeMap::new(), capacity: 0 }
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES + self.capacity * size_of::<u32>()
    }

    /// Adds a row, unless it is there.
    pub(crate) fn insert(&mut self, index: &Index, row: u32) {
        let key = index.row_key(row);
        let chunk = match self.chunks.range_mut(..=key).next_back() {
            Some((_, chunk)) => chunk,
            None => self.chunks.entry(RowKey::default()).or_default(),
        };
        let at = position(index, chunk, key);
        if chunk.get(at) == Some(&row) {
            return;
        }

        self.capacity -= chunk.capacity();
        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(GROWTH_ROWS);
        }
        chunk.insert(at, row);

        let upper = (chunk.len() >= CHUNK_ROWS_MAX).then(|| chunk.split_off(CHUNK_ROWS_MAX / 2));
        if upper.is_some() {
            chunk.shrink_to_fit();
        }
        self.capacity += chunk.capacity();

        if let Some(upper) = upper
            && let Some(first) = upper.first()
        {
            self.capacity += upper.capacity();
            self.chunks.insert(index.row_key(*first), upper);
        }
    }

    /// Takes a row out, if it is there.
    pub(crate) fn remove(&mut self, index: &Index, row: u32) {
        let key = index.row_key(row);
        let Some((&bound, chunk)) = self.chunks.range_mut(..=key).next_back() else { return };
        let Some(at) = chunk.iter().position(|other| *other == row) else { return };

        self.capacity -= chunk.capacity();
        chunk.remove(at);
        if chunk.is_empty() {
            self.chunks.remove(&bound).or_bug();
            return;
        }

        if chunk.capacity() - chunk.len() >= 2 * GROWTH_ROWS {
            chunk.shrink_to_fit();
        }
        self.capacity += chunk.capacity();
    }

    /// The rows whose keys are not below `from`, in order.
    pub(crate) fn rows_from<'a>(
        &'a self,
        index: &Index,
        from: RowKey,
    ) -> impl Iterator<Item = u32> + use<'a> {
        let first = self.chunks.range(..=from).next_back();
        let bound = first.map_or(from, |(bound, _)| *bound);
        let skipped = first.map_or(0, |(_, chunk)| position(index, chunk, from));
        self.chunks.range(bound..).flat_map(|(_, chunk)| chunk).skip(skipped).copied()
    }
}
