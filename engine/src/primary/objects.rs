//! The entries of objects that have operations or a lock. Only this module uses their index, which leads to the first entry of
//! each stack.

use super::{PgContext, Primary};
use crate::op::{ObjectEntry, ObjectLock, OpQueue};
use crate::slab::{Key, Slab};
use reactor::invariant::OrBug;
use wire::{Layer, ObjectId};

/// The entries of a stack from `next` on, with their keys.
#[inline]
fn siblings(table: &Slab<ObjectEntry>, mut next: Key) -> impl Iterator<Item = (Key, &ObjectEntry)> {
    std::iter::from_fn(move || {
        let key = next;
        let entry = table.get(key)?;
        next = entry.sibling;
        Some((key, entry))
    })
}

impl PgContext<'_> {
    /// The entries of all layers of an object.
    pub(super) fn entries_in_stack(&self, object: ObjectId) -> impl Iterator<Item = &ObjectEntry> {
        let first = self.shared.entry_index.get(&object.in_layer(Layer::BASE));
        siblings(&self.shared.entries, first.copied().unwrap_or(Key::NONE)).map(|(_, entry)| entry)
    }

    pub(super) fn set_lock(&mut self, entry_key: Key, lock: ObjectLock) {
        if let Some(entry) = self.shared.entries.get_mut(entry_key).or_bug() {
            entry.lock = lock;
        }
    }

    pub(super) fn unlock(&mut self, entry_key: Key) {
        if let Some(entry) = self.shared.entries.get_mut(entry_key) {
            entry.lock = ObjectLock::Free;
        }
    }

    /// An entry's lock. One that has been dropped since is free.
    #[inline]
    pub(super) fn lock_of(&self, entry_key: Key) -> ObjectLock {
        self.shared.entries.get(entry_key).map_or(ObjectLock::Free, |entry| entry.lock)
    }
}

impl Primary {
    #[inline]
    fn find_entry<'a>(&self, cx: &'a PgContext, object: ObjectId) -> Option<(Key, &'a ObjectEntry)> {
        let first = *cx.shared.entry_index.get(&object.in_layer(Layer::BASE))?;
        siblings(&cx.shared.entries, first)
            .find(|(_, entry)| entry.id.image == object.image && entry.pg == self.key)
    }

    #[inline]
    pub(super) fn entry<'a>(&self, cx: &'a PgContext, object: ObjectId) -> Option<&'a ObjectEntry> {
        self.find_entry(cx, object).map(|(_, entry)| entry)
    }

    pub(super) fn entry_key(&self, cx: &PgContext, object: ObjectId) -> Option<Key> {
        self.find_entry(cx, object).map(|(key, _)| key)
    }

    /// Whether an object has no entry, and no copy differs. The holder of its winner may have left, and is then no member that lacks it.
    #[inline]
    pub(super) fn is_at_rest(&self, cx: &PgContext, object: ObjectId) -> bool {
        self.entry(cx, object).is_none()
            && self.members.lacking(object).is_empty()
            && !self.divergences.awaits(object)
    }

    /// Finds or makes an object's entry. The caller ends with `drop_if_idle`.
    ///
    /// Returns `None` if the object is not this primary's to work on: its store is gone, or another PG has the entry during a split.
    pub(super) fn ensure_entry(&mut self, cx: &mut PgContext, object: ObjectId) -> Option<Key> {
        let store = cx.shared.slices.get(self.at)?.store.as_deref()?;
        let first = cx.shared.entry_index.entry(object.in_layer(Layer::BASE)).or_insert(Key::NONE);
        if let Some((key, entry)) =
            siblings(&cx.shared.entries, *first).find(|(_, entry)| entry.id.image == object.image)
        {
            return (entry.pg == self.key).then_some(key);
        }

        let entry = ObjectEntry {
            id: object,
            sibling: *first,
            pg: self.key,
            inflight: OpQueue::default(),
            inflight_mask: 0,
            waiting: OpQueue::default(),
            lock: ObjectLock::Free,
            presence: store.lookup(object),
        };
        *first = self.entries.insert(&mut cx.shared.entries, entry);
        Some(*first)
    }

    /// Drops an entry that is idle, unless a nested call has done so.
    pub(super) fn drop_if_idle(&mut self, cx: &mut PgContext, key: Key) {
        if cx.shared.entries.get(key).is_some_and(ObjectEntry::is_idle) {
            self.drop_entry(cx, key);
        }
    }

    pub(super) fn drop_all_entries(&mut self, cx: &mut PgContext) {
        for key in self.entries.keys(&cx.shared.entries) {
            self.drop_entry(cx, key);
        }
    }

    #[inline]
    fn drop_entry(&mut self, cx: &mut PgContext, key: Key) {
        let Some(&ObjectEntry { id, sibling, .. }) = cx.shared.entries.get(key).or_bug() else { return };
        let stack = id.in_layer(Layer::BASE);

        // Most stacks have one entry, so removing first saves a second lookup.
        let first = cx.shared.entry_index.remove(&stack).filter(|first| *first != key).unwrap_or(sibling);
        if !first.is_none() {
            cx.shared.entry_index.insert(stack, first);

            let previous = siblings(&cx.shared.entries, first).find(|(_, entry)| entry.sibling == key);
            if let Some((previous, _)) = previous
                && let Some(previous) = cx.shared.entries.get_mut(previous)
            {
                previous.sibling = sibling;
            }
        }

        self.entries.discard(&mut cx.shared.entries, key);
    }

    /// Updates a locked object's entry, after the local store has taken a state that no operation brought.
    pub(super) fn reload_presence(&self, cx: &mut PgContext, object: ObjectId) {
        if let Some(presence) = cx.store_ref().map(|store| store.lookup(object))
            && let Some(key) = self.entry_key(cx, object).or_bug()
            && let Some(entry) = cx.shared.entries.get_mut(key)
        {
            entry.presence = presence;
        }
    }
}
