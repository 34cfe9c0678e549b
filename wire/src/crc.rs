//! Block checksums: IEEE CRC-32 (the polynomial of Ethernet and zlib), one per 4 KiB block.

use crate::{BLOCK_BYTES, OBJECT_BLOCKS};
use std::cell::RefCell;
use std::sync::{Arc, LazyLock};

/// Checksum of a block, or of any run of bytes.
#[inline]
pub fn block_crc(bytes: &[u8]) -> u32 {
    // A new hasher asks what the processor can do each time; a clone knows.
    static FRESH: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);
    let mut hasher = FRESH.clone();
    hasher.update(bytes);
    hasher.finalize()
}

/// Checksum of 4096 zero bytes: what an unwritten block reads as.
pub const ZERO_BLOCK_CRC: u32 = 0xc71c_0011;

/// Checksum of a block in which a piece was replaced, from the checksums of the block as it was, of the piece as it was and of
/// the new piece; `behind` bytes of the block follow the piece. The bytes themselves are not looked at: what has changed in
/// memory meanwhile will not fit the result.
pub fn crc_with_piece(block: u32, old_piece: u32, new_piece: u32, behind: usize) -> u32 {
    // Two runs of bytes of equal length differ in their checksums by a linear function of what they differ in.
    let mut difference = crc32fast::Hasher::new_with_initial_len(old_piece ^ new_piece, 1);
    difference.combine(&crc32fast::Hasher::new_with_initial_len(0, behind as u64));
    block ^ difference.finalize()
}

/// Stands beside 4096 zero bytes for a block whose content is lost: the two do not fit, so nobody takes them for data.
pub const LOST_BLOCK_CRC: u32 = !ZERO_BLOCK_CRC;

/// Whether a block's computed checksum fits the recorded one, or the block is the placeholder of a lost one. Readers of data
/// demand that both are equal.
pub fn is_as_written(computed: u32, recorded: u32) -> bool {
    computed == recorded || computed == ZERO_BLOCK_CRC && recorded == LOST_BLOCK_CRC
}

/// Checksums that lie in the value itself: operations of up to 16 KiB, by far the most.
const INLINE_MAX: usize = 4;
/// Spare memory for longer lists kept by a thread: as many as one core has operations in flight.
const SPARE_MAX: usize = 1024;

/// The checksums of a long operation, shared by everybody who passes them on.
type SharedCrcs = Arc<[u32; OBJECT_BLOCKS]>;

thread_local! {
    static SPARE: RefCell<Vec<SharedCrcs>> = const { RefCell::new(Vec::new()) };
}

/// The checksums of up to one object's blocks, in order. Small, because every message carries one through
/// queues and tables; a long list lies outside, in memory that is reused.
#[derive(Clone, Default)]
pub struct BlockCrcs {
    len: u8,
    inline: [u32; INLINE_MAX],
    shared: Option<SharedCrcs>,
}

impl PartialEq for BlockCrcs {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for BlockCrcs {}

impl Drop for BlockCrcs {
    fn drop(&mut self) {
        if let Some(shared) = self.shared.take() {
            recycle(shared);
        }
    }
}

/// Keeps the memory of a list that nobody else has.
#[cold]
fn recycle(shared: SharedCrcs) {
    if Arc::strong_count(&shared) == 1 {
        // A thread that is ending has no spare memory any more: then it is simply freed.
        let _ = SPARE.try_with(|spare| {
            if let Ok(mut spare) = spare.try_borrow_mut()
                && spare.len() < SPARE_MAX
            {
                spare.push(shared);
            }
        });
    }
}

/// Memory for a long list; its contents are unspecified.
fn spare() -> SharedCrcs {
    let kept = SPARE.try_with(|spare| spare.try_borrow_mut().ok().and_then(|mut spare| spare.pop()));
    kept.ok().flatten().unwrap_or_default()
}

impl BlockCrcs {
    /// Checksums of `data`, cut into blocks; a last partial block counts as one.
    /// Anything beyond `OBJECT_BLOCKS` blocks is ignored: callers bound `data` by `OBJECT_BYTES`.
    pub fn of(data: &[u8]) -> Self {
        data.chunks(BLOCK_BYTES).map(block_crc).collect()
    }

    /// A single checksum (control frames: of the whole payload).
    pub fn one(crc: u32) -> Self {
        let mut out = Self::default();
        out.push(crc);
        out
    }

    /// Appends a checksum, unless the list has `OBJECT_BLOCKS` already.
    #[inline]
    pub fn push(&mut self, crc: u32) {
        let at = usize::from(self.len);
        if self.shared.is_none()
            && let Some(slot) = self.inline.get_mut(at)
        {
            *slot = crc;
            self.len += 1;
        } else {
            self.push_shared(at, crc);
        }
    }

    fn push_shared(&mut self, at: usize, crc: u32) {
        if at >= OBJECT_BLOCKS {
            return;
        }

        let inline = self.inline;
        let shared = self.shared.get_or_insert_with(|| {
            let mut shared = spare();
            if let Some(start) = Arc::get_mut(&mut shared).and_then(|shared| shared.first_chunk_mut()) {
                *start = inline;
            }
            shared
        });
        if let Some(slot) = Arc::make_mut(shared).get_mut(at) {
            *slot = crc;
            self.len += 1;
        }
    }

    /// The checksums present.
    #[inline]
    pub fn as_slice(&self) -> &[u32] {
        let all: &[u32] = match &self.shared {
            Some(shared) => shared.as_slice(),
            None => &self.inline,
        };
        all.get(..usize::from(self.len)).unwrap_or(&[])
    }

    /// The number of checksums.
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// A sub-range, clamped to what is there.
    pub fn range(&self, first: usize, count: usize) -> Self {
        self.as_slice().iter().skip(first).take(count).copied().collect()
    }

    /// Whether `data`, cut into blocks, has exactly these checksums.
    pub fn matches(&self, data: &[u8]) -> bool {
        data.len().div_ceil(BLOCK_BYTES) == self.len()
            && data.chunks(BLOCK_BYTES).zip(self.as_slice()).all(|(block, crc)| block_crc(block) == *crc)
    }
}

/// As `push` for each, but a long list's memory is claimed once, which takes an atomic operation.
impl FromIterator<u32> for BlockCrcs {
    #[inline]
    fn from_iter<I: IntoIterator<Item = u32>>(crcs: I) -> Self {
        let mut out = Self::default();
        let mut crcs = crcs.into_iter();
        for crc in crcs.by_ref().take(INLINE_MAX) {
            out.push(crc);
        }

        if out.len() == INLINE_MAX
            && let Some(next) = crcs.next()
        {
            let shared = Arc::make_mut(out.shared.insert(spare()));
            shared[..INLINE_MAX].copy_from_slice(&out.inline);
            for (slot, crc) in shared[INLINE_MAX..].iter_mut().zip([next].into_iter().chain(crcs)) {
                *slot = crc;
                out.len += 1;
            }
        }
        out
    }
}

impl std::fmt::Debug for BlockCrcs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.as_slice()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_block_constant_is_the_crc_of_zeroes() {
        assert_eq!(block_crc(&[0; BLOCK_BYTES]), ZERO_BLOCK_CRC);
    }

    #[test]
    fn a_piece_replaced_gives_the_checksum_of_the_new_block() {
        let mut block: Vec<u8> = (0..BLOCK_BYTES).map(|at| (at * 31 % 251) as u8).collect();
        for (at, len) in [(0, 512), (512, 512), (1024, 2560), (3584, 512), (0, 4095), (7, 1), (0, 4096)] {
            let before = (block_crc(&block), block_crc(&block[at..at + len]));
            let piece: Vec<u8> = (0..len).map(|n| (n * 7 + at) as u8).collect();
            block[at..at + len].copy_from_slice(&piece);
            let now = crc_with_piece(before.0, before.1, block_crc(&piece), BLOCK_BYTES - at - len);
            assert_eq!(now, block_crc(&block), "{len} bytes at {at}");
        }
    }

    #[test]
    fn lists_of_every_length_hold_what_was_pushed_and_clones_do_not_share_changes() {
        for round in 0..3u32 {
            for count in 0..=OBJECT_BLOCKS + 2 {
                let mut crcs = BlockCrcs::default();
                let mut copies = Vec::new();
                for n in 0..count as u32 {
                    copies.push(crcs.clone());
                    crcs.push(n * 7 + round);
                }
                let want: Vec<u32> = (0..count.min(OBJECT_BLOCKS) as u32).map(|n| n * 7 + round).collect();
                assert_eq!(crcs.as_slice(), want);
                for (len, copy) in copies.iter().enumerate() {
                    assert_eq!(copy.as_slice(), &want[..len.min(OBJECT_BLOCKS)]);
                }
            }
        }
        assert!(size_of::<BlockCrcs>() <= 32);
    }

    #[test]
    fn matches_refuses_a_flipped_bit_and_a_wrong_length() {
        let mut data = vec![7u8; 3 * BLOCK_BYTES];
        let crcs = BlockCrcs::of(&data);
        assert!(crcs.matches(&data));
        assert!(!crcs.matches(&data[..2 * BLOCK_BYTES]));
        data[BLOCK_BYTES + 5] ^= 1;
        assert!(!crcs.matches(&data));
    }
}
