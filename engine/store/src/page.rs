//! Object pages and the tree that finds them.
//!
//! An object page holds twelve object records; slot `s` is record `s % 12` of page `s / 12`. The page map is
//! a tree of three levels above the pages: level 0 nodes name pages, level 1 nodes name level 0 nodes, the
//! one level 2 node (the root) names level 1 nodes. Every block says what it is and carries a checksum, and
//! who points at it repeats that checksum: a stale or misdirected block is noticed.
//!
//! Header of both, 64 bytes:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 4 | magic `DRYO` (page) or `DRYN` (node) |
//! | 4 | 4 | CRC-32 of bytes 8..4096 |
//! | 8 | 8 | slice |
//! | 16 | 8 | number: of the page, or of the node within its level |
//! | 24 | 8 | checkpoint that wrote it (last commit it contains) |
//! | 32 | 1 | level (nodes) |
//! | 33 | 31 | zero |
//!
//! Object record, 336 bytes:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 4 | pool |
//! | 4 | 8 | image (low 40 bits) and layer |
//! | 12 | 8 | index |
//! | 20 | 8 | version: epoch |
//! | 28 | 8 | version: counter |
//! | 36 | 1 | state: 0 free, 1 live, 2 tombstone |
//! | 37 | 2 | of a live shard N, K and position (4 bits each, from bit 8 down), else zero |
//! | 39 | 1 | zero |
//! | 40 | 8 | of a live shard the marks of the whole object, else zero |
//! | 48 | 160 | 32 block addresses of 40 bits, 0 = unwritten, 1 = whiteout |
//! | 208 | 128 | 32 checksums |
//!
//! Node entry, 12 bytes, 336 of them: block address (8), checksum (4); address 0 = nothing there.
//!
//! Fixed slots keep a record's place for its life, so that the index in memory is a number per object.

use crate::layout::{Address, bytes_at, checksum_after};
use crate::types::Presence;
use wire::layout::Field;
use wire::shard::{Marks, Shard};
use wire::{BLOCK_BYTES, Epoch, ImageId, OBJECT_BLOCKS, ObjectId, PoolId, SliceId, Version};

/// The address of a block that is written, reads as zeroes and takes no space. Block 1 is a superblock, so no data has it.
pub const WHITEOUT: u64 = 1;
/// Records in a page.
pub const SLOTS_PER_PAGE: usize = 12;
/// Entries in a node.
pub const NODE_ENTRIES: usize = 336;
/// The level of the one node at the top of the page map.
pub(crate) const ROOT_LEVEL: u8 = 2;
/// Pages three levels of nodes can name: 455 million objects, 54 TiB of fully written ones.
pub const PAGES_MAX: u64 = (NODE_ENTRIES * NODE_ENTRIES * NODE_ENTRIES) as u64;
const PAGE_MAGIC: u32 = u32::from_le_bytes(*b"DRYO");
const NODE_MAGIC: u32 = u32::from_le_bytes(*b"DRYN");
const PARITY_MAGIC: u32 = u32::from_le_bytes(*b"DRYP");
pub(crate) const HEADER_BYTES: usize = 64;
pub(crate) const RECORD_BYTES: usize = 336;
pub(crate) const ENTRY_BYTES: usize = 12;
const _: () = assert!(HEADER_BYTES + SLOTS_PER_PAGE * RECORD_BYTES == BLOCK_BYTES);
const _: () = assert!(HEADER_BYTES + NODE_ENTRIES * ENTRY_BYTES == BLOCK_BYTES);

/// The fields of the header of a page, a node or a block of parity.
mod header {
    use super::Field;

    pub(super) const MAGIC: Field<u32> = Field::at(0);
    pub(super) const CRC: Field<u32> = Field::at(4);
    pub(super) const SLICE: Field<u64> = Field::at(8);
    pub(super) const NUMBER: Field<u64> = Field::at(16);
    pub(super) const CHECKPOINT: Field<u64> = Field::at(24);
    pub(super) const LEVEL: Field<u8> = Field::at(32);
}

/// The fields of an object's record.
mod record {
    use super::{Address, Field};

    pub(super) const POOL: Field<u32> = Field::at(0);
    pub(super) const IMAGE: Field<u64> = Field::at(4);
    pub(super) const INDEX: Field<u64> = Field::at(12);
    pub(super) const EPOCH: Field<u64> = Field::at(20);
    pub(super) const COUNTER: Field<u64> = Field::at(28);
    pub(super) const STATE: Field<u8> = Field::at(36);
    pub(super) const SHARD_BITS: Field<u16> = Field::at(37);
    pub(super) const FIRST_MARKS: Field<u32> = Field::at(40);
    pub(super) const SECOND_MARKS: Field<u32> = Field::at(44);
    pub(super) const ADDRESSES: Field<Address> = Field::at(48);
    pub(super) const CRCS: Field<u32> = Field::at(208);
}

/// The fields of a node's entry.
mod entry {
    use super::Field;

    pub(super) const BLOCK: Field<u64> = Field::at(0);
    pub(super) const CRC: Field<u32> = Field::at(8);
}

/// The address of a block of the run that begins at `start`.
#[inline]
pub(crate) fn nth_of_run(start: u64, nth: u8) -> u64 {
    if start == WHITEOUT { WHITEOUT } else { start + u64::from(nth) }
}

/// The slots of a page.
pub(crate) fn slots_of(page: u32) -> std::ops::Range<u32> {
    let first = page * SLOTS_PER_PAGE as u32;
    first..first + SLOTS_PER_PAGE as u32
}

/// The page of a slot.
#[inline]
pub(crate) fn page_of(slot: u32) -> u32 {
    slot / SLOTS_PER_PAGE as u32
}

/// The place of a slot's record in its page.
#[inline]
pub(crate) fn record_of(slot: u32) -> usize {
    slot as usize % SLOTS_PER_PAGE
}

/// The mask of those blocks of an object that satisfy `predicate`.
#[inline]
pub(crate) fn mask_where<T>(blocks: &[T; OBJECT_BLOCKS], predicate: impl Fn(&T) -> bool) -> u32 {
    blocks.iter().rev().fold(0, |mask, block| mask << 1 | u32::from(predicate(block)))
}

/// State of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum SlotState {
    /// Nothing.
    #[default]
    Free = 0,
    /// An object.
    Live = 1,
    /// A deleted object.
    Tombstone = 2,
}

impl SlotState {
    /// Decodes; `None` for a byte that means nothing.
    pub fn from_u8(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Free),
            1 => Some(Self::Live),
            2 => Some(Self::Tombstone),
            _ => None,
        }
    }

    pub(crate) fn with(self, version: Version) -> Presence {
        match self {
            Self::Free => Presence::Absent,
            Self::Live => Presence::Live(version),
            Self::Tombstone => Presence::Tombstone(version),
        }
    }

    pub(crate) fn of(presence: Presence) -> Self {
        match presence {
            Presence::Absent => Self::Free,
            Presence::Live(_) => Self::Live,
            Presence::Tombstone(_) => Self::Tombstone,
        }
    }
}

/// What a record says of its object, but for the blocks.
#[derive(Clone, Copy)]
pub(crate) struct PagedState {
    pub(crate) presence: Presence,
    pub(crate) shard: Option<(Shard, Marks)>,
}

impl PagedState {
    pub(crate) const ABSENT: Self = Self::replica(Presence::Absent);

    pub(crate) const fn replica(presence: Presence) -> Self {
        Self { presence, shard: None }
    }
}

/// Where a block is and what its checksum must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BlockRef {
    /// Block number in the slice, 0 = nothing.
    pub addr: u64,
    /// Checksum.
    pub crc: u32,
}

/// A block that is not what it should be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("damaged block")]
pub struct Damaged;

/// The block's own checksum, after comparing it and what the block says of itself.
fn check(block: &[u8], magic: u32, slice: SliceId, number: u64, level: u8) -> Result<u32, Damaged> {
    if block.len() != BLOCK_BYTES
        || header::MAGIC.get(block) != magic
        || header::SLICE.get(block) != slice.0
        || header::NUMBER.get(block) != number
        || header::LEVEL.get(block) != level
    {
        return Err(Damaged);
    }

    let crc = checksum_after(header::CRC, block);
    if crc != header::CRC.get(block) { Err(Damaged) } else { Ok(crc) }
}

fn seal(block: &mut [u8], magic: u32, slice: SliceId, number: u64, level: u8, checkpoint: u64) -> u32 {
    header::MAGIC.put(block, magic);
    header::SLICE.put(block, slice.0);
    header::NUMBER.put(block, number);
    header::CHECKPOINT.put(block, checkpoint);
    header::LEVEL.put(block, level);
    let crc = checksum_after(header::CRC, block);
    header::CRC.put(block, crc);
    crc
}

/// Checks a page against what points at it.
pub fn check_page(block: &[u8], slice: SliceId, number: u32, crc: u32) -> Result<(), Damaged> {
    if check(block, PAGE_MAGIC, slice, u64::from(number), 0)? == crc { Ok(()) } else { Err(Damaged) }
}

/// Finishes a page; returns its checksum.
pub fn seal_page(block: &mut [u8], slice: SliceId, number: u32, checkpoint: u64) -> u32 {
    seal(block, PAGE_MAGIC, slice, u64::from(number), 0, checkpoint)
}

/// A record in a page's bytes.
#[derive(Clone, Copy)]
pub struct Slot<'a>(&'a [u8]);

impl<'a> Slot<'a> {
    /// Record `i` of a page.
    pub fn of(page: &'a [u8], i: usize) -> Self {
        Self(bytes_at(page, HEADER_BYTES + i * RECORD_BYTES, RECORD_BYTES))
    }

    /// Its object.
    pub fn object(&self) -> ObjectId {
        ObjectId {
            pool: PoolId(record::POOL.get(self.0)),
            image: ImageId(record::IMAGE.get(self.0)),
            index: record::INDEX.get(self.0),
        }
    }

    /// Its version.
    pub fn version(&self) -> Version {
        Version { epoch: Epoch(record::EPOCH.get(self.0)), counter: record::COUNTER.get(self.0) }
    }

    /// Its state; `None` when the byte means nothing.
    pub fn state(&self) -> Option<SlotState> {
        SlotState::from_u8(record::STATE.get(self.0))
    }

    /// Which shard it is and the whole object's marks, if it is a live shard.
    pub fn shard(&self) -> Result<Option<(Shard, Marks)>, Damaged> {
        let marks = Marks::from_words([record::FIRST_MARKS.get(self.0), record::SECOND_MARKS.get(self.0)]);
        match record::SHARD_BITS.get(self.0) {
            0 => Ok(None),
            _ if self.state() != Some(SlotState::Live) => Err(Damaged),
            bits => Shard::from_bits(bits).map(|shard| Some((shard, marks))).ok_or(Damaged),
        }
    }

    /// Addresses and checksums of all blocks.
    pub(crate) fn blocks(&self) -> [BlockRef; OBJECT_BLOCKS] {
        std::array::from_fn(|block| self.block(block))
    }

    /// Address and checksum of a block.
    pub fn block(&self, i: usize) -> BlockRef {
        if i >= OBJECT_BLOCKS {
            return BlockRef::default();
        }
        BlockRef {
            addr: record::ADDRESSES.element(i).get(self.0).0,
            crc: record::CRCS.element(i).get(self.0),
        }
    }
}

/// A record in a page's bytes, writable.
pub struct SlotMut<'a>(&'a mut [u8]);

impl<'a> SlotMut<'a> {
    /// Record `i` of a page.
    pub fn of(page: &'a mut [u8], i: usize) -> Self {
        Self(
            page.get_mut(HEADER_BYTES + i * RECORD_BYTES..HEADER_BYTES + (i + 1) * RECORD_BYTES)
                .unwrap_or(&mut []),
        )
    }

    /// As `Slot::block`.
    pub fn block(&self, i: usize) -> BlockRef {
        Slot(self.0).block(i)
    }

    /// Sets a block; address 0 makes it unwritten.
    pub fn set_block(&mut self, i: usize, to: BlockRef) {
        if i < OBJECT_BLOCKS {
            record::ADDRESSES.element(i).put(self.0, Address(to.addr));
            record::CRCS.element(i).put(self.0, to.crc);
        }
    }

    /// Sets the object, its version and its state.
    pub fn set_head(&mut self, object: ObjectId, version: Version, state: SlotState) {
        record::POOL.put(self.0, object.pool.0);
        record::IMAGE.put(self.0, object.image.0);
        record::INDEX.put(self.0, object.index);
        record::EPOCH.put(self.0, version.epoch.0);
        record::COUNTER.put(self.0, version.counter);
        record::STATE.put(self.0, state as u8);
    }

    /// Makes the record a shard.
    pub fn set_shard(&mut self, shard: Shard, marks: Marks) {
        let [first, second] = marks.to_words();
        record::SHARD_BITS.put(self.0, shard.to_bits());
        record::FIRST_MARKS.put(self.0, first);
        record::SECOND_MARKS.put(self.0, second);
    }

    /// Sets all but its blocks, or makes it free.
    pub(crate) fn set_state(&mut self, object: Option<ObjectId>, state: PagedState) {
        let Some((object, version)) = object.zip(state.presence.version()) else { return self.clear() };
        self.0.get_mut(..record::SECOND_MARKS.end()).unwrap_or_default().fill(0);
        self.set_head(object, version, SlotState::of(state.presence));
        if let Some((shard, marks)) = state.shard {
            self.set_shard(shard, marks);
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.0
    }

    /// Makes the record free.
    pub fn clear(&mut self) {
        self.0.fill(0);
    }
}

/// Checks a node against what points at it.
pub fn check_node(block: &[u8], slice: SliceId, level: u8, number: u64, crc: u32) -> Result<(), Damaged> {
    if check(block, NODE_MAGIC, slice, number, level)? == crc { Ok(()) } else { Err(Damaged) }
}

/// Checks a node of this level, or a page.
pub(crate) fn check_block(
    block: &[u8],
    slice: SliceId,
    level: Option<u8>,
    number: u32,
    crc: u32,
) -> Result<(), Damaged> {
    match level {
        Some(level) => check_node(block, slice, level, number.into(), crc),
        None => check_page(block, slice, number, crc),
    }
}

/// Finishes a node; returns its checksum.
pub fn seal_node(block: &mut [u8], slice: SliceId, level: u8, number: u64, checkpoint: u64) -> u32 {
    seal(block, NODE_MAGIC, slice, number, level, checkpoint)
}

/// Entry `i` of a node.
pub fn node_entry(block: &[u8], i: usize) -> BlockRef {
    let at = HEADER_BYTES + i * ENTRY_BYTES;
    BlockRef { addr: entry::BLOCK.in_record(at).get(block), crc: entry::CRC.in_record(at).get(block) }
}

/// Sets entry `i` of a node.
pub fn set_node_entry(block: &mut [u8], i: usize, to: BlockRef) {
    put_entry(block, HEADER_BYTES + i * ENTRY_BYTES, to);
}

pub(crate) fn put_entry(bytes: &mut [u8], at: usize, to: BlockRef) {
    entry::BLOCK.in_record(at).put(bytes, to.addr);
    entry::CRC.in_record(at).put(bytes, to.crc);
}

/// Checks a block of parity. Its digest stands in the place of a number.
pub(crate) fn check_parity(block: &[u8], slice: SliceId, height: u8) -> Result<u32, Damaged> {
    // Earlier releases have the level's digest as the number.
    check(block, PARITY_MAGIC, slice, header::NUMBER.get(block), height)
}

pub(crate) fn seal_parity(block: &mut [u8], slice: SliceId, height: u8, checkpoint: u64) -> u32 {
    seal(block, PARITY_MAGIC, slice, 0, height, checkpoint)
}

/// Level 0 and level 1 nodes that `pages` pages need.
pub fn tree_shape(pages: u32) -> (usize, usize) {
    let maps = (pages as usize).div_ceil(NODE_ENTRIES);
    (maps, maps.div_ceil(NODE_ENTRIES))
}
