//! The receiving side of a subscription to the metadata, which clients and nodes that are no voters share: a snapshot comes
//! in parts, and a subscriber that has an older copy of the keys turns it into changes.

use crate::Revision;
use crate::control::{Change, KeyValue};
use std::collections::{BTreeMap, BTreeSet};

/// Most entries of a snapshot: a million keys is ten times the largest cluster in mind.
const ITEMS_MAX: usize = 1 << 20;
/// Most bytes of its keys and values: more than twice what the metadata store can hold.
const BYTES_MAX: usize = 512 << 20;

/// What the parts of a snapshot come to so far.
#[derive(Debug, PartialEq, Eq)]
pub enum Assembled {
    /// More parts follow.
    Partial,
    /// The whole snapshot.
    Complete(Vec<KeyValue>),
    /// It is older than what was passed on already. The connection is to be closed.
    Stale,
    /// It is larger than any real one. The connection is to be closed.
    TooLarge,
}

/// Puts snapshots together, and refuses those that would take the subscriber back in time: the node that sends one may be
/// cut off, or have just restarted.
#[derive(Debug, Default)]
pub struct Assembler {
    items: Vec<KeyValue>,
    /// Entries and bytes that have come of this snapshot, also beyond the bounds.
    count: usize,
    bytes: usize,
    /// The latest revision that was passed on.
    newest: Revision,
}

impl Assembler {
    /// For a subscriber that has seen this revision.
    pub fn new(newest: Revision) -> Self {
        Self { newest, ..Self::default() }
    }

    /// Drops the parts that have come: the next one begins another snapshot.
    pub fn reset(&mut self) {
        *self = Self::new(self.newest);
    }

    /// Changes up to this revision were passed on.
    pub fn advance(&mut self, revision: Revision) {
        self.newest = self.newest.max(revision);
    }

    /// Takes the next part.
    pub fn add(&mut self, revision: Revision, items: Vec<KeyValue>, more: bool) -> Assembled {
        self.count = self.count.saturating_add(items.len());
        self.bytes =
            self.bytes.saturating_add(items.iter().map(|item| item.key.len() + item.value.len()).sum());
        if self.count > ITEMS_MAX || self.bytes > BYTES_MAX {
            return Assembled::TooLarge;
        }
        self.items.extend(items);
        if more {
            Assembled::Partial
        } else if revision < self.newest {
            Assembled::Stale
        } else {
            Assembled::Complete(std::mem::replace(self, Self::new(revision)).items)
        }
    }
}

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
    /// Compares them. `is_same` says whether what the copy keeps of a key is up to date.
    pub fn between<'a, V>(
        copy: &BTreeMap<String, V>,
        snapshot: impl IntoIterator<Item = &'a KeyValue>,
        is_same: impl Fn(&V, &KeyValue) -> bool,
    ) -> Self {
        let (mut puts, mut present) = (Vec::new(), BTreeSet::new());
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

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str) -> KeyValue {
        KeyValue { key: key.into(), value: String::new(), mod_revision: Revision(1), lease: None }
    }

    #[test]
    fn parts_become_one_snapshot_unless_it_is_older_than_what_was_seen() {
        let mut parts = Assembler::new(Revision(5));
        assert_eq!(parts.add(Revision(4), vec![item("/old")], false), Assembled::Stale);
        parts.reset();
        assert_eq!(parts.add(Revision(6), vec![item("/a")], true), Assembled::Partial);
        let all = parts.add(Revision(6), vec![item("/b")], false);
        assert_eq!(all, Assembled::Complete(vec![item("/a"), item("/b")]));
        assert_eq!(parts.add(Revision(6), Vec::new(), false), Assembled::Complete(Vec::new()));
        parts.advance(Revision(8));
        assert_eq!(parts.add(Revision(7), Vec::new(), false), Assembled::Stale);
    }

    #[test]
    fn a_snapshot_beyond_a_bound_never_completes() {
        for (count, bytes) in [(ITEMS_MAX - 1, 0), (0, BYTES_MAX - 2)] {
            let mut parts = Assembler { count, bytes, ..Assembler::default() };
            assert_eq!(parts.add(Revision(1), vec![item("/a")], true), Assembled::Partial);
            assert_eq!(parts.add(Revision(1), vec![item("/b")], true), Assembled::TooLarge);
            assert_eq!(parts.add(Revision(1), Vec::new(), false), Assembled::TooLarge);
            parts.reset();
            assert_eq!(parts.add(Revision(1), Vec::new(), false), Assembled::Complete(Vec::new()));
        }
    }
}
