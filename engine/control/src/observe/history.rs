//! The keys that the mirror's last revisions have changed. A node that reconnects gets only those, in place of all keys.
//!
//! A state is named by its revision and a digest of its keys. So a subscriber is resumed only from a state that this mirror has had
//! itself, even if the store has gone back and used a revision again.
//!
//! The further parts of the statistics are not part of a state, since not every node has them.
//!
//! # Invariants
//!
//! - Every change since the oldest checkpoint is in `changes`.
//! - There are at most `CHANGES_MAX` changes, and as many checkpoints.

use placement::key::is_stats_part;
use std::collections::{BTreeMap, VecDeque};
use wire::Revision;
use wire::control::KeyValue;
use wire::crc::block_crc;
use wire::subscription::Position;

/// Some 4 MB, and several changes of every PG of the reference cluster.
const CHANGES_MAX: usize = 65_536;
/// Spreads a checksum and a revision over all bits.
const MIX: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug)]
struct KeyChange {
    key: Box<str>,
    existed: bool,
}

#[derive(Debug)]
struct Checkpoint {
    position: Position,
    /// How many changes had been made until then.
    changes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The sum of the digests of all items.
    digest: u64,
    checkpoints: VecDeque<Checkpoint>,
    changes: VecDeque<KeyChange>,
    /// How many changes have been made in all.
    total: u64,
}

fn digest_of(item: Option<&KeyValue>) -> u64 {
    let Some(item) = item else { return 0 };
    let of_key = u64::from(block_crc(item.key.as_bytes()));
    let of_value = u64::from(block_crc(item.value.as_bytes()));

    let mixed = ((of_key << u32::BITS | of_value) ^ item.mod_revision.0).wrapping_mul(MIX);
    mixed ^ (mixed >> u32::BITS)
}

impl History {
    pub(crate) fn record(&mut self, key: &str, old: Option<&KeyValue>, new: Option<&KeyValue>) {
        if is_stats_part(key) {
            return;
        }

        self.digest = self.digest.wrapping_sub(digest_of(old)).wrapping_add(digest_of(new));
        self.total += 1;

        if self.changes.len() >= CHANGES_MAX {
            self.changes.pop_front();
        }
        self.changes.push_back(KeyChange { key: key.into(), existed: old.is_some() });

        let forgotten = self.total - self.changes.len() as u64;
        while self.checkpoints.front().is_some_and(|oldest| oldest.changes < forgotten) {
            self.checkpoints.pop_front();
        }
    }

    /// All changes of a revision have been recorded.
    pub(crate) fn finish(&mut self, revision: Revision) {
        let position = Position { revision, digest: self.digest };
        if self.checkpoints.len() >= CHANGES_MAX {
            self.checkpoints.pop_front();
        }
        self.checkpoints.push_back(Checkpoint { position, changes: self.total });
    }

    /// The last complete state.
    pub(crate) fn position(&self) -> Option<Position> {
        self.checkpoints.back().map(|checkpoint| checkpoint.position)
    }

    /// The keys that have changed since a state, and whether each existed in it. `None` if that state is not known.
    pub(crate) fn changed_since(&self, position: Position) -> Option<BTreeMap<&str, bool>> {
        let later = self.checkpoints.partition_point(|known| known.position.revision <= position.revision);
        let checkpoint =
            self.checkpoints.get(later.checked_sub(1)?).filter(|known| known.position == position)?;

        // The oldest change of a key is inserted last.
        let newest_first = self.changes.iter().rev().take((self.total - checkpoint.changes) as usize);
        let mut keys = BTreeMap::new();
        for change in newest_first {
            keys.insert(&*change.key, change.existed);
        }
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str, value: &str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), mod_revision: Revision(1), lease: None }
    }

    fn with_first_key(value: &str) -> (History, Position) {
        let mut history = History::default();
        history.record("/a", None, Some(&item("/a", value)));
        history.finish(Revision(1));
        let position = history.position().unwrap();
        (history, position)
    }

    #[test]
    fn only_a_state_with_the_same_keys_is_resumed() {
        let (mut history, position) = with_first_key("1");
        history.record("/a", Some(&item("/a", "1")), None);
        history.record("/a", None, Some(&item("/a", "2")));
        history.record("/b", None, Some(&item("/b", "1")));
        history.record("/b", Some(&item("/b", "1")), None);
        history.finish(Revision(3));

        assert_eq!(history.changed_since(position), Some([("/a", true), ("/b", false)].into()));
        assert_eq!(history.changed_since(history.position().unwrap()), Some([].into()));
        assert_eq!(history.changed_since(with_first_key("2").1), None);
        assert_eq!(history.changed_since(Position { revision: Revision(2), ..position }), None);
    }

    #[test]
    fn a_state_is_forgotten_with_the_first_change_after_it() {
        let (mut history, position) = with_first_key("1");
        for _ in 0..CHANGES_MAX {
            history.record("/b", None, None);
        }
        assert!(history.changed_since(position).is_some());

        history.record("/c", None, None);
        assert_eq!(history.changed_since(position), None);
    }

    /// A ring moves through all of its allocation, so one that has doubled makes the node grow for twice as long.
    #[test]
    fn the_rings_allocate_no_more_than_their_bound() {
        let mut history = History::default();
        for revision in 0..=CHANGES_MAX as u64 {
            history.record("/a", None, None);
            history.finish(Revision(revision));
        }

        assert_eq!((history.changes.len(), history.checkpoints.len()), (CHANGES_MAX, CHANGES_MAX));
        assert_eq!((history.changes.capacity(), history.checkpoints.capacity()), (CHANGES_MAX, CHANGES_MAX));
    }
}
