//! A primary's own objects, while members' lists are compared with them.
//!
//! They are kept in parts that are sorted and swept one at a time, so that no step is long however many objects a PG has.

use crate::hash::WordHasher;
use crate::member_set::MemberSet;
use reactor::invariant::{OrBug, holds};
use std::hash::{BuildHasher, BuildHasherDefault};
use wire::ObjectId;

/// The average number of objects in a part. Comparing them takes some 0.2 ms.
const PART_OBJECTS: u64 = 1024;
/// Neighbouring objects of an image that share a part, so that they are also inserted into `missing` side by side.
const NEIGHBOURS: u64 = 256;

#[derive(Clone, Copy)]
struct OwnObject {
    object: ObjectId,
    /// The members whose lists have named it.
    seen_on: MemberSet,
}

#[derive(Default)]
pub(crate) struct OwnList {
    /// By hash. Their number is a power of two.
    parts: Vec<Vec<OwnObject>>,
    sorted_parts: usize,
}

impl OwnList {
    /// An empty list for about this many objects.
    pub(crate) fn for_objects(objects: u64) -> Self {
        let parts = (objects / PART_OBJECTS + 1).next_power_of_two() as usize;
        Self { parts: vec![Vec::new(); parts], sorted_parts: 0 }
    }

    fn part_of(&mut self, object: ObjectId) -> Option<&mut Vec<OwnObject>> {
        let hash =
            BuildHasherDefault::<WordHasher>::default().hash_one((object.image, object.index / NEIGHBOURS));
        let index = hash as usize & self.parts.len().wrapping_sub(1);
        self.parts.get_mut(index)
    }

    pub(crate) fn push(&mut self, object: ObjectId) {
        holds(self.sorted_parts == 0);
        if let Some(part) = self.part_of(object).or_bug() {
            part.push(OwnObject { object, seen_on: MemberSet::EMPTY });
        }
    }

    /// Sorts one more part. Returns false if none was left.
    pub(crate) fn sort_next(&mut self) -> bool {
        let Some(part) = self.parts.get_mut(self.sorted_parts) else { return false };
        part.sort_unstable_by_key(|own| own.object);
        self.sorted_parts += 1;
        true
    }

    /// Records that a member has listed an object, which the primary need not have.
    pub(crate) fn mark_seen(&mut self, object: ObjectId, member: usize) {
        if let Some(part) = self.part_of(object)
            && let Ok(index) = part.binary_search_by_key(&object, |own| own.object)
        {
            part[index].seen_on.insert(member);
        }
    }

    /// The objects of one part that a member has not listed, or `None` after the last part.
    pub(crate) fn unseen(&self, part: usize, member: usize) -> Option<Vec<ObjectId>> {
        let part = self.parts.get(part)?;
        Some(part.iter().filter(|own| !own.seen_on.contains(member)).map(|own| own.object).collect())
    }
}
