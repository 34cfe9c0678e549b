//! The memory for objects' data, which all transfers of a thread share.

use reactor::{Arena, IoBuf};
use s3_protocol::Error;

/// The window while more than three quarters of the arena are free.
const FULL_WINDOW: TransferWindow = TransferWindow { chunk_bytes: 256 << 10, chunks_in_flight: 16 };
/// The window while more than a quarter is free.
const LOW_MEMORY_WINDOW: TransferWindow =
    TransferWindow { chunk_bytes: wire::OBJECT_BYTES as u64, chunks_in_flight: 1 };
/// The window beyond that. A transfer always gets it, so the limit on requests is what bounds the memory outside of the arena.
const MINIMAL_WINDOW: TransferWindow = TransferWindow { chunk_bytes: 32 << 10, chunks_in_flight: 1 };

/// How much memory one upload or download may use.
#[derive(Clone, Copy)]
pub(crate) struct TransferWindow {
    pub chunk_bytes: u64,
    pub chunks_in_flight: usize,
}

pub(crate) struct BufferPool {
    arena: Arena,
}

impl BufferPool {
    pub(crate) fn new(bytes: usize) -> Result<Self, volume_client::Error> {
        let arena = Arena::new(bytes).map_err(volume_client::Error::transport)?;
        Ok(Self { arena })
    }

    pub(crate) fn window(&self) -> TransferWindow {
        let (used, capacity) = self.arena.usage();
        if used < capacity / 4 {
            FULL_WINDOW
        } else if used < capacity / 4 * 3 {
            LOW_MEMORY_WINDOW
        } else {
            MINIMAL_WINDOW
        }
    }

    /// Falls back on the heap. To wait for the arena would let slow clients, who hold all of it, cut the transfers of the others.
    pub(crate) fn allocate(&self, len: u64) -> Result<IoBuf, Error> {
        self.arena.alloc(len as usize).or_else(|_| IoBuf::heap(len as usize)).map_err(|_| Error::SlowDown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_beyond_the_arena_get_small_chunks_and_none_is_refused() {
        let pool = BufferPool::new(4 << 20).unwrap();
        let chunks = Vec::from_iter((0..1000).map(|_| pool.allocate(pool.window().chunk_bytes).unwrap()));

        let mut on_heap = chunks.iter().filter(|chunk| !chunk.is_arena()).peekable();
        assert!(on_heap.peek().is_some());
        assert!(on_heap.all(|chunk| chunk.len() as u64 == MINIMAL_WINDOW.chunk_bytes));

        drop(chunks);
        assert_eq!(pool.window().chunk_bytes, FULL_WINDOW.chunk_bytes);
    }
}
