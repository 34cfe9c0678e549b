//! A primary's own objects while members are compared with them, in parts: each is put in order, looked through and
//! freed by itself, so that no step is long however many objects a PG has.

use super::StateHash;
use crate::hash::WordHasher;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault};
use wire::ObjectId;

/// Objects in a part, on average: comparing it takes some 0.2 ms.
const PART_OBJECTS: u64 = 1024;
/// Neighbours of an image that are in one part: what is found missing is then noted side by side, too.
const NEIGHBOURS: u64 = 256;
/// Entries of a map that are freed in one step: some 0.2 ms.
const FREED_PER_STEP: usize = 4096;

/// An object of the primary.
#[derive(Clone, Copy)]
struct Own {
    object: ObjectId,
    /// Bit i: member i has it, too.
    seen: u32,
}

/// The objects, by the hash of where they are.
#[derive(Default)]
pub(crate) struct OwnList {
    /// A power of two of them.
    parts: Vec<Vec<Own>>,
    /// This many of them are in order.
    sorted: usize,
}

impl OwnList {
    /// For about this many objects.
    pub(crate) fn for_objects(objects: u64) -> Self {
        let parts = (objects / PART_OBJECTS + 1).next_power_of_two() as usize;
        Self { parts: vec![Vec::new(); parts], sorted: 0 }
    }

    fn part_of(&self, object: ObjectId) -> usize {
        let place = (object.image, object.index / NEIGHBOURS);
        BuildHasherDefault::<WordHasher>::default().hash_one(place) as usize
            & self.parts.len().wrapping_sub(1)
    }

    pub(crate) fn push(&mut self, object: ObjectId) {
        let part = self.part_of(object);
        if let Some(part) = self.parts.get_mut(part) {
            part.push(Own { object, seen: 0 });
        }
    }

    /// Puts the next part in order; false when all are.
    pub(crate) fn sort_next(&mut self) -> bool {
        let Some(part) = self.parts.get_mut(self.sorted) else { return false };
        part.sort_unstable_by_key(|own| own.object);
        self.sorted += 1;
        true
    }

    /// A member has this object.
    pub(crate) fn see(&mut self, object: ObjectId, member: usize) {
        let part = self.part_of(object);
        if let Some(part) = self.parts.get_mut(part)
            && let Ok(at) = part.binary_search_by_key(&object, |own| own.object)
            && let Some(own) = part.get_mut(at)
        {
            own.seen |= 1 << member;
        }
    }

    /// The objects of one part that a member has not; `None` behind the last part.
    pub(crate) fn unseen(&self, part: usize, member: usize) -> Option<impl Iterator<Item = ObjectId>> {
        let part = self.parts.get(part)?;
        Some(part.iter().filter(move |own| own.seen >> member & 1 == 0).map(|own| own.object))
    }
}

/// Maps of which nobody needs anything any more. Freeing a million entries takes 30 ms: they go in steps.
#[derive(Default)]
pub(crate) struct Discarded(Vec<BTreeMap<ObjectId, StateHash>>);

impl Discarded {
    pub(crate) fn add(&mut self, map: BTreeMap<ObjectId, StateHash>) {
        if map.len() > FREED_PER_STEP {
            self.0.push(map);
        }
    }

    /// Frees a part; true when there is more.
    pub(crate) fn free_some(&mut self) -> bool {
        if let Some(map) = self.0.last_mut() {
            for _ in 0..FREED_PER_STEP {
                if map.pop_first().is_none() {
                    self.0.pop();
                    break;
                }
            }
        }
        !self.0.is_empty()
    }
}
