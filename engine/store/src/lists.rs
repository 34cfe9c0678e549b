//! Short lists, each in one piece of memory: the changed blocks of an object, the slots of a row.
//!
//! A list has room for a power of two of entries, up to an object's blocks. One that is full moves to a piece
//! of twice the size; what it leaves is for other lists. Pieces never join again before `clear`, so that lists
//! that all grow in step take up to twice their own memory.

use wire::OBJECT_BLOCKS;

use crate::chunked::ChunkedVec;
use crate::page::BlockRef;

/// No piece.
const NIL: u32 = u32::MAX;
/// Sizes of pieces: 1, 2, 4 ... `OBJECT_BLOCKS`.
const CLASSES: usize = OBJECT_BLOCKS.trailing_zeros() as usize + 1;
/// The upper bit of an address's upper part, which has 8 bits: what lies beneath needs no release.
const SETTLED: u32 = 1 << 31;

/// A changed block: address (40 bits), mark, checksum.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct PackedChange([u32; 3]);

impl PackedChange {
    pub(crate) fn new(to: BlockRef, settled: bool) -> Self {
        let mark = if settled { SETTLED } else { 0 };
        Self([to.addr as u32, (to.addr >> 32) as u32 & 0xff | mark, to.crc])
    }

    /// Where the block is.
    pub(crate) fn to(&self) -> BlockRef {
        let [low, high, crc] = self.0;
        BlockRef { addr: u64::from(low) | u64::from(high & !SETTLED) << 32, crc }
    }

    /// What the page names for this block has been released already, or there is nothing.
    pub(crate) fn settled(&self) -> bool {
        self.0[1] & SETTLED != 0
    }
}

/// What lists can hold: the first element of a free piece names the next one.
pub(crate) trait Element: Copy + Default {
    fn link(&mut self) -> &mut u32;
}

impl Element for PackedChange {
    fn link(&mut self) -> &mut u32 {
        &mut self.0[0]
    }
}

impl Element for u32 {
    fn link(&mut self) -> &mut u32 {
        self
    }
}

/// All lists of one owner, who knows their lengths.
pub(crate) struct Lists<T> {
    entries: ChunkedVec<T>,
    /// Per size the first free piece.
    free: [u32; CLASSES],
}

/// The size of piece that `len` entries are in.
fn class_of(len: u32) -> usize {
    len.max(1).next_power_of_two().trailing_zeros() as usize
}

impl<T: Element> Default for Lists<T> {
    fn default() -> Self {
        Self { entries: ChunkedVec::new(), free: [NIL; CLASSES] }
    }
}

impl<T: Element> Lists<T> {
    pub(crate) fn bytes(&self) -> usize {
        self.entries.bytes()
    }

    /// Forgets all lists, keeps the memory.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.free = [NIL; CLASSES];
    }

    /// The `len` entries of the list at `list`.
    #[inline]
    pub(crate) fn get(&self, list: u32, len: u32) -> &[T] {
        self.entries.run(list as usize, len as usize)
    }

    /// As `get`, to be changed.
    #[inline]
    pub(crate) fn get_mut(&mut self, list: u32, len: u32) -> &mut [T] {
        self.entries.run_mut(list as usize, len as usize)
    }

    /// Puts an entry in front of the `at`th of the list's `len` ones. Returns where the list is now.
    pub(crate) fn insert(&mut self, list: u32, len: u32, at: usize, entry: T) -> u32 {
        let mut to = list;
        if len == 0 || class_of(len) != class_of(len + 1) {
            to = self.take(class_of(len + 1));
            for i in 0..len as usize {
                let moved = self.entries.get(list as usize + i).copied().unwrap_or_default();
                if let Some(place) = self.entries.get_mut(to as usize + i) {
                    *place = moved;
                }
            }

            if len > 0 {
                self.give(list, class_of(len));
            }
        }

        // The free place after the last one comes to the front of those that move on.
        let behind = self.get_mut(to, len + 1).get_mut(at..).unwrap_or(&mut []);
        behind.rotate_right(1);
        if let Some(place) = behind.first_mut() {
            *place = entry;
        }
        to
    }

    /// A new list of `len` entries, which have yet to be set.
    pub(crate) fn make(&mut self, len: u32) -> u32 {
        self.take(class_of(len))
    }

    /// A new list of these entries.
    pub(crate) fn add(&mut self, entries: &[T]) -> u32 {
        let list = self.make(entries.len() as u32);
        for (to, from) in self.get_mut(list, entries.len() as u32).iter_mut().zip(entries) {
            *to = *from;
        }
        list
    }

    /// Forgets a list of `len` entries.
    pub(crate) fn remove(&mut self, list: u32, len: u32) {
        self.give(list, class_of(len));
    }

    fn take(&mut self, class: usize) -> u32 {
        let Some(free) = self.free.get_mut(class) else { return NIL };
        let first = *free;
        if first != NIL {
            *free = self.entries.get_mut(first as usize).map_or(NIL, |e| *e.link());
            return first;
        }

        // A whole object's worth at a time: a piece then never lies across two chunks.
        let fresh = self.entries.len() as u32;
        self.entries.grow(fresh as usize + OBJECT_BLOCKS);
        let size = 1u32 << class;
        for piece in (1..OBJECT_BLOCKS as u32 / size).rev() {
            self.give(fresh + piece * size, class);
        }
        fresh
    }

    fn give(&mut self, piece: u32, class: usize) {
        let Some(first) = self.free.get_mut(class) else { return };
        if let Some(entry) = self.entries.get_mut(piece as usize) {
            *entry.link() = *first;
            *first = piece;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_says_what_it_was_told() {
        for (addr, settled) in [(0, true), (1, false), ((1 << 40) - 1, true), (0x12_3456_789a, false)] {
            let entry = PackedChange::new(BlockRef { addr, crc: 77 }, settled);
            assert_eq!((entry.to(), entry.settled()), (BlockRef { addr, crc: 77 }, settled));
        }
    }

    #[test]
    fn lists_that_grow_in_step_take_at_most_twice_their_memory() {
        let mut lists = Lists::default();
        let mut at = vec![NIL; 1000];
        for len in 0..OBJECT_BLOCKS as u32 {
            for list in &mut at {
                *list = lists.insert(*list, len, len as usize, PackedChange::default());
            }
        }
        assert!(lists.entries.len() <= 2 * 1000 * OBJECT_BLOCKS + CLASSES * OBJECT_BLOCKS);
    }
}
