//! A node's copy of every key, as text: what subscriptions are served from. The same on voters (fed by
//! their own replica) and on other nodes (fed by a voter's subscription).

use crate::observe::history::History;
use consensus::{Items, Kv};
use meta::txn::Keys;
use meta::txn::forecast::NodeReports;
use placement::{NodeStats, key};
use std::rc::Rc;
use wire::control::{Change, Compare, KeyValue, Write};
use wire::{NodeId, Revision};

/// All keys as of one revision.
#[derive(Debug, Default)]
pub struct Mirror {
    items: Items,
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
        self.items.get(key).map(|item| item.record.as_ref())
    }

    /// What a node reports of its slices and PGs.
    pub(crate) fn report_of(&self, node: NodeId) -> Option<NodeStats> {
        let reports = NodeReports::of(&Keys::of(self, &[key::stats(node)]));
        let logged =
            reports.inspect_err(|error| tracing::error!(%node, %error, "a node's report cannot be read"));
        logged.ok()?.0.remove(&node)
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

    /// All keys with a prefix, in order.
    pub fn range<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Rc<KeyValue>> + 'a {
        self.items
            .starting_at(prefix)
            .map(|item| &item.record)
            .take_while(move |item| item.key.starts_with(prefix))
    }

    /// The keys from one on, and before another if that is given.
    pub fn between(&self, from: String, to: Option<String>) -> impl Iterator<Item = &Rc<KeyValue>> {
        let records = self.items.starting_at(&from).map(|item| &item.record);
        records.take_while(move |item| to.as_ref().is_none_or(|to| item.key < *to))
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
                    let old = self.items.insert(record.into());
                    self.accounts.replace(&item.key, old.as_deref(), Some(item));
                    self.history.record(&item.key, old.as_deref(), Some(item));
                }
                Change::Delete { key } => {
                    let old = self.items.remove(key);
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

    /// The keys with a prefix as they are now. Taking them is cheap, and they stay as they are while the mirror continues.
    pub(crate) fn snapshot(&self, prefix: &str) -> impl Iterator<Item = Rc<KeyValue>> + use<> {
        self.items.snapshot(prefix)
    }

    /// Takes a replica's keys in place of its own, which must be equal, so that they are held only once. Returns its own.
    pub(crate) fn share(&mut self, items: Items) -> Items {
        std::mem::replace(&mut self.items, items)
    }
}

impl meta::txn::Source for Mirror {
    fn item(&self, key: &str) -> Option<&KeyValue> {
        self.get(key)
    }

    fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a KeyValue> {
        self.range(prefix).map(|item| &**item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str, revision: u64) -> KeyValue {
        KeyValue { key: key.into(), value: "1".into(), mod_revision: Revision(revision), lease: None }
    }

    #[test]
    fn a_snapshot_taken_stays_as_it_was() {
        let mut mirror = Mirror::default();
        mirror.apply(&[Change::Put(item("/a", 1))]);
        let mut taken = mirror.snapshot("/");
        mirror.apply(&[Change::Put(item("/a", 2))]);
        assert_eq!(taken.next().unwrap().mod_revision, Revision(1));
    }
}
