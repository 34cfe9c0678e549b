//! Watching key prefixes for somebody: a mirror of the keys turns snapshots, which come with every new
//! connection, into the changes since the last one.

use crate::op::AdminTicket;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use wire::Revision;
use wire::control::{Change, KeyValue};
use wire::subscription::{Difference, is_covered, key_and_item};

/// Metadata that has gone back far may use a revision again, so the value counts too.
#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyVersion {
    revision: Revision,
    digest: u64,
}

impl KeyVersion {
    fn of(item: &KeyValue) -> Self {
        let mut hasher = DefaultHasher::new();
        item.value.hash(&mut hasher);
        Self { revision: item.mod_revision, digest: hasher.finish() }
    }
}

pub(crate) struct Watch {
    pub ticket: AdminTicket,
    prefixes: Vec<String>,
    /// The keys as last reported; `None` before the first report.
    mirror: Option<BTreeMap<String, KeyVersion>>,
}

impl Watch {
    pub(crate) fn new(ticket: AdminTicket, prefixes: Vec<String>) -> Self {
        Self { ticket, prefixes, mirror: None }
    }

    /// Whether a snapshot of these prefixes has everything that is watched.
    pub(crate) fn is_within(&self, prefixes: &[String]) -> bool {
        self.prefixes.iter().all(|mine| is_covered(mine, prefixes))
    }

    /// What a snapshot changes. The first report comes even when there are no keys.
    pub(crate) fn apply_snapshot(&mut self, items: &[KeyValue]) -> Option<Vec<Change>> {
        let is_first = self.mirror.is_none();
        let old = self.mirror.take().unwrap_or_default();

        let watched = items.iter().filter(|item| is_covered(&item.key, &self.prefixes));
        let Difference { puts, deletes } =
            Difference::between(&old, watched.clone(), |kept, item| *kept == KeyVersion::of(item));

        // If the metadata has lost what was reported of a key, that is withdrawn first. So the revision of a key never falls while
        // the key exists, and a watcher that keeps only the newest follows too.
        let is_rolled_back =
            |item: &&KeyValue| old.get(&item.key).is_some_and(|kept| kept.revision >= item.mod_revision);
        let rolled_back = puts.iter().filter_map(|put| key_and_item(put).1).filter(is_rolled_back);
        let mut changes = Vec::from_iter(rolled_back.map(|item| Change::Delete { key: item.key.clone() }));
        changes.extend(puts);
        changes.extend(deletes);

        self.mirror = Some(watched.map(|item| (item.key.clone(), KeyVersion::of(item))).collect());
        (is_first || !changes.is_empty()).then_some(changes)
    }

    /// What of one revision's changes is watched.
    pub(crate) fn apply_changes(&mut self, changes: &[Change]) -> Option<Vec<Change>> {
        // Before the first snapshot with these prefixes, changes belong to an earlier subscription.
        let mirror = self.mirror.as_mut()?;

        let mut seen = Vec::new();
        // A transaction may write a key several times, at one revision: the last counts.
        let last: BTreeMap<&str, usize> =
            changes.iter().enumerate().map(|(at, change)| (key_and_item(change).0, at)).collect();
        for (at, change) in changes.iter().enumerate() {
            let (key, item) = key_and_item(change);
            let now = item.map(KeyVersion::of);
            if !is_covered(key, &self.prefixes) || last.get(key) != Some(&at) {
                continue;
            }

            let before = match now {
                Some(version) => mirror.insert(key.to_owned(), version),
                None => mirror.remove(key),
            };
            if before != now {
                seen.push(change.clone());
            }
        }
        (!seen.is_empty()).then_some(seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str, revision: u64) -> KeyValue {
        KeyValue { key: key.into(), value: "1".into(), mod_revision: Revision(revision), lease: None }
    }

    #[test]
    fn a_second_snapshot_brings_only_what_changed() {
        let mut watch = Watch::new(AdminTicket(1), vec!["/a/".into()]);
        assert_eq!(watch.apply_changes(&[Change::Put(item("/a/0", 1))]), None);
        let first = watch.apply_snapshot(&[item("/a/1", 2), item("/a/2", 3), item("/b/1", 4)]).unwrap();
        assert_eq!(first, vec![Change::Put(item("/a/1", 2)), Change::Put(item("/a/2", 3))]);
        assert_eq!(watch.apply_snapshot(&[item("/a/1", 2), item("/a/2", 3)]), None);
        let second = watch.apply_snapshot(&[item("/a/2", 8), item("/a/3", 9)]).unwrap();
        assert_eq!(
            second,
            vec![
                Change::Put(item("/a/2", 8)),
                Change::Put(item("/a/3", 9)),
                Change::Delete { key: "/a/1".into() }
            ]
        );
        let third = watch.apply_changes(&[Change::Put(item("/b/1", 10))]);
        assert_eq!(third, None);
        let gone = Change::Delete { key: "/a/3".into() };
        assert_eq!(watch.apply_changes(std::slice::from_ref(&gone)), Some(vec![gone]));
    }

    #[test]
    fn a_key_that_has_gone_back_is_withdrawn_and_put_again() {
        for older in [item("/a", 3), KeyValue { value: "2".into(), ..item("/a", 5) }] {
            let mut watch = Watch::new(AdminTicket(1), vec!["/".into()]);
            watch.apply_snapshot(&[item("/a", 5)]);
            let expected = vec![Change::Delete { key: "/a".into() }, Change::Put(older.clone())];
            assert_eq!(watch.apply_snapshot(&[older]), Some(expected));
        }
    }

    #[test]
    fn of_a_key_that_one_transaction_writes_twice_the_last_value_is_told() {
        let mut watch = Watch::new(AdminTicket(1), vec!["/a/".into()]);
        watch.apply_snapshot(&[]);
        let value = |text: &str| Change::Put(KeyValue { value: text.into(), ..item("/a/1", 6) });
        assert_eq!(watch.apply_changes(&[value("1"), value("2")]), Some(vec![value("2")]));
        let gone = Change::Delete { key: "/a/2".into() };
        let came_and_went = [Change::Put(item("/a/2", 7)), gone.clone()];
        assert_eq!(watch.apply_changes(&came_and_went), None);
        let replaced = [gone, Change::Put(item("/a/2", 8))];
        assert_eq!(watch.apply_changes(&replaced), Some(vec![Change::Put(item("/a/2", 8))]));
    }
}
