//! Which objects a slice has: the `index`, and the `groups` and `stacks` that follow from it.
//!
//! # Invariants
//!
//! - All three show the newest state of each object, mutations not yet durable included. Of a shard that is the tentative state.
//! - The index changes only through the methods here. In an open store, a mutation updates stacks and groups before it returns.

pub(crate) mod bands;
pub(crate) mod groups;
pub(crate) mod index;
mod listing;
mod row_order;
pub(crate) mod since;
pub(crate) mod stacks;
mod tags;

use std::cell::Cell;

use reactor::Planted;
use wire::{Layer, ObjectId, Version};

use crate::page::SlotState;
use crate::planted::Bug;
use crate::shard_state::ShardState;
use crate::slice::tentative::Stability;
use crate::types::Presence;
use bands::MirroredImages;
use groups::Groups;
use index::{Index, SlotList};
use since::Touched;
use stacks::Stacks;

pub(crate) struct Objects {
    index: Index,
    groups: Groups,
    stacks: Stacks,
    /// The images whose objects have `bands`, if there are any.
    mirrored: Option<MirroredImages>,
    /// Listings count in it, although they change nothing else.
    visited_slots: Cell<u64>,
}

impl Objects {
    pub(crate) fn new(blocks: u64, history_changes: usize) -> Self {
        Self {
            index: Index::new(blocks),
            groups: Groups::new(history_changes),
            stacks: Stacks::default(),
            mirrored: None,
            visited_slots: Cell::new(0),
        }
    }

    #[inline]
    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    #[inline]
    pub(crate) fn stacks(&self) -> &Stacks {
        &self.stacks
    }

    #[inline]
    pub(crate) fn has_bands(&self) -> bool {
        self.mirrored.is_some()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.index.bytes() + self.groups.bytes() + self.stacks.bytes()
    }

    pub(crate) fn visited_slots(&self) -> u64 {
        self.visited_slots.get()
    }

    #[inline]
    fn visit(&self, slots: u64) {
        self.visited_slots.set(self.visited_slots.get() + slots);
    }

    /// Fits the budget for notes of changes (`since`) to the index, and to the slice's memory.
    pub(crate) fn resize_notes(&mut self, memory_bytes: usize) {
        self.groups.note_budget.resize(self.index.slots(), memory_bytes);
    }
}

/// Mutations.
impl Objects {
    /// Gives a new object a slot. `None` when there can be no more.
    pub(crate) fn add(&mut self, object: ObjectId, planted: Planted<Bug>) -> Option<u32> {
        let slot = self.index.insert(object)?;
        if object.layer() == Layer::BASE || !planted.has(Bug::RowLeftOutOfOrder) {
            self.groups.row_changed(&self.index, slot);
        }
        Some(slot)
    }

    /// Takes a purged object out of the index. Its slot waits in `purged` for `release_slots`.
    pub(crate) fn remove(&mut self, slot: u32, purged: &mut SlotList) {
        self.index.remove(slot, purged);
        self.groups.row_changed(&self.index, slot);
    }

    /// Frees up to `max` slots whose purge a checkpoint has stored. Returns whether none is left.
    pub(crate) fn release_slots(&mut self, purged: &mut SlotList, max: usize) -> bool {
        self.index.release(purged, max)
    }

    /// Puts the state of a replicated object into the index. `restack` and `count_replica` have to follow.
    #[inline]
    pub(crate) fn index_replica(&mut self, slot: u32, state: SlotState, version: Version, mask: u32) {
        self.index.set(slot, state, version, mask);
    }

    /// Updates the digests and counts of the object's group. `masks` are its blocks of data before and after the change.
    #[inline(always)]
    pub(crate) fn count_replica(
        &mut self,
        slot: u32,
        object: ObjectId,
        before: Presence,
        masks: [u32; 2],
        touched: Touched,
    ) {
        let presences = [before, self.index.presence(slot)];
        self.groups.changed(&self.index, slot, object, presences, masks, touched);
    }

    /// Puts the newer state of a coded object into the index and the stacks.
    pub(crate) fn index_shard(
        &mut self,
        slot: u32,
        object: ObjectId,
        state: ShardState,
        stability: Stability,
    ) {
        self.index.set_held(slot, state, stability);
        if object.layer() != Layer::BASE {
            self.put_in_stack(object, slot, state.stripe.marks.unwrap_or_default().whiteouts);
        }
    }

    /// As `count_replica`, for a coded object.
    pub(crate) fn count_shard(
        &mut self,
        slot: u32,
        object: ObjectId,
        old: ShardState,
        new: ShardState,
        touched: Touched,
    ) {
        let presences = [old.presence(), new.presence()];
        self.groups.changed(&self.index, slot, object, presences, [old.data(), new.data()], touched);
        if old.shard != new.shard {
            self.groups.shard_changed(&self.index, slot, object, [old.shard, new.shard]);
        }
    }

    /// A record says that the tentative state of a shard is stable.
    #[inline]
    pub(crate) fn mark_stable(&mut self, slot: u32) {
        self.index.set_stable(slot);
    }
}

/// Opening. The groups are counted afterwards, by a pass over the index.
impl Objects {
    pub(crate) fn grow(&mut self, slots: u32) {
        self.index.grow(slots);
    }

    /// Enters an object at the slot that a page or a record names. `None` if it cannot be there.
    pub(crate) fn place(&mut self, slot: u32, object: ObjectId) -> Option<()> {
        self.index.place(slot, object)
    }

    pub(crate) fn add_free_slot(&mut self, slot: u32) {
        self.index.add_free(slot);
    }

    /// Adds a change from the log to the history.
    pub(crate) fn note_replayed(&mut self, slot: u32) {
        self.groups.replayed(slot);
    }

    /// Sets the stable state of a shard, as far as the log knows it.
    pub(crate) fn replay_stable(&mut self, slot: u32, state: ShardState) {
        self.index.set_held(slot, state, Stability::Stable);
    }

    pub(crate) fn replay_purge(&mut self, slot: u32, purged: &mut SlotList) {
        self.index.remove(slot, purged);
    }
}
