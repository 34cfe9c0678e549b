//! Subscriptions to the metadata: what one covers, and how a subscriber that has an older copy of the keys turns a snapshot into
//! changes.

use crate::Revision;
use crate::control::{Change, KeyValue};
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of every key.
pub const ALL_KEYS: &str = "/";
/// As the last prefix of a subscription, this asks for only what differs from the one before. A snapshot that is such a difference
/// begins with this key, and has a [`tombstone`] for each key that is no longer covered.
pub const ASK_DIFFERENCE: &str = "/ask/difference";
/// Among the prefixes of a subscription, this leaves out the keys of the images that are disks.
pub const ASK_NO_DISKS: &str = "/ask/no-disks";
/// Among the prefixes of a node's subscription to all keys, this leaves out the further parts of the statistics.
pub const ASK_NO_PG_REPORTS: &str = "/ask/no-pg-reports";
/// In the same place, this says that the node reads frames with `FLAG_COMPRESSED`.
pub const ASK_COMPRESSION: &str = "/ask/compression";
/// Followed by a [`Position`], as the last prefix of a subscription to all keys, this asks for only what has changed since. The answer
/// is a difference, or a whole snapshot from a node that does not know the position.
const ASK_SINCE: &str = "/ask/since/";

/// A state of all keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// The revision of its last change.
    pub revision: Revision,
    /// Tells apart states that have the same revision, in a store that has gone back.
    pub digest: u64,
}

impl Position {
    /// The prefix that asks for the changes since this state.
    pub fn prefix(self) -> String {
        format!("{ASK_SINCE}{}/{}", self.revision.0, self.digest)
    }

    /// The inverse of [`Self::prefix`].
    pub fn parse(prefix: &str) -> Option<Self> {
        let (revision, digest) = prefix.strip_prefix(ASK_SINCE)?.split_once('/')?;
        Some(Self { revision: Revision(revision.parse().ok()?), digest: digest.parse().ok()? })
    }
}

/// Prefixes of one subscription: three for each image that a client can have open, and those of pools.
pub const PREFIXES_MAX: usize = 4_096;
/// Their bytes in all.
const PREFIXES_BYTES_MAX: usize = 128 << 10;

/// Whether a node refuses these prefixes.
pub fn exceeds_bounds(prefixes: &[String]) -> bool {
    prefixes.len() > PREFIXES_MAX || prefixes.iter().map(String::len).sum::<usize>() > PREFIXES_BYTES_MAX
}

/// An item without a value, which no stored key can be: values are JSON.
pub fn tombstone(key: &str) -> KeyValue {
    KeyValue { key: key.to_owned(), value: String::new(), mod_revision: Revision(0), lease: None }
}

/// The prefixes in order, without those that another one covers.
pub fn minimal_cover(mut prefixes: Vec<String>) -> Vec<String> {
    prefixes.sort_unstable();
    // What begins with a prefix follows it.
    prefixes.dedup_by(|prefix, shorter| prefix.starts_with(shorter.as_str()));
    prefixes
}

/// [`is_covered`] by binary search, for a result of [`minimal_cover`].
pub fn is_in_cover(key: &str, cover: &[String]) -> bool {
    let (up_to_key, _) = cover.split_at(cover.partition_point(|prefix| prefix.as_str() <= key));
    up_to_key.last().is_some_and(|prefix| key.starts_with(prefix.as_str()))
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
