//! The log as Raft reads it: entries in memory, from a little before the last snapshot on, or the newest of them. The durable
//! copy is `journal`'s; this one is what the crate `raft` calls its storage.
//!
//! # Invariants
//!
//! - The entries follow `before` without a gap, and the applied index never falls.
//! - Only applied entries are dropped. A voter that lacks one of them gets a snapshot of the applied state.

use crate::bounds::{KEEP_BYTES, KEEP_ENTRIES, MEMORY_LOG_BYTES_MAX};
use crate::codec::entry_bytes;
use crate::journal::blocks::HardState;
use crate::members::Members;
use crate::position::LogPosition;
use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use reactor::invariant::holds;
use std::collections::VecDeque;

/// Entries in memory.
pub struct MemLog {
    entries: VecDeque<Entry>,
    /// The sum over the entries.
    bytes: u64,
    /// The entry before the first.
    before: LogPosition,
    hard: HardState,
    conf_state: ConfState,
    /// The last applied entry: what a snapshot would cover.
    applied: LogPosition,
}

fn bytes_of(entry: &Entry) -> u64 {
    entry_bytes(entry) as u64
}

impl MemLog {
    /// `members` and `before` are those of the recovered snapshot, and `entries` follow it.
    pub fn new(members: &Members, before: LogPosition, hard: HardState, entries: VecDeque<Entry>) -> Self {
        let bytes = entries.iter().map(bytes_of).sum();
        Self { entries, bytes, before, hard, conf_state: members.conf_state(), applied: before }
    }

    /// The members as of the last applied entry.
    pub fn set_members(&mut self, members: &Members) {
        self.conf_state = members.conf_state();
    }

    pub fn set_applied(&mut self, applied: LogPosition) {
        holds(applied.index >= self.applied.index);
        self.applied = applied;

        while self.bytes > MEMORY_LOG_BYTES_MAX && self.before.index < applied.index.min(self.last()) {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= bytes_of(&entry);
            self.before = LogPosition { term: entry.term, index: entry.index };
        }
    }

    /// The index of the last entry.
    pub fn last(&self) -> u64 {
        self.before.index + self.entries.len() as u64
    }

    fn at(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.before.index + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Term of an entry, when it is still known.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.before.index {
            return Some(self.before.term);
        }
        self.at(index).map(|entry| entry.term)
    }

    /// Entries after `index`.
    pub fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.index > index)
    }

    /// Appends; an entry replaces everything from its index on.
    pub fn append(&mut self, entries: &[Entry]) {
        for entry in entries {
            while self.last() >= entry.index
                && let Some(replaced) = self.entries.pop_back()
            {
                self.bytes -= bytes_of(&replaced);
            }

            self.bytes += bytes_of(entry);
            self.entries.push_back(entry.clone());
            holds(entry.index == self.last());
        }
    }

    /// Forgets everything: a snapshot up to here replaces it.
    pub fn reset(&mut self, snapshot: LogPosition) {
        self.entries.clear();
        self.bytes = 0;
        self.before = snapshot;
    }

    /// Drops entries covered by the snapshot up to `index`, except for a tail from which a late voter can catch up.
    pub fn compact(&mut self, index: u64) {
        let mut bytes: u64 = 0;
        let mut from = index;
        while from > self.before.index && index - from < KEEP_ENTRIES {
            bytes += self.at(from).map_or(0, bytes_of);
            if bytes > KEEP_BYTES {
                break;
            }
            from -= 1;
        }

        while self.before.index < from.min(self.last()) {
            self.drop_first();
        }
    }
}

impl Storage for MemLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let mut hard = raft::eraftpb::HardState::default();
        hard.term = self.hard.term;
        hard.vote = self.hard.vote;
        hard.commit = self.hard.commit;
        Ok(RaftState::new(hard, self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.before.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }

        let max: u64 = max_size.into().unwrap_or(u64::MAX);
        let mut bytes: u64 = 0;
        let mut out = Vec::new();
        for index in low..high {
            let entry = self.at(index).ok_or(raft::Error::Store(StorageError::Unavailable))?;
            bytes = bytes.saturating_add(entry_bytes(entry) as u64);
            if bytes > max && !out.is_empty() {
                break;
            }
            out.push(entry.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.before.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.term_of(index).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.before.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let LogPosition { term, index } = self.applied;
        if index == 0 || index < request_index {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }

        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = index;
        meta.term = term;
        meta.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::entry;

    fn log() -> MemLog {
        let entries = (11..=15).map(|index| entry(2, index, vec![0; 10])).collect();
        MemLog::new(
            &Members::founded(&[wire::NodeId(1)]),
            LogPosition { term: 1, index: 10 },
            HardState::default(),
            entries,
        )
    }

    #[test]
    fn an_append_in_the_middle_cuts_the_rest() {
        let mut log = log();
        log.append(&[entry(3, 13, vec![])]);
        assert_eq!((log.last(), log.term_of(13), log.term_of(12)), (13, Some(3), Some(2)));
    }

    #[test]
    fn applied_entries_are_dropped_beyond_the_bound_and_no_others() {
        let mut log = log();
        let large = |index| entry(2, index, vec![0; MEMORY_LOG_BYTES_MAX as usize / 4]);
        log.append(&Vec::from_iter((16..=22).map(large)));
        log.append(&[large(21)]);

        log.set_applied(LogPosition { term: 2, index: 16 });
        assert_eq!(log.first_index().unwrap(), 17);
        log.set_applied(LogPosition { term: 2, index: 21 });
        assert_eq!(log.first_index().unwrap(), 19);
    }

    #[test]
    fn compaction_keeps_a_tail_and_the_term_before_it() {
        let mut log = log();
        log.append(&(16..=3000).map(|i| entry(2, i, vec![])).collect::<Vec<_>>());
        log.compact(2900);
        assert_eq!(log.first_index().unwrap(), 2900 - KEEP_ENTRIES + 1);
        assert_eq!(log.term(2900 - KEEP_ENTRIES).unwrap(), 2);
        assert_eq!(log.last(), 3000);
        let some = log.entries(2950, 2960, 100, GetEntriesContext::empty(false)).unwrap();
        assert_eq!(some.len(), 3);
    }
}
