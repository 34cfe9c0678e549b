//! A node's copy of every key, as text: what subscriptions are served from. The same on voters (fed by
//! their own replica) and on other nodes (fed by a voter's subscription).

use crate::history::History;
use consensus::Kv;
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::rc::Rc;
use wire::Revision;
use wire::control::{Change, Compare, KeyValue, Write};

/// A record that is ordered and found by its key alone.
#[derive(Debug)]
struct ByKey(Rc<KeyValue>);

impl Borrow<str> for ByKey {
    fn borrow(&self) -> &str {
        &self.0.key
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for ByKey {}

/// All keys as of one revision.
#[derive(Debug, Default)]
pub struct Mirror {
    items: BTreeSet<ByKey>,
    revision: Revision,
    ready: bool,
    /// What the images of each key and pool take.
    pub(crate) accounts: meta::usage::Accounts,
    pub(crate) history: History,
}

impl Mirror {
    /// The revision up to which every change is in here.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether the keys are those of `revision`.
    pub fn is_ready(&self) -> bool {
        self.ready
    }

    /// One key.
    pub fn get(&self, key: &str) -> Option<&KeyValue> {
        self.items.get(key).map(|item| item.0.as_ref())
    }

    /// The revision that last wrote a key, or 0 if the key does not exist.
    pub fn revision_of(&self, key: &str) -> Revision {
        self.get(key).map_or(Revision(0), |item| item.mod_revision)
    }

    /// Holds while the store has the key as it is here, or lacks it too.
    pub fn unchanged(&self, key: &str) -> Compare {
        Compare::ModRevision { key: key.to_owned(), revision: self.revision_of(key) }
    }

    /// Whether a write would leave the keys as they are.
    pub fn reflects(&self, write: &Write) -> bool {
        match write {
            Write::Put { key, value, lease } => {
                self.get(key).is_some_and(|item| item.value == *value && item.lease == *lease)
            }
            Write::Delete { key } => self.get(key).is_none(),
            Write::DeletePrefix { prefix } => self.range(prefix).next().is_none(),
        }
    }

    /// All keys with a prefix, in order. Handles are shared: a snapshot for a subscriber is cheap and
    /// stays as it is while the mirror goes on.
    pub fn range<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Rc<KeyValue>> + 'a {
        self.items
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .map(|item| &item.0)
            .take_while(move |item| item.key.starts_with(prefix))
    }

    /// The keys from one on, and before another if that is given.
    pub fn between(&self, from: String, to: Option<String>) -> impl Iterator<Item = &Rc<KeyValue>> {
        let end = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.items.range::<str, _>((Bound::Included(from.as_str()), end)).map(|item| &item.0)
    }

    #[cfg(test)]
    pub fn apply(&mut self, changes: &[Change]) {
        self.apply_sharing(changes, None);
    }

    /// Applies some of the changes of the next revision. Until `finish` the mirror is between two
    /// revisions and not ready. The records that a voter's replica has, too, are held only once.
    pub fn apply_sharing(&mut self, changes: &[Change], replica: Option<&Kv>) {
        self.ready = false;
        for change in changes {
            match change {
                Change::Put(item) => {
                    let held = replica
                        .and_then(|replica| replica.get(&item.key))
                        .filter(|held| *held.record == *item);
                    let record = held.map_or_else(|| Rc::new(item.clone()), |held| Rc::clone(&held.record));
                    let old = self.items.replace(ByKey(record)).map(|old| old.0);
                    self.accounts.replace(&item.key, old.as_deref(), Some(item));
                    self.history.record(&item.key, old.as_deref(), Some(item));
                }
                Change::Delete { key } => {
                    let old = self.items.take(key.as_str()).map(|old| old.0);
                    self.accounts.replace(key, old.as_deref(), None);
                    self.history.record(key, old.as_deref(), None);
                }
            }
        }
    }

    /// All changes up to this revision have been applied.
    pub fn finish(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
        self.ready = true;
        self.history.finish(self.revision);
    }

    /// The changes that lead from what is here to `items`, the complete state at a later revision.
    pub fn difference(&self, items: &[KeyValue]) -> Vec<Change> {
        let mut sorted = Vec::from_iter(items);
        sorted.sort_by_key(|item| &item.key);
        consensus::difference(self.records(), sorted)
    }

    /// All keys, in order.
    pub fn records(&self) -> impl Iterator<Item = &KeyValue> {
        self.items.iter().map(|item| item.0.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str, revision: u64) -> KeyValue {
        KeyValue { key: key.into(), value: "1".into(), mod_revision: Revision(revision), lease: None }
    }

    #[test]
    fn a_new_snapshot_becomes_the_changes_that_were_missed() {
        let mut mirror = Mirror::default();
        assert!(!mirror.is_ready());
        mirror.apply(&[Change::Put(item("/a", 1)), Change::Put(item("/b", 1))]);
        assert!(!mirror.is_ready());
        mirror.finish(Revision(1));
        let now = [item("/b", 5), item("/c", 4)];
        let missed = mirror.difference(&now);
        assert_eq!(missed.len(), 3);
        mirror.apply(&missed);
        mirror.finish(Revision(5));
        let keys: Vec<&str> = mirror.range("/").map(|kv| kv.key.as_str()).collect();
        assert_eq!((keys, mirror.revision()), (vec!["/b", "/c"], Revision(5)));
        assert!(mirror.difference(&now).is_empty());
    }

    #[test]
    fn a_snapshot_taken_stays_as_it_was() {
        let mut mirror = Mirror::default();
        mirror.apply(&[Change::Put(item("/a", 1))]);
        let taken: Vec<_> = mirror.range("/").cloned().collect();
        mirror.apply(&[Change::Put(item("/a", 2))]);
        assert_eq!(taken[0].mod_revision, Revision(1));
    }
}
