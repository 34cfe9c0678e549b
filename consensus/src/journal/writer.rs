//! The open journal. `append` queues records, `pump` writes them as one batch, and `on_disk` reports them durable.
//!
//! # Invariants
//!
//! - One batch is in flight at a time. So records become durable in order, and a power cut tears at most the last batch.
//! - No log block from the durable snapshot's `log_start` on is overwritten, and that start never moves back.
//! - One snapshot is written at a time, over the older of the two. Its header follows when its image is durable.
//! - A snapshot from the leader is a barrier: earlier records are written before it, and later ones after it.
//!   The log skips a block there, so that a replay that has lost that snapshot's header meets a gap, and not an older state.

use super::anchor::AnchorWriter;

use super::blocks::{
    AREAS, Geometry, HardState, LOG_PAYLOAD_BYTES, LogRecord, SnapshotHeader, Superblock, encode_batch,
};
use super::io::RegionIo;
use super::recover::{BatchInfo, RecoveredLog, RecoveredSnapshot};
use crate::bounds::{COMPACT_ENTRIES, COMPACT_RING_PARTS, IO_BYTES_MAX, RING_RESERVE_BLOCKS};
use crate::error::MetaError;
use crate::machine::image::Encoder;
use crate::planted::{Bug, Planted};
use crate::position::LogPosition;
use reactor::invariant::holds;
use reactor::{Env, Token};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use wire::BLOCK_BYTES;

/// A leader takes no more proposals when more than one part in this many of the ring is filled.
const CROWDED_RING_PARTS: u64 = 2;
/// Uncommitted entries may take one part in this many of the ring.
const UNCOMMITTED_RING_PARTS: u64 = 4;

/// What has become durable. A *sequence number* counts the records and snapshots that were queued.
#[derive(Debug)]
pub enum JournalEvent {
    /// Every record up to this sequence number.
    Appended { seq: u64 },
    /// A snapshot of the applied state up to this index.
    Saved { index: u64 },
    /// The leader's snapshot up to this index.
    Installed { index: u64, seq: u64 },
}

#[derive(Debug)]
enum Queued {
    Record(LogRecord),
    Install { last: LogPosition, image: Box<Encoder> },
}

impl Queued {
    fn ring_bytes(&self) -> usize {
        match self {
            Self::Record(record) => record.encoded_len(),
            Self::Install { .. } => 0,
        }
    }
}

#[derive(Debug)]
struct BatchWrite {
    tokens: Vec<Token>,
    last_seq: u64,
}

#[derive(Debug)]
struct SnapshotWrite {
    area: usize,
    /// Its checksum is known only after the last piece.
    header: SnapshotHeader,
    image: Encoder,
    /// The sequence number, if the snapshot is the leader's.
    install_seq: Option<u64>,
    /// The write in flight.
    token: Token,
    is_writing_header: bool,
}

/// The entries that Raft may still need, while they are written again so that the blocks before them can be freed.
#[derive(Debug)]
struct Rewrite {
    seqs: RangeInclusive<u64>,
    /// This is known once their batch has begun.
    first_block: Option<u64>,
}

#[derive(Debug)]
pub struct Journal {
    io: RegionIo,
    geometry: Geometry,
    log_id: u64,
    planted: Planted,

    /// The blocks `log_start..next_block` are in use.
    log_start: u64,
    next_block: u64,
    next_batch: u64,
    /// The batches that a replay would need, the oldest first.
    batches: VecDeque<BatchInfo>,
    hard: HardState,

    queue: VecDeque<Queued>,
    /// The sequence number of the queue's last item.
    last_seq: u64,
    writing: Option<BatchWrite>,
    needs_seal: bool,
    rewrite: Option<Rewrite>,

    snapshot_index: u64,
    next_area: usize,
    entries_since_snapshot: u64,
    saving: Option<SnapshotWrite>,

    anchor: AnchorWriter,
    /// See `Anchor::log_end`.
    durable_end: u64,
    /// The durable snapshot takes the anchor's block, so there is no anchor before the next.
    is_anchor_covered: bool,
}

impl Journal {
    pub(super) fn new(
        io: RegionIo,
        superblock: &Superblock,
        snapshot: Option<&RecoveredSnapshot>,
        log: &RecoveredLog,
        planted: Planted,
    ) -> Self {
        Self {
            geometry: io.geometry(),
            io,
            log_id: superblock.log_id,
            planted,
            log_start: snapshot.map_or(0, |snapshot| snapshot.header.log_start),
            next_block: log.next_number,
            next_batch: log.next_batch,
            batches: log.batches.iter().copied().collect(),
            hard: log.hard,
            queue: VecDeque::new(),
            last_seq: 0,
            writing: None,
            needs_seal: false,
            rewrite: None,
            snapshot_index: snapshot.map_or(0, |snapshot| snapshot.header.index),
            next_area: snapshot.map_or(0, |snapshot| (snapshot.area + 1) % AREAS),
            entries_since_snapshot: 0,
            saving: None,
            anchor: AnchorWriter::new(superblock.clone()),
            durable_end: log.needed_end,
            is_anchor_covered: snapshot.is_some_and(|snapshot| {
                superblock.geometry.covers_anchor(snapshot.area, snapshot.header.len)
            }),
        }
    }

    pub fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// The last entry that the durable snapshot covers.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot_index
    }

    /// The sequence number of what was queued last.
    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// The sequence number of what has left the queue last.
    fn dequeued_seq(&self) -> u64 {
        self.last_seq - self.queue.len() as u64
    }

    /// The writes that may still change the region.
    pub fn in_flight(&self) -> Vec<Token> {
        let batch = self.writing.iter().flat_map(|writing| &writing.tokens);
        let snapshot = self.saving.iter().map(|saving| &saving.token);
        self.io.in_flight(batch.chain(snapshot).chain(self.anchor.in_flight()))
    }

    pub fn used_blocks(&self) -> u64 {
        self.next_block.saturating_sub(self.log_start)
    }

    /// The blocks in use, and those that the queue will take.
    fn claimed_blocks(&self) -> u64 {
        let queued_bytes: usize = self.queue.iter().map(Queued::ring_bytes).sum();
        self.used_blocks() + queued_bytes.div_ceil(LOG_PAYLOAD_BYTES) as u64
    }

    /// Whether the ring is so full that a leader should take no more proposals.
    pub fn is_crowded(&self) -> bool {
        self.claimed_blocks() > self.geometry.ring_blocks / CROWDED_RING_PARTS
    }

    /// Whether entries of this many bytes may be received.
    pub fn has_room(&self, bytes: usize) -> bool {
        let needed = (bytes / LOG_PAYLOAD_BYTES) as u64 + 1;
        self.claimed_blocks() + needed + RING_RESERVE_BLOCKS <= self.geometry.ring_blocks
    }

    /// The bytes of uncommitted entries for which every voter with such a ring has room.
    pub fn uncommitted_bytes_max(&self) -> u64 {
        self.geometry.ring_blocks / UNCOMMITTED_RING_PARTS * LOG_PAYLOAD_BYTES as u64
    }

    pub fn append(&mut self, mut record: LogRecord) {
        if let LogRecord::HardState(hard) = &mut record {
            self.hard = self.hard.merge(*hard);
            if self.planted.has(Bug::VoteNotPersisted) {
                hard.vote = 0;
            }
        }
        self.enqueue(Queued::Record(record));
    }

    /// Queues a seal if the log is idle, and its last batch has none yet.
    pub fn seal_if_idle(&mut self, commit: u64) {
        if self.needs_seal && self.writing.is_none() && self.queue.is_empty() {
            self.append(LogRecord::Seal { commit });
        }
    }

    /// Writes the anchor if more of the log has become durable.
    pub fn update_anchor(&mut self, env: &mut dyn Env) -> Result<(), MetaError> {
        if self.is_anchor_covered { Ok(()) } else { self.anchor.update(env, &mut self.io, self.durable_end) }
    }

    fn has_queued_install(&self) -> bool {
        self.queue.iter().any(|queued| matches!(queued, Queued::Install { .. }))
    }

    fn is_installing(&self) -> bool {
        self.saving.as_ref().is_some_and(|saving| saving.install_seq.is_some())
    }

    /// Queues a snapshot that replaces all entries appended so far.
    pub fn install(&mut self, last: LogPosition, image: Encoder) -> Result<(), MetaError> {
        self.geometry.check_image_size(image.total_bytes())?;
        self.enqueue(Queued::Install { last, image: Box::new(image) });
        Ok(())
    }

    fn enqueue(&mut self, queued: Queued) {
        self.last_seq += 1;
        self.queue.push_back(queued);
    }

    /// Starts the next write, unless it has to wait for one in flight.
    pub fn pump(&mut self, env: &mut dyn Env) -> Result<(), MetaError> {
        self.io.submit_backlog(env);
        if self.writing.is_some() || self.is_installing() {
            return Ok(());
        }

        match self.queue.front() {
            None => Ok(()),
            Some(Queued::Record(_)) => self.write_batch(env),
            // The area that it needs is being written.
            Some(Queued::Install { .. }) if self.saving.is_some() => Ok(()),
            Some(Queued::Install { .. }) => {
                let Some(Queued::Install { last, image }) = self.queue.pop_front() else { return Ok(()) };

                // The skipped block stops a replay that begins at the older snapshot.
                self.next_block += 1;
                let mut saving = self.new_snapshot(last, *image, self.upcoming_batch());
                saving.install_seq = Some(self.dequeued_seq());
                self.continue_snapshot(env, saving)
            }
        }
    }

    fn upcoming_batch(&self) -> BatchInfo {
        BatchInfo { first: self.next_block, batch: self.next_batch, max_index: 0 }
    }

    /// Takes the next record out of the queue, if it fits in a batch that has this many bytes already.
    fn dequeue_record(&mut self, batch_bytes: usize) -> Option<LogRecord> {
        let seq = self.dequeued_seq() + 1;
        let free_bytes =
            self.geometry.ring_blocks.saturating_sub(self.used_blocks()) as usize * LOG_PAYLOAD_BYTES;
        let len = batch_bytes + self.queue.front()?.ring_bytes();

        // A rewrite begins a batch, because a snapshot will point there.
        if let Some(rewrite) = &mut self.rewrite
            && *rewrite.seqs.start() == seq
        {
            if batch_bytes > 0 {
                return None;
            }
            rewrite.first_block = Some(self.next_block);
        }

        // A rewrite is not split for its size: its first entry voids the later ones, which may have been acknowledged.
        let is_rewritten = self.rewrite.as_ref().is_some_and(|rewrite| rewrite.seqs.contains(&seq));
        let is_batch_full = batch_bytes > 0 && len > IO_BYTES_MAX && !is_rewritten;
        if len > free_bytes || is_batch_full {
            return None;
        }

        match self.queue.pop_front()? {
            Queued::Record(record) => Some(record),
            barrier => {
                self.queue.push_front(barrier);
                None
            }
        }
    }

    fn write_batch(&mut self, env: &mut dyn Env) -> Result<(), MetaError> {
        holds(self.writing.is_none());

        let mut batch = self.upcoming_batch();
        let mut payload = Vec::new();
        let mut needs_seal = false;
        while let Some(record) = self.dequeue_record(payload.len()) {
            if let LogRecord::Entry { index, .. } = record {
                batch.max_index = batch.max_index.max(index);
                self.entries_since_snapshot += 1;
            }
            needs_seal |= !matches!(record, LogRecord::Seal { .. });
            record.encode(&mut payload);
        }
        if payload.is_empty() {
            // The ring is full until a snapshot has been saved.
            return Ok(());
        }

        let bytes = encode_batch(self.log_id, batch.first, batch.batch, self.snapshot_index, &payload);
        let tokens = self.io.write_ring(env, batch.first, &bytes)?;
        self.writing = Some(BatchWrite { tokens, last_seq: self.dequeued_seq() });

        self.next_block += (bytes.len() / BLOCK_BYTES) as u64;
        self.next_batch += 1;
        self.batches.push_back(batch);
        self.needs_seal = needs_seal;
        holds(self.used_blocks() <= self.geometry.ring_blocks);
        Ok(())
    }

    /// Takes the completion of a successful write.
    pub fn on_disk(&mut self, env: &mut dyn Env, token: Token) -> Result<Option<JournalEvent>, MetaError> {
        self.anchor.on_disk(token);
        if let Some(saving) = self.saving.take_if(|saving| saving.token == token) {
            if saving.is_writing_header {
                return Ok(Some(self.finish_snapshot(saving)));
            }
            self.continue_snapshot(env, saving)?;
            return Ok(None);
        }

        // A token that nobody knows is from before the region was opened again.
        if let Some(writing) = &mut self.writing {
            writing.tokens.retain(|other| *other != token);
        }
        let finished = self.writing.take_if(|writing| writing.tokens.is_empty());
        Ok(finished.map(|writing| self.finish_batch(writing.last_seq)))
    }

    fn finish_batch(&mut self, seq: u64) -> JournalEvent {
        if self.needs_seal {
            self.durable_end = self.next_block;
        }

        if let Some(rewrite) = &self.rewrite
            && let Some(first_block) = rewrite.first_block
            && *rewrite.seqs.end() <= seq
        {
            self.rewrite = None;
            self.drop_batches_before(first_block);
        }
        JournalEvent::Appended { seq }
    }

    fn drop_batches_before(&mut self, block: u64) {
        while self.batches.front().is_some_and(|batch| batch.first < block) {
            self.batches.pop_front();
        }
    }

    /// Whether the log is long enough for a snapshot, and no other snapshot is in the way.
    pub fn is_compaction_due(&self) -> bool {
        let is_long = self.used_blocks() > self.geometry.ring_blocks / COMPACT_RING_PARTS
            || self.entries_since_snapshot > COMPACT_ENTRIES;
        is_long && self.saving.is_none() && !self.has_queued_install()
    }

    /// The first batch that a replay needs after a snapshot up to `index`.
    fn first_batch_after(&self, index: u64) -> BatchInfo {
        self.batches.iter().copied().find(|batch| batch.max_index > index).unwrap_or(self.upcoming_batch())
    }

    /// Whether a snapshot up to `index` would be newer than the durable one, or free a good part of the ring.
    pub fn is_worth_saving(&self, index: u64) -> bool {
        let freed = self.first_batch_after(index).first.saturating_sub(self.log_start);
        index > self.snapshot_index || freed > self.geometry.ring_blocks / COMPACT_RING_PARTS
    }

    /// Whether a rewrite should make room. This is asked when nothing can be applied, so that the ring is filled by elections
    /// and by entries that never committed.
    pub fn wants_rewrite(&self) -> bool {
        self.rewrite.is_none() && self.is_crowded()
    }

    /// Writes the entries after the snapshot again. Once they are durable, saving the same snapshot frees all before them.
    pub fn rewrite(&mut self, entries: impl Iterator<Item = LogRecord>) {
        holds(self.rewrite.is_none());

        let first_seq = self.last_seq + 1;
        self.append(LogRecord::HardState(self.hard));
        for entry in entries {
            self.append(entry);
        }
        self.rewrite = Some(Rewrite { seqs: first_seq..=self.last_seq, first_block: None });
    }

    /// Starts to save a snapshot of the applied state, when a compaction is due.
    pub fn save(&mut self, env: &mut dyn Env, last: LogPosition, image: Encoder) -> Result<(), MetaError> {
        self.geometry.check_image_size(image.total_bytes())?;
        let saving = self.new_snapshot(last, image, self.first_batch_after(last.index));
        self.continue_snapshot(env, saving)
    }

    fn new_snapshot(&self, last: LogPosition, image: Encoder, replay_from: BatchInfo) -> SnapshotWrite {
        let header = SnapshotHeader {
            log_id: self.log_id,
            index: last.index,
            term: last.term,
            log_start: replay_from.first,
            batch_before: replay_from.batch.saturating_sub(1),
            len: image.total_bytes(),
            crc: 0,
            hard: self.hard,
        };
        SnapshotWrite {
            area: self.next_area,
            header,
            image,
            install_seq: None,
            token: Token(0),
            is_writing_header: false,
        }
    }

    /// Encodes and writes the next piece of the image, or the header after the last.
    fn continue_snapshot(&mut self, env: &mut dyn Env, mut saving: SnapshotWrite) -> Result<(), MetaError> {
        holds(self.saving.is_none());

        if let Some(crc) = saving.image.crc() {
            let header = SnapshotHeader { crc, hard: self.hard, ..saving.header };
            saving.is_writing_header = true;
            saving.token = self.io.write(env, self.geometry.area_offset(saving.area), &header.encode())?;
        } else {
            let byte = saving.image.taken_bytes() as usize;
            let piece = self.geometry.image_write(saving.area, byte, saving.image.take(IO_BYTES_MAX));
            saving.token = self.io.write(env, piece.offset, &piece.bytes)?;
        }

        self.saving = Some(saving);
        Ok(())
    }

    fn finish_snapshot(&mut self, saving: SnapshotWrite) -> JournalEvent {
        let SnapshotHeader { index, log_start, .. } = saving.header;
        holds((self.log_start..=self.next_block).contains(&log_start));

        self.next_area = (saving.area + 1) % AREAS;
        self.log_start = log_start;
        self.snapshot_index = index;
        self.entries_since_snapshot = 0;
        self.drop_batches_before(log_start);
        self.durable_end = self.durable_end.max(log_start);
        self.is_anchor_covered = false;

        match saving.install_seq {
            Some(seq) => {
                // The gap shows only if a block follows it.
                self.needs_seal = true;
                JournalEvent::Installed { index, seq }
            }
            None => JournalEvent::Saved { index },
        }
    }
}
