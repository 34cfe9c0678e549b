//! Buffers: reference-counted handles to memory of a per-core arena.
//!
//! The arena is one block-aligned mapping, cut by a buddy allocator into power-of-two runs of 4 KiB
//! blocks. The same memory is an io_uring fixed buffer and an RDMA memory region, so a payload
//! goes wire, arena, drive without a copy. Handles are cheap to clone, because a write's payload is at
//! once on its way to the drive and to two replicas. Nothing here is `Send`: a buffer stays on its core.
//!
//! # Invariants
//!
//! - A run is allocated exactly while a handle to it lives, and every handle keeps the whole mapping alive.
//! - Safe code can write to arena or heap memory only through its sole handle.

mod buddy;
mod scattered;

pub use scattered::RawBuf;

use buddy::{BuddyAllocator, RUN_BLOCKS_MAX};
use scattered::BlockTable;
use std::alloc::{Layout, alloc_zeroed, dealloc};
use std::cell::Cell;
use std::fmt;
use std::ptr::NonNull;
use std::rc::Rc;
use thiserror::Error;
use wire::BLOCK_BYTES;

/// Largest buffer the arena itself serves; longer ones (control frames) come from the heap.
pub const ARENA_BUF_BYTES_MAX: usize = RUN_BLOCKS_MAX * BLOCK_BYTES;

/// The arena is exhausted: back-pressure, try when something has completed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("no buffer memory left")]
pub struct NoBuffers;

/// A core's buffer memory.
#[derive(Clone)]
pub struct Arena(Rc<ArenaMemory>);

struct ArenaMemory {
    base: NonNull<u8>,
    bytes: usize,
    allocator: BuddyAllocator,
    /// The number of handles to each run, at its first block.
    refs: Box<[Cell<u32>]>,
}

/// Maps zeroed memory. The heap would write the zeroes itself, and so take all of the memory at once.
fn map_anonymous(bytes: usize) -> Result<NonNull<u8>, NoBuffers> {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: a fresh anonymous mapping touches nothing that exists.
    let base = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, flags, -1, 0) };
    if base == libc::MAP_FAILED {
        return Err(NoBuffers);
    }

    // With huge pages, one address translation serves many buffers. A refusal costs only speed.
    // SAFETY: advice about the mapping just made; it changes no contents.
    unsafe { libc::madvise(base, bytes, libc::MADV_HUGEPAGE) };
    NonNull::new(base.cast()).ok_or(NoBuffers)
}

impl Drop for ArenaMemory {
    fn drop(&mut self) {
        // SAFETY: `base` came from `mmap` with this very length, and every `IoBuf` into it holds an `Rc`
        // to this `ArenaMemory`, so none is left.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.bytes) };
    }
}

impl Arena {
    /// An arena of `bytes`, rounded up to the largest run. Memory is touched only when used.
    pub fn new(bytes: usize) -> Result<Self, NoBuffers> {
        let bytes = bytes.max(1).next_multiple_of(ARENA_BUF_BYTES_MAX);
        let blocks = (bytes / BLOCK_BYTES) as u32;

        Ok(Self(Rc::new(ArenaMemory {
            base: map_anonymous(bytes)?,
            bytes,
            allocator: BuddyAllocator::new(blocks),
            refs: (0..blocks).map(|_| Cell::new(0)).collect(),
        })))
    }

    /// Start and length of the memory, for registration with the kernel or a network card.
    pub fn region(&self) -> (*mut u8, usize) {
        (self.0.base.as_ptr(), self.0.bytes)
    }

    /// Bytes in use and in all.
    pub fn usage(&self) -> (usize, usize) {
        (self.0.allocator.used_blocks() as usize * BLOCK_BYTES, self.0.bytes)
    }

    /// A buffer of `len` bytes with unspecified (initialised) contents, block-aligned.
    pub fn alloc(&self, len: usize) -> Result<IoBuf, NoBuffers> {
        if len > ARENA_BUF_BYTES_MAX {
            return IoBuf::heap(len);
        }

        let order = len.div_ceil(BLOCK_BYTES).max(1).next_power_of_two().trailing_zeros() as usize;
        let first = self.0.allocator.allocate(order).ok_or(NoBuffers)?;
        if let Some(refs) = self.0.refs.get(first as usize) {
            refs.set(1);
        }

        // SAFETY: block `first` lies inside the mapping.
        let ptr = unsafe { self.0.base.add(first as usize * BLOCK_BYTES) };
        Ok(IoBuf { ptr, len, owner: Owner::Arena(self.0.clone(), first) })
    }
}

enum Owner {
    /// The run that begins at this block.
    Arena(Rc<ArenaMemory>, u32),
    Heap(Rc<HeapBlock>),
    Foreign,
    Scattered(BlockTable),
}

struct HeapBlock {
    base: NonNull<u8>,
    layout: Layout,
}

impl Drop for HeapBlock {
    fn drop(&mut self) {
        // SAFETY: allocated with this layout in `IoBuf::heap` or by a vector, and this is the last handle.
        unsafe { dealloc(self.base.as_ptr(), self.layout) }
    }
}

/// A handle to `len` bytes. Cloning shares the memory.
pub struct IoBuf {
    ptr: NonNull<u8>,
    len: usize,
    owner: Owner,
}

impl IoBuf {
    /// A block-aligned, zeroed buffer from the heap: for control traffic and tools.
    pub fn heap(len: usize) -> Result<Self, NoBuffers> {
        let size = len.div_ceil(BLOCK_BYTES).max(1) * BLOCK_BYTES;
        let layout = Layout::from_size_align(size, BLOCK_BYTES).map_err(|_| NoBuffers)?;
        // SAFETY: the layout's size is not zero.
        let base = NonNull::new(unsafe { alloc_zeroed(layout) }).ok_or(NoBuffers)?;
        Ok(Self { ptr: base, len, owner: Owner::Heap(Rc::new(HeapBlock { base, layout })) })
    }

    /// A heap buffer with a copy of `bytes`.
    pub fn copy_of(bytes: &[u8]) -> Result<Self, NoBuffers> {
        let mut buf = Self::heap(bytes.len())?;
        if let Some(into) = buf.as_mut_slice() {
            into.copy_from_slice(bytes);
        }
        Ok(buf)
    }

    /// Takes a vector's memory over, without a copy. It is not block-aligned, so it is for networks and not for disks.
    pub fn from_vec(mut bytes: Vec<u8>) -> Result<Self, NoBuffers> {
        if bytes.is_empty() {
            return Self::heap(0);
        }
        let layout = Layout::array::<u8>(bytes.capacity()).map_err(|_| NoBuffers)?;
        let base = NonNull::new(bytes.as_mut_ptr()).ok_or(NoBuffers)?;
        let len = bytes.len();
        std::mem::forget(bytes);
        Ok(Self { ptr: base, len, owner: Owner::Heap(Rc::new(HeapBlock { base, layout })) })
    }

    /// Wraps memory of somebody else, so that user buffers travel without a copy.
    ///
    /// # Safety
    /// `ptr .. ptr + len` must stay valid, and must not be touched by others in a way that races with
    /// this handle's use, until every clone of the handle is dropped.
    pub unsafe fn foreign(ptr: NonNull<u8>, len: usize) -> Self {
        Self { ptr, len, owner: Owner::Foreign }
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the length is zero.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The bytes.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        if self.is_scattered() {
            // Whoever may get a scattered buffer uses `chunks`.
            crate::invariant::impossible();
            return &[];
        }
        // SAFETY: `ptr..ptr+len` is initialised memory that the owner keeps alive; `&mut` access is
        // only given by `as_mut_slice`, which needs `&mut self` on the only handle.
        unsafe { std::slice::from_raw_parts(self.ptr.as_ptr(), self.len) }
    }

    /// The bytes, writable, when this is the only handle to the memory.
    pub fn as_mut_slice(&mut self) -> Option<&mut [u8]> {
        if !self.is_unique() || self.is_scattered() {
            return None;
        }
        // SAFETY: as `as_slice`, and no other handle exists.
        Some(unsafe { std::slice::from_raw_parts_mut(self.ptr.as_ptr(), self.len) })
    }

    /// Start of the memory, for submission to the kernel. The memory stays valid while a handle lives.
    pub fn as_ptr(&self) -> *mut u8 {
        self.ptr.as_ptr()
    }

    /// Whether the memory lies in the arena (and so in a registered region).
    pub fn is_arena(&self) -> bool {
        matches!(self.owner, Owner::Arena(..))
    }

    /// Whether the memory is the caller's own (see `foreign`): a transport may deliver into it although
    /// other handles exist.
    pub fn is_foreign(&self) -> bool {
        matches!(self.owner, Owner::Foreign | Owner::Scattered(_))
    }

    /// Whether this is the only handle. A foreign buffer counts as unique: its owner vouches.
    pub fn is_unique(&self) -> bool {
        match &self.owner {
            Owner::Arena(memory, first) => memory.refs.get(*first as usize).is_some_and(|r| r.get() == 1),
            Owner::Heap(block) => Rc::strong_count(block) == 1,
            Owner::Foreign | Owner::Scattered(_) => true,
        }
    }

    /// A handle to a part of the same memory; clamped to this handle's range.
    pub fn slice(&self, from: usize, len: usize) -> Self {
        let from = from.min(self.len);
        let len = len.min(self.len - from);
        let mut part = self.clone();
        // SAFETY: `from <= self.len`, so the address stays inside or one past the range, and is not null.
        part.ptr = unsafe { NonNull::new_unchecked(self.ptr.as_ptr().wrapping_add(from)) };
        part.len = len;
        part
    }

    /// A handle to these bytes, if they are a part of this handle's.
    pub fn slice_of(&self, part: &[u8]) -> Option<Self> {
        let from = part.as_ptr().addr().checked_sub(self.ptr.addr().get())?;
        (from + part.len() <= self.len).then(|| self.slice(from, part.len()))
    }

    /// Shortens the handle; the memory stays.
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }
}

impl Clone for IoBuf {
    fn clone(&self) -> Self {
        let owner = match &self.owner {
            Owner::Arena(memory, first) => {
                if let Some(refs) = memory.refs.get(*first as usize) {
                    refs.set(refs.get() + 1);
                }
                Owner::Arena(memory.clone(), *first)
            }
            Owner::Heap(block) => Owner::Heap(block.clone()),
            Owner::Foreign => Owner::Foreign,
            Owner::Scattered(table) => Owner::Scattered(*table),
        };
        Self { ptr: self.ptr, len: self.len, owner }
    }
}

impl Drop for IoBuf {
    fn drop(&mut self) {
        if let Owner::Arena(memory, first) = &self.owner
            && let Some(refs) = memory.refs.get(*first as usize)
        {
            refs.set(refs.get() - 1);
            if refs.get() == 0 {
                memory.allocator.free(*first);
            }
        }
    }
}

impl fmt::Debug for IoBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IoBuf({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freed_block_is_reused_first_and_keeps_no_large_buffer_out() {
        let arena = Arena::new(ARENA_BUF_BYTES_MAX).unwrap();
        let blocks: Vec<IoBuf> = (0..8).map(|_| arena.alloc(BLOCK_BYTES).unwrap()).collect();
        let last = blocks[7].as_ptr();
        drop(blocks);
        assert_eq!(arena.alloc(BLOCK_BYTES).unwrap().as_ptr(), last);
        assert!(arena.alloc(ARENA_BUF_BYTES_MAX).is_ok());
    }

    #[test]
    fn everything_can_be_taken_and_comes_back_whole() {
        let arena = Arena::new(1 << 20).unwrap();
        for round in 0..3 {
            let small: Vec<_> = (0..256).map(|_| arena.alloc(4096).unwrap()).collect();
            assert_eq!(arena.alloc(1).unwrap_err(), NoBuffers);
            drop(small);
            let large: Vec<_> = (0..4).map(|_| arena.alloc(256 * 1024).unwrap()).collect();
            assert!(arena.alloc(1).is_err(), "round {round}");
            drop(large);
            assert_eq!(arena.usage().0, 0);
        }
    }

    #[test]
    fn clones_and_slices_share_memory_and_keep_it() {
        let arena = Arena::new(1 << 20).unwrap();
        let mut buf = arena.alloc(8192).unwrap();
        buf.as_mut_slice().unwrap()[5000] = 42;
        let part = buf.slice(4096, 4096);
        assert!(buf.as_mut_slice().is_none());
        drop(buf);
        assert_eq!(part.as_slice()[904], 42);
        assert_eq!(arena.usage().0, 8192);
        drop(part);
        assert_eq!(arena.usage().0, 0);
    }

    #[test]
    fn a_vector_is_taken_over_and_its_parts_are_found() {
        let mut bytes = Vec::with_capacity(100);
        bytes.extend(b"abcdef");
        let start = bytes.as_mut_ptr();
        let whole = IoBuf::from_vec(bytes).unwrap();
        assert_eq!(whole.as_ptr(), start);
        let part = whole.slice_of(&whole.as_slice()[2..5]).unwrap();
        assert!(part.slice_of(&whole.as_slice()[1..3]).is_none());
        assert!(part.slice_of(&whole.as_slice()[4..]).is_none());
        drop(whole);
        assert_eq!(part.as_slice(), b"cde");
        assert!(IoBuf::from_vec(Vec::new()).unwrap().is_empty());
    }

    #[test]
    fn mixed_sizes_never_overlap() {
        let arena = Arena::new(4 << 20).unwrap();
        let mut held: Vec<IoBuf> = Vec::new();
        let mut x = 12345u64;
        for _ in 0..20_000 {
            x = x.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            if !held.is_empty() && x >> 63 == 0 {
                let at = (x >> 20) as usize % held.len();
                held.swap_remove(at);
            } else if let Ok(buf) = arena.alloc(1 + (x >> 30) as usize % (256 * 1024)) {
                held.push(buf);
            }
        }
        let mut ranges: Vec<_> = held.iter().map(|b| (b.as_ptr() as usize, b.len())).collect();
        ranges.sort_unstable();
        assert!(ranges.windows(2).all(|w| w[0].0 + w[0].1 <= w[1].0));
    }
}
