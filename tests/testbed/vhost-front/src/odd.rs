//! Requests that Linux's driver does not make.

use crate::{
    DATA, Front, HEADERS, INDIRECT, LARGE, MEMORY_BYTES, NEXT, READ, STATUS, TABLE, WRITABLE, WRITE,
};
use wire::BLOCK_BYTES;

impl Front {
    /// Queues a write whose data lies outside the memory.
    pub fn submit_broken(&mut self, slot: u16) {
        self.submit(slot, 0, Some(0));
        self.put(TABLE + 16 * (4 * usize::from(slot) + 1), MEMORY_BYTES);
    }

    /// Queues a request whose table of buffers lies outside the memory, so that its status cannot be found.
    pub fn submit_without_status(&mut self, slot: u16) {
        self.describe(TABLE, 4 * slot, [(MEMORY_BYTES, 16, INDIRECT)]);
        self.offer(4 * slot);
    }

    /// Queues the first slot's request once more.
    pub fn submit_again(&mut self) {
        self.offer(0);
    }

    /// Queues a request in the first slot that has the same buffer `count` times. The buffer is `blocks` long, and begins with that
    /// slot's block. Like `submit`, it writes only with a `stamp`.
    pub fn submit_repeated(&mut self, offset: u64, count: usize, blocks: usize, stamp: Option<u64>) {
        let (kind, way) = if stamp.is_some() { (WRITE, 0) } else { (READ, WRITABLE) };
        self.set_data(0, [stamp.unwrap_or(0)]);
        self.put(HEADERS, [u64::from(kind), offset >> 9]);
        self.put(STATUS, u8::MAX);

        let data = std::iter::repeat_n((DATA, blocks * BLOCK_BYTES, NEXT | way), count);
        self.describe(LARGE, 0, [(HEADERS, 16, NEXT)].into_iter().chain(data).chain([(STATUS, 1, WRITABLE)]));
        self.describe(TABLE, 0, [(LARGE, 16 * (count + 2), INDIRECT)]);
        self.offer(0);
    }
}
