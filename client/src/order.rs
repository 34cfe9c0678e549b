//! The ordering rule: overlapping operations are performed in the order of their submission.
//!
//! Every unfinished part is a member of one bucket, chosen by its object, in order of submission. Two reads never conflict.
//!
//! # Invariants
//!
//! - A part's `blockers` is the number of earlier members of its bucket that it conflicts with.
//! - A part is sent only when that is zero. So the oldest member of a bucket never waits, and no wait is circular.

use crate::index::PartIndex;
use crate::list::List;
use crate::part::{Part, PartState};
use crate::slab::Slab;
use reactor::invariant::{OrBug, holds};
use std::collections::VecDeque;
use wire::ObjectId;

/// At full depth (`PARTS_MAX`) a bucket has two parts on average, and at a depth of 128 nearly always one.
const BUCKETS: usize = 4096;
/// 2^64 divided by the golden ratio. In the top bits of a product with it, neighbouring keys lie far apart.
pub(crate) const FIBONACCI_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
/// Moves an image's number above the indices of its objects.
const IMAGE_ROTATION: u32 = 40;

pub(crate) struct OrderTable {
    buckets: Box<[List; BUCKETS]>,
}

impl OrderTable {
    pub(crate) fn new() -> Self {
        Self { buckets: Box::new([List::EMPTY; BUCKETS]) }
    }

    #[inline]
    fn bucket_of(&mut self, object: ObjectId) -> &mut List {
        let key = object.index ^ object.image.0.rotate_left(IMAGE_ROTATION);
        let top_bits = key.wrapping_mul(FIBONACCI_FACTOR) >> (u64::BITS - BUCKETS.ilog2());
        &mut self.buckets[top_bits as usize]
    }

    /// Puts a new part behind all others, and counts its blockers.
    pub(crate) fn insert(&mut self, parts: &mut Slab<Part>, index: PartIndex) {
        let Some(part) = parts.get(index).or_bug() else { return };
        let bucket = self.bucket_of(part.object);

        let mut blockers = 0;
        let mut at = bucket.head();
        while let Some(earlier) = parts.get(at) {
            blockers += u32::from(part.conflicts(earlier));
            at = earlier.in_bucket.next();
        }

        bucket.push_back(parts, index, |part| &mut part.in_bucket);
        if let Some(part) = parts.get_mut(index) {
            part.blockers = blockers;
        }
    }

    /// Removes a finished part, also from the slab. The parts whose last blocker it was are appended to `ready`.
    pub(crate) fn remove(
        &mut self,
        parts: &mut Slab<Part>,
        index: PartIndex,
        ready: &mut VecDeque<PartIndex>,
    ) {
        let Some(part) = parts.remove(index).or_bug() else { return };
        self.bucket_of(part.object).unlink(parts, part.in_bucket, |part| &mut part.in_bucket);

        let mut at = part.in_bucket.next();
        while let Some(later) = parts.get_mut(at) {
            if part.conflicts(later) && later.blockers > 0 {
                holds(later.state == PartState::Blocked);
                later.blockers -= 1;
                if later.blockers == 0 {
                    later.state = PartState::Ready;
                    ready.push_back(at);
                }
            }
            at = later.in_bucket.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::part::{IoKind, Piece};
    use proptest::prelude::*;
    use wire::{BLOCK_BYTES, ImageId, PgId, PoolId};

    fn part(kind: IoKind, index: u64, block: u8, blocks: u8) -> Part {
        let object = ObjectId { pool: PoolId(1), image: ImageId(1), index };
        let piece = Piece { index, block, blocks, skip: 0, bytes: u32::from(blocks) * BLOCK_BYTES as u32 };
        Part::new(0, kind, object, PgId::default(), piece, 0)
    }

    proptest! {
        /// Whatever finishes in whatever order: a part is free exactly when no earlier, unfinished part
        /// conflicts with it.
        #[test]
        fn a_part_waits_for_exactly_its_earlier_conflicts(
            ops in proptest::collection::vec((any::<bool>(), 0u64..3, 0u8..32, 1u8..8, any::<u16>()), 1..120)
        ) {
            let mut parts = Slab::new(200);
            let mut table = OrderTable::new();
            let mut live: Vec<u32> = Vec::new();
            let mut released = VecDeque::new();
            for (write, object, block, blocks, pick) in ops {
                let kind = if write { IoKind::Write } else { IoKind::Read };
                let index = parts.insert(part(kind, object, block, blocks.min(32 - block))).unwrap();
                table.insert(&mut parts, index);
                live.push(index);
                if pick % 3 == 0 {
                    let free: Vec<u32> =
                        live.iter().copied().filter(|i| parts.get(*i).unwrap().blockers == 0).collect();
                    prop_assert!(!free.is_empty(), "the oldest never waits");
                    let done = free[usize::from(pick / 3) % free.len()];
                    released.clear();
                    table.remove(&mut parts, done, &mut released);
                    live.retain(|i| *i != done);
                    for i in &released {
                        prop_assert_eq!(parts.get(*i).unwrap().blockers, 0);
                    }
                }
                for (place, i) in live.iter().enumerate() {
                    let this = parts.get(*i).unwrap();
                    let due = live[..place].iter().filter(|e| this.conflicts(parts.get(**e).unwrap())).count();
                    prop_assert_eq!(this.blockers as usize, due);
                }
            }
        }
    }
}
