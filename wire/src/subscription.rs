//! Subscriptions to the metadata: what one covers, and how a subscriber that has an older copy of the keys turns a snapshot into
//! changes.

use crate::control::{Change, KeyValue};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a key, or every key with this prefix, is within a subscription.
pub fn is_covered(key: &str, prefixes: &[String]) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix.as_str()))
}

/// The key that a change concerns, and what it holds afterwards.
pub fn key_and_item(change: &Change) -> (&str, Option<&KeyValue>) {
    match change {
        Change::Put(item) => (&item.key, Some(item)),
        Change::Delete { key } => (key, None),
    }
}

/// The changes that lead from a copy of the keys to a later snapshot.
#[derive(Debug)]
pub struct Difference {
    /// Keys that are new or changed, in the snapshot's order.
    pub puts: Vec<Change>,
    /// Keys that are gone, sorted.
    pub deletes: Vec<Change>,
}

impl Difference {
    /// Compares a copy with a snapshot. `is_same` says whether what the copy keeps of a key is up to date.
    pub fn between<'a, V>(
        copy: &BTreeMap<String, V>,
        snapshot: impl IntoIterator<Item = &'a KeyValue>,
        is_same: impl Fn(&V, &KeyValue) -> bool,
    ) -> Self {
        let mut puts = Vec::new();
        let mut present = BTreeSet::new();
        for item in snapshot {
            present.insert(&item.key);
            if !copy.get(&item.key).is_some_and(|kept| is_same(kept, item)) {
                puts.push(Change::Put(item.clone()));
            }
        }

        let gone = copy.keys().filter(|key| !present.contains(key));
        Self { puts, deletes: gone.map(|key| Change::Delete { key: key.clone() }).collect() }
    }
}
