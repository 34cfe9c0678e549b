//! Where a file's bytes are: arithmetic on some neighbouring extents, in the order of their offsets.
//!
//! An extent owns the addresses of its *allocated* bytes, and those of a file's extents do not overlap. Only its first `len` bytes are
//! written; all other bytes of a file are zeroes, whatever the volume holds. An address equals its offset modulo the block size.

use files_protocol::MappedExtent;
use volume::{Range, merged};

pub(crate) const BLOCK: u64 = wire::BLOCK_BYTES as u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    pub offset: u64,
    pub len: u64,
    /// The table `extents` has this in the column `room`.
    pub allocated: u64,
    pub address: u64,
}

/// The whole blocks that a range touches.
pub(crate) fn blocks(range: Range) -> Range {
    let start = range.start - range.start % BLOCK;
    let end = range.end.checked_next_multiple_of(BLOCK).unwrap_or(u64::MAX);
    start..end
}

/// The length of the whole blocks that a range touches.
pub(crate) fn block_bytes(range: Range) -> u64 {
    let blocks = blocks(range);
    blocks.end - blocks.start
}

impl Extent {
    fn written_end(&self) -> u64 {
        self.offset + self.len
    }

    pub(crate) fn allocated_end(&self) -> u64 {
        self.offset + self.allocated
    }

    /// The bytes that the extent's data counts for.
    fn used(&self) -> u64 {
        if self.len == 0 { 0 } else { block_bytes(self.offset..self.written_end()) }
    }

    /// Extents with the same shift have the same block of the volume for the same block of the file.
    fn shift(&self) -> u64 {
        self.address.wrapping_sub(self.offset)
    }

    /// The part of the extent that lies in a range.
    pub(crate) fn within(&self, range: &Range) -> Option<Self> {
        let offset = self.offset.max(range.start);
        let end = self.allocated_end().min(range.end);
        if end <= offset {
            return None;
        }

        let allocated = end - offset;
        let len = self.written_end().saturating_sub(offset).min(allocated);
        Some(Self { offset, len, allocated, address: self.address + (offset - self.offset) })
    }

    fn before(&self, range: &Range) -> Option<Self> {
        self.within(&(0..range.start))
    }

    fn after(&self, range: &Range) -> Option<Self> {
        self.within(&(range.end..u64::MAX))
    }

    pub(crate) fn written(&self) -> Option<MappedExtent> {
        if self.len == 0 {
            return None;
        }
        Some(MappedExtent { offset: self.offset, len: self.len, address: self.address })
    }

    fn is_sound(&self) -> bool {
        self.allocated > 0 && self.len <= self.allocated && self.address % BLOCK == self.offset % BLOCK
    }
}

/// Whether extents are well-formed, in order and without overlap.
pub(crate) fn are_sound(extents: &[Extent]) -> bool {
    extents.iter().all(Extent::is_sound)
        && extents.is_sorted_by(|previous, next| previous.allocated_end() <= next.offset)
}

pub(crate) fn used(extents: &[Extent]) -> u64 {
    extents.iter().map(Extent::used).sum()
}

/// How many more bytes the new extents count for than the old ones, or 0.
pub(crate) fn growth(old: &[Extent], new: &[Extent]) -> u64 {
    used(new).saturating_sub(used(old))
}

pub(crate) fn starting_at(extents: &[Extent], offset: u64) -> Option<&Extent> {
    let index = extents.binary_search_by_key(&offset, |extent| extent.offset).ok()?;
    extents.get(index)
}

/// The parts of a range that are not allocated.
pub(crate) fn gaps(extents: &[Extent], range: &Range) -> Vec<Range> {
    let mut gaps = Vec::new();
    let mut position = range.start;
    for part in extents.iter().filter_map(|extent| extent.within(range)) {
        if position < part.offset {
            gaps.push(position..part.offset);
        }
        position = part.allocated_end();
    }

    if position < range.end {
        gaps.push(position..range.end);
    }
    gaps
}

/// Sorts extents, and joins those that continue each other.
pub(crate) fn joined(mut extents: Vec<Extent>) -> Vec<Extent> {
    extents.sort_unstable_by_key(|extent| extent.offset);
    extents.dedup_by(|next, previous| {
        let is_contiguous = next.offset == previous.allocated_end() && next.shift() == previous.shift();
        // The written bytes have to stay at the start of the joined extent.
        let joins = is_contiguous && (previous.len == previous.allocated || next.len == 0);
        if joins {
            previous.len += next.len;
            previous.allocated += next.allocated;
        }
        joins
    });
    extents
}

/// The extents after all allocated bytes of a range have been written.
pub(crate) fn covered(extents: &[Extent], range: &Range) -> Vec<Extent> {
    let mut parts = Vec::new();
    for extent in extents {
        parts.extend(extent.before(range));
        if let Some(inside) = extent.within(range) {
            parts.push(Extent { len: inside.allocated, ..inside });
        }
        parts.extend(extent.after(range));
    }
    joined(parts)
}

/// The result of cutting a range out of some extents.
pub(crate) struct Released {
    pub kept: Vec<Extent>,
    /// The whole blocks of the volume that no extent touches any more.
    pub freed: Vec<Range>,
}

/// Cuts a range out. All extents that touch the range's blocks must be given.
pub(crate) fn released(extents: &[Extent], range: &Range) -> Released {
    let mut kept = Vec::new();
    for extent in extents {
        kept.extend(extent.before(range));
        kept.extend(extent.after(range));
    }

    let removed = extents.iter().filter_map(|extent| extent.within(range));
    let freed = removed.map(|part| unshared_addresses(&part, &kept)).collect();
    Released { kept, freed: merged(freed) }
}

/// The addresses of a removed extent's blocks, without the first and the last one if a kept extent shares them.
fn unshared_addresses(removed: &Extent, kept: &[Extent]) -> Range {
    let shift = removed.shift();
    let is_shared =
        |block: Range| kept.iter().any(|extent| extent.shift() == shift && extent.within(&block).is_some());

    let Range { mut start, mut end } = blocks(removed.offset..removed.allocated_end());
    if is_shared(start..start + BLOCK) {
        start += BLOCK;
    }
    if is_shared(end - BLOCK..end) {
        end -= BLOCK;
    }
    start.wrapping_add(shift)..end.wrapping_add(shift)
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
            let mut all = Vec::new();
            let mut next = 1 << 20;
            let mut owned = BTreeSet::new();
            let mut model: BTreeMap<u64, u64> = BTreeMap::new();
            for (writes, start, len, more) in steps {
                let range = start * UNIT..(start + len) * UNIT;
                if writes {
                    for gap in gaps(&all, &range) {
                        let limit = all.iter().map(|extent: &Extent| extent.offset).filter(|at| *at > gap.start).min();
                        let end = (gap.end + more * UNIT).min(limit.unwrap_or(u64::MAX));
                        let span = blocks(gap.start..end);
                        all.push(Extent { offset: gap.start, len: 0, allocated: end - gap.start, address: next + gap.start % BLOCK });
                        owned.extend((next..next + span.end - span.start).step_by(BLOCK as usize));
                        next += span.end - span.start;
                    }
                    all = joined(all);
                    for at in range.clone().step_by(UNIT as usize) {
                        model.insert(at, all.iter().find_map(|extent| extent.within(&(at..at + 1))).unwrap().address);
                    }
                    all = covered(&all, &range);
                } else {
                    let Released { kept, freed } = released(&all, &range);
                    all = kept;
                    model.retain(|at, _| !range.contains(at));
                    for block in freed.into_iter().flat_map(|range| range.step_by(BLOCK as usize)) {
                        prop_assert!(owned.remove(&block));
                    }
                }

                let units = |&Extent { offset, len, address, .. }: &Extent| {
                    (0..len).step_by(UNIT as usize).map(move |at| (offset + at, address + at))
                };
                prop_assert_eq!(&all.iter().flat_map(units).collect::<BTreeMap<_, _>>(), &model);
                let touched = all.iter().flat_map(|extent| blocks(extent.address..extent.address + extent.allocated).step_by(BLOCK as usize));
                prop_assert_eq!(&touched.collect::<BTreeSet<_>>(), &owned);
            }
        }
    }
}
