//! The memory of a stream buffer, which begins at a page boundary.
//!
//! The kernel copies what is received with `rep movsb`, mostly from the start of a page. On AMD's Zen 3 that is several times slower
//! if the target lies a few bytes further into its page, which is just where `malloc` puts a large vector.

use std::ops::{Deref, DerefMut, Range};

const PAGE_BYTES: usize = 4096;
/// Size of a connection's stream buffer at first: some fifteen frames of 4 KiB in one receive.
///
/// It is a little more than the longest encrypted record, which has 64 KiB and one byte. A receive that fills the buffer thus ends just
/// behind a record, and little of the next one has to be moved to the front.
pub(crate) const STREAM_BYTES: usize = 65 * 1024;
/// A receive that fills the buffer doubles it, up to this: some sixty frames.
pub(crate) const STREAM_BYTES_MAX: usize = 4 * STREAM_BYTES;

#[derive(Default)]
pub(crate) struct AlignedBytes {
    memory: Vec<u8>,
    aligned: Range<usize>,
}

impl AlignedBytes {
    /// Keeps only the first `len` bytes, and gives up their alignment.
    pub(crate) fn shrink(&mut self, len: usize) {
        if len < self.len() {
            *self = Self { memory: self[..len].to_vec(), aligned: 0..len };
        }
    }

    /// Makes it at least this long, and keeps its contents.
    pub(crate) fn grow(&mut self, len: usize) {
        if len <= self.len() {
            return;
        }

        let mut memory = vec![0; len + PAGE_BYTES];
        let start = memory.as_ptr().align_offset(PAGE_BYTES);
        memory[start..start + self.len()].copy_from_slice(self);
        *self = Self { memory, aligned: start..start + len };
    }
}

impl Deref for AlignedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.aligned.clone()]
    }
}

impl DerefMut for AlignedBytes {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.aligned.clone()]
    }
}
