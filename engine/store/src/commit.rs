//! Commit blocks: the log.
//!
//! A commit is one block of records plus the data those records speak of. Commits form a chain: each names
//! the block of the next one, which is chosen before it is written. A commit counts when its block and every
//! block of its data match their checksums, and all commits before it count. So nothing needs to be ordered
//! on the device: whatever part of a batch a power cut leaves, the first commit that is not whole ends the
//! log, and no commit after it was ever acknowledged. `gap` tells that from a commit that has decayed.
//!
//! Data of a commit is verified on replay only when its number is above the highest `durable` named by any
//! valid commit (or the checkpoint): older data may have been superseded and its blocks reused. The other
//! half of that rule is in `log`: a superseded block is reused only when a durable commit names the
//! superseding one as durable.
//!
//! Block, 4096 bytes:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 4 | magic `DRYC` |
//! | 4 | 4 | CRC-32 of bytes 8..4096 |
//! | 8 | 8 | slice |
//! | 16 | 8 | number, +1 with every commit |
//! | 24 | 8 | incarnation that wrote it |
//! | 32 | 8 | block of the next commit |
//! | 40 | 8 | highest commit known to be durable when this one was submitted |
//! | 48 | 2 | records |
//! | 50 | 2 | bytes of records |
//! | 52 | 2 | changes that can be in flight to other copies, plus 1; 0 = unknown |
//! | 54 | 2 | zero |
//! | 56 | 8 | of a pair: write-backs that the hard disk had counted; else zero |
//! | 64 | 8 | the slice's log key; 0 if it does not carry its predecessor |
//! | 72 | 8 | block of the predecessor |
//! | 80 | 2 | its records |
//! | 82 | 2 | their bytes |
//! | 84 | 4 | zero |
//! | 88 | 8 | block that the commit after the next one is expected at, or 0 |
//! | 96 | 8 | block of the predecessor's predecessor, or 0 |
//! | 104 | 12 | the `fingerprint` of its data |
//! | 116 | 12 | that of the predecessor |
//! | 128 | | records, back to back; then a copy of the predecessor's |
//!
//! Record:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 1 | kind: 1 write, 2 zero, 3 replace, 4 delete, 5 purge, 6 shard, 7 stable |
//! | 1 | 1 | runs |
//! | 2 | 2 | zero; in a shard record N, K and position (4 bits each, from bit 8 down; 0: a tombstone), and the flags of `ShardPart` |
//! | 4 | 4 | slot |
//! | 8 | 20 | object: pool (4), image (8), index (8) |
//! | 28 | 16 | version: epoch, counter |
//! | 44 | 4 | mask: the blocks written, zeroed, or present |
//! | 48 | 4 each | checksums of the data, one per bit of the mask (write, replace, shard) |
//! | | 6 each | runs: first block (5; 1 for a run of whiteouts), blocks (1); together one block per bit of the mask |
//! | | 16 | shard: the marks (8), the object's blocks that change (4), the base's own blocks that go (4) |
//!
//! While two small commits are in flight the next one fills instead of following them. Replay verifies the data of every
//! commit not yet known durable when a later one was issued, so no order among device writes is assumed, and no atomicity
//! beyond the checksum's. A slice with nothing in flight says within a second, in an empty commit, that its last one is
//! durable: a block that decays at rest is then found by its checksum, and not taken for a torn commit.

use crate::fingerprint::Fingerprint;
use crate::layout::{Address, bytes_at, checksum_after};
use crate::page::{WHITEOUT, nth_of_run};
use crate::shard_state::ShardState;
use crate::superblock::{SUPER_COPIES, SliceSuper};
use wire::layout::Field;
use wire::shard::{Marks, Shard, Stripe};
use wire::{BLOCK_BYTES, Epoch, ImageId, InFlightBound, OBJECT_BLOCKS, ObjectId, PoolId, SliceId, Version};

const MAGIC: u32 = u32::from_le_bytes(*b"DRYC");
/// Bytes before the first record.
pub const HEADER: usize = 128;
const RECORD_FIXED_BYTES: usize = record::MASK.end();
const CRC_BYTES: usize = size_of::<u32>();
const RUN_BYTES: usize = run::BLOCKS.end();
const SHARD_PART_BYTES: usize = shard_part::GONE.end();
/// The longest record: 32 blocks in 32 runs.
pub const RECORD_BYTES_MAX: usize = RECORD_FIXED_BYTES + OBJECT_BLOCKS * (CRC_BYTES + RUN_BYTES);
/// The bytes of a commit's own records: the other half is for those of its predecessor.
pub(crate) const RECORDS_BYTES_MAX: usize = (BLOCK_BYTES - HEADER) / 2;
/// A commit has room for at least this many of the longest shard records, each with the record that makes it stable.
pub(crate) const SHARD_RECORDS_MIN: usize = RECORDS_BYTES_MAX
    / (2 * RECORD_FIXED_BYTES + SHARD_PART_BYTES + OBJECT_BLOCKS / 2 * (CRC_BYTES + RUN_BYTES));

const _: () = assert!(RECORDS_BYTES_MAX / RECORD_FIXED_BYTES <= Fingerprint::RECORDS_MAX);

/// The fields of a commit block's header.
mod header {
    use super::{Field, Fingerprint};

    pub(super) const MAGIC: Field<u32> = Field::at(0);
    pub(super) const CRC: Field<u32> = Field::at(4);
    pub(super) const SLICE: Field<u64> = Field::at(8);
    pub(super) const NUMBER: Field<u64> = Field::at(16);
    pub(super) const INCARNATION: Field<u64> = Field::at(24);
    pub(super) const NEXT: Field<u64> = Field::at(32);
    pub(super) const DURABLE: Field<u64> = Field::at(40);
    pub(super) const RECORDS: Field<u16> = Field::at(48);
    pub(super) const RECORDS_BYTES: Field<u16> = Field::at(50);
    pub(super) const IN_FLIGHT: Field<u16> = Field::at(52);
    pub(super) const WRITE_BACKS: Field<u64> = Field::at(56);
    pub(super) const LOG_KEY: Field<u64> = Field::at(64);
    pub(super) const CARRIED_BLOCK: Field<u64> = Field::at(72);
    pub(super) const CARRIED_RECORDS: Field<u16> = Field::at(80);
    pub(super) const CARRIED_BYTES: Field<u16> = Field::at(82);
    pub(super) const AFTER_NEXT: Field<u64> = Field::at(88);
    pub(super) const BEFORE_CARRIED: Field<u64> = Field::at(96);
    pub(super) const FINGERPRINT: Field<Fingerprint> = Field::at(104);
    pub(super) const CARRIED_FINGERPRINT: Field<Fingerprint> = Field::at(116);
}

/// The fields that every record begins with.
mod record {
    use super::Field;

    pub(super) const KIND: Field<u8> = Field::at(0);
    pub(super) const RUN_COUNT: Field<u8> = Field::at(1);
    pub(super) const SHARD_BITS: Field<u16> = Field::at(2);
    pub(super) const SLOT: Field<u32> = Field::at(4);
    pub(super) const POOL: Field<u32> = Field::at(8);
    pub(super) const IMAGE: Field<u64> = Field::at(12);
    pub(super) const INDEX: Field<u64> = Field::at(20);
    pub(super) const EPOCH: Field<u64> = Field::at(28);
    pub(super) const COUNTER: Field<u64> = Field::at(36);
    pub(super) const MASK: Field<u32> = Field::at(44);
    pub(super) const CRCS: Field<u32> = Field::at(48);
}

/// The fields of a run in a record.
mod run {
    use super::{Address, Field};

    pub(super) const START: Field<Address> = Field::at(0);
    pub(super) const BLOCKS: Field<u8> = Field::at(5);
}

/// The fields that a shard record ends with.
mod shard_part {
    use super::Field;

    pub(super) const FIRST_MARKS: Field<u32> = Field::at(0);
    pub(super) const SECOND_MARKS: Field<u32> = Field::at(4);
    pub(super) const CHANGED: Field<u32> = Field::at(8);
    pub(super) const GONE: Field<u32> = Field::at(12);
}

/// The most bytes that a record of this many blocks takes.
#[inline]
pub(crate) fn record_bytes_max(blocks: usize) -> usize {
    RECORD_FIXED_BYTES + SHARD_PART_BYTES + blocks * (CRC_BYTES + RUN_BYTES)
}

/// What a commit block says of itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommitHeader {
    /// Its slice.
    pub slice: SliceId,
    /// Its number.
    pub number: u64,
    /// The incarnation that wrote it.
    pub incarnation: u64,
    /// Block of the next commit.
    pub next: u64,
    /// Block that the commit after the next one is expected at; 0 if that is not known.
    pub after_next: u64,
    /// Highest commit known durable when it was submitted.
    pub durable: u64,
    /// Write-backs that the hard disk of a pair had counted by then.
    pub write_backs: u64,
    /// See `SliceStore::in_flight`.
    pub in_flight: InFlightBound,
    /// Records.
    pub records: u16,
    /// Bytes of records.
    pub used: u16,
}

/// Finishes a commit block whose records are in place.
pub fn seal(block: &mut [u8], header: &CommitHeader) {
    if let Some(rest) = block.get_mut(HEADER + usize::from(header.used)..) {
        rest.fill(0);
    }
    if let Some(head) = block.get_mut(..HEADER) {
        head.fill(0);
    }
    seal_blank(block, header);
}

/// Makes a sealed block all zeroes again.
pub(crate) fn blank(block: &mut [u8]) {
    let end = HEADER
        + usize::from(header::RECORDS_BYTES.get(block))
        + usize::from(header::CARRIED_BYTES.get(block));
    block.get_mut(..end).unwrap_or_default().fill(0);
}

/// As `seal`, for a block that is all zeroes but for its records and what it carries.
fn seal_blank(block: &mut [u8], header: &CommitHeader) {
    header::MAGIC.put(block, MAGIC);
    header::SLICE.put(block, header.slice.0);
    header::NUMBER.put(block, header.number);
    header::INCARNATION.put(block, header.incarnation);
    header::NEXT.put(block, header.next);
    header::AFTER_NEXT.put(block, header.after_next);
    header::DURABLE.put(block, header.durable);
    header::RECORDS.put(block, header.records);
    header::RECORDS_BYTES.put(block, header.used);
    header::IN_FLIGHT.put(block, header.in_flight.encode());
    header::WRITE_BACKS.put(block, header.write_backs);
    let crc = checksum_after(header::CRC, block);
    header::CRC.put(block, crc);
}

/// Reads a commit block's header; `None` when the block is not a valid commit.
pub fn decode(block: &[u8]) -> Option<CommitHeader> {
    if block.len() != BLOCK_BYTES || header::MAGIC.get(block) != MAGIC {
        return None;
    }
    if checksum_after(header::CRC, block) != header::CRC.get(block) {
        return None;
    }

    let header = CommitHeader {
        slice: SliceId(header::SLICE.get(block)),
        number: header::NUMBER.get(block),
        incarnation: header::INCARNATION.get(block),
        next: header::NEXT.get(block),
        after_next: header::AFTER_NEXT.get(block),
        durable: header::DURABLE.get(block),
        in_flight: InFlightBound::decode(header::IN_FLIGHT.get(block)),
        write_backs: header::WRITE_BACKS.get(block),
        records: header::RECORDS.get(block),
        used: header::RECORDS_BYTES.get(block),
    };
    (HEADER + usize::from(header.used) <= BLOCK_BYTES && header.durable < header.number).then_some(header)
}

/// The log key of a valid commit block.
pub(crate) fn log_key(block: &[u8]) -> u64 {
    header::LOG_KEY.get(block)
}

/// The fingerprint of a valid commit block.
pub(crate) fn fingerprint(block: &[u8]) -> Fingerprint {
    header::FINGERPRINT.get(block)
}

/// Sets the fingerprint of a commit block that is not sealed yet.
#[inline]
pub(crate) fn set_fingerprint(block: &mut [u8], fingerprint: Fingerprint) {
    header::FINGERPRINT.put(block, fingerprint);
}

/// A commit as its successor carries it.
#[derive(Clone, Default)]
pub(crate) struct Carried {
    /// The commit's own block.
    pub(crate) block: u64,
    /// The block of its own predecessor; 0 if that is not known.
    pub(crate) previous: u64,
    records: u16,
    bytes: Vec<u8>,
    fingerprint: Fingerprint,
}

impl Carried {
    /// Becomes the sealed commit at `block`.
    #[inline]
    pub(crate) fn set(&mut self, block: u64, commit: &[u8]) {
        self.block = block;
        self.previous = header::CARRIED_BLOCK.get(commit);
        self.records = header::RECORDS.get(commit);
        self.fingerprint = fingerprint(commit);
        self.bytes.clear();
        self.bytes.extend_from_slice(bytes_at(commit, HEADER, header::RECORDS_BYTES.get(commit).into()));
    }

    /// What a valid commit block carries.
    pub(crate) fn in_successor(successor: &[u8]) -> Option<Self> {
        let start = HEADER + usize::from(header::RECORDS_BYTES.get(successor));
        let bytes = successor.get(start..start + usize::from(header::CARRIED_BYTES.get(successor)))?.to_vec();
        (log_key(successor) != 0).then(|| Self {
            block: header::CARRIED_BLOCK.get(successor),
            previous: header::BEFORE_CARRIED.get(successor),
            records: header::CARRIED_RECORDS.get(successor),
            bytes,
            fingerprint: header::CARRIED_FINGERPRINT.get(successor),
        })
    }

    /// Seals its successor, as `seal_blank` does. Only a commit of an earlier release can be too long to be carried.
    #[inline]
    pub(crate) fn seal_successor(&self, successor: &mut [u8], header: &CommitHeader, log_key: u64) {
        let start = HEADER + usize::from(header.used);
        if let Some(place) = successor.get_mut(start..start + self.bytes.len()) {
            place.copy_from_slice(&self.bytes);
            header::LOG_KEY.put(successor, log_key);
            header::CARRIED_BLOCK.put(successor, self.block);
            header::BEFORE_CARRIED.put(successor, self.previous);
            header::CARRIED_RECORDS.put(successor, self.records);
            header::CARRIED_FINGERPRINT.put(successor, self.fingerprint);
            header::CARRIED_BYTES.put(successor, self.bytes.len() as u16);
        }
        seal_blank(successor, header);
    }

    /// Makes a commit block of it again.
    pub(crate) fn restore(&self, header: CommitHeader, predecessor: &Self, log_key: u64) -> Vec<u8> {
        let mut block = vec![0; HEADER];
        block.extend_from_slice(&self.bytes);
        block.resize(BLOCK_BYTES, 0);
        set_fingerprint(&mut block, self.fingerprint);

        let header = CommitHeader { records: self.records, used: self.bytes.len() as u16, ..header };
        predecessor.seal_successor(&mut block, &header, log_key);
        block
    }
}

/// Which commit a log walk expects next.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpectedCommit {
    /// The slice.
    pub slice: SliceId,
    /// Number of the next commit.
    pub number: u64,
    /// The superblock's incarnation.
    pub incarnation: u64,
    /// See `SliceSuper::cut`.
    pub cut: u64,
    /// Blocks of the slice.
    pub blocks: u64,
}

impl ExpectedCommit {
    /// The first commit after a superblock's checkpoint.
    pub(crate) fn first_of(superblock: &SliceSuper) -> Self {
        let SliceSuper { slice, checkpoint, incarnation, cut, blocks, .. } = *superblock;
        Self { slice, number: checkpoint + 1, incarnation, cut, blocks }
    }

    /// The header of a block that continues the chain.
    pub fn accepts(&self, block: &[u8]) -> Option<CommitHeader> {
        let header = decode(block)?;
        let incarnation_fits = if header.number > self.cut {
            header.incarnation == self.incarnation
        } else {
            header.incarnation < self.incarnation
        };
        let next_fits = (SUPER_COPIES..self.blocks).contains(&header.next);

        (header.slice == self.slice && header.number == self.number && incarnation_fits && next_fits)
            .then_some(header)
    }

    /// As `accepts`, if all the block's records can be decoded.
    pub(crate) fn accepts_with_records(&self, block: &[u8]) -> Option<CommitHeader> {
        self.accepts(block)
            .filter(|header| Records::new(block, header, self.blocks).all(|record| record.is_some()))
    }
}

/// What a record does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// Merges blocks into the object.
    Write = 1,
    /// Makes blocks unwritten.
    Zero = 2,
    /// The object becomes exactly these blocks.
    Replace = 3,
    /// The object becomes a tombstone.
    Delete = 4,
    /// The tombstone goes.
    Purge = 5,
    /// A new state of a coded object: these blocks, and those of its base that it keeps.
    Shard = 6,
    /// The tentative state of this version becomes the stable one.
    Stable = 7,
}

impl RecordKind {
    fn from_u8(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Write,
            2 => Self::Zero,
            3 => Self::Replace,
            4 => Self::Delete,
            5 => Self::Purge,
            6 => Self::Shard,
            7 => Self::Stable,
            _ => return None,
        })
    }

    /// Whether the record brings data.
    pub fn has_data(self) -> bool {
        matches!(self, Self::Write | Self::Replace | Self::Shard)
    }
}

/// What a shard record says beside its blocks. Replay needs nothing else: it does not know what the pages hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardPart {
    /// Which shard the new state is, and the whole object; `None`: a tombstone.
    pub live: Option<(Shard, Marks)>,
    /// The object's blocks that differ from the base.
    pub changed: u32,
    /// The base's own blocks that the new state has no counterpart of.
    pub gone: u32,
    /// Bit 12: the base is the state that was tentative, and becomes stable. Else it is the stable one, and a tentative one goes.
    pub settles: bool,
    /// Bit 13: the new state is stable at once.
    pub is_stable: bool,
    /// Bit 14: a checkpoint repeats the record. Its data was durable before, and is not verified.
    pub is_repeated: bool,
}

impl ShardPart {
    const SHARD_MASK: u16 = 0xfff;
    const SETTLES_BIT: u32 = 12;
    const STABLE_BIT: u32 = 13;
    const REPEATED_BIT: u32 = 14;
    const RESERVED_BIT: u32 = 15;

    /// The new state.
    pub fn held(&self, version: Version) -> ShardState {
        let (shard, marks) = self.live.unzip();
        ShardState { stripe: Stripe { version, marks }, shard }
    }

    fn encode(&self, bytes: &mut [u8], at: usize) {
        let (shard, marks) = self.live.unzip();
        let flags = u16::from(self.settles) << Self::SETTLES_BIT
            | u16::from(self.is_stable) << Self::STABLE_BIT
            | u16::from(self.is_repeated) << Self::REPEATED_BIT;
        record::SHARD_BITS.put(bytes, shard.map_or(0, Shard::to_bits) | flags);

        let part = bytes.get_mut(at..).unwrap_or_default();
        let [first, second] = marks.unwrap_or_default().to_words();
        shard_part::FIRST_MARKS.put(part, first);
        shard_part::SECOND_MARKS.put(part, second);
        shard_part::CHANGED.put(part, self.changed);
        shard_part::GONE.put(part, self.gone);
    }

    fn decode(bytes: &[u8], at: usize) -> Option<Self> {
        let bits = record::SHARD_BITS.get(bytes);
        let is_set = |bit: u32| bits >> bit & 1 == 1;
        if is_set(Self::RESERVED_BIT) {
            return None;
        }

        let part = bytes.get(at..at + SHARD_PART_BYTES)?;
        let marks =
            Marks::from_words([shard_part::FIRST_MARKS.get(part), shard_part::SECOND_MARKS.get(part)]);
        let live = match bits & Self::SHARD_MASK {
            0 => None,
            shard => Some((Shard::from_bits(shard)?, marks)),
        };

        Some(Self {
            live,
            changed: shard_part::CHANGED.get(part),
            gone: shard_part::GONE.get(part),
            settles: is_set(Self::SETTLES_BIT),
            is_stable: is_set(Self::STABLE_BIT),
            is_repeated: is_set(Self::REPEATED_BIT),
        })
    }
}

/// Where a record's data lies: up to 32 runs.
#[derive(Clone, Copy, Debug)]
pub struct Runs {
    len: u8,
    runs: [(u64, u8); OBJECT_BLOCKS],
}

impl Default for Runs {
    fn default() -> Self {
        Self { len: 0, runs: [(0, 0); OBJECT_BLOCKS] }
    }
}

impl Runs {
    /// Removes all runs.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Appends a run, or lengthens the last one when it continues it.
    pub fn push(&mut self, start: u64, blocks: u8) {
        if let Some((last_start, last_blocks)) =
            (self.len as usize).checked_sub(1).and_then(|last| self.runs.get_mut(last))
            && nth_of_run(*last_start, *last_blocks) == start
            && usize::from(*last_blocks) + usize::from(blocks) <= OBJECT_BLOCKS
        {
            *last_blocks += blocks;
            return;
        }

        if let Some(run) = self.runs.get_mut(self.len as usize) {
            *run = (start, blocks);
            self.len += 1;
        }
    }

    /// The first block and the length of each run.
    pub fn as_slice(&self) -> &[(u64, u8)] {
        self.runs.get(..self.len as usize).unwrap_or(&[])
    }

    /// Blocks in all.
    pub fn blocks(&self) -> u32 {
        self.as_slice().iter().map(|(_, blocks)| u32::from(*blocks)).sum()
    }
}

/// A record.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// What it does.
    pub kind: RecordKind,
    /// The object's slot.
    pub slot: u32,
    /// The object.
    pub object: ObjectId,
    /// The version it brings.
    pub version: Version,
    /// Blocks concerned.
    pub mask: u32,
    /// Checksums of the data, in block order.
    pub crcs: [u32; OBJECT_BLOCKS],
    /// Where the data lies, in block order.
    pub runs: Runs,
    /// What a shard record says beside its blocks.
    pub shard: Option<ShardPart>,
}

/// A record that lies in parts: what is written, without gathering it first.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    /// What it does.
    pub kind: RecordKind,
    /// The object's slot.
    pub slot: u32,
    /// The object.
    pub object: ObjectId,
    /// The version it brings.
    pub version: Version,
    /// Blocks concerned.
    pub mask: u32,
    /// Checksums of the data, in block order; as many as there are blocks of data.
    pub crcs: &'a [u32],
    /// Where the data lies, in block order.
    pub runs: &'a Runs,
    /// What a shard record says beside its blocks.
    pub shard: Option<&'a ShardPart>,
}

impl RecordRef<'_> {
    /// Bytes on disk.
    pub fn encoded_len(&self) -> usize {
        let data = if self.kind.has_data() { self.mask.count_ones() as usize * CRC_BYTES } else { 0 };
        RECORD_FIXED_BYTES
            + data
            + self.runs.as_slice().len() * RUN_BYTES
            + self.shard.map_or(0, |_| SHARD_PART_BYTES)
    }

    /// Writes it at `at`; returns its length, 0 when it does not fit.
    pub fn encode(&self, block: &mut [u8], at: usize) -> usize {
        let len = self.encoded_len();
        let Some(to) = block.get_mut(at..at + len) else { return 0 };

        record::KIND.put(to, self.kind as u8);
        record::RUN_COUNT.put(to, self.runs.len);
        record::SHARD_BITS.put(to, 0);
        record::SLOT.put(to, self.slot);
        record::POOL.put(to, self.object.pool.0);
        record::IMAGE.put(to, self.object.image.0);
        record::INDEX.put(to, self.object.index);
        record::EPOCH.put(to, self.version.epoch.0);
        record::COUNTER.put(to, self.version.counter);
        record::MASK.put(to, self.mask);

        let mut at = RECORD_FIXED_BYTES;
        if self.kind.has_data() {
            for (nth, crc) in self.crcs.iter().take(self.mask.count_ones() as usize).enumerate() {
                record::CRCS.element(nth).put(to, *crc);
                at += CRC_BYTES;
            }
        }

        for (start, blocks) in self.runs.as_slice() {
            let stored = to.get_mut(at..).unwrap_or_default();
            run::START.put(stored, Address(*start));
            run::BLOCKS.put(stored, *blocks);
            at += RUN_BYTES;
        }

        if let Some(shard) = self.shard {
            shard.encode(to, at);
        }
        len
    }

    /// Calls `f(block of the object, address, checksum)` for every block the record brings.
    pub fn each_block(&self, mut f: impl FnMut(usize, u64, u32)) {
        let mut mask = self.mask;
        let mut crcs = self.crcs.iter();
        for (start, len) in self.runs.as_slice() {
            for addr in (0..*len).map(|nth| nth_of_run(*start, nth)) {
                if mask == 0 {
                    return;
                }
                let block = mask.trailing_zeros() as usize;
                mask &= mask - 1;
                f(block, addr, crcs.next().copied().unwrap_or(0));
            }
        }
    }
}

impl Record {
    /// The record in the form that is encoded.
    pub fn as_ref(&self) -> RecordRef<'_> {
        let Self { kind, slot, object, version, mask, .. } = *self;
        let count = if kind.has_data() { mask.count_ones() as usize } else { 0 };
        let crcs = self.crcs.get(..count).unwrap_or(&[]);
        RecordRef { kind, slot, object, version, mask, crcs, runs: &self.runs, shard: self.shard.as_ref() }
    }

    /// Whether a checkpoint has logged it again.
    pub fn is_repeated(&self) -> bool {
        self.shard.is_some_and(|shard| shard.is_repeated)
    }

    /// Reads the record at the start of `bytes`, checking that it makes sense in a slice of `blocks` blocks.
    pub fn decode(bytes: &[u8], blocks: u64) -> Option<(Self, usize)> {
        if bytes.len() < RECORD_FIXED_BYTES {
            return None;
        }

        let mut record = Self {
            kind: RecordKind::from_u8(record::KIND.get(bytes))?,
            slot: record::SLOT.get(bytes),
            object: ObjectId {
                pool: PoolId(record::POOL.get(bytes)),
                image: ImageId(record::IMAGE.get(bytes)),
                index: record::INDEX.get(bytes),
            },
            version: Version { epoch: Epoch(record::EPOCH.get(bytes)), counter: record::COUNTER.get(bytes) },
            mask: record::MASK.get(bytes),
            crcs: [0; OBJECT_BLOCKS],
            runs: Runs::default(),
            shard: None,
        };

        if u64::from(record.slot) / crate::page::SLOTS_PER_PAGE as u64 >= crate::page::PAGES_MAX {
            return None;
        }

        let mut at = RECORD_FIXED_BYTES;
        if record.kind.has_data() {
            for (nth, crc) in record.crcs.iter_mut().take(record.mask.count_ones() as usize).enumerate() {
                *crc = record::CRCS.element(nth).get(bytes);
                at += CRC_BYTES;
            }
        }

        let runs = usize::from(record::RUN_COUNT.get(bytes));
        if runs > OBJECT_BLOCKS || at + runs * RUN_BYTES > bytes.len() {
            return None;
        }

        for _ in 0..runs {
            let Address(start) = run::START.in_record(at).get(bytes);
            let len = run::BLOCKS.in_record(at).get(bytes);
            if start == 0 || len == 0 || usize::from(len) > OBJECT_BLOCKS || start + u64::from(len) > blocks {
                return None;
            }

            record.runs.push(start, len);
            at += RUN_BYTES;
        }

        if record.kind == RecordKind::Shard {
            let shard = ShardPart::decode(bytes, at)?;
            let stored = shard.held(record.version).stored();
            let has_whiteouts = record.runs.as_slice().iter().any(|(start, _)| *start == WHITEOUT);
            if record.mask & !stored != 0 || shard.gone & stored != 0 || has_whiteouts {
                return None;
            }

            record.shard = Some(shard);
            at += SHARD_PART_BYTES;
        }

        let want = if record.kind.has_data() { record.mask.count_ones() } else { 0 };
        (record.runs.blocks() == want).then_some((record, at))
    }
}

/// The records of a valid commit block. A record that makes no sense yields `None` and ends the walk.
pub struct Records<'a> {
    rest: &'a [u8],
    left: u16,
    blocks: u64,
}

impl<'a> Records<'a> {
    /// Walks `block`, of a slice of `blocks` blocks.
    pub fn new(block: &'a [u8], header: &CommitHeader, blocks: u64) -> Self {
        Self { rest: bytes_at(block, HEADER, usize::from(header.used)), left: header.records, blocks }
    }
}

impl Iterator for Records<'_> {
    type Item = Option<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }

        let Some((record, len)) = Record::decode(self.rest, self.blocks) else {
            self.left = 0;
            return Some(None);
        };

        self.left -= 1;
        self.rest = self.rest.get(len..).unwrap_or(&[]);
        Some(Some(record))
    }
}
