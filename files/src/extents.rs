//! Where a file's bytes are: arithmetic on some neighbouring extents, in the order of their offsets.
//!
//! An extent owns the addresses of its *room*, and the rooms of a file do not overlap. Only its first `len` bytes are written; all
//! other bytes of a file are zeroes, whatever the volume holds. An address equals its offset modulo the block size.

use files_protocol::Piece;
use volume::{Range, merged};

pub(crate) const BLOCK: u64 = wire::BLOCK_BYTES as u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    pub offset: u64,
    pub len: u64,
    pub room: u64,
    pub address: u64,
}

/// The whole blocks that a range touches.
pub(crate) fn blocks(range: Range) -> Range {
    range.start - range.start % BLOCK..range.end.checked_next_multiple_of(BLOCK).unwrap_or(u64::MAX)
}

impl Extent {
    pub(crate) fn end(&self) -> u64 {
        self.offset + self.len
    }

    pub(crate) fn room_end(&self) -> u64 {
        self.offset + self.room
    }

    /// What its data takes.
    pub(crate) fn used(&self) -> u64 {
        let blocks = blocks(self.offset..self.end());
        if self.len == 0 { 0 } else { blocks.end - blocks.start }
    }

    /// Extents with the same shift have the same block of the volume for the same block of the file.
    fn shift(&self) -> u64 {
        self.address.wrapping_sub(self.offset)
    }

    /// What it has of a range.
    pub(crate) fn within(&self, range: &Range) -> Option<Self> {
        let (offset, end) = (self.offset.max(range.start), self.room_end().min(range.end));
        let room = end.checked_sub(offset).filter(|room| *room > 0)?;
        let len = self.end().saturating_sub(offset).min(room);
        Some(Self { offset, len, room, address: self.address + (offset - self.offset) })
    }

    pub(crate) fn written(&self) -> Option<Piece> {
        (self.len > 0).then_some(Piece { offset: self.offset, len: self.len, address: self.address })
    }
}

/// Whether they are in order, and as the module says.
pub(crate) fn are_sound(all: &[Extent]) -> bool {
    all.iter().all(|it| it.room > 0 && it.len <= it.room && it.address % BLOCK == it.offset % BLOCK)
        && all.is_sorted_by(|one, next| one.room_end() <= next.offset)
}

pub(crate) fn used(all: &[Extent]) -> u64 {
    all.iter().map(Extent::used).sum()
}

/// The parts of a range that no room has.
pub(crate) fn gaps(all: &[Extent], range: &Range) -> Vec<Range> {
    let mut at = range.start;
    let rooms = all.iter().filter_map(|extent| extent.within(range)).map(|it| it.offset..it.room_end());
    let before = |room: Range| std::mem::replace(&mut at, room.end)..room.start;
    rooms.chain(std::iter::once(range.end..range.end)).map(before).filter(|gap| !gap.is_empty()).collect()
}

/// Sorts them, and joins those that continue each other.
pub(crate) fn joined(mut all: Vec<Extent>) -> Vec<Extent> {
    all.sort_unstable_by_key(|extent| extent.offset);
    all.dedup_by(|next, before| {
        let continues = next.offset == before.room_end() && next.shift() == before.shift();
        let joins = continues && (before.len == before.room || next.len == 0);
        if joins {
            (before.len, before.room) = (before.len + next.len, before.room + next.room);
        }
        joins
    });
    all
}

/// After the rooms' part of a range has been written.
pub(crate) fn covered(all: &[Extent], range: &Range) -> Vec<Extent> {
    let cover = |extent: &Extent| {
        let inside = extent.within(range).map(|it| Extent { len: it.room, ..it });
        [extent.within(&(0..range.start)), inside, extent.within(&(range.end..u64::MAX))]
    };
    joined(all.iter().flat_map(cover).flatten().collect())
}

/// Without a range, and the whole blocks of the volume that this frees. All extents that touch the range's blocks must be given.
pub(crate) fn released(all: &[Extent], range: &Range) -> (Vec<Extent>, Vec<Range>) {
    let outside = |extent: &Extent| [extent.within(&(0..range.start)), extent.within(&(range.end..u64::MAX))];
    let kept: Vec<Extent> = all.iter().flat_map(outside).flatten().collect();
    let free = |gone: Extent| {
        let is_kept = |start| {
            kept.iter().any(|it| it.shift() == gone.shift() && it.within(&(start..start + BLOCK)).is_some())
        };
        let Range { start, end } = blocks(gone.offset..gone.room_end());
        let start = start + if is_kept(start) { BLOCK } else { 0 };
        let end = end - if is_kept(end - BLOCK) { BLOCK } else { 0 };
        start.wrapping_add(gone.shift())..end.wrapping_add(gone.shift())
    };
    let freed = merged(all.iter().filter_map(|extent| extent.within(range)).map(free).collect());
    (kept, freed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    /// Offsets are multiples of this, so that a model can have them all.
    const UNIT: u64 = 1024;

    proptest! {
        #[test]
        fn each_block_is_freed_once_and_only_when_nothing_has_it(
            steps in prop::collection::vec((any::<bool>(), 0..24u64, 1..12u64, 0..8u64), 1..40)
        ) {
            let (mut all, mut next, mut owned) = (Vec::new(), 1 << 20, BTreeSet::new());
            let mut model: BTreeMap<u64, u64> = BTreeMap::new();
            for (writes, start, len, more) in steps {
                let range = start * UNIT..(start + len) * UNIT;
                if writes {
                    for gap in gaps(&all, &range) {
                        let limit = all.iter().map(|it: &Extent| it.offset).filter(|at| *at > gap.start).min();
                        let end = (gap.end + more * UNIT).min(limit.unwrap_or(u64::MAX));
                        let span = blocks(gap.start..end);
                        all.push(Extent { offset: gap.start, len: 0, room: end - gap.start, address: next + gap.start % BLOCK });
                        owned.extend((next..next + span.end - span.start).step_by(BLOCK as usize));
                        next += span.end - span.start;
                    }
                    all = joined(all);
                    for at in range.clone().step_by(UNIT as usize) {
                        model.insert(at, all.iter().find_map(|it| it.within(&(at..at + 1))).unwrap().address);
                    }
                    all = covered(&all, &range);
                } else {
                    let freed;
                    (all, freed) = released(&all, &range);
                    model.retain(|at, _| !range.contains(at));
                    for block in freed.into_iter().flat_map(|range| range.step_by(BLOCK as usize)) {
                        prop_assert!(owned.remove(&block));
                    }
                }
                let units = |it: &Extent| { let it = *it; (0..it.len).step_by(UNIT as usize).map(move |at| (it.offset + at, it.address + at)) };
                prop_assert_eq!(&all.iter().flat_map(units).collect::<BTreeMap<_, _>>(), &model);
                let touched = all.iter().flat_map(|it| blocks(it.address..it.address + it.room).step_by(BLOCK as usize));
                prop_assert_eq!(&touched.collect::<BTreeSet<_>>(), &owned);
            }
        }
    }
}
