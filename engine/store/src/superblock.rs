//! Superblocks: of a disk (what slices it has) and of a slice (where its checkpoint and log are).
//!
//! Both exist twice, and are the only blocks ever overwritten in place: one copy at a time, the second only
//! when the first is durable, so that a torn write leaves the other. Checksums cover the whole block after
//! the checksum field, magic and version come first so that "not ours" and "too new" are told apart from
//! "damaged". All fields little-endian.
//!
//! Disk superblock, 4096 bytes, at byte 0 and at byte `DISK_SUPER_B_BYTES`:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `DRYSDISK` |
//! | 8 | 4 | CRC-32 of bytes 12..4096 |
//! | 12 | 4 | format version |
//! | 16 | 8 | feature bits a reader may ignore |
//! | 24 | 8 | feature bits a reader must know |
//! | 32 | 16 | cluster |
//! | 48 | 16 | disk |
//! | 64 | 8 | node, 0 = none yet |
//! | 72 | 8 | bytes of the disk when it was prepared |
//! | 80 | 4 | slices, a power of two |
//! | 84 | 12 | zero |
//! | 96 | 24 each | per slice: id, first byte, bytes |
//! | 3168 | 16 | metadata group that the disk belongs to, 0 = none yet |
//! | 3184 | 8 | revision of the metadata at which the next fields were true |
//! | 3192 | 8 | voters of that group, at most 7 |
//! | 3200 | 32 each | per voter: node (8), IPv6 address (16; IPv4 mapped), port (2), zero (6) |
//! | 3424 | 16 | with `FEATURE_PAIR`: the SSD in front of it (`ssd`) |
//! | 3440 | 16 | its share of that: first byte, bytes |
//! | 3456 | 2 | bytes of the path at which the SSD was seen last, at most 510; then that path |
//!
//! Slice superblock, 4096 bytes, blocks 0 and 1 of the slice, and with the magic `DRYSPARE` its spare:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `DRYSLICE` |
//! | 8 | 4 | CRC-32 of bytes 12..4096 |
//! | 12 | 4 | format version |
//! | 16 | 16 | feature bits, as above |
//! | 32 | 16 | cluster |
//! | 48 | 16 | disk |
//! | 64 | 8 | slice |
//! | 72 | 8 | blocks in the slice |
//! | 80 | 8 | number of this superblock, +1 with every update; the highest valid one counts |
//! | 88 | 8 | incarnation: +1 with every open |
//! | 96 | 8 | cut: the last commit that was valid at that open |
//! | 104 | 8 | checkpoint: the last commit contained in the pages |
//! | 112 | 8 | block of the first commit after the checkpoint |
//! | 120 | 8 | block of the page map's root, 0 = no pages |
//! | 128 | 4 | its checksum |
//! | 132 | 4 | object pages |
//! | 136 | 8 | generation: see `generation` |
//! | 144 | 8 | with `FEATURE_PAIR`: blocks of the front, which lie on the SSD |
//! | 152 | 8 | write-backs that the hard disk had counted |
//! | 160 | 8 | log key: see `gap` |
//! | 168 | 24 | anchor: commit, its block, and that of its successor; see `anchor` |
//! | 192 | 64 | before 0.9.0, for each level of the index: the block of its parity, and its digest |
//! | 256 | 8 | block that the second commit after the checkpoint is expected at, or 0 |
//! | 264 | 8 | block of the spare, or 0; see `spare` |
//! | 272 | 136 each | in 0.9.0, for each level of the index: its digest, and the blocks of its 16 stripes; see `parity` |
//! | 816 | 208 | zero |
//! | 1024 | 2 | changes that can be in flight, as in a commit |
//! | 1032 | 4 | blocks of the `journal` |
//! | 1040 | 768 | the blocks (8 each) and then the checksums (4 each) of its 64 maps; see `journal_map` |
//! | 2016 | 20 | the blocks of both copies of the `parity_map`, or 0, and its checksum |
//! | 2040 | 8 | with `FEATURE_PAIR`: block of the count's spare, or 0 |
//! | 2048 | 8 each | up to 127 blocks of the `spare_catalog` |
//! | 3584 | 8 each | the cuts of 15 earlier incarnations, the newest first, each plus 1; 0 = unknown |

use crate::anchor::Anchor;
use crate::cuts::{Cuts, EarlierCuts};
use crate::inline_parity::InlineParity;
use crate::journal_map::JournalMaps;
use crate::layout::{bytes_at, checksum_after};
use crate::parity::LEVELS;
use crate::parity_map::ParityMapRef;
use crate::ssd::{self, Fast, SHARES_MAX};
use crate::types::{Front, SLICE_BYTES_MIN, SliceGeometry};
use reactor::DiskIndex;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use thiserror::Error;
use wire::layout::Field;
use wire::{BLOCK_BYTES, ClusterId, DiskUuid, GroupId, InFlightBound, NodeId, Revision, SliceId};

/// First bytes of a disk.
pub const DISK_MAGIC: u64 = u64::from_le_bytes(*b"DRYSDISK");
/// First bytes of a slice.
pub const SLICE_MAGIC: u64 = u64::from_le_bytes(*b"DRYSLICE");
/// First bytes of a slice's spare superblock.
pub const SPARE_MAGIC: u64 = u64::from_le_bytes(*b"DRYSPARE");
/// The format this code writes.
pub const FORMAT_VERSION: u32 = 1;
/// Of a slice: the upper 24 bits of an object's image are its layer, and do not count for its placement group.
pub const FEATURE_LAYERS: u64 = 1;
/// Of a slice: block address 1 is a whiteout.
pub const FEATURE_WHITEOUTS: u64 = 2;
/// Of a slice: it may hold shards of coded objects, and tentative records. It gets that with its first shard.
pub const FEATURE_SHARDS: u64 = 4;
/// Of a disk and its slices: their first blocks lie on an SSD. They have that from the beginning or never.
pub const FEATURE_PAIR: u64 = 8;
/// Of a slice: the objects of one image may lie in two pools. It gets that with the cluster's first names pool.
pub const FEATURE_NAMES_POOLS: u64 = 16;
/// What a slice gets with the cluster's first snapshot.
pub const FEATURES_OF_LAYERS: u64 = FEATURE_LAYERS | FEATURE_WHITEOUTS;
/// Feature bits this code knows and that a reader must know.
pub const FEATURES_REQUIRED: u64 = FEATURES_OF_LAYERS | FEATURE_SHARDS | FEATURE_PAIR | FEATURE_NAMES_POOLS;
/// Where the second copy of the disk superblock lies: past what a stray partition table overwrites.
pub const DISK_SUPER_B_BYTES: u64 = 512 << 10;
/// Where the first slice begins: 1 MiB, a multiple of every erase block and stripe in use.
pub const FIRST_SLICE_BYTES: u64 = 1 << 20;
/// The copies of a slice's superblock, which are its first blocks.
pub(crate) const SUPER_COPIES: u64 = 2;
/// Most slices of a disk: their table fits in the superblock, and no host has more cores for one disk.
pub const SLICES_MAX: usize = 128;
/// Largest slice: 2^40 blocks, what an address can say.
pub const SLICE_BLOCKS_MAX: u64 = 1 << 40;
/// Slices begin and end at multiples of this.
pub const SLICE_ALIGN_BYTES: u64 = 1 << 20;

/// Most voters of a metadata group that a disk remembers: as many as there may be.
pub const VOTERS_MAX: usize = 7;

/// Where the two tables in a disk's superblock begin, and the sizes of their entries.
const SLICES_START: usize = 96;
const SLICE_ENTRY_BYTES: usize = slice_entry::LEN.end();
const VOTERS_START: usize = disk::VOTER_COUNT.end();
const VOTER_BYTES: usize = 32;
const _: () = assert!(SLICES_START + SLICES_MAX * SLICE_ENTRY_BYTES == disk::GROUP.range().start);
const _: () = assert!(VOTERS_START + VOTERS_MAX * VOTER_BYTES <= ssd::FAST_START);

/// The fields that every kind of superblock begins with.
pub(crate) mod common {
    use super::Field;

    pub(crate) const MAGIC: Field<u64> = Field::at(0);
    pub(crate) const CRC: Field<u32> = Field::at(8);
    pub(crate) const FORMAT_NUMBER: Field<u32> = Field::at(12);
    pub(crate) const REQUIRED_FEATURES: Field<u64> = Field::at(24);
}

/// The fields of a disk's superblock.
mod disk {
    use super::Field;

    pub(super) const CLUSTER: Field<u128> = Field::at(32);
    pub(super) const DISK: Field<u128> = Field::at(48);
    pub(super) const NODE: Field<u64> = Field::at(64);
    pub(super) const DISK_BYTES: Field<u64> = Field::at(72);
    pub(super) const SLICE_COUNT: Field<u32> = Field::at(80);
    pub(super) const GROUP: Field<u128> = Field::at(3168);
    pub(super) const REVISION: Field<u64> = Field::at(3184);
    pub(super) const VOTER_COUNT: Field<u64> = Field::at(3192);
}

/// The fields of an entry in a disk's table of slices.
mod slice_entry {
    use super::Field;

    pub(super) const SLICE: Field<u64> = Field::at(0);
    pub(super) const OFFSET: Field<u64> = Field::at(8);
    pub(super) const LEN: Field<u64> = Field::at(16);
}

/// The fields of an entry in a disk's table of voters.
mod voter {
    use super::Field;

    pub(super) const NODE: Field<u64> = Field::at(0);
    pub(super) const IP: Field<[u8; 16]> = Field::at(8);
    pub(super) const PORT: Field<u16> = Field::at(24);
}

/// The fields of a slice's superblock.
mod slice {
    use super::Field;

    pub(super) const CLUSTER: Field<u128> = Field::at(32);
    pub(super) const DISK: Field<u128> = Field::at(48);
    pub(super) const SLICE: Field<u64> = Field::at(64);
    pub(super) const BLOCKS: Field<u64> = Field::at(72);
    pub(super) const NUMBER: Field<u64> = Field::at(80);
    pub(super) const INCARNATION: Field<u64> = Field::at(88);
    pub(super) const CUT: Field<u64> = Field::at(96);
    pub(super) const CHECKPOINT: Field<u64> = Field::at(104);
    pub(super) const LOG: Field<u64> = Field::at(112);
    pub(super) const ROOT: Field<u64> = Field::at(120);
    pub(super) const ROOT_CRC: Field<u32> = Field::at(128);
    pub(super) const PAGES: Field<u32> = Field::at(132);
    pub(super) const GENERATION: Field<u64> = Field::at(136);
    pub(super) const FRONT: Field<u64> = Field::at(144);
    pub(super) const IN_FLIGHT: Field<u16> = Field::at(1024);
    pub(super) const WRITE_BACKS: Field<u64> = Field::at(152);
    pub(super) const LOG_KEY: Field<u64> = Field::at(160);
    pub(super) const ANCHOR_COMMIT: Field<u64> = Field::at(168);
    pub(super) const ANCHOR_BLOCK: Field<u64> = Field::at(176);
    pub(super) const ANCHOR_NEXT: Field<u64> = Field::at(184);
    pub(super) const AFTER_LOG: Field<u64> = Field::at(256);
    pub(super) const SPARE: Field<u64> = Field::at(264);
    pub(super) const PARITY_MAP: Field<u64> = Field::at(2016);
    pub(super) const PARITY_MAP_CRC: Field<u32> = Field::at(2032);
    pub(super) const SPARE_COUNT: Field<u64> = Field::at(2040);
    pub(super) const SPARE_CATALOG: Field<u64> = Field::at(2048);
}

/// Why a superblock is not usable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SuperError {
    /// Nothing but zeroes: never prepared.
    #[error("blank: not prepared")]
    Blank,
    /// The magic is not ours: something else lives here.
    #[error("not a Drystone disk")]
    NotOurs,
    /// Written by another format version.
    #[error("format version {0} is not supported")]
    BadVersion(u32),
    /// Uses features this version does not know.
    #[error("unknown required features {0:#x}")]
    BadFeatures(u64),
    /// Damaged.
    #[error("checksum mismatch")]
    BadCrc,
    /// Of another cluster.
    #[error("belongs to cluster {0}")]
    WrongCluster(ClusterId),
    /// Shorter than a superblock, or the disk is smaller than the superblock says.
    #[error("truncated")]
    Truncated,
    /// The checksum is right and the contents are impossible.
    #[error("impossible contents")]
    Invalid,
}

impl SuperError {
    /// Whether the block is not a superblock any more, rather than one that is refused.
    pub(crate) fn is_loss(self) -> bool {
        matches!(self, Self::Blank | Self::NotOurs | Self::BadCrc)
    }
}

/// One slice in the disk's table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SliceEntry {
    /// Its identity.
    pub slice: SliceId,
    /// First byte on the disk.
    pub offset: u64,
    /// Bytes.
    pub len: u64,
}

impl SliceEntry {
    /// What `SliceStore::open` wants, for a disk without an SSD in front.
    pub fn geometry(&self) -> SliceGeometry {
        SliceGeometry { slice: self.slice, offset: self.offset, len: self.len, front: None }
    }
}

/// The group that a disk belongs to, and where its metadata is to be found. A node that has lost its own part of the metadata knows by
/// this that there is some.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskLabel {
    /// The metadata group.
    pub group: GroupId,
    /// Revision of the metadata at which this was true: metadata that ends before it is an older state.
    pub revision: Revision,
    /// The group's voters, and where they are reached.
    pub voters: Vec<(NodeId, SocketAddr)>,
}

impl DiskLabel {
    fn encode_into(&self, block: &mut [u8]) {
        disk::GROUP.put(block, self.group.0);
        disk::REVISION.put(block, self.revision.0);
        disk::VOTER_COUNT.put(block, self.voters.len().min(VOTERS_MAX) as u64);
        for (i, (node, addr)) in self.voters.iter().take(VOTERS_MAX).enumerate() {
            let ip = match addr.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };

            let at = VOTERS_START + i * VOTER_BYTES;
            voter::NODE.in_record(at).put(block, node.0);
            voter::IP.in_record(at).put(block, ip.octets());
            voter::PORT.in_record(at).put(block, addr.port());
        }
    }

    fn decode(block: &[u8]) -> Result<Option<Self>, SuperError> {
        let group = GroupId(disk::GROUP.get(block));
        let count = disk::VOTER_COUNT.get(block);
        if group == GroupId(0) {
            return Ok(None);
        }
        if count > VOTERS_MAX as u64 {
            return Err(SuperError::Invalid);
        }

        let voter = |i: usize| {
            let at = VOTERS_START + i * VOTER_BYTES;
            let ip = Ipv6Addr::from(voter::IP.in_record(at).get(block)).to_canonical();
            (
                NodeId(voter::NODE.in_record(at).get(block)),
                SocketAddr::new(ip, voter::PORT.in_record(at).get(block)),
            )
        };

        let voters = (0..count as usize).map(voter).collect();
        Ok(Some(Self { group, revision: Revision(disk::REVISION.get(block)), voters }))
    }
}

/// A disk's superblock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskSuper {
    /// The cluster.
    pub cluster: ClusterId,
    /// The disk.
    pub disk: DiskUuid,
    /// The node it was first used by; `None` right after prepare.
    pub node: Option<NodeId>,
    /// Bytes of the disk when prepared.
    pub disk_bytes: u64,
    /// Its slices.
    pub slices: Vec<SliceEntry>,
    /// Its metadata group; `None` until its node has been part of a metadata group.
    pub belongs: Option<DiskLabel>,
    /// The SSD in front of it.
    pub fast: Option<Fast>,
}

pub(crate) fn check_common(bytes: &[u8], magic: u64) -> Result<(), SuperError> {
    if bytes.len() < BLOCK_BYTES {
        return Err(SuperError::Truncated);
    }

    let block = bytes_at(bytes, 0, BLOCK_BYTES);
    if common::MAGIC.get(block) != magic {
        return Err(if block.iter().all(|b| *b == 0) { SuperError::Blank } else { SuperError::NotOurs });
    }
    if checksum_after(common::CRC, block) != common::CRC.get(block) {
        return Err(SuperError::BadCrc);
    }

    let version = common::FORMAT_NUMBER.get(block);
    if version != FORMAT_VERSION {
        return Err(SuperError::BadVersion(version));
    }

    let unknown = common::REQUIRED_FEATURES.get(block) & !FEATURES_REQUIRED;
    if unknown != 0 {
        return Err(SuperError::BadFeatures(unknown));
    }
    Ok(())
}

pub(crate) fn seal_common(block: &mut [u8], magic: u64) {
    common::MAGIC.put(block, magic);
    common::FORMAT_NUMBER.put(block, FORMAT_VERSION);
    let crc = checksum_after(common::CRC, block);
    common::CRC.put(block, crc);
}

impl DiskSuper {
    /// The 4096 bytes of either copy.
    pub fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        disk::CLUSTER.put(&mut block, self.cluster.0);
        disk::DISK.put(&mut block, self.disk.0);
        disk::NODE.put(&mut block, self.node.map_or(0, |n| n.0));
        disk::DISK_BYTES.put(&mut block, self.disk_bytes);
        disk::SLICE_COUNT.put(&mut block, self.slices.len().min(SLICES_MAX) as u32);
        for (i, entry) in self.slices.iter().take(SLICES_MAX).enumerate() {
            let at = SLICES_START + i * SLICE_ENTRY_BYTES;
            slice_entry::SLICE.in_record(at).put(&mut block, entry.slice.0);
            slice_entry::OFFSET.in_record(at).put(&mut block, entry.offset);
            slice_entry::LEN.in_record(at).put(&mut block, entry.len);
        }

        if let Some(belongs) = &self.belongs {
            belongs.encode_into(&mut block);
        }

        if let Some(fast) = &self.fast {
            common::REQUIRED_FEATURES.put(&mut block, FEATURE_PAIR);
            fast.encode_into(&mut block);
        }

        seal_common(&mut block, DISK_MAGIC);
        block
    }

    /// Reads one copy. `disk_bytes` is the disk's size now; `cluster`, when given, must match.
    pub fn decode(bytes: &[u8], disk_bytes: u64, cluster: Option<ClusterId>) -> Result<Self, SuperError> {
        check_common(bytes, DISK_MAGIC)?;
        let count = disk::SLICE_COUNT.get(bytes) as usize;
        let node = disk::NODE.get(bytes);
        let disk = DiskUuid(disk::DISK.get(bytes));
        let is_pair = common::REQUIRED_FEATURES.get(bytes) & FEATURE_PAIR != 0;
        let found = Self {
            cluster: ClusterId(disk::CLUSTER.get(bytes)),
            disk,
            node: (node != 0).then_some(NodeId(node)),
            disk_bytes: disk::DISK_BYTES.get(bytes),
            slices: (0..count.min(SLICES_MAX))
                .map(|i| {
                    let at = SLICES_START + i * SLICE_ENTRY_BYTES;
                    SliceEntry {
                        slice: SliceId(slice_entry::SLICE.in_record(at).get(bytes)),
                        offset: slice_entry::OFFSET.in_record(at).get(bytes),
                        len: slice_entry::LEN.in_record(at).get(bytes),
                    }
                })
                .collect(),
            belongs: DiskLabel::decode(bytes)?,
            fast: is_pair.then(|| Fast::decode(bytes, disk, count)).transpose()?,
        };

        if count > SLICES_MAX || !count.is_power_of_two() {
            return Err(SuperError::Invalid);
        }

        let mut end = FIRST_SLICE_BYTES;
        for entry in &found.slices {
            let last = entry.offset.checked_add(entry.len).ok_or(SuperError::Invalid)?;
            if entry.offset < end || !is_valid_place(entry.offset, entry.len) {
                return Err(SuperError::Invalid);
            }
            end = last;
        }

        if let Some(cluster) = cluster
            && cluster != found.cluster
        {
            return Err(SuperError::WrongCluster(found.cluster));
        }
        if end > disk_bytes {
            return Err(SuperError::Truncated);
        }
        Ok(found)
    }

    /// Chooses between the two copies: the first usable one, else the more telling error.
    pub fn choose(
        a: &[u8],
        b: &[u8],
        disk_bytes: u64,
        cluster: Option<ClusterId>,
    ) -> Result<Self, SuperError> {
        match Self::decode(a, disk_bytes, cluster) {
            Ok(found) => Ok(found),
            Err(
                first @ (SuperError::WrongCluster(_) | SuperError::BadVersion(_) | SuperError::Truncated),
            ) => Err(first),
            Err(first) => Self::decode(b, disk_bytes, cluster).map_err(|second| match (first, second) {
                (SuperError::Blank | SuperError::NotOurs, SuperError::Blank | SuperError::NotOurs) => first,
                (SuperError::Blank | SuperError::NotOurs, _) => second,
                _ => first,
            }),
        }
    }

    /// Where the front of the slice with this place in the table lies on the SSD: first byte and bytes.
    pub fn front_of(&self, at: usize) -> Option<(u64, u64)> {
        let share = self.fast.as_ref()?.share;
        let len = share.len.checked_div(self.slices.len() as u64)?;
        Some((share.offset + at as u64 * len, len))
    }

    /// What `SliceStore::open` wants for one of its slices. `ssd` is the SSD in front of it, if it has one.
    pub fn geometry(&self, entry: &SliceEntry, ssd: DiskIndex) -> SliceGeometry {
        let front = self.slices.iter().position(|own| own == entry).and_then(|at| self.front_of(at));
        SliceGeometry { front: front.map(|(offset, len)| Front { ssd, offset, len }), ..entry.geometry() }
    }

    /// Where the copies lie.
    pub fn offsets() -> [u64; 2] {
        [0, DISK_SUPER_B_BYTES]
    }
}

/// Whether a slice can lie there.
pub(crate) fn is_valid_place(offset: u64, len: u64) -> bool {
    let block = BLOCK_BYTES as u64;
    offset.is_multiple_of(block)
        && len.is_multiple_of(block)
        && len >= SLICE_BYTES_MIN
        && len / block <= SLICE_BLOCKS_MAX
        && offset.checked_add(len).is_some()
}

/// The blocks of a slice that have a copy of a catalogue, in order, followed by zeroes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CatalogBlocks(pub(crate) [u64; DISK_SUPER_B_BYTES as usize / BLOCK_BYTES - 1]);

impl Default for CatalogBlocks {
    fn default() -> Self {
        Self([0; _])
    }
}

impl CatalogBlocks {
    /// The blocks in use.
    pub fn iter(&self) -> impl Iterator<Item = u64> + use<> {
        self.0.into_iter().take_while(|block| *block != 0)
    }
}

/// A slice's superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SliceSuper {
    /// The cluster.
    pub cluster: ClusterId,
    /// The disk.
    pub disk: DiskUuid,
    /// The slice.
    pub slice: SliceId,
    /// Blocks in the slice.
    pub blocks: u64,
    /// Number of this superblock.
    pub number: u64,
    /// Opens so far.
    pub incarnation: u64,
    /// Last valid commit when this incarnation began. Commits up to it belong to earlier incarnations,
    /// commits after it must belong to this one: a leftover of a cut log can never be taken again.
    pub cut: u64,
    /// The cuts of the incarnations before.
    pub earlier_cuts: EarlierCuts,
    /// Last commit contained in the pages.
    pub checkpoint: u64,
    /// Block of the next commit.
    pub log: u64,
    /// Block that the commit after that one is expected at; 0 if that is not known.
    pub after_log: u64,
    /// Block of the spare superblock; 0 if there is none.
    pub spare: u64,
    /// Block of the root, 0 for none.
    pub root: u64,
    /// Checksum of the root.
    pub root_crc: u32,
    /// Object pages.
    pub pages: u32,
    /// How far the slice has come, for who has to tell it from an older copy (`generation`).
    pub generation: u64,
    /// Feature bits that a reader must know.
    pub features: u64,
    /// Blocks that lie on the SSD in front; 0 without one.
    pub front: u64,
    /// Write-backs that the hard disk behind it had counted.
    pub write_backs: u64,
    /// `SliceStore::in_flight` at the checkpoint. Later commits replace it.
    pub in_flight: InFlightBound,
    /// A random number that the slice's commits have, and no client knows; 0 after a release that has none.
    pub log_key: u64,
    /// How far the log is known to have come.
    pub anchor: Anchor,
    /// The parity of the index as an earlier release has stored it, from the pages up.
    pub parity: [InlineParity; LEVELS.len()],
    /// Where the parity of the index is listed.
    pub parity_map: ParityMapRef,
    /// Block of the spare of a pair's count; 0 if it lies where release 0.9.0 has it.
    pub spare_count: u64,
    /// Where it has a copy of the disk's catalogue.
    pub spare_catalog: CatalogBlocks,
    /// Where it has the journal of the cluster's metadata.
    pub journal: JournalMaps,
}

impl SliceSuper {
    /// Of a slice without a checkpoint, whose log begins after the two superblocks.
    pub(crate) fn empty(slice: SliceId, blocks: u64) -> Self {
        Self { slice, blocks, log: SUPER_COPIES, ..Self::default() }
    }

    pub(crate) fn spare(&self) -> Option<u64> {
        (self.spare != 0).then_some(self.spare)
    }

    /// The blocks of the spares that it names.
    pub(crate) fn spares(&self) -> impl Iterator<Item = u64> + use<> {
        [self.spare, self.spare_count]
            .into_iter()
            .filter(|block| *block != 0)
            .chain(self.spare_catalog.iter())
    }

    /// The blocks of a pair's count: both copies, and the spare.
    pub(crate) fn count_blocks(&self) -> [u64; ssd::COUNT_PLACES] {
        let spare =
            if self.spare_count == 0 { self.front + ssd::NEAR_SPARE_COUNT_BLOCK } else { self.spare_count };
        [self.front, self.front + 1, spare]
    }

    /// The blocks of all its copies.
    pub(crate) fn copies(&self) -> impl Iterator<Item = u64> + use<> {
        (0..SUPER_COPIES).chain(self.spare())
    }

    /// The last commit that it knows to be durable. What the cut names was verified then, and flushed.
    pub(crate) fn durable(&self) -> u64 {
        self.checkpoint.max(self.cut).max(self.anchor.commit)
    }

    /// Where the log ended at the last openings.
    pub fn cuts(&self) -> Cuts {
        Cuts { incarnation: self.incarnation, cut: self.cut, earlier: self.earlier_cuts }
    }

    /// The blocks of the slice that lie on the same device as this one.
    pub(crate) fn device_of(&self, block: u64) -> std::ops::Range<u64> {
        if block < self.front { 0..self.front } else { self.front..self.blocks }
    }

    /// Writes the block.
    pub fn encode_into(&self, block: &mut [u8]) {
        block.fill(0);
        slice::CLUSTER.put(block, self.cluster.0);
        slice::DISK.put(block, self.disk.0);
        slice::SLICE.put(block, self.slice.0);
        slice::BLOCKS.put(block, self.blocks);
        slice::NUMBER.put(block, self.number);
        slice::INCARNATION.put(block, self.incarnation);
        slice::CUT.put(block, self.cut);
        self.earlier_cuts.encode_into(block);
        slice::CHECKPOINT.put(block, self.checkpoint);
        slice::LOG.put(block, self.log);
        slice::AFTER_LOG.put(block, self.after_log);
        slice::SPARE.put(block, self.spare);
        slice::ROOT.put(block, self.root);
        slice::ROOT_CRC.put(block, self.root_crc);
        slice::PAGES.put(block, self.pages);
        slice::GENERATION.put(block, self.generation);
        slice::FRONT.put(block, self.front);
        slice::IN_FLIGHT.put(block, self.in_flight.encode());
        slice::WRITE_BACKS.put(block, self.write_backs);
        slice::LOG_KEY.put(block, self.log_key);
        slice::ANCHOR_COMMIT.put(block, self.anchor.commit);
        slice::ANCHOR_BLOCK.put(block, self.anchor.block);
        slice::ANCHOR_NEXT.put(block, self.anchor.next);
        for (height, parity) in self.parity.iter().enumerate() {
            parity.encode_into(block, height);
        }
        for (copy, addr) in self.parity_map.copies.into_iter().enumerate() {
            slice::PARITY_MAP.element(copy).put(block, addr);
        }
        slice::PARITY_MAP_CRC.put(block, self.parity_map.crc);
        slice::SPARE_COUNT.put(block, self.spare_count);
        self.journal.encode_into(block);
        for (nth, addr) in self.spare_catalog.iter().enumerate() {
            slice::SPARE_CATALOG.element(nth).put(block, addr);
        }

        common::REQUIRED_FEATURES.put(block, self.features);
        seal_common(block, SLICE_MAGIC);
    }

    /// Writes the copy that lies at the block `place` of the slice.
    pub fn encode_copy(&self, place: u64, block: &mut [u8]) {
        self.encode_into(block);
        if place >= SUPER_COPIES {
            common::MAGIC.put(block, SPARE_MAGIC);
        }
    }

    /// Reads one of the first two copies.
    pub fn decode(block: &[u8]) -> Result<Self, SuperError> {
        Self::decode_with(block, SLICE_MAGIC)
    }

    pub(crate) fn decode_spare(block: &[u8]) -> Result<Self, SuperError> {
        Self::decode_with(block, SPARE_MAGIC)
    }

    /// Reads the copy that lies at the block `place` of the slice.
    pub(crate) fn decode_copy(place: u64, block: &[u8]) -> Result<Self, SuperError> {
        if place < SUPER_COPIES { Self::decode(block) } else { Self::decode_spare(block) }
    }

    fn decode_with(block: &[u8], magic: u64) -> Result<Self, SuperError> {
        check_common(block, magic)?;
        let found = Self {
            cluster: ClusterId(slice::CLUSTER.get(block)),
            disk: DiskUuid(slice::DISK.get(block)),
            slice: SliceId(slice::SLICE.get(block)),
            blocks: slice::BLOCKS.get(block),
            number: slice::NUMBER.get(block),
            incarnation: slice::INCARNATION.get(block),
            cut: slice::CUT.get(block),
            earlier_cuts: EarlierCuts::decode(block),
            checkpoint: slice::CHECKPOINT.get(block),
            log: slice::LOG.get(block),
            after_log: slice::AFTER_LOG.get(block),
            spare: slice::SPARE.get(block),
            spare_count: slice::SPARE_COUNT.get(block),
            spare_catalog: CatalogBlocks(std::array::from_fn(|nth| {
                slice::SPARE_CATALOG.element(nth).get(block)
            })),
            journal: JournalMaps::decode(block),
            root: slice::ROOT.get(block),
            root_crc: slice::ROOT_CRC.get(block),
            pages: slice::PAGES.get(block),
            generation: slice::GENERATION.get(block),
            features: common::REQUIRED_FEATURES.get(block),
            front: slice::FRONT.get(block),
            in_flight: InFlightBound::decode(slice::IN_FLIGHT.get(block)),
            write_backs: slice::WRITE_BACKS.get(block),
            log_key: slice::LOG_KEY.get(block),
            anchor: Anchor {
                commit: slice::ANCHOR_COMMIT.get(block),
                block: slice::ANCHOR_BLOCK.get(block),
                next: slice::ANCHOR_NEXT.get(block),
            },
            parity: std::array::from_fn(|height| InlineParity::decode(block, height)),
            parity_map: ParityMapRef {
                copies: std::array::from_fn(|copy| slice::PARITY_MAP.element(copy).get(block)),
                crc: slice::PARITY_MAP_CRC.get(block),
            },
        };

        if found.is_possible() { Ok(found) } else { Err(SuperError::Invalid) }
    }

    /// Whether a store can have written these values. Everything else relies on that.
    fn is_possible(&self) -> bool {
        let is_inside = |block: u64| (SUPER_COPIES..self.blocks).contains(&block);
        let is_none_or_inside = |block: u64| block == 0 || is_inside(block);

        let log_fits = is_inside(self.log)
            && self.checkpoint.max(self.anchor.commit) < u64::MAX
            && self.anchor.block.max(self.anchor.next) < self.blocks;
        let index_fits = is_none_or_inside(self.root)
            && (self.root == 0) == (self.pages == 0)
            && u64::from(self.pages) <= crate::page::PAGES_MAX
            && self
                .parity
                .iter()
                .flat_map(InlineParity::blocks)
                .chain(self.parity_map.blocks())
                .all(is_inside);
        let front_fits = (self.front == 0) == (self.features & FEATURE_PAIR == 0) && self.front < self.blocks;

        self.blocks <= SLICE_BLOCKS_MAX
            && self.spares().all(is_inside)
            && log_fits
            && index_fits
            && front_fits
    }

    /// As `choose`, but a copy of this slice goes before one of another, which a misdirected write has left.
    pub(crate) fn choose_of(slice: SliceId, a: &[u8], b: &[u8]) -> Result<Self, SuperError> {
        match [a, b].map(|copy| Self::decode(copy).ok().filter(|found| found.slice == slice)) {
            [Some(own), None] | [None, Some(own)] => Ok(own),
            _ => Self::choose(a, b),
        }
    }

    /// The newer valid copy, or why there is none.
    pub fn choose(a: &[u8], b: &[u8]) -> Result<Self, SuperError> {
        match (Self::decode(a), Self::decode(b)) {
            (Ok(a), Ok(b)) => {
                Ok(if (b.number, b.anchor.commit) > (a.number, a.anchor.commit) { b } else { a })
            }
            (Ok(one), Err(_)) | (Err(_), Ok(one)) => Ok(one),
            (Err(SuperError::Blank | SuperError::NotOurs), Err(second)) => Err(second),
            (Err(first), Err(_)) => Err(first),
        }
    }
}

/// What `disk prepare` is asked for.
#[derive(Clone, Debug)]
pub struct DiskPlan {
    /// The cluster.
    pub cluster: ClusterId,
    /// The disk's new identity.
    pub disk: DiskUuid,
    /// The node, when known already.
    pub node: Option<NodeId>,
    /// Bytes of the disk.
    pub disk_bytes: u64,
    /// The slices' new identities; a power of two of them.
    pub slices: Vec<SliceId>,
}

/// Why a disk cannot be prepared as asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum PrepareError {
    /// The number of slices is not a power of two, or too large.
    #[error("{0} slices: must be a power of two up to {SLICES_MAX}")]
    SliceCount(usize),
    /// Two slices have the same identity, or one is zero.
    #[error("slice identities must differ and not be zero")]
    SliceIds,
    /// Too small for that many slices.
    #[error("disk of {have} bytes is too small: {need} bytes needed for that many slices")]
    TooSmall {
        /// Bytes there are.
        have: u64,
        /// Bytes needed.
        need: u64,
    },
    /// The share that was asked for is too small for that many slices.
    #[error("a share of the SSD needs at least {} MiB for that many slices", need >> 20)]
    SmallShare {
        /// Bytes needed.
        need: u64,
    },
    /// The SSD has no stretch of that length left.
    #[error("the share needs {} MiB of the SSD, which has {} MiB left in one piece", need >> 20, have >> 20)]
    SsdFull {
        /// Bytes needed.
        need: u64,
        /// Its longest free stretch.
        have: u64,
    },
    /// The SSD's table is full.
    #[error("the SSD has {SHARES_MAX} shares, and that is the most")]
    Shares,
}

impl DiskPlan {
    /// Lays the disk out: slices of equal size from `FIRST_SLICE_BYTES` on.
    pub fn layout(&self) -> Result<DiskSuper, PrepareError> {
        let count = self.slices.len();
        if count > SLICES_MAX || !count.is_power_of_two() {
            return Err(PrepareError::SliceCount(count));
        }

        let mut ids = self.slices.clone();
        ids.sort_unstable();
        if ids.first() == Some(&SliceId(0)) || ids.windows(2).any(|w| w.first() == w.last()) {
            return Err(PrepareError::SliceIds);
        }

        let need = FIRST_SLICE_BYTES + SLICE_BYTES_MIN * count as u64;
        if self.disk_bytes < need {
            return Err(PrepareError::TooSmall { have: self.disk_bytes, need });
        }

        let each =
            (self.disk_bytes - FIRST_SLICE_BYTES) / count as u64 / SLICE_ALIGN_BYTES * SLICE_ALIGN_BYTES;
        let each = each.min(SLICE_BLOCKS_MAX * BLOCK_BYTES as u64);
        let slices = self
            .slices
            .iter()
            .enumerate()
            .map(|(i, slice)| SliceEntry {
                slice: *slice,
                offset: FIRST_SLICE_BYTES + each * i as u64,
                len: each,
            })
            .collect();
        Ok(DiskSuper {
            cluster: self.cluster,
            disk: self.disk,
            node: self.node,
            disk_bytes: self.disk_bytes,
            slices,
            belongs: None,
            fast: None,
        })
    }

    /// What a new slice begins with: both copies of its superblock, and zeroes where the first commit will be.
    pub(crate) fn first_blocks(&self, empty: SliceSuper) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        SliceSuper { cluster: self.cluster, disk: self.disk, number: 1, ..empty }.encode_into(&mut block);
        let mut bytes = block.repeat(SUPER_COPIES as usize);
        bytes.resize(bytes.len() + BLOCK_BYTES, 0);
        bytes
    }

    /// The writes that prepare the disk, to be made in this order: the disk's own superblock comes last, so
    /// that a disk prepared by half reads as blank. Flush before the last two and at the end.
    pub fn writes(&self) -> Result<Vec<(u64, Vec<u8>)>, PrepareError> {
        let disk = self.layout()?;
        let mut writes = Vec::new();
        for entry in &disk.slices {
            let empty = SliceSuper::empty(entry.slice, entry.len / BLOCK_BYTES as u64);
            writes.push((entry.offset, self.first_blocks(empty)));
        }

        let block = disk.encode();
        writes.push((DISK_SUPER_B_BYTES, block.clone()));
        writes.push((0, block));
        Ok(writes)
    }
}
