//! Foreign buffers whose blocks lie anywhere, as the pages of a guest's request do, and the ways into a buffer that work for them too.
//!
//! Only the payload of a client's read or write may be scattered. The client and the transports reach it through this file.

use super::{IoBuf, NoBuffers, Owner};
use std::ptr::NonNull;
use wire::{BLOCK_BYTES, BlockCrcs, block_crc};

/// The address of each block.
pub(super) type BlockTable = NonNull<NonNull<u8>>;

/// A scattered handle's `ptr` is this plus its offset in the table's blocks, so it is sliced like any other. No process has memory
/// here: code that takes it for an address fails, and overwrites nothing.
const ORIGIN: NonNull<u8> = NonNull::new(std::ptr::without_provenance_mut(0xde << 48)).unwrap();

/// A buffer's memory without its ownership, for another thread.
#[derive(Clone, Copy, Debug)]
pub struct RawBuf {
    ptr: NonNull<u8>,
    len: usize,
    table: Option<BlockTable>,
}

// SAFETY: it gives no access to the memory, except through the unsafe `into_foreign`.
unsafe impl Send for RawBuf {}

impl RawBuf {
    /// # Safety
    /// As for [`IoBuf::foreign`]: the buffer that this was taken from must stay alive and untouched.
    pub unsafe fn into_foreign(self) -> IoBuf {
        IoBuf { ptr: self.ptr, len: self.len, owner: self.table.map_or(Owner::Foreign, Owner::Scattered) }
    }
}

#[doc(hidden)]
impl IoBuf {
    /// Wraps blocks of `BLOCK_BYTES` each.
    ///
    /// # Safety
    /// As for [`IoBuf::foreign`], for the list and for each of its blocks.
    pub unsafe fn scattered(blocks: &[NonNull<u8>]) -> Self {
        let table = NonNull::from(blocks).cast();
        Self { ptr: ORIGIN, len: blocks.len() * BLOCK_BYTES, owner: Owner::Scattered(table) }
    }

    #[inline]
    fn table(&self) -> Option<BlockTable> {
        match self.owner {
            Owner::Scattered(table) => Some(table),
            _ => None,
        }
    }

    #[inline]
    pub fn is_scattered(&self) -> bool {
        self.table().is_some()
    }

    pub fn to_raw(&self) -> RawBuf {
        RawBuf { ptr: self.ptr, len: self.len, table: self.table() }
    }

    /// Whether `part` begins at this offset of the same memory.
    #[inline]
    pub fn has_at(&self, offset: usize, part: &Self) -> bool {
        self.as_ptr().wrapping_add(offset) == part.as_ptr() && self.table() == part.table()
    }

    /// The contiguous segments of the memory from an offset on. Those of a scattered buffer end at each block's end.
    #[inline]
    pub fn segments(&self, mut offset: usize) -> impl Iterator<Item = *mut [u8]> {
        std::iter::from_fn(move || {
            if offset >= self.len {
                return None;
            }

            let mut start = self.as_ptr().wrapping_add(offset);
            let mut len = self.len - offset;
            if let Some(table) = self.table() {
                let position = start.addr() - ORIGIN.addr().get();
                // SAFETY: a handle never reaches past the blocks of its table, which outlives it.
                let block = unsafe { table.add(position / BLOCK_BYTES).read() };
                start = block.as_ptr().wrapping_add(position % BLOCK_BYTES);
                len = len.min(BLOCK_BYTES - position % BLOCK_BYTES);
            }

            offset += len;
            Some(std::ptr::slice_from_raw_parts_mut(start, len))
        })
    }

    /// The bytes, segment by segment.
    pub fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        // SAFETY: as in `as_slice`.
        self.segments(0).map(|segment| unsafe { &*segment })
    }

    /// Copies bytes to an offset. False if they do not fit, or the memory is shared. It touches nothing else, as others may be
    /// filling the rest of foreign memory.
    #[inline]
    pub fn write_at(&mut self, offset: usize, mut bytes: &[u8]) -> bool {
        if !self.is_unique() || bytes.len() > self.len.saturating_sub(offset) {
            return false;
        }

        for segment in self.segments(offset) {
            let (now, later) = bytes.split_at(bytes.len().min(segment.len()));
            // SAFETY: the segment is at least as long, and this is the only handle to it.
            unsafe { segment.cast::<u8>().copy_from(now.as_ptr(), now.len()) };
            if later.is_empty() {
                break;
            }
            bytes = later;
        }
        true
    }

    /// A contiguous copy on the heap.
    pub fn to_heap(&self) -> Result<Self, NoBuffers> {
        Self::from_vec(Vec::from_iter(self.chunks()).concat())
    }

    /// The checksum of each block. A scattered handle must begin where one of its blocks does.
    #[inline]
    pub fn block_crcs(&self) -> BlockCrcs {
        if self.is_scattered() {
            self.chunks().map(block_crc).collect()
        } else {
            BlockCrcs::of(self.as_slice())
        }
    }

    /// Whether these are its [`IoBuf::block_crcs`].
    #[inline]
    pub fn matches(&self, crcs: &BlockCrcs) -> bool {
        if self.is_scattered() {
            self.chunks().map(block_crc).eq(crcs.as_slice().iter().copied())
        } else {
            crcs.matches(self.as_slice())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scattered_buffer_is_written_sliced_and_summed_as_a_contiguous_one() {
        let memory = IoBuf::heap(5 * BLOCK_BYTES).unwrap();
        let blocks = [4, 0, 2].map(|block| memory.slice(block * BLOCK_BYTES, 1).ptr);
        // SAFETY: both outlive it.
        let mut buf = unsafe { IoBuf::scattered(&blocks) };
        let bytes = Vec::from_iter((0..3 * BLOCK_BYTES).map(|at| (at % 251) as u8));

        assert!(buf.write_at(0, &bytes[..100]) && buf.slice(60, usize::MAX).write_at(40, &bytes[100..]));
        assert!(!buf.write_at(1, &bytes) && buf.as_mut_slice().is_none());
        assert_eq!(buf.to_heap().unwrap().as_slice(), bytes);
        assert_eq!(memory.as_slice()[..BLOCK_BYTES], bytes[BLOCK_BYTES..2 * BLOCK_BYTES]);
        assert_eq!(memory.as_slice()[BLOCK_BYTES..2 * BLOCK_BYTES], [0; BLOCK_BYTES]);

        let tail = buf.slice(BLOCK_BYTES, usize::MAX);
        assert!(tail.block_crcs().matches(&bytes[BLOCK_BYTES..]));
        assert!(buf.matches(&BlockCrcs::of(&bytes)) && !buf.matches(&tail.block_crcs()));

        // SAFETY: as above.
        let other = unsafe { IoBuf::scattered(&blocks[1..]) };
        assert!(buf.has_at(BLOCK_BYTES, &tail) && !buf.has_at(0, &other));
    }
}
