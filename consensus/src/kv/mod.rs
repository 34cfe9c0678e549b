//! The keys: an ordered map with revisions. Only `machine` changes it.
//!
//! # Invariants
//!
//! - The revision never falls.
//! - Each key that is bound to a lease is in that lease's index, and the counts are the sums over the keys.

mod items;

pub use items::Items;

use reactor::invariant::{OrBug, holds};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::rc::Rc;
use wire::Revision;
use wire::control::{Change, KeyValue};

/// Bytes that a key costs in a snapshot besides its own and its value's.
pub const ITEM_OVERHEAD_BYTES: u64 = 24;

/// A key with its value. It is ephemeral if it is bound to a lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// It is shared with snapshots, and with the owner's copy of the keys.
    pub record: Rc<KeyValue>,
    /// When the key was created.
    pub create_revision: Revision,
}

impl Item {
    /// A key without a lease that was created at this revision.
    pub(crate) fn durable(key: String, value: String, at: Revision) -> Self {
        Self { record: Rc::new(KeyValue { key, value, mod_revision: at, lease: None }), create_revision: at }
    }
}

/// For a copy of the keys, which does not know when they were created.
impl From<Rc<KeyValue>> for Item {
    fn from(record: Rc<KeyValue>) -> Self {
        Self { create_revision: record.mod_revision, record }
    }
}

impl Deref for Item {
    type Target = KeyValue;

    fn deref(&self) -> &KeyValue {
        &self.record
    }
}

/// All keys of a replica as of `revision`. A clone is cheap, since it shares them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Kv {
    items: Items,
    by_lease: BTreeMap<u64, BTreeSet<String>>,
    revision: Revision,
    durable_keys: u64,
    durable_bytes: u64,
    ephemeral_bytes: u64,
}

/// What a key counts towards the bounds of the store.
pub fn item_bytes(key: &str, value: &str) -> u64 {
    key.len() as u64 + value.len() as u64 + ITEM_OVERHEAD_BYTES
}

impl Kv {
    /// One key.
    pub fn get(&self, key: &str) -> Option<&Item> {
        self.items.get(key)
    }

    /// All keys with a prefix, in key order.
    pub fn range<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a Item)> + 'a {
        let items = self.items.starting_at(prefix).take_while(move |item| item.key.starts_with(prefix));
        items.map(|item| (item.key.as_str(), item))
    }

    /// The keys without their sums.
    pub fn into_items(self) -> Items {
        self.items
    }

    /// All keys, in order.
    pub fn records(&self) -> impl Iterator<Item = &KeyValue> {
        self.items.starting_at("").map(Item::deref)
    }

    /// The keys without a lease, from this one on.
    pub(crate) fn durable_from<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a Item> + use<'a> {
        self.items.starting_at(key).filter(|item| item.lease.is_none())
    }

    /// The keys with a lease, in order.
    pub(crate) fn ephemeral(&self) -> Vec<Item> {
        let keys = BTreeSet::from_iter(self.by_lease.values().flatten());
        keys.into_iter().filter_map(|key| self.get(key).or_bug().cloned()).collect()
    }

    /// The number of keys without a lease.
    pub(crate) fn durable_keys(&self) -> u64 {
        self.durable_keys
    }

    /// The revision of the last applied transaction: never falls, and has gaps.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Bytes that the keys without a lease cost in a snapshot.
    pub fn durable_bytes(&self) -> u64 {
        self.durable_bytes
    }

    /// Bytes of the keys bound to a lease.
    pub fn ephemeral_bytes(&self) -> u64 {
        self.ephemeral_bytes
    }

    /// The keys of a lease.
    pub fn keys_of(&self, lease: u64) -> impl Iterator<Item = &str> {
        self.by_lease.get(&lease).into_iter().flatten().map(String::as_str)
    }

    pub(crate) fn raise_revision(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    pub(crate) fn put(&mut self, key: String, value: String, lease: Option<u64>, at: Revision) -> Change {
        let create_revision = self.items.get(&key).map_or(at, |item| item.create_revision);
        let record = KeyValue { key, value, mod_revision: at, lease };
        self.insert(Item { record: Rc::new(record.clone()), create_revision });
        Change::Put(record)
    }

    /// Puts an item as it is.
    pub(crate) fn insert(&mut self, item: Item) {
        if let Some(replaced) = self.items.insert(item.clone()) {
            self.uncount(&replaced);
        }

        let bytes = item_bytes(&item.key, &item.value);
        if let Some(lease) = item.lease {
            self.ephemeral_bytes += bytes;
            self.by_lease.entry(lease).or_default().insert(item.key.clone());
        } else {
            self.durable_bytes += bytes;
            self.durable_keys += 1;
        }
    }

    /// Takes an item that is gone out of the sums, and out of its lease's index.
    fn uncount(&mut self, item: &Item) {
        let bytes = item_bytes(&item.key, &item.value);
        let total = if item.lease.is_some() { &mut self.ephemeral_bytes } else { &mut self.durable_bytes };
        holds(*total >= bytes);
        *total = total.saturating_sub(bytes);

        let Some(lease) = item.lease else {
            self.durable_keys -= 1;
            return;
        };
        let Some(keys) = self.by_lease.get_mut(&lease).or_bug() else { return };
        let was_indexed = keys.remove(&item.key);
        holds(was_indexed);
        if keys.is_empty() {
            self.by_lease.remove(&lease);
        }
    }

    pub(crate) fn delete(&mut self, key: &str) -> Option<Change> {
        let item = self.items.remove(key)?;
        self.uncount(&item);
        Some(Change::Delete { key: key.to_owned() })
    }

    pub(crate) fn delete_prefix(&mut self, prefix: &str) -> Vec<Change> {
        let keys: Vec<String> = self.range(prefix).map(|(key, _)| key.to_owned()).collect();
        keys.iter().filter_map(|key| self.delete(key).or_bug()).collect()
    }

    pub(crate) fn delete_lease(&mut self, lease: u64) -> Vec<Change> {
        let keys: Vec<String> = self.keys_of(lease).map(str::to_owned).collect();
        keys.iter().filter_map(|key| self.delete(key).or_bug()).collect()
    }

    pub(crate) fn delete_ephemeral(&mut self) -> Vec<Change> {
        let leases: Vec<u64> = self.by_lease.keys().copied().collect();
        leases.into_iter().flat_map(|lease| self.delete_lease(lease)).collect()
    }
}

/// The changes that lead from one state to another, the deletions first. Both must be in key order.
pub fn difference<'a>(
    from: impl IntoIterator<Item = &'a KeyValue>,
    to: impl IntoIterator<Item = &'a KeyValue>,
) -> Vec<Change> {
    let mut from = from.into_iter().peekable();
    let mut deletes = Vec::new();
    let mut puts = Vec::new();
    let delete = |old: &KeyValue| Change::Delete { key: old.key.clone() };

    for new in to {
        // A record that both share is not even read.
        let order =
            |old: &KeyValue| if std::ptr::eq(old, new) { Ordering::Equal } else { old.key.cmp(&new.key) };
        while let Some(gone) = from.next_if(|old| order(old).is_lt()) {
            deletes.push(delete(gone));
        }

        let old = from.next_if(|old| order(old).is_eq());
        if !old.is_some_and(|old| std::ptr::eq(old, new) || old == new) {
            puts.push(Change::Put(new.clone()));
        }
    }

    puts.splice(..0, deletes.into_iter().chain(from.map(delete)));
    puts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_counted_by_kind_and_come_back() {
        let mut kv = Kv::default();
        kv.put("/a".into(), "1".into(), None, Revision(1));
        kv.put("/b".into(), "22".into(), Some(7), Revision(2));
        assert_eq!(kv.durable_bytes(), 3 + ITEM_OVERHEAD_BYTES);
        assert_eq!(kv.ephemeral_bytes(), 4 + ITEM_OVERHEAD_BYTES);
        kv.put("/a".into(), "333".into(), None, Revision(3));
        assert_eq!(kv.durable_bytes(), 5 + ITEM_OVERHEAD_BYTES);
        assert_eq!(
            kv.get("/a").map(|i| (i.create_revision, i.mod_revision)),
            Some((Revision(1), Revision(3)))
        );
        assert_eq!(kv.delete_lease(7), vec![Change::Delete { key: "/b".into() }]);
        kv.delete_prefix("/");
        assert_eq!((kv.durable_bytes(), kv.ephemeral_bytes(), kv.durable_keys()), (0, 0, 0));
    }

    #[test]
    fn a_difference_turns_one_state_into_the_other() {
        let mut old = Kv::default();
        let mut new = Kv::default();
        old.put("/gone".into(), "0".into(), None, Revision(1));
        old.put("/same".into(), "0".into(), None, Revision(1));
        new.put("/same".into(), "0".into(), None, Revision(1));
        new.put("/new".into(), "0".into(), None, Revision(2));
        let changes = difference(old.records(), new.records());
        let put = Change::Put(KeyValue::clone(new.get("/new").unwrap()));
        assert_eq!(changes, [Change::Delete { key: "/gone".into() }, put]);
        assert_eq!(difference(new.records(), []).len(), 2);
        assert!(difference(new.records(), new.clone().records()).is_empty());
    }

    #[test]
    fn a_prefix_range_stops_at_its_end() {
        let mut kv = Kv::default();
        for key in ["/a", "/ab", "/b", "/a/1"] {
            kv.put(key.into(), "0".into(), None, Revision(1));
        }
        let keys: Vec<_> = kv.range("/a").map(|(k, _)| k).collect();
        assert_eq!(keys, ["/a", "/a/1", "/ab"]);
    }
}
