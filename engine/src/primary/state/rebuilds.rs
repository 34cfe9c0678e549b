//! The coded objects of a PG that wait to be rebuilt, or for the local store.
//!
//! # Invariants
//!
//! - At most `REWRITES_MAX` objects are queued. Each stays until its rewrite has read all that can be read.
//! - `storing` is in the order of submission, in which the store also completes.

use crate::slab::Key;
use std::collections::{BTreeMap, VecDeque};
use wire::ObjectId;

/// The most objects of one PG that wait for a rewrite. Further ones are found again by the next read or scrub.
const REWRITES_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct Rebuilds {
    /// Objects with a bad shard, each with the mask of positions that a scrub has found wrong.
    rewrites: BTreeMap<ObjectId, u32>,
    /// The fetches whose winners the local store is writing.
    storing: VecDeque<Key>,
}

impl Rebuilds {
    pub(crate) fn queue_rewrite(&mut self, object: ObjectId, wrong_positions: u32) {
        if self.rewrites.len() < REWRITES_MAX || self.rewrites.contains_key(&object) {
            *self.rewrites.entry(object).or_default() |= wrong_positions;
        }
    }

    pub(crate) fn has_rewrites(&self) -> bool {
        !self.rewrites.is_empty()
    }

    pub(crate) fn rewrites(&self) -> impl Iterator<Item = ObjectId> {
        self.rewrites.keys().copied()
    }

    pub(crate) fn wrong_positions(&self, object: ObjectId) -> u32 {
        self.rewrites.get(&object).copied().unwrap_or(0)
    }

    /// Returns whether the object was queued.
    pub(crate) fn remove_rewrite(&mut self, object: ObjectId) -> bool {
        self.rewrites.remove(&object).is_some()
    }

    pub(crate) fn push_storing(&mut self, fetch: Key) {
        self.storing.push_back(fetch);
    }

    /// The fetch that a completion belongs to, or `None` if it is for an earlier primary of the PG.
    pub(crate) fn pop_stored(&mut self) -> Option<Key> {
        self.storing.pop_front()
    }
}
