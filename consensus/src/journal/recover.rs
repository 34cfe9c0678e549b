//! What the log blocks on the disk mean: which records count, whether the end is torn, and whether the middle is damaged.
//!
//! A batch begins only when the one before is durable. So after a power cut at most the last batch is incomplete, and it begins
//! exactly where the readable log ends. A valid block of any other batch beyond that proves that the missing block was once
//! durable. Then nothing is cut off, and the voter waits to be filled.

use super::blocks::{HardState, LogBlockHeader, LogRecord, SnapshotHeader};
use crate::error::MetaError;
use crate::machine::image::{Decoder, StateImage};
use std::collections::BTreeMap;

/// The valid log blocks by their numbers, each with its payload.
pub type ReadableBlocks = BTreeMap<u64, (LogBlockHeader, Vec<u8>)>;

/// A batch in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchInfo {
    /// The number of its first block.
    pub first: u64,
    /// Its own number.
    pub batch: u64,
    /// The highest index of an entry in it, or 0.
    pub max_index: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredEntry {
    pub term: u64,
    pub data: Vec<u8>,
}

/// The snapshot that the log follows.
#[derive(Debug)]
pub struct RecoveredSnapshot {
    pub area: usize,
    pub header: SnapshotHeader,
    pub state: StateImage,
}

impl RecoveredSnapshot {
    /// Verifies the image that was read from an area.
    pub(super) fn new(area: usize, header: SnapshotHeader, image: Decoder) -> Result<Self, MetaError> {
        let is_intact = image.crc() == header.crc;
        match image.finish() {
            Ok(state) if is_intact && state.index == header.index && state.durable => {
                Ok(Self { area, header, state })
            }
            _ => Err(MetaError::SnapshotDamaged { index: header.index }),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecoveredLog {
    pub hard: HardState,
    /// The index of the entry before `entries`.
    pub snapshot_index: u64,
    pub entries: Vec<StoredEntry>,
    /// The batches from the snapshot's `log_start` on.
    pub batches: Vec<BatchInfo>,
    /// The number of the next block to be written.
    pub next_number: u64,
    pub next_batch: u64,
    /// See `Anchor::log_end`.
    pub needed_end: u64,
    /// The log ends with a seal that names no newer snapshot. Since a batch with its commit index precedes every snapshot from
    /// the leader, the other area can then hold nothing that this log lacks.
    pub rules_out_other_snapshot: bool,
    /// So many blocks from `next_number` on may hold remains of a torn batch. They must be erased before anything is written,
    /// since they could later pass for proof of damage.
    pub torn_blocks: u64,
}

impl RecoveredLog {
    pub fn last_index(&self) -> u64 {
        self.snapshot_index + self.entries.len() as u64
    }

    /// The first header and the payload of the next batch, if all its blocks are there.
    fn next_whole_batch(&self, blocks: &ReadableBlocks) -> Option<(LogBlockHeader, Vec<u8>)> {
        let (first, _) = blocks.get(&self.next_number)?;
        if first.position != 0 || first.batch < self.next_batch {
            return None;
        }

        let mut payload = Vec::new();
        for position in 0..first.count {
            let (header, piece) = blocks.get(&(self.next_number + u64::from(position)))?;
            if header.batch != first.batch || header.position != position || header.count != first.count {
                return None;
            }
            payload.extend_from_slice(piece);
        }
        Some((*first, payload))
    }

    fn replay_batch(&mut self, header: LogBlockHeader, payload: &[u8]) -> Result<(), MetaError> {
        let first = self.next_number;
        let damaged = || MetaError::LogDamaged { block: first, last: first };

        let mut max_index = 0;
        for record in LogRecord::decode_all(payload).ok_or_else(damaged)? {
            if !matches!(record, LogRecord::Seal { .. }) {
                self.needed_end = first + u64::from(header.count);
            }

            match record {
                LogRecord::HardState(hard) => self.hard = self.hard.merge(hard),
                LogRecord::Seal { commit } => self.hard.commit = self.hard.commit.max(commit),
                LogRecord::Entry { index, .. } if index > self.last_index() + 1 => return Err(damaged()),
                LogRecord::Entry { index, term, data } => {
                    max_index = max_index.max(index);
                    self.replay_entry(index, StoredEntry { term, data });
                }
            }
        }

        self.batches.push(BatchInfo { first, batch: header.batch, max_index });
        self.next_number += u64::from(header.count);
        self.next_batch = header.batch + 1;
        let is_seal = self.needed_end < self.next_number;
        self.rules_out_other_snapshot = is_seal && (1..=self.snapshot_index).contains(&header.snapshot_index);
        Ok(())
    }

    /// An entry voids those from its index on, also if the snapshot covers it.
    fn replay_entry(&mut self, index: u64, entry: StoredEntry) {
        self.entries.truncate(index.saturating_sub(self.snapshot_index + 1) as usize);
        if index > self.snapshot_index {
            self.entries.push(entry);
        }
    }

    /// Accepts the remains of one batch that begins at the end of the log, and nothing else.
    fn skip_torn_batch(&mut self, blocks: &ReadableBlocks) -> Result<(), MetaError> {
        let mut torn_batch = None;
        for (number, (header, _)) in blocks.range(self.next_number..) {
            if header.batch < self.next_batch {
                continue;
            }

            let first = number.saturating_sub(u64::from(header.position));
            if first != self.next_number || torn_batch.is_some_and(|batch| batch != header.batch) {
                let last = *blocks.keys().next_back().unwrap_or(number);
                return Err(MetaError::LogDamaged { block: self.next_number, last });
            }
            torn_batch = Some(header.batch);
            self.torn_blocks = self.torn_blocks.max(u64::from(header.count));
        }

        if let Some(batch) = torn_batch {
            self.next_batch = batch + 1;
            self.rules_out_other_snapshot = false;
        }
        Ok(())
    }
}

/// Replays the log after a snapshot, or from its very start.
pub fn recover(
    snapshot: Option<&SnapshotHeader>,
    blocks: &ReadableBlocks,
) -> Result<RecoveredLog, MetaError> {
    let mut log = RecoveredLog { next_batch: 1, ..RecoveredLog::default() };
    if let Some(snapshot) = snapshot {
        log.hard = snapshot.hard;
        log.snapshot_index = snapshot.index;
        log.next_number = snapshot.log_start;
        log.needed_end = snapshot.log_start;
        log.next_batch = snapshot.batch_before + 1;
    }

    while let Some((header, payload)) = log.next_whole_batch(blocks) {
        log.replay_batch(header, &payload)?;
    }
    log.skip_torn_batch(blocks)?;

    log.hard.commit = log.hard.commit.clamp(log.snapshot_index, log.last_index());
    Ok(log)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::blocks::{decode_log_block, encode_batch};
    use wire::BLOCK_BYTES;

    fn entry(index: u64, len: usize) -> LogRecord {
        LogRecord::Entry { index, term: 1, data: vec![7; len] }
    }

    /// Batches of these records as found on disk.
    fn disk(batches: &[Vec<LogRecord>]) -> ReadableBlocks {
        let mut found = ReadableBlocks::new();
        let mut number = 0;
        for (i, records) in batches.iter().enumerate() {
            let mut payload = Vec::new();
            records.iter().for_each(|record| record.encode(&mut payload));
            let bytes = encode_batch(1, number, i as u64 + 1, 0, &payload);
            for block in bytes.chunks(BLOCK_BYTES) {
                let (head, payload) = decode_log_block(block).unwrap();
                found.insert(head.number, (head, payload.to_vec()));
                number += 1;
            }
        }
        found
    }

    fn three() -> ReadableBlocks {
        let hard = LogRecord::HardState(HardState { term: 1, vote: 2, commit: 0 });
        disk(&[vec![hard, entry(1, 10)], vec![entry(2, 10_000)], vec![entry(3, 9_000), entry(4, 5)]])
    }

    #[test]
    fn a_whole_log_is_read() {
        let log = recover(None, &three()).unwrap();
        assert_eq!((log.entries.len(), log.next_number, log.next_batch, log.torn_blocks), (4, 7, 4, 0));
        assert_eq!((log.hard.term, log.hard.vote), (1, 2));
    }

    #[test]
    fn any_torn_last_batch_is_cut_and_its_remains_are_named() {
        for lost in 1u8..8 {
            let mut found = three();
            for bit in 0..3 {
                if lost & 1 << bit != 0 {
                    found.remove(&(4 + bit));
                }
            }
            let log = recover(None, &found).unwrap();
            assert_eq!((log.entries.len(), log.next_number), (2, 4), "{lost}");
            assert_eq!(log.torn_blocks, if lost == 7 { 0 } else { 3 });
            assert_eq!(log.next_batch, if lost == 7 { 3 } else { 4 });
        }
    }

    #[test]
    fn damage_before_a_later_batch_is_refused() {
        for block in 0..4 {
            let mut found = three();
            found.remove(&block);
            let error = recover(None, &found).unwrap_err();
            assert!(matches!(error, MetaError::LogDamaged { last: 6, .. }), "{block}: {error}");
        }
    }

    #[test]
    fn a_rewritten_suffix_replaces_the_old_one() {
        let newer = LogRecord::Entry { index: 2, term: 2, data: vec![9] };
        let log = recover(None, &disk(&[vec![entry(1, 1), entry(2, 1), entry(3, 1)], vec![newer]])).unwrap();
        assert_eq!(
            log.entries,
            [StoredEntry { term: 1, data: vec![7] }, StoredEntry { term: 2, data: vec![9] }]
        );
    }

    #[test]
    fn an_entry_rewritten_below_the_snapshot_takes_what_came_after_it_along() {
        let found = disk(&[
            vec![entry(3, 1), entry(4, 1), entry(5, 1)],
            vec![LogRecord::Entry { index: 3, term: 2, data: vec![9] }],
        ]);
        let hard = HardState { term: 2, vote: 0, commit: 3 };
        let log_start = 0;
        let batch_before = 0;
        let head =
            SnapshotHeader { log_id: 1, index: 3, term: 2, log_start, batch_before, len: 0, crc: 0, hard };
        let log = recover(Some(&head), &found).unwrap();
        assert_eq!((log.entries, log.hard.commit), (vec![], 3));
    }

    #[test]
    fn a_gap_between_entries_is_damage() {
        assert!(recover(None, &disk(&[vec![entry(1, 1), entry(3, 1)]])).is_err());
    }
}
