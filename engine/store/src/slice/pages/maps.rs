//! The block maps that are in memory (`packed`), within an allowance.
//!
//! Maps lie back to back in chunks. One that changes its length is appended again and leaves a gap. *Sweeping* a chunk
//! appends what is to stay and frees the rest: that closes gaps, and beyond the allowance it drops the maps that nobody has
//! used since the last sweep. Memory is taken and given back in whole chunks.

use reactor::invariant::OrBug;
use wire::layout::Field;

use super::packed::{AddressWidth, BlockMap, MAP_BYTES_MAX, SLACK_BYTES, pack};
use crate::chunked::ChunkedVec;
use crate::layout::bytes_at;

/// A chunk: just below what allocators map by itself. At its end some 1.5 KiB stay unused.
const CHUNK_BYTES: usize = (128 << 10) - 64;
/// Maps begin at multiples of this.
const UNIT: usize = 16;
const UNITS: u32 = (CHUNK_BYTES / UNIT) as u32;
/// The most that 32 bits can name: enough for 40 TB in order.
const ALLOWANCE_MAX: usize = (u32::MAX - 64 * UNITS) as usize * UNIT;
/// Gaps are closed when they take more than this part of what the maps take.
const GAPS_DIVISOR: usize = 16;
/// Chunks swept for one map that is added: some 20 microseconds each.
const SWEEPS_MAX: usize = 2;

/// The header before each map. The length includes it.
const HEADER_BYTES: usize = 8;
const PAGE: Field<u32> = Field::at(0);
const LENGTH: Field<u16> = Field::at(4);
const FLAGS: Field<u8> = Field::at(6);

/// The map was used since the last sweep.
const USED: u8 = 1;
/// No sweep may drop the map.
const PINNED: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum SweepMode {
    /// Only closes gaps.
    Compact,
    /// Also drops the maps that are neither used nor pinned.
    Evict,
}

#[derive(Default)]
struct Chunk {
    /// Empty when the chunk is not in use.
    bytes: Box<[u8]>,
    end: usize,
    /// Bytes before `end` that are not gaps.
    live: usize,
}

pub(crate) struct Maps {
    width: AddressWidth,
    /// Per page where its map is, in units, plus one; 0 = not in memory.
    places: ChunkedVec<u32>,
    chunks: Vec<Chunk>,
    unused: Vec<usize>,
    /// The memory of the chunk that was freed last.
    spare: Box<[u8]>,
    /// The chunk that is appended to, and the one that was swept last.
    tail: Option<usize>,
    hand: usize,
    allowance: usize,
    /// Bytes of the maps in memory, of the gaps between them, and of the maps of all pages.
    live: usize,
    gaps: usize,
    all: usize,
    scratch: Box<[u8; MAP_BYTES_MAX]>,
}

fn length_at(bytes: &[u8], at: usize) -> usize {
    usize::from(LENGTH.in_record(at).get(bytes))
}

/// What maps of this many bytes take with their gaps.
fn with_gaps(bytes: usize) -> usize {
    bytes + bytes / GAPS_DIVISOR
}

impl Maps {
    /// For a slice of this many blocks.
    pub(crate) fn new(blocks: u64) -> Self {
        Self {
            width: AddressWidth::of(blocks),
            places: ChunkedVec::new(),
            chunks: Vec::new(),
            unused: Vec::new(),
            spare: Box::default(),
            tail: None,
            hand: 0,
            allowance: 0,
            live: 0,
            gaps: 0,
            all: 0,
            scratch: Box::new([0; MAP_BYTES_MAX]),
        }
    }

    /// Bytes allocated for maps.
    pub(crate) fn bytes(&self) -> usize {
        (self.chunks.len() - self.unused.len()) * CHUNK_BYTES + self.spare.len()
    }

    /// Bytes allocated to find them.
    pub(crate) fn places_bytes(&self) -> usize {
        self.places.bytes()
    }

    /// The allowance with which all maps stay in memory.
    pub(crate) fn wanted(&self) -> usize {
        with_gaps(self.all)
    }

    pub(crate) fn allow(&mut self, bytes: usize) {
        self.allowance = bytes.min(ALLOWANCE_MAX);
    }

    /// Chunk and offset of a page's map.
    #[inline]
    fn place(&self, page: u32) -> Option<(usize, usize)> {
        let units = self.places.get(page as usize)?.checked_sub(1)?;
        Some(((units / UNITS) as usize, (units % UNITS) as usize * UNIT))
    }

    /// A page's map, if it is in memory.
    #[inline]
    pub(crate) fn get(&self, page: u32) -> Option<BlockMap<'_>> {
        let (chunk, at) = self.place(page)?;
        Some(BlockMap { bytes: self.chunks.get(chunk)?.bytes.get(at + HEADER_BYTES..)?, width: self.width })
    }

    #[inline]
    fn flags(&mut self, page: u32) -> Option<&mut u8> {
        let (chunk, at) = self.place(page)?;
        self.chunks.get_mut(chunk)?.bytes.get_mut(at + FLAGS.range().start)
    }

    /// Notes that a map is in use; false when it is not in memory.
    #[inline]
    pub(crate) fn touch(&mut self, page: u32) -> bool {
        self.flags(page).map(|flags| *flags |= USED).is_some()
    }

    /// Keeps a map in memory until `unpin`, if it is there.
    pub(crate) fn pin(&mut self, page: u32) {
        if let Some(flags) = self.flags(page) {
            *flags |= PINNED;
        }
    }

    pub(crate) fn unpin(&mut self, page: u32) {
        if let Some(flags) = self.flags(page) {
            *flags &= !PINNED;
        }
    }

    /// Packs a page into `scratch`; returns what that takes in a chunk.
    fn pack(&mut self, bytes: &[u8]) -> usize {
        (HEADER_BYTES + pack(bytes, self.width, &mut self.scratch)).next_multiple_of(UNIT)
    }

    /// Counts a page that an opening has found, and keeps its map if there is room.
    pub(crate) fn found(&mut self, page: u32, bytes: &[u8]) {
        let len = self.pack(bytes);
        self.all += len;
        if with_gaps(self.live + len) <= self.allowance {
            self.add(page, len, 0);
        }
    }

    /// Keeps the map of a page that was read again.
    pub(crate) fn loaded(&mut self, page: u32, bytes: &[u8]) {
        self.sweep(SWEEPS_MAX);
        let len = self.pack(bytes);
        self.add(page, len, 0);
    }

    /// A page that is new, or whose map is pinned, has these bytes now, or none. The new map is pinned.
    pub(crate) fn changed(&mut self, page: u32, bytes: Option<&[u8]>) {
        self.sweep(SWEEPS_MAX);
        let len = bytes.map_or(0, |bytes| self.pack(bytes));
        self.all += len;
        let mut flags = PINNED;
        if let Some((number, at)) = self.place(page)
            && let Some(chunk) = self.chunks.get_mut(number)
        {
            let before = length_at(&chunk.bytes, at);
            self.all -= before;
            flags |= FLAGS.in_record(at).get(&chunk.bytes);
            if before == len {
                return put_map(&mut chunk.bytes, at, page, len, flags, self.scratch.as_slice());
            }

            chunk.live -= before;
            let is_empty = chunk.live == 0;
            self.live -= before;
            self.gaps += before;
            self.set_place(page, 0);
            if is_empty {
                self.sweep_chunk(number, SweepMode::Compact);
            }
        }

        if len > 0 {
            self.add(page, len, flags);
        }
    }

    fn set_place(&mut self, page: u32, place: u32) {
        self.places.grow(page as usize + 1);
        if let Some(to) = self.places.get_mut(page as usize) {
            *to = place;
        }
    }

    /// Appends what is in `scratch`.
    fn add(&mut self, page: u32, len: usize, flags: u8) {
        let (number, at) = self.take(page, len);
        if let Some(chunk) = self.chunks.get_mut(number) {
            put_map(&mut chunk.bytes, at, page, len, flags, self.scratch.as_slice());
        }
    }

    /// Makes a place for a page's map after all others.
    fn take(&mut self, page: u32, len: usize) -> (usize, usize) {
        let has_room = |chunk: &Chunk| chunk.end + len + SLACK_BYTES <= CHUNK_BYTES;
        let tail = self.tail.filter(|tail| self.chunks.get(*tail).is_some_and(has_room));
        let number = tail.or_else(|| self.unused.pop()).unwrap_or_else(|| {
            self.chunks.push(Chunk::default());
            self.unused.reserve(self.chunks.len());
            self.chunks.len() - 1
        });
        self.tail = Some(number);
        let Some(chunk) = self.chunks.get_mut(number).or_bug() else { return (number, 0) };
        if chunk.bytes.is_empty() {
            let spare = std::mem::take(&mut self.spare);
            chunk.bytes = if spare.is_empty() { vec![0; CHUNK_BYTES].into() } else { spare };
        }

        let at = chunk.end;
        chunk.end = at + len;
        chunk.live += len;
        self.live += len;
        self.set_place(page, number as u32 * UNITS + (at / UNIT) as u32 + 1);
        (number, at)
    }

    /// Sweeps this many chunks at most, as long as there is reason to. True when there still is.
    pub(crate) fn sweep(&mut self, chunks: usize) -> bool {
        for _ in 0..chunks {
            let drops = with_gaps(self.live) > self.allowance;
            if !drops && self.gaps <= self.live / GAPS_DIVISOR + CHUNK_BYTES {
                return false;
            }

            let is_due = |chunk: &Chunk| {
                chunk.end > 0 && (drops || chunk.end - chunk.live > chunk.live / GAPS_DIVISOR)
            };
            let mut round = (1..=self.chunks.len()).map(|step| (self.hand + step) % self.chunks.len());
            let Some(next) = round.find(|at| self.chunks.get(*at).is_some_and(is_due)) else { return false };
            self.hand = next;
            self.sweep_chunk(next, if drops { SweepMode::Evict } else { SweepMode::Compact });
        }
        true
    }

    /// Appends the maps of a chunk that are to stay, and frees it.
    fn sweep_chunk(&mut self, number: usize, mode: SweepMode) {
        let Some(old) = self.chunks.get_mut(number).or_bug().map(std::mem::take) else { return };
        self.tail = self.tail.filter(|tail| *tail != number);
        self.live -= old.live;
        self.gaps -= old.end - old.live;

        let mut at = 0;
        while at < old.end {
            let map = bytes_at(&old.bytes, at, length_at(&old.bytes, at));
            let is_gap = self.place(PAGE.get(map)) != Some((number, at));
            if !is_gap {
                self.sweep_map(map, mode);
            }
            at += map.len().max(UNIT);
        }

        self.unused.push(number);
        self.spare = old.bytes;
    }

    /// Appends a map again, given with its header, or evicts it.
    fn sweep_map(&mut self, map: &[u8], mode: SweepMode) {
        let page = PAGE.get(map);
        let mut flags = FLAGS.get(map);
        if mode == SweepMode::Evict {
            if flags == 0 {
                return self.set_place(page, 0);
            }
            flags &= !USED;
        }

        let (number, at) = self.take(page, map.len());
        put_map(&mut self.chunks[number].bytes, at, page, map.len(), flags, &map[HEADER_BYTES..]);
    }
}

/// Writes a header, and as much of `map` as makes `len` bytes.
fn put_map(bytes: &mut [u8], at: usize, page: u32, len: usize, flags: u8, map: &[u8]) {
    PAGE.in_record(at).put(bytes, page);
    LENGTH.in_record(at).put(bytes, len as u16);
    FLAGS.in_record(at).put(bytes, flags);
    let map = map.get(..len - HEADER_BYTES).unwrap_or(map);
    if let Some(to) = bytes.get_mut(at + HEADER_BYTES..at + HEADER_BYTES + map.len()) {
        to.copy_from_slice(map);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::mix;
    use crate::page::{BlockRef, SlotMut};
    use wire::BLOCK_BYTES;

    /// A page whose first block tells `value`, and whose map's length follows from it.
    fn page_of(value: u64) -> [u8; BLOCK_BYTES] {
        let mut page = [0; BLOCK_BYTES];
        for at in 0..=value as usize % 384 {
            SlotMut::of(&mut page, at / 32)
                .set_block(at % 32, BlockRef { addr: 2 + 2 * at as u64, crc: value as u32 });
        }
        page
    }

    #[test]
    fn maps_stay_right_and_within_their_allowance_and_those_in_use_stay() {
        const PAGES: u64 = 3_000;
        const HOT: u64 = 100;
        let (mut maps, mut values) = (Maps::new(1 << 27), Vec::from_iter(0..PAGES));
        for page in 0..PAGES {
            maps.found(page as u32, &page_of(page));
        }
        for allowance in [16 << 20, 1 << 20, 0, 16 << 20] {
            maps.allow(allowance);
            maps.sweep(100);
            let mut hot_misses = 0;
            for step in 0..30_000 {
                let page = mix(step) % if step % 2 == 0 { HOT } else { PAGES };
                let value = &mut values[page as usize];
                if !maps.touch(page as u32) {
                    hot_misses += u64::from(page < HOT);
                    maps.loaded(page as u32, &page_of(*value));
                }
                assert_eq!(maps.get(page as u32).unwrap().record(0).block(0).crc, *value as u32);
                if step % 3 == 0 {
                    *value = mix(!step);
                    maps.pin(page as u32);
                    maps.changed(page as u32, Some(&page_of(*value)));
                    maps.unpin(page as u32);
                }
                assert!(maps.bytes() <= allowance.min(maps.wanted()) + 5 * CHUNK_BYTES, "{}", maps.bytes());
            }
            assert!(allowance == 0 || hot_misses < 1_500, "{hot_misses} of 15,000 with {allowance}");
        }
        let all: usize = values.iter().map(|value| maps.pack(&page_of(*value))).sum();
        assert_eq!(maps.all, all);
    }
}
