//! Which blocks of an object have changed since a copy elsewhere was left behind.
//!
//! While a copy of a group is away, or is being made equal, account is kept of every object that changes: what it was
//! before (`digest_of`), and the blocks changed since. A copy that still has the object as it was then needs those
//! blocks and no others. An object that is replaced or deleted is forgotten: whatever is noted is right, and what is
//! not noted is recovered whole.
//!
//! Nothing is noted while all copies are there, so it costs nothing then. *Limits:* notes are in memory, at 17 bytes each, for
//! about one in eight of a slice's objects (`NoteBudget`). Whole, without the blocks never written, come: objects beyond that, those
//! changed before their primary restarted, those in flight when the copy was lost, and those of which something was discarded.
//!
//! # Invariants
//!
//! - A note has all blocks changed since its state. So a full budget refuses new notes, and never an update.
//! - Notes are found by slot. A purge forgets them, before the slot can go to another object.

use std::collections::BTreeMap;

use wire::ObjectId;

use super::groups::digest_of;
use crate::types::Presence;

/// What the notes of any slice may take, for all its groups together: 300,000 notes.
const BUDGET_BYTES_MIN: usize = 5 << 20;
/// What those of the largest may take: 2.9 million notes.
const BUDGET_BYTES_MAX: usize = 48 << 20;
/// In between they get this many bytes for `BUDGET_SLOTS` slots, which is a note and its share of a leaf: 45 MiB on a core with 21
/// million objects.
const BUDGET_BYTES_PER_SLOTS: usize = 18;
const BUDGET_SLOTS: usize = 8;
/// Beyond the minimum they take at most this part of the slice's memory.
const MEMORY_DIVISOR: usize = 4;

/// Notes in a leaf at most: an insertion moves less than 4 KiB, and a million notes are freed in some 5,000 pieces.
const LEAF_NOTES_MAX: usize = 256;
/// A leaf grows by this many notes at a time. Doubling would leave a third of the memory unused.
const LEAF_GROWTH: usize = 16;
/// What a leaf takes beside its notes: its share of the map, and the allocator's header.
const LEAF_OVERHEAD_BYTES: usize = 64;

/// What a mutation changes of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Touched {
    /// These blocks.
    Blocks(u32),
    /// Nothing of what it was is left.
    Everything,
}

/// The memory of the notes of all groups of a slice.
pub(crate) struct NoteBudget {
    used_bytes: usize,
    limit_bytes: usize,
}

impl NoteBudget {
    pub(crate) fn new() -> Self {
        Self { used_bytes: 0, limit_bytes: BUDGET_BYTES_MIN }
    }

    /// Sets the limit for a slice with this many slots and this much memory. Notes beyond a lower limit stay.
    pub(crate) fn resize(&mut self, slots: u32, memory_bytes: usize) {
        let wanted = slots as usize / BUDGET_SLOTS * BUDGET_BYTES_PER_SLOTS;
        self.limit_bytes =
            wanted.min(memory_bytes / MEMORY_DIVISOR).clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX);
    }

    /// Counts again, after groups have been dropped with their notes. These are the ones left.
    pub(crate) fn recount<'a>(&mut self, all: impl Iterator<Item = &'a Notes>) {
        self.used_bytes = all.map(Notes::bytes).sum();
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes
    }
}

/// An earlier state of the object in a slot, and the blocks changed since.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Note {
    slot: u32,
    blocks: u32,
    state: u64,
}

/// Notes in the order of their slots. A hash table would take up to twice the memory, and move all notes when it grows.
#[derive(Debug)]
struct NoteTable {
    /// Sorted runs of notes, each under the lowest slot that it may have. None is empty.
    leaves: BTreeMap<u32, Vec<Note>>,
    bytes: usize,
}

fn leaf_bytes(capacity: usize) -> usize {
    capacity * size_of::<Note>() + LEAF_OVERHEAD_BYTES
}

fn position(leaf: &[Note], slot: u32) -> Result<usize, usize> {
    leaf.binary_search_by_key(&slot, |note| note.slot)
}

impl NoteTable {
    const fn new() -> Self {
        Self { leaves: BTreeMap::new(), bytes: 0 }
    }

    fn get(&self, slot: u32) -> Option<&Note> {
        let (_, leaf) = self.leaves.range(..=slot).next_back()?;
        leaf.get(position(leaf, slot).ok()?)
    }

    fn get_mut(&mut self, slot: u32) -> Option<&mut Note> {
        let (_, leaf) = self.leaves.range_mut(..=slot).next_back()?;
        let at = position(leaf, slot).ok()?;
        leaf.get_mut(at)
    }

    /// Adds the note of a slot that has none.
    fn insert(&mut self, note: Note) {
        let Some((_, leaf)) = self.leaves.range_mut(..=note.slot).next_back() else {
            return self.add_leaf(0, vec![note]);
        };

        self.bytes -= leaf_bytes(leaf.capacity());
        if leaf.len() == leaf.capacity() {
            leaf.reserve_exact(LEAF_GROWTH);
        }
        let at = leaf.partition_point(|other| other.slot < note.slot);
        leaf.insert(at, note);

        let mut upper_half = Vec::new();
        if leaf.len() >= LEAF_NOTES_MAX {
            upper_half = leaf.split_off(LEAF_NOTES_MAX / 2);
            leaf.shrink_to_fit();
        }
        self.bytes += leaf_bytes(leaf.capacity());

        if let Some(lowest) = upper_half.first() {
            self.add_leaf(lowest.slot, upper_half);
        }
    }

    fn add_leaf(&mut self, lowest_slot: u32, leaf: Vec<Note>) {
        self.bytes += leaf_bytes(leaf.capacity());
        self.leaves.insert(lowest_slot, leaf);
    }

    fn remove(&mut self, slot: u32) {
        let Some((&lowest_slot, leaf)) = self.leaves.range_mut(..=slot).next_back() else { return };
        let Ok(at) = position(leaf, slot) else { return };

        self.bytes -= leaf_bytes(leaf.capacity());
        leaf.remove(at);
        if leaf.is_empty() {
            self.leaves.remove(&lowest_slot);
            return;
        }

        if leaf.capacity() - leaf.len() > LEAF_GROWTH {
            leaf.shrink_to_fit();
        }
        self.bytes += leaf_bytes(leaf.capacity());
    }
}

/// The notes of one group. A copy that came back, was made equal in part and went away again may be at either of two states.
#[derive(Debug)]
pub(crate) struct Notes {
    wanted: bool,
    /// The state before an object's first change.
    first: NoteTable,
    /// The last state before a new epoch, only of objects that were in `first` by then.
    last: NoteTable,
}

impl Notes {
    pub(crate) const fn new() -> Self {
        Self { wanted: false, first: NoteTable::new(), last: NoteTable::new() }
    }

    /// Begins to take notes, or continues with that.
    pub(crate) fn start(&mut self) {
        self.wanted = true;
    }

    /// Forgets all notes, and takes no more.
    pub(crate) fn stop(&mut self, budget: &mut NoteBudget) {
        budget.used_bytes -= self.bytes();
        *self = Self::new();
    }

    /// The object in `slot` has changed.
    #[inline]
    pub(crate) fn note(
        &mut self,
        budget: &mut NoteBudget,
        slot: u32,
        object: ObjectId,
        before: Presence,
        after: Presence,
        touched: Touched,
    ) {
        if !self.wanted {
            return;
        }

        let has_room = budget.used_bytes < budget.limit_bytes;
        budget.used_bytes -= self.bytes();
        if let (Touched::Blocks(blocks), Some(was), Some(is)) = (touched, before.version(), after.version()) {
            let note = Note { slot, blocks, state: digest_of(object, before) };
            self.add_change(note, was.epoch != is.epoch, has_room);
        } else {
            // A copy without the object needs all of it.
            self.first.remove(slot);
            self.last.remove(slot);
        }
        budget.used_bytes += self.bytes();
    }

    /// `change` has the state before a change, and the blocks of that change alone.
    fn add_change(&mut self, change: Note, begins_epoch: bool, has_room: bool) {
        let Some(first) = self.first.get_mut(change.slot) else {
            if has_room {
                self.first.insert(change);
            }
            return;
        };
        first.blocks |= change.blocks;

        match self.last.get_mut(change.slot) {
            Some(last) if begins_epoch => *last = change,
            Some(last) => last.blocks |= change.blocks,
            None if begins_epoch && has_room => self.last.insert(change),
            None => {}
        }
    }

    /// The blocks changed since the object in `slot` was in this state, if that is known.
    pub(crate) fn since(&self, slot: u32, state: u64) -> Option<u32> {
        let mut notes = [&self.last, &self.first].into_iter().filter_map(|table| table.get(slot));
        notes.find(|note| note.state == state).map(|note| note.blocks)
    }

    fn bytes(&self) -> usize {
        self.first.bytes + self.last.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::mix;
    use wire::{Epoch, ImageId, PoolId, Version};

    const GIB: usize = 1 << 30;

    fn object(slot: u32) -> ObjectId {
        ObjectId { pool: PoolId(1), image: ImageId(1), index: slot.into() }
    }

    fn live(epoch: u64, counter: u64) -> Presence {
        Presence::Live(Version { epoch: Epoch(epoch), counter })
    }

    /// One group of a slice whose objects are all at `live(1, 1)`.
    struct Noting {
        notes: Notes,
        budget: NoteBudget,
    }

    impl Noting {
        fn new(slots: u32) -> Self {
            let mut noting = Self { notes: Notes::new(), budget: NoteBudget::new() };
            noting.budget.resize(slots, GIB);
            noting.notes.start();
            noting
        }

        fn write(&mut self, slot: u32, before: Presence, after: Presence, blocks: u32) {
            self.notes.note(&mut self.budget, slot, object(slot), before, after, Touched::Blocks(blocks));
        }

        fn since(&self, slot: u32, state: Presence) -> Option<u32> {
            self.notes.since(slot, digest_of(object(slot), state))
        }
    }

    #[test]
    fn a_table_holds_what_a_map_would_hold() {
        let mut table = NoteTable::new();
        let mut model = BTreeMap::new();
        for step in 0..60_000u64 {
            let slot = (mix(step) % 3_000) as u32;
            assert_eq!(table.get(slot), model.get(&slot));

            // Stretches that fill the table, and stretches that nearly empty it.
            if step / 15_000 % 2 == 1 || step % 7 == 0 {
                table.remove(slot);
                model.remove(&slot);
            } else if table.get_mut(slot).is_none() {
                let note = Note { slot, blocks: 1, state: step };
                table.insert(note);
                model.insert(slot, note);
            }
        }

        assert!(table.leaves.values().flatten().eq(model.values()));
        model.keys().for_each(|slot| table.remove(*slot));
        assert_eq!((table.leaves.len(), table.bytes), (0, 0));
    }

    #[test]
    fn a_million_random_writes_to_ten_million_objects_are_all_noted() {
        const OBJECTS: u32 = 10_000_000;
        const WRITES: u32 = 1_000_000;
        // The factor has no divisor in common with the number of objects, so no slot comes twice.
        let slots = (0..u64::from(WRITES)).map(|nth| (nth * 6_180_339 % u64::from(OBJECTS)) as u32);
        let mut noting = Noting::new(OBJECTS);
        slots.clone().for_each(|slot| noting.write(slot, live(1, 1), live(2, 2), 1 << (slot % 32)));

        assert_eq!(noting.notes.first.leaves.values().map(Vec::len).sum::<usize>(), WRITES as usize);
        assert!(slots.step_by(101).all(|slot| noting.since(slot, live(1, 1)) == Some(1 << (slot % 32))));
        let each = noting.budget.used_bytes() as f64 / f64::from(WRITES);
        println!("{each:.1} bytes a note, in {} leaves", noting.notes.first.leaves.len());
        assert!(each <= 17.5, "{each:.1} bytes");

        noting.notes.stop(&mut noting.budget);
        assert_eq!(noting.budget.used_bytes(), 0);
    }

    #[test]
    fn a_second_state_is_kept_only_for_an_object_that_changes_in_two_epochs() {
        let mut noting = Noting::new(1);
        noting.write(0, live(1, 1), live(2, 2), 1);
        noting.write(0, live(2, 2), live(2, 3), 2);
        assert_eq!(noting.notes.last.bytes, 0);

        noting.write(0, live(2, 3), live(3, 4), 4);
        noting.write(0, live(3, 4), live(3, 5), 8);
        assert_eq!([noting.since(0, live(1, 1)), noting.since(0, live(2, 3))], [Some(15), Some(12)]);

        noting.write(0, live(3, 5), live(4, 6), 16);
        assert_eq!([noting.since(0, live(2, 3)), noting.since(0, live(3, 5))], [None, Some(16)]);
    }

    #[test]
    fn a_full_budget_refuses_new_notes_and_keeps_the_others_right() {
        let mut noting = Noting::new(1);
        noting.budget.limit_bytes = 10_000;
        (0..1_000).for_each(|slot| noting.write(slot, live(1, 1), live(2, 2), 1));
        assert!(noting.budget.used_bytes() < 10_500);
        assert_eq!(noting.since(999, live(1, 1)), None);

        noting.write(0, live(2, 2), live(3, 3), 2);
        assert_eq!([noting.since(0, live(1, 1)), noting.since(0, live(2, 2))], [Some(3), None]);

        // A note that begins later does not speak for the state before the change that found no room.
        noting.budget.limit_bytes = 20_000;
        noting.write(999, live(2, 2), live(2, 3), 2);
        assert_eq!([noting.since(999, live(1, 1)), noting.since(999, live(2, 2))], [None, Some(2)]);
    }

    #[test]
    fn the_budget_follows_the_objects_and_the_memory_of_a_slice() {
        let limit_mib = |slots, memory_bytes| {
            let mut budget = NoteBudget::new();
            budget.resize(slots, memory_bytes);
            budget.limit_bytes >> 20
        };

        assert_eq!([limit_mib(0, GIB), limit_mib(21_000_000, GIB), limit_mib(u32::MAX, GIB)], [5, 45, 48]);
        assert_eq!([limit_mib(21_000_000, 0), limit_mib(21_000_000, 100 << 20)], [5, 25]);
    }
}
