//! A growable array in chunks: growing copies nothing and wastes at most one chunk. `Places` is one whose elements come and go.

/// Elements in a chunk: 128 KiB of 32-byte elements, small against any slice's memory.
const CHUNK: usize = 4096;

/// The array. Indices are `u32`-sized by convention of its users.
pub(crate) struct ChunkedVec<T> {
    chunks: Vec<Box<[T]>>,
    len: usize,
}

impl<T: Copy + Default> ChunkedVec<T> {
    pub(crate) fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        if at >= self.len {
            return None;
        }
        self.chunks.get(at / CHUNK)?.get(at % CHUNK)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        if at >= self.len {
            return None;
        }
        self.chunks.get_mut(at / CHUNK)?.get_mut(at % CHUNK)
    }

    /// `len` elements from `at` on; empty when they do not lie in one chunk, or not all exist.
    #[inline]
    pub(crate) fn run(&self, at: usize, len: usize) -> &[T] {
        if at.saturating_add(len) > self.len {
            return &[];
        }
        let chunk = self.chunks.get(at / CHUNK);
        chunk.and_then(|chunk| chunk.get(at % CHUNK..at % CHUNK + len)).unwrap_or(&[])
    }

    /// As `run`, to be changed.
    #[inline]
    pub(crate) fn run_mut(&mut self, at: usize, len: usize) -> &mut [T] {
        if at.saturating_add(len) > self.len {
            return &mut [];
        }
        let chunk = self.chunks.get_mut(at / CHUNK);
        chunk.and_then(|chunk| chunk.get_mut(at % CHUNK..at % CHUNK + len)).unwrap_or(&mut [])
    }

    /// Appends; allocates one chunk at most.
    #[inline]
    pub(crate) fn push(&mut self, value: T) -> usize {
        let at = self.len;
        if at / CHUNK >= self.chunks.len() {
            self.chunks.push(vec![T::default(); CHUNK].into_boxed_slice());
        }
        self.len += 1;
        if let Some(to) = self.get_mut(at) {
            *to = value;
        }
        at
    }

    /// Grows to at least `len` elements, new ones default.
    pub(crate) fn grow(&mut self, len: usize) {
        while self.len < len {
            self.push(T::default());
        }
    }

    /// Frees the chunk that holds `at`. Its elements do not exist until `restore`.
    fn release(&mut self, at: usize) {
        if let Some(chunk) = self.chunks.get_mut(at / CHUNK) {
            *chunk = Box::default();
        }
    }

    /// Allocates the chunk that holds `at` again, if it was released.
    fn restore(&mut self, at: usize) {
        if let Some(chunk) = self.chunks.get_mut(at / CHUNK).filter(|chunk| chunk.is_empty()) {
            *chunk = vec![T::default(); CHUNK].into_boxed_slice();
        }
    }

    /// Forgets the elements, keeps the memory.
    pub(crate) fn clear(&mut self) {
        self.len = 0;
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        let elements: usize = self.chunks.iter().map(|chunk| chunk.len()).sum();
        elements * size_of::<T>() + self.chunks.capacity() * size_of::<Box<[T]>>()
    }
}

/// An array whose elements are taken and given back. The lowest free one is taken first, and a chunk of free ones takes no memory.
pub(crate) struct Places<T> {
    elements: ChunkedVec<T>,
    /// The free ones, one bit each.
    free: Vec<u64>,
    /// No word before this one has a free one.
    first: usize,
}

impl<T: Copy + Default> Places<T> {
    const WORDS_PER_CHUNK: usize = CHUNK / 64;

    pub(crate) fn new() -> Self {
        Self { elements: ChunkedVec::new(), free: Vec::new(), first: 0 }
    }

    /// Elements there are, free ones included.
    #[inline]
    pub(crate) fn len(&self) -> u32 {
        self.elements.len() as u32
    }

    #[inline]
    pub(crate) fn get(&self, at: u32) -> Option<&T> {
        self.elements.get(at as usize)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, at: u32) -> Option<&mut T> {
        self.elements.get_mut(at as usize)
    }

    /// Grows to at least `len` elements. The new ones count as taken.
    pub(crate) fn grow(&mut self, len: u32) {
        self.elements.grow(len as usize);
    }

    /// Takes a free element, or a new one while there are fewer than `max`.
    pub(crate) fn take(&mut self, max: u32) -> Option<u32> {
        self.first += self.free.iter().skip(self.first).take_while(|word| **word == 0).count();
        let Some(word) = self.free.get_mut(self.first) else {
            return (self.len() < max).then(|| self.elements.push(T::default()) as u32);
        };
        let at = self.first * 64 + word.trailing_zeros() as usize;
        *word &= *word - 1;
        self.elements.restore(at);
        Some(at as u32)
    }

    pub(crate) fn free(&mut self, place: u32) {
        self.grow(place + 1);
        let at = place as usize / 64;
        self.free.resize(self.free.len().max(at + 1), 0);
        self.first = self.first.min(at);
        let Some(word) = self.free.get_mut(at) else { return };
        *word |= 1 << (place % 64);
        let is_free = |words: &[u64]| words.iter().all(|word| *word == u64::MAX);
        let first = at - at % Self::WORDS_PER_CHUNK;
        if *word == u64::MAX && self.free.get(first..first + Self::WORDS_PER_CHUNK).is_some_and(is_free) {
            self.elements.release(place as usize);
        }
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        self.elements.bytes() + self.free.capacity() * size_of::<u64>()
    }
}
