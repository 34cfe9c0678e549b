//! A table whose slots are reused, with keys that notice reuse.
//!
//! A key is 56 bits: slot number and the slot's turn. The top byte of a ticket or request number stays
//! free for whoever hands keys out, so that one 64-bit number says whose it is.
//!
//! # Invariants
//!
//! - A slot is either free or has a value. Each removal advances its turn, so the old key no longer resolves.
//! - An entry is in the list of at most one owner, and only that owner removes it.

use reactor::invariant::holds;
use reactor::prefetch_all;
use std::marker::PhantomData;

/// A slot and its turn. `Key::NONE` never names a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Key(u64);

/// Bits of a key.
pub(crate) const KEY_BITS: u32 = 56;
const SLOT_BITS: u32 = u32::BITS;
const TURN_MASK: u32 = (1 << (KEY_BITS - SLOT_BITS)) - 1;

impl Default for Key {
    fn default() -> Self {
        Self::NONE
    }
}

impl Key {
    pub(crate) const NONE: Key = Key((1 << KEY_BITS) - 1);

    fn new(slot: u32, turn: u32) -> Self {
        Self(u64::from(turn) << SLOT_BITS | u64::from(slot))
    }

    fn slot(self) -> usize {
        self.0 as u32 as usize
    }

    fn turn(self) -> u32 {
        (self.0 >> SLOT_BITS) as u32 & TURN_MASK
    }

    /// This key with a class in the top byte.
    pub(crate) fn tagged(self, class: u8) -> u64 {
        u64::from(class) << KEY_BITS | self.0
    }

    /// The class and the key of a tagged number.
    pub(crate) fn untag(number: u64) -> (u8, Key) {
        ((number >> KEY_BITS) as u8, Key(number & Self::NONE.0))
    }

    pub(crate) fn is_none(self) -> bool {
        self == Self::NONE
    }
}

/// The end of an owner's list.
const NO_SLOT: u32 = u32::MAX;

struct Slot<T> {
    turn: u32,
    /// Neighbours in the list of its owner, if it has one.
    before: u32,
    after: u32,
    value: Option<T>,
}

/// The table. It grows to the bound its user keeps and never shrinks: no allocation in steady state.
pub(crate) struct Slab<T> {
    slots: Vec<Slot<T>>,
    free: Vec<u32>,
}

impl<T> Slab<T> {
    /// Room for `capacity` values without an allocation.
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { slots: Vec::with_capacity(capacity), free: Vec::with_capacity(capacity) }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(crate) fn insert(&mut self, value: T) -> Key {
        if let Some(at) = self.free.pop()
            && let Some(slot) = self.slots.get_mut(at as usize)
        {
            slot.value = Some(value);
            return Key::new(at, slot.turn);
        }

        let at = self.slots.len() as u32;
        self.slots.push(Slot { turn: 0, before: NO_SLOT, after: NO_SLOT, value: Some(value) });
        Key::new(at, 0)
    }

    /// Prefetches the slot that the `nth` insertion from now will take, if nothing is removed before.
    #[inline]
    pub(crate) fn prefetch(&self, nth: usize) {
        let Some(free) = self.free.len().checked_sub(nth + 1).and_then(|at| self.free.get(at)) else {
            return;
        };
        if let Some(slot) = self.slots.get(*free as usize) {
            prefetch_all(slot);
        }
    }

    #[inline]
    pub(crate) fn get(&self, key: Key) -> Option<&T> {
        let slot = self.slots.get(key.slot())?;
        if slot.turn == key.turn() { slot.value.as_ref() } else { None }
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, key: Key) -> Option<&mut T> {
        let slot = self.slots.get_mut(key.slot())?;
        if slot.turn == key.turn() { slot.value.as_mut() } else { None }
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<T> {
        let slot = self.slots.get_mut(key.slot())?;
        if slot.turn != key.turn() {
            return None;
        }
        let value = slot.value.take()?;
        slot.turn = (slot.turn + 1) & TURN_MASK;
        self.free.push(key.slot() as u32);
        Some(value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key, &T)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(at, slot)| Some((Key::new(at as u32, slot.turn), slot.value.as_ref()?)))
    }

    /// The keys of the wanted values, in the table's order: for work that changes the table on its way.
    pub(crate) fn select(&self, wanted: impl Fn(&T) -> bool) -> Vec<Key> {
        self.iter().filter(|(_, value)| wanted(value)).map(|(key, _)| key).collect()
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.select(|_| true)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (Key, &mut T)> {
        self.slots
            .iter_mut()
            .enumerate()
            .filter_map(|(at, slot)| Some((Key::new(at as u32, slot.turn), slot.value.as_mut()?)))
    }
}

/// One owner's entries in a table that many share: a list through the table's slots. While it exists, its
/// entries are removed through it and in no other way.
pub(crate) struct Owned<T> {
    first: u32,
    of: PhantomData<T>,
}

impl<T> Default for Owned<T> {
    fn default() -> Self {
        Self { first: NO_SLOT, of: PhantomData }
    }
}

impl<T> Owned<T> {
    #[inline]
    pub(crate) fn insert(&mut self, slab: &mut Slab<T>, value: T) -> Key {
        let key = slab.insert(value);
        self.adopt(slab, key);
        key
    }

    /// Takes over an entry that has no owner.
    #[inline]
    pub(crate) fn adopt<'a>(&mut self, slab: &'a mut Slab<T>, key: Key) -> Option<&'a mut T> {
        slab.get(key)?;
        let after = std::mem::replace(&mut self.first, key.slot() as u32);
        if let Some(slot) = slab.slots.get_mut(after as usize) {
            slot.before = self.first;
        }

        let slot = slab.slots.get_mut(key.slot())?;
        slot.before = NO_SLOT;
        slot.after = after;
        slot.value.as_mut()
    }

    /// Frees an entry's slot; the caller empties it.
    #[inline]
    fn vacate<'a>(&mut self, slab: &'a mut Slab<T>, key: Key) -> Option<&'a mut Option<T>> {
        let slot =
            slab.slots.get_mut(key.slot()).filter(|slot| slot.turn == key.turn() && slot.value.is_some())?;
        slot.turn = (slot.turn + 1) & TURN_MASK;

        let Slot { before, after, .. } = *slot;
        match slab.slots.get_mut(before as usize) {
            Some(slot) => slot.after = after,
            None => {
                holds(self.first as usize == key.slot());
                self.first = after;
            }
        }
        if let Some(slot) = slab.slots.get_mut(after as usize) {
            slot.before = before;
        }

        slab.free.push(key.slot() as u32);
        Some(&mut slab.slots.get_mut(key.slot())?.value)
    }

    pub(crate) fn remove(&mut self, slab: &mut Slab<T>, key: Key) -> Option<T> {
        self.vacate(slab, key)?.take()
    }

    /// Removes an entry without copying it out.
    #[inline]
    pub(crate) fn discard(&mut self, slab: &mut Slab<T>, key: Key) {
        if let Some(value) = self.vacate(slab, key) {
            *value = None;
        }
    }

    /// The keys of the wanted entries, in the table's order.
    pub(crate) fn select(&self, slab: &Slab<T>, wanted: impl Fn(&T) -> bool) -> Vec<Key> {
        let mut keys = Vec::new();
        let mut at = self.first;
        while let Some(slot) = slab.slots.get(at as usize) {
            if slot.value.as_ref().is_some_and(&wanted) {
                keys.push(Key::new(at, slot.turn));
            }
            at = slot.after;
        }
        keys.sort_unstable_by_key(|key| key.slot());
        keys
    }

    pub(crate) fn keys(&self, slab: &Slab<T>) -> Vec<Key> {
        self.select(slab, |_| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_slot_is_not_reached_by_its_old_key() {
        let mut slab = Slab::with_capacity(2);
        let first = slab.insert(1);
        assert_eq!(slab.remove(first), Some(1));
        let second = slab.insert(2);
        assert_eq!(slab.get(first), None);
        assert_eq!(slab.remove(first), None);
        assert_eq!(slab.get(second), Some(&2));
        assert_eq!(slab.len(), 1);
        assert!(slab.get(Key::NONE).is_none());
    }

    #[test]
    fn tags_survive() {
        let mut slab = Slab::with_capacity(1);
        let key = slab.insert(());
        slab.remove(key);
        let key = slab.insert(());
        assert_eq!(Key::untag(key.tagged(0xa5)), (0xa5, key));
    }

    #[test]
    fn owners_keep_their_own_entries_through_removals_and_reuse() {
        for removed in 0..3 {
            let mut slab = Slab::with_capacity(6);
            let (mut one, mut other) = (Owned::default(), Owned::default());
            let (mut ones, mut others): (Vec<Key>, Vec<Key>) =
                (0..3).map(|n| (one.insert(&mut slab, n), other.insert(&mut slab, n))).unzip();
            let gone = ones.remove(removed);
            assert_eq!(one.remove(&mut slab, gone), Some(removed));
            others.insert(removed, other.insert(&mut slab, 9));
            assert_eq!(one.remove(&mut slab, gone), None);
            assert_eq!(one.keys(&slab), ones);
            ones.iter().for_each(|key| one.discard(&mut slab, *key));
            assert_eq!((one.keys(&slab), other.keys(&slab), slab.len()), (Vec::new(), others, 4));
        }
    }
}
