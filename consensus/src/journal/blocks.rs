//! The layout of the region: superblock, snapshot headers, log blocks and the records in them.
//!
//! The region is cut into 4096-byte blocks: two copies of the superblock, snapshot area A, snapshot area B, and the log, a ring.
//! The last block of area A is the anchor.
//! Everything is little-endian. Each block carries a CRC-32 of all that follows it, so a block is either what was written or invalid.
//! A decoder cannot tell a blank block from a torn or damaged one, and returns `None` for all three: `recover` tells them apart.
//!
//! Superblock, written once when a blank region is formatted:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 4 | `DRMS` |
//! | 4 | 4 | CRC-32 of bytes 8..4096 |
//! | 8 | 4 | format version |
//! | 12 | 4 | number of voters |
//! | 16 | 16 | cluster |
//! | 32 | 8 | node |
//! | 40 | 8 | log identifier, random; in every other block, so that blocks from before a reformat do not count |
//! | 48 | 8 | blocks of a snapshot area |
//! | 56 | 8 | blocks of the ring |
//! | 64 | 8 each | the founders, sorted, where an earlier build has founded the group; else none |
//! | next | 8 | the last entry that the leader had when it began to fill this region, 0 = none |
//!
//! Log block:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 4 | `DRML` |
//! | 4 | 4 | CRC-32 of bytes 8..4096 |
//! | 8 | 8 | log identifier |
//! | 16 | 8 | number of the block |
//! | 24 | 8 | number of the batch, rising |
//! | 32 | 2 | position in the batch |
//! | 34 | 2 | blocks of the batch |
//! | 36 | 2 | payload bytes used |
//! | 38 | 2 | zero |
//! | 40 | 8 | index of the snapshot that was durable then; 0 before release 0.9.0 |
//! | 48 | 4048 | payload |
//!
//! The payloads of a batch, joined together, are records. Each has its kind (1 byte), the length of its body (4), and the body:
//!
//! | kind | body |
//! |---|---|
//! | 1, hard state | term (8), vote (8, 0 = none), commit (8) |
//! | 2, entry | index (8), term (8), and the command without its ephemeral writes. Its first byte is 1, or 2 if it changes the members |
//! | 3, seal | commit (8) |
//!
//! Snapshot header, the first block of an area:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 4 | `DRMH` |
//! | 4 | 4 | CRC-32 of bytes 8..4096 |
//! | 8 | 4 | format version |
//! | 12 | 4 | CRC-32 of the data |
//! | 16 | 8 | log identifier |
//! | 24 | 8 | index of the last entry in the snapshot |
//! | 32 | 8 | its term |
//! | 40 | 8 | number of the log block at which the log continues |
//! | 48 | 8 | the batch before that block |
//! | 56 | 8 | bytes of data |
//! | 64 | 24 | hard state: term, vote, commit |

use crate::bounds::{IMAGE_RESERVE_BYTES, IO_BYTES_MAX, VOTERS_MAX};
use crate::error::MetaError;
use crate::position::LogPosition;
use crate::reader::Reader;
use reactor::invariant::OrBug;
use wire::layout::Field;
use wire::{BLOCK_BYTES, ClusterId, NodeId, block_crc};

/// The version of the whole region's format.
pub const VERSION: u32 = 1;
/// The blocks before the first snapshot area.
pub const SUPER_BLOCKS: u64 = 2;
/// The number of snapshot areas, which are written in turn.
pub const AREAS: usize = 2;
/// Each area takes one part in this many of the region.
const AREA_PARTS: u64 = 4;
const LOG_HEADER_BYTES: usize = 48;
/// The payload bytes of a log block.
pub const LOG_PAYLOAD_BYTES: usize = BLOCK_BYTES - LOG_HEADER_BYTES;
/// Counters of entries, batches and blocks stay below this, at a billion a second for a century. A higher one is damage,
/// so their sums cannot overflow.
const COUNT_MAX: u64 = 1 << 62;

type Magic = [u8; 4];

// Every kind of block begins with these two fields.
const MAGIC: Field<Magic> = Field::at(0);
const CRC: Field<u32> = Field::at(4);

fn checksum(block: &[u8]) -> Option<u32> {
    block.get(CRC.end()..BLOCK_BYTES).map(block_crc)
}

/// Sets the magic and the checksum of a block whose other fields are complete.
fn finish(magic: Magic, mut block: Vec<u8>) -> Vec<u8> {
    MAGIC.put(&mut block, magic);
    if let Some(crc) = checksum(&block).or_bug() {
        CRC.put(&mut block, crc);
    }
    block
}

fn is_valid(magic: Magic, block: &[u8]) -> bool {
    MAGIC.get(block) == magic && checksum(block) == Some(CRC.get(block))
}

fn counter(field: Field<u64>, block: &[u8]) -> Option<u64> {
    Some(field.get(block)).filter(|count| *count < COUNT_MAX)
}

/// Whole blocks, and their offset from the start of the region.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegionWrite {
    pub offset: u64,
    pub bytes: Vec<u8>,
}

/// How the region is cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Geometry {
    /// The blocks of one snapshot area, its header included.
    pub area_blocks: u64,
    pub ring_blocks: u64,
}

impl Geometry {
    /// Gives a quarter of the region to each snapshot area, and the rest to the ring.
    pub fn of_region(len_bytes: u64) -> Self {
        let blocks = len_bytes / BLOCK_BYTES as u64;
        let area_blocks = blocks / AREA_PARTS;
        Self { area_blocks, ring_blocks: blocks.saturating_sub(SUPER_BLOCKS + AREAS as u64 * area_blocks) }
    }

    /// The offset of an area's header.
    pub fn area_offset(&self, area: usize) -> u64 {
        (SUPER_BLOCKS + self.area_blocks * area as u64) * BLOCK_BYTES as u64
    }

    /// The offset of a byte of an area's image.
    pub fn image_offset(&self, area: usize, byte: usize) -> u64 {
        self.area_offset(area) + (BLOCK_BYTES + byte) as u64
    }

    /// The offset of the log block with this number.
    pub fn ring_offset(&self, number: u64) -> u64 {
        let slot = number.checked_rem(self.ring_blocks).unwrap_or(0);
        self.area_offset(AREAS) + slot * BLOCK_BYTES as u64
    }

    /// The offset of the anchor. Even in the smallest region it is 1 MiB from the superblocks and from the ring.
    pub fn anchor_offset(&self) -> u64 {
        self.area_offset(1) - BLOCK_BYTES as u64
    }

    /// The size of the largest image that an area can hold.
    pub fn image_bytes_max(&self) -> u64 {
        self.area_blocks.saturating_sub(1) * BLOCK_BYTES as u64
    }

    /// The bytes that durable keys may take.
    pub fn key_bytes_max(&self) -> u64 {
        self.image_bytes_max().saturating_sub(IMAGE_RESERVE_BYTES)
    }

    /// A new image has to leave the last block to the anchor.
    pub(crate) fn check_image_size(&self, bytes: u64) -> Result<(), MetaError> {
        let max = self.image_bytes_max().saturating_sub(BLOCK_BYTES as u64);
        if bytes > max { Err(MetaError::SnapshotTooLarge { bytes, max }) } else { Ok(()) }
    }

    /// The write that puts a piece of an image into an area, from this byte of the image on.
    pub(crate) fn image_write(&self, area: usize, byte: usize, mut bytes: Vec<u8>) -> RegionWrite {
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        RegionWrite { offset: self.image_offset(area, byte), bytes }
    }
}

/// The identity of a region. It changes only when the region is formatted. It has two copies, and a third in the anchor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Superblock {
    pub cluster: ClusterId,
    /// The voter whose memory this is. Another voter's log would break elections.
    pub node: NodeId,
    /// A random number that all other blocks repeat, so that those from before the formatting do not count.
    pub log_id: u64,
    pub geometry: Geometry,
    /// The founders, if an older version has founded the group, which wrote no first state. Otherwise the list is empty,
    /// and snapshots and the log name the members.
    pub voters: Vec<NodeId>,
    /// The leader's last entry when it began to fill this region. The voter does not vote before its log reaches that far,
    /// because only then does it have all that it may once have acknowledged.
    pub owes: u64,
}

impl Superblock {
    const MAGIC: Magic = *b"DRMS";
    const VERSION: Field<u32> = Field::at(8);
    const VOTER_COUNT: Field<u32> = Field::at(12);
    const CLUSTER: Field<u128> = Field::at(16);
    const NODE: Field<u64> = Field::at(32);
    const LOG_ID: Field<u64> = Field::at(40);
    const AREA_BLOCKS: Field<u64> = Field::at(48);
    const RING_BLOCKS: Field<u64> = Field::at(56);
    const VOTERS: Field<u64> = Field::at(64);

    /// This field follows the last voter.
    const fn owes_field(voter_count: usize) -> Field<u64> {
        Self::VOTERS.element(voter_count)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        Self::VERSION.put(&mut block, VERSION);
        Self::VOTER_COUNT.put(&mut block, self.voters.len() as u32);
        Self::CLUSTER.put(&mut block, self.cluster.0);
        Self::NODE.put(&mut block, self.node.0);
        Self::LOG_ID.put(&mut block, self.log_id);
        Self::AREA_BLOCKS.put(&mut block, self.geometry.area_blocks);
        Self::RING_BLOCKS.put(&mut block, self.geometry.ring_blocks);

        for (index, voter) in self.voters.iter().enumerate() {
            Self::VOTERS.element(index).put(&mut block, voter.0);
        }
        Self::owes_field(self.voters.len()).put(&mut block, self.owes);
        finish(Self::MAGIC, block)
    }

    /// The format version of a valid superblock, also if this release does not know it.
    pub fn version(block: &[u8]) -> Option<u32> {
        is_valid(Self::MAGIC, block).then(|| Self::VERSION.get(block))
    }

    pub fn decode(block: &[u8]) -> Option<Self> {
        Self::decode_as(Self::MAGIC, block)
    }

    fn decode_as(magic: Magic, block: &[u8]) -> Option<Self> {
        let voter_count = Self::VOTER_COUNT.get(block) as usize;
        let ring_blocks = Self::RING_BLOCKS.get(block);
        if !is_valid(magic, block)
            || Self::VERSION.get(block) != VERSION
            || voter_count > VOTERS_MAX
            || ring_blocks == 0
        {
            return None;
        }

        Some(Self {
            cluster: ClusterId(Self::CLUSTER.get(block)),
            node: NodeId(Self::NODE.get(block)),
            log_id: Self::LOG_ID.get(block),
            geometry: Geometry { area_blocks: Self::AREA_BLOCKS.get(block), ring_blocks },
            voters: (0..voter_count).map(|index| NodeId(Self::VOTERS.element(index).get(block))).collect(),
            owes: Self::owes_field(voter_count).get(block),
        })
    }

    /// The writes that format a region, each to be durable before the next.
    pub(crate) fn format_writes(&self, first: Option<&StoredSnapshot>) -> Vec<RegionWrite> {
        let copy = |block| RegionWrite { offset: block * BLOCK_BYTES as u64, bytes: self.encode() };
        let mut writes = Vec::from_iter((0..SUPER_BLOCKS).map(copy));

        // The old anchor may be all that shows the old log to be damaged, so it has to outlast the old superblocks.
        writes.push(Anchor { superblock: self.clone(), log_end: 0 }.write());

        if let Some(StoredSnapshot { header, image, area }) = first {
            for (piece, byte) in image.chunks(IO_BYTES_MAX).zip((0..).step_by(IO_BYTES_MAX)) {
                writes.push(self.geometry.image_write(*area, byte, piece.to_vec()));
            }
            writes.push(RegionWrite { offset: self.geometry.area_offset(*area), bytes: header.encode() });
        }
        writes
    }
}

/// A superblock under another magic, with one more field: see the module `anchor`. All its fields lie in the first sector.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Anchor {
    pub superblock: Superblock,
    /// The log was durable up to the block before this one. A seal at the end does not count, since its loss costs nothing.
    pub log_end: u64,
}

impl Anchor {
    const MAGIC: Magic = *b"DRMA";
    const LOG_END: Field<u64> = Field::at(256);

    pub fn encode(&self) -> Vec<u8> {
        let mut block = self.superblock.encode();
        Self::LOG_END.put(&mut block, self.log_end);
        finish(Self::MAGIC, block)
    }

    pub fn decode(block: &[u8]) -> Option<Self> {
        let superblock = Superblock::decode_as(Self::MAGIC, block)?;
        Some(Self { superblock, log_end: counter(Self::LOG_END, block)? })
    }

    pub(crate) fn write(&self) -> RegionWrite {
        RegionWrite { offset: self.superblock.geometry.anchor_offset(), bytes: self.encode() }
    }
}

/// What Raft must never forget.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    pub term: u64,
    /// The node that got the vote of this term, or 0.
    pub vote: u64,
    /// A lower bound of the commit index.
    pub commit: u64,
}

impl HardState {
    /// The later of two states: terms rise, and within a term the vote is cast once.
    pub fn merge(self, other: Self) -> Self {
        let mut newer = if other.term > self.term { other } else { self };
        if other.term == self.term && newer.vote == 0 {
            newer.vote = other.vote;
        }

        newer.commit = self.commit.max(other.commit);
        newer
    }
}

/// A snapshot area's first block. It is written once the image behind it is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotHeader {
    pub log_id: u64,
    /// The index of the last entry that the snapshot covers.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The log block at which the replay begins.
    pub log_start: u64,
    /// The number of the batch before that block.
    pub batch_before: u64,
    /// The length of the image.
    pub len: u64,
    /// The checksum of the image.
    pub crc: u32,
    /// The hard state when the snapshot was finished.
    pub hard: HardState,
}

impl SnapshotHeader {
    const MAGIC: Magic = *b"DRMH";
    const VERSION: Field<u32> = Field::at(8);
    const IMAGE_CRC: Field<u32> = Field::at(12);
    const LOG_ID: Field<u64> = Field::at(16);
    const INDEX: Field<u64> = Field::at(24);
    const TERM: Field<u64> = Field::at(32);
    const LOG_START: Field<u64> = Field::at(40);
    const BATCH_BEFORE: Field<u64> = Field::at(48);
    const IMAGE_BYTES: Field<u64> = Field::at(56);
    const HARD_TERM: Field<u64> = Field::at(64);
    const HARD_VOTE: Field<u64> = Field::at(72);
    const HARD_COMMIT: Field<u64> = Field::at(80);

    pub(crate) fn position(&self) -> LogPosition {
        LogPosition { term: self.term, index: self.index }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        Self::VERSION.put(&mut block, VERSION);
        Self::IMAGE_CRC.put(&mut block, self.crc);
        Self::LOG_ID.put(&mut block, self.log_id);
        Self::INDEX.put(&mut block, self.index);
        Self::TERM.put(&mut block, self.term);
        Self::LOG_START.put(&mut block, self.log_start);
        Self::BATCH_BEFORE.put(&mut block, self.batch_before);
        Self::IMAGE_BYTES.put(&mut block, self.len);
        Self::HARD_TERM.put(&mut block, self.hard.term);
        Self::HARD_VOTE.put(&mut block, self.hard.vote);
        Self::HARD_COMMIT.put(&mut block, self.hard.commit);
        finish(Self::MAGIC, block)
    }

    pub fn decode(block: &[u8]) -> Option<Self> {
        if !is_valid(Self::MAGIC, block) || Self::VERSION.get(block) != VERSION {
            return None;
        }

        Some(Self {
            crc: Self::IMAGE_CRC.get(block),
            log_id: Self::LOG_ID.get(block),
            index: counter(Self::INDEX, block)?,
            term: Self::TERM.get(block),
            log_start: counter(Self::LOG_START, block)?,
            batch_before: counter(Self::BATCH_BEFORE, block)?,
            len: Self::IMAGE_BYTES.get(block),
            hard: HardState {
                term: Self::HARD_TERM.get(block),
                vote: Self::HARD_VOTE.get(block),
                commit: Self::HARD_COMMIT.get(block),
            },
        })
    }
}

/// What is written into a snapshot area at once.
#[derive(Debug)]
pub(crate) struct StoredSnapshot {
    pub area: usize,
    pub header: SnapshotHeader,
    pub image: Vec<u8>,
}

/// The fields before a log block's payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogBlockHeader {
    pub log_id: u64,
    /// Log blocks are numbered from 0. The remainder of the number is the block's slot in the ring.
    pub number: u64,
    /// The number of the batch. A batch is what is written at once.
    pub batch: u64,
    /// The position of this block in its batch.
    pub position: u16,
    /// The blocks of the batch.
    pub count: u16,
    /// The index of the snapshot that was durable when the block was written. Releases before 0.9.0 leave it 0.
    pub snapshot_index: u64,
}

impl LogBlockHeader {
    const MAGIC: Magic = *b"DRML";
    const LOG_ID: Field<u64> = Field::at(8);
    const NUMBER: Field<u64> = Field::at(16);
    const BATCH: Field<u64> = Field::at(24);
    const POSITION: Field<u16> = Field::at(32);
    const COUNT: Field<u16> = Field::at(34);
    const PAYLOAD_BYTES: Field<u16> = Field::at(36);
    const SNAPSHOT_INDEX: Field<u64> = Field::at(40);

    fn encode_block(&self, payload: &[u8]) -> Vec<u8> {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        block.resize(LOG_HEADER_BYTES, 0);
        Self::LOG_ID.put(&mut block, self.log_id);
        Self::NUMBER.put(&mut block, self.number);
        Self::BATCH.put(&mut block, self.batch);
        Self::POSITION.put(&mut block, self.position);
        Self::COUNT.put(&mut block, self.count);
        Self::PAYLOAD_BYTES.put(&mut block, payload.len() as u16);
        Self::SNAPSHOT_INDEX.put(&mut block, self.snapshot_index);

        block.extend_from_slice(payload);
        block.resize(BLOCK_BYTES, 0);
        finish(Self::MAGIC, block)
    }
}

/// Returns the header and the payload of a valid log block.
pub fn decode_log_block(block: &[u8]) -> Option<(LogBlockHeader, &[u8])> {
    if !is_valid(LogBlockHeader::MAGIC, block) {
        return None;
    }

    let header = LogBlockHeader {
        log_id: LogBlockHeader::LOG_ID.get(block),
        number: counter(LogBlockHeader::NUMBER, block)?,
        batch: counter(LogBlockHeader::BATCH, block)?,
        position: LogBlockHeader::POSITION.get(block),
        count: LogBlockHeader::COUNT.get(block),
        snapshot_index: LogBlockHeader::SNAPSHOT_INDEX.get(block),
    };
    let len = usize::from(LogBlockHeader::PAYLOAD_BYTES.get(block));
    let payload = block.get(LOG_HEADER_BYTES..BLOCK_BYTES)?.get(..len)?;
    (header.position < header.count).then_some((header, payload))
}

/// A record in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogRecord {
    HardState(HardState),
    /// An entry, with its command less the ephemeral values. It voids all entries with a higher index that were written earlier.
    Entry {
        index: u64,
        term: u64,
        data: Vec<u8>,
    },
    /// Proves that the batch before was durable, so that damage to that batch is not taken for a torn write.
    Seal {
        commit: u64,
    },
}

const RECORD_HARD: u8 = 1;
const RECORD_ENTRY: u8 = 2;
const RECORD_SEAL: u8 = 3;
/// A record begins with its kind and the length of its body.
const RECORD_HEADER_BYTES: usize = size_of::<u8>() + size_of::<u32>();

impl LogRecord {
    /// Passes the record's kind and its body, which is some numbers and then bytes.
    fn with_parts<T>(&self, visit: impl FnOnce(u8, &[u64], &[u8]) -> T) -> T {
        match self {
            Self::HardState(hard) => visit(RECORD_HARD, &[hard.term, hard.vote, hard.commit], &[]),
            Self::Entry { index, term, data } => visit(RECORD_ENTRY, &[*index, *term], data),
            Self::Seal { commit } => visit(RECORD_SEAL, &[*commit], &[]),
        }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        self.with_parts(|kind, numbers, data| {
            out.push(kind);
            out.extend_from_slice(&((size_of_val(numbers) + data.len()) as u32).to_le_bytes());
            for number in numbers {
                out.extend_from_slice(&number.to_le_bytes());
            }
            out.extend_from_slice(data);
        });
    }

    pub fn encoded_len(&self) -> usize {
        self.with_parts(|_, numbers, data| RECORD_HEADER_BYTES + size_of_val(numbers) + data.len())
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let kind = reader.u8()?;
        let len = reader.u32()?;
        let mut body = Reader(reader.take(len as usize)?);

        let record = match kind {
            RECORD_HARD => {
                Self::HardState(HardState { term: body.u64()?, vote: body.u64()?, commit: body.u64()? })
            }
            RECORD_ENTRY => {
                Self::Entry { index: body.u64()?, term: body.u64()?, data: body.take_rest().to_vec() }
            }
            RECORD_SEAL => Self::Seal { commit: body.u64()? },
            _ => return None,
        };
        body.is_empty().then_some(record)
    }

    /// Decodes all records of a batch's payload.
    pub fn decode_all(payload: &[u8]) -> Option<Vec<Self>> {
        let mut reader = Reader(payload);
        let mut records = Vec::new();
        while !reader.is_empty() {
            records.push(Self::decode(&mut reader)?);
        }
        Some(records)
    }
}

/// Cuts a batch's payload into log blocks, back to back.
pub fn encode_batch(log_id: u64, first: u64, batch: u64, snapshot_index: u64, payload: &[u8]) -> Vec<u8> {
    let count = payload.len().div_ceil(LOG_PAYLOAD_BYTES).max(1) as u16;
    let mut out = Vec::with_capacity(usize::from(count) * BLOCK_BYTES);
    for position in 0..count {
        let piece = payload.chunks(LOG_PAYLOAD_BYTES).nth(usize::from(position)).unwrap_or(&[]);
        let number = first + u64::from(position);
        let header = LogBlockHeader { log_id, number, batch, position, count, snapshot_index };
        out.extend_from_slice(&header.encode_block(piece));
    }
    out
}
