//! The bytes of a pair: a hard disk, and a *share* of an SSD in front of it.
//!
//! Each slice of such a disk has a *front* in the share and a *back* on the hard disk, and one range of addresses over both. The
//! disk's superblock names the SSD and the share (`Fast`), and the SSD's table names the disk (`SsdSuper`). Each back begins with
//! a `Count`, by which one device that has gone back to an older copy is known for that; `pair` keeps it.
//!
//! Table of an SSD, 4096 bytes, at byte 0 and at byte `DISK_SUPER_B_BYTES`:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `DRYSFAST` |
//! | 8 | 24 | CRC-32, format version and feature bits, as in a superblock |
//! | 32 | 16 | cluster |
//! | 48 | 16 | SSD |
//! | 64 | 8 | number of this table, +1 with every update; the highest valid one counts |
//! | 72 | 4 | shares, at most 64 |
//! | 76 | 20 | zero |
//! | 96 | 32 each | per share, by first byte: disk (16), first byte (8), bytes (8) |
//!
//! Count, 4096 bytes, blocks 0 and 1 of a back, and its spare:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `DRYSBACK` |
//! | 8 | 24 | CRC-32, format version and feature bits, as in a superblock |
//! | 32 | 8 | slice |
//! | 40 | 8 | write-backs; the highest valid one counts |
//! | 48 | 8 | a commit that the log had named as durable by then |
//! | 56 | | zero |

use thiserror::Error;
use wire::layout::Field;
use wire::{BLOCK_BYTES, ClusterId, DiskUuid, SliceId};

use crate::layout::bytes_at;
use crate::superblock::{
    DiskPlan, DiskSuper, FEATURE_PAIR, FIRST_SLICE_BYTES, PrepareError, SLICE_ALIGN_BYTES, SliceSuper,
    SuperError, check_common, common, seal_common,
};
use crate::types::SLICE_BYTES_MIN;

/// First bytes of an SSD that has shares.
pub const SSD_MAGIC: u64 = u64::from_le_bytes(*b"DRYSFAST");
/// First bytes of a back.
pub const COUNT_MAGIC: u64 = u64::from_le_bytes(*b"DRYSBACK");
/// Most shares of one SSD.
pub const SHARES_MAX: usize = 64;
/// Blocks at the beginning of a back that are never free: they have only the count and `SPARE_LABEL_BYTES`. So no run, and no read over a
/// shorter gap, lies on both devices.
pub const COUNT_BLOCKS: u64 = 256;
/// The copies of a count, which take turns.
pub(crate) const COUNT_COPIES: u64 = 2;
/// Those, and the spare.
pub(crate) const COUNT_PLACES: usize = COUNT_COPIES as usize + 1;
/// The first block of a back that is 1 MiB from both copies. The spare takes the first free one from here on.
pub const SPARE_COUNT_BLOCK: u64 = COUNT_BLOCKS + 1;
/// Where release 0.9.0 has the spare.
pub(crate) const NEAR_SPARE_COUNT_BLOCK: u64 = COUNT_BLOCKS - 1;
/// The spare is written again when it would be this far behind, since that may cost a rotation.
pub(crate) const SPARE_COUNT_LAG: u64 = 16;
/// Where a disk behind an SSD has a third copy of its superblock: in the middle of its first back's `COUNT_BLOCKS`.
pub const SPARE_LABEL_BYTES: u64 = FIRST_SLICE_BYTES + COUNT_BLOCKS / 2 * BLOCK_BYTES as u64;
/// Longest path of an SSD that a disk remembers.
pub const PATH_BYTES_MAX: usize = 510;
/// What a share has for writes, and the part of a small disk that it has instead.
const WRITES_BYTES: u64 = 8 << 30;
const WRITES_DIVISOR: u64 = 8;
/// Pages take this many thousandths of a disk that is full of whole objects.
const PAGES_PER_THOUSAND: u64 = 3;

const SHARES_START: usize = 96;
const SHARE_ENTRY_BYTES: usize = share::LEN.end();
/// Where a disk's superblock has its `Fast`.
pub(crate) const FAST_START: usize = fast::SSD.range().start;
const PATH_START: usize = fast::PATH_BYTES.end();
const _: () = assert!(PATH_START + PATH_BYTES_MAX <= BLOCK_BYTES);
const _: () = assert!(SHARES_START + SHARES_MAX * SHARE_ENTRY_BYTES <= BLOCK_BYTES);

/// The fields of a disk's superblock that name its SSD. The path follows them.
mod fast {
    use super::Field;

    pub(super) const SSD: Field<u128> = Field::at(3424);
    pub(super) const SHARE_OFFSET: Field<u64> = Field::at(3440);
    pub(super) const SHARE_LEN: Field<u64> = Field::at(3448);
    pub(super) const PATH_BYTES: Field<u16> = Field::at(3456);
}

/// The fields of an SSD's table.
mod table {
    use super::Field;

    pub(super) const CLUSTER: Field<u128> = Field::at(32);
    pub(super) const SSD: Field<u128> = Field::at(48);
    pub(super) const NUMBER: Field<u64> = Field::at(64);
    pub(super) const SHARE_COUNT: Field<u32> = Field::at(72);
}

/// The fields of a share in the table.
mod share {
    use super::Field;

    pub(super) const DISK: Field<u128> = Field::at(0);
    pub(super) const OFFSET: Field<u64> = Field::at(16);
    pub(super) const LEN: Field<u64> = Field::at(24);
}

/// The fields of a count.
mod count {
    use super::Field;

    pub(super) const SLICE: Field<u64> = Field::at(32);
    pub(super) const WRITE_BACKS: Field<u64> = Field::at(40);
    pub(super) const COMMIT: Field<u64> = Field::at(48);
}

/// Bytes of the share that a disk needs. In a coded pool with N `data_shards` a disk holds N times as many objects.
pub fn share_bytes(disk_bytes: u64, slices: usize, data_shards: u8) -> u64 {
    let pages = disk_bytes / 1000 * PAGES_PER_THOUSAND * u64::from(data_shards.max(1));
    let slices = slices.max(1) as u64;
    let bytes = (pages + WRITES_BYTES.min(disk_bytes / WRITES_DIVISOR)).max(slices * SLICE_BYTES_MIN);
    bytes.next_multiple_of(slices * SLICE_ALIGN_BYTES)
}

/// A part of an SSD, and the disk that has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    /// The disk.
    pub disk: DiskUuid,
    /// First byte on the SSD.
    pub offset: u64,
    /// Bytes. The disk's slices have equal parts of them, in their order.
    pub len: u64,
}

impl Share {
    fn end(&self) -> Option<u64> {
        let is_aligned = (self.offset | self.len).is_multiple_of(SLICE_ALIGN_BYTES);
        self.offset.checked_add(self.len).filter(|_| is_aligned && self.offset >= FIRST_SLICE_BYTES)
    }
}

/// What a disk's superblock says of the SSD in front of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fast {
    /// The SSD.
    pub ssd: DiskUuid,
    /// The disk's share of it.
    pub share: Share,
    /// Where the SSD was seen last: a place to look first, and nothing more. Empty if that was too long.
    pub path: String,
}

impl Fast {
    pub(crate) fn encode_into(&self, block: &mut [u8]) {
        fast::SSD.put(block, self.ssd.0);
        fast::SHARE_OFFSET.put(block, self.share.offset);
        fast::SHARE_LEN.put(block, self.share.len);

        let path = if self.path.len() <= PATH_BYTES_MAX { self.path.as_bytes() } else { &[] };
        fast::PATH_BYTES.put(block, path.len() as u16);
        if let Some(stored) = block.get_mut(PATH_START..PATH_START + path.len()) {
            stored.copy_from_slice(path);
        }
    }

    pub(crate) fn decode(block: &[u8], disk: DiskUuid, slices: usize) -> Result<Self, SuperError> {
        let share = Share { disk, offset: fast::SHARE_OFFSET.get(block), len: fast::SHARE_LEN.get(block) };
        let path = usize::from(fast::PATH_BYTES.get(block));
        let slices = slices.max(1) as u64;
        let divides = share.len.is_multiple_of(slices * SLICE_ALIGN_BYTES);
        if share.end().is_none() || !divides || share.len / slices < SLICE_BYTES_MIN || path > PATH_BYTES_MAX
        {
            return Err(SuperError::Invalid);
        }

        let path = std::str::from_utf8(bytes_at(block, PATH_START, path)).unwrap_or_default().to_owned();
        Ok(Self { ssd: DiskUuid(fast::SSD.get(block)), share, path })
    }
}

/// The table of an SSD.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SsdSuper {
    /// The cluster.
    pub cluster: ClusterId,
    /// The SSD.
    pub ssd: DiskUuid,
    /// Number of this table.
    pub number: u64,
    /// Bytes of the SSD now; not stored.
    pub ssd_bytes: u64,
    /// By first byte.
    pub shares: Vec<Share>,
}

impl SsdSuper {
    /// Of an SSD that has given out nothing.
    pub fn new(cluster: ClusterId, ssd: DiskUuid, ssd_bytes: u64) -> Self {
        Self { cluster, ssd, number: 1, ssd_bytes, shares: Vec::new() }
    }

    /// The 4096 bytes of either copy. They lie where those of a disk's superblock do.
    pub fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        common::REQUIRED_FEATURES.put(&mut block, FEATURE_PAIR);
        table::CLUSTER.put(&mut block, self.cluster.0);
        table::SSD.put(&mut block, self.ssd.0);
        table::NUMBER.put(&mut block, self.number);
        table::SHARE_COUNT.put(&mut block, self.shares.len().min(SHARES_MAX) as u32);
        for (at, share) in
            (SHARES_START..).step_by(SHARE_ENTRY_BYTES).zip(self.shares.iter().take(SHARES_MAX))
        {
            share::DISK.in_record(at).put(&mut block, share.disk.0);
            share::OFFSET.in_record(at).put(&mut block, share.offset);
            share::LEN.in_record(at).put(&mut block, share.len);
        }

        seal_common(&mut block, SSD_MAGIC);
        block
    }

    /// Reads one copy.
    pub fn decode(block: &[u8], ssd_bytes: u64) -> Result<Self, SuperError> {
        check_common(block, SSD_MAGIC)?;
        let count = table::SHARE_COUNT.get(block) as usize;
        let share = |at: usize| Share {
            disk: DiskUuid(share::DISK.in_record(at).get(block)),
            offset: share::OFFSET.in_record(at).get(block),
            len: share::LEN.in_record(at).get(block),
        };

        let shares: Vec<Share> =
            (SHARES_START..).step_by(SHARE_ENTRY_BYTES).take(count.min(SHARES_MAX)).map(share).collect();
        let end = shares.iter().try_fold(0, |end, share| share.end().filter(|_| share.offset >= end));
        match end.filter(|_| count <= SHARES_MAX) {
            None => Err(SuperError::Invalid),
            Some(end) if end > ssd_bytes => Err(SuperError::Truncated),
            Some(_) => Ok(Self {
                cluster: ClusterId(table::CLUSTER.get(block)),
                ssd: DiskUuid(table::SSD.get(block)),
                number: table::NUMBER.get(block),
                ssd_bytes,
                shares,
            }),
        }
    }

    /// The newer valid copy, or why there is none.
    pub fn choose(a: &[u8], b: &[u8], ssd_bytes: u64) -> Result<Self, SuperError> {
        match (Self::decode(a, ssd_bytes), Self::decode(b, ssd_bytes)) {
            (Ok(a), Ok(b)) => Ok(if b.number > a.number { b } else { a }),
            (Ok(one), Err(_)) | (Err(_), Ok(one)) => Ok(one),
            (Err(SuperError::Blank | SuperError::NotOurs), Err(second)) if second != SuperError::Blank => {
                Err(second)
            }
            (Err(first), Err(_)) => Err(first),
        }
    }

    /// Whether this is the SSD of a disk, and still has the share that the disk names.
    pub fn serves(&self, fast: &Fast) -> Result<(), PairError> {
        if self.ssd != fast.ssd {
            return Err(PairError::OtherSsd { expected: fast.ssd, found: self.ssd });
        }
        if self.shares.contains(&fast.share) { Ok(()) } else { Err(PairError::NoShare) }
    }

    /// The stretches that no disk has, as first byte and bytes.
    pub fn gaps(&self) -> impl Iterator<Item = (u64, u64)> {
        let starts = self.shares.iter().map(|share| share.offset + share.len);
        let last = self.ssd_bytes / SLICE_ALIGN_BYTES * SLICE_ALIGN_BYTES;
        let ends = self.shares.iter().map(|share| share.offset).chain([last]);
        [FIRST_SLICE_BYTES]
            .into_iter()
            .chain(starts)
            .zip(ends)
            .map(|(from, to)| (from, to.saturating_sub(from)))
    }

    /// Gives a disk the shortest stretch that is long enough.
    fn give(&mut self, disk: DiskUuid, len: u64) -> Result<Share, PrepareError> {
        if self.shares.len() >= SHARES_MAX {
            return Err(PrepareError::Shares);
        }

        let Some((offset, _)) = self.gaps().filter(|&(_, gap)| gap >= len).min_by_key(|&(_, gap)| gap) else {
            return Err(PrepareError::SsdFull {
                need: len,
                have: self.gaps().map(|(_, gap)| gap).max().unwrap_or(0),
            });
        };

        let share = Share { disk, offset, len };
        self.shares.insert(self.shares.partition_point(|other| other.offset < offset), share);
        self.number += 1;
        Ok(share)
    }

    /// Frees a disk's share, if it has one. The disk is of no use without it.
    pub fn take_back(&mut self, disk: DiskUuid) -> Option<Share> {
        let at = self.shares.iter().position(|share| share.disk == disk)?;
        self.number += 1;
        Some(self.shares.remove(at))
    }
}

/// Why a hard disk and an SSD do not make one disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum PairError {
    /// It is the SSD of other disks.
    #[error("it belongs behind SSD {expected}, and this is SSD {found}")]
    OtherSsd {
        /// As the disk says.
        expected: DiskUuid,
        /// As found.
        found: DiskUuid,
    },
    /// What was given as the SSD is none.
    #[error("it belongs behind SSD {0}, and this device has no table of shares")]
    NoTable(DiskUuid),
    /// The SSD's table does not have the disk.
    #[error("its SSD has no share for it: that was given up, or the SSD is an older copy")]
    NoShare,
    /// Neither copy of a back's count is usable.
    #[error("the hard disk has no count of this slice's write-backs")]
    NoCount,
    /// The SSD knows of write-backs that the hard disk lacks.
    #[error("the hard disk is an older copy: it has {found} write-backs, and its SSD knows of {known}")]
    OlderDisk {
        /// On the hard disk.
        found: u64,
        /// On the SSD.
        known: u64,
    },
    /// The hard disk knows of commits that the SSD lacks.
    #[error("the SSD is an older copy: its log ends at commit {found}, and the hard disk knows of {known}")]
    OlderSsd {
        /// On the SSD.
        found: u64,
        /// On the hard disk.
        known: u64,
    },
}

/// How far a back has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Count {
    /// Times that something written to it was made durable.
    pub write_backs: u64,
    /// A commit that the log had named as durable: blocks that commits up to it have freed may have been used again.
    pub commit: u64,
}

impl Count {
    /// Writes the block.
    pub fn encode_into(&self, slice: SliceId, block: &mut [u8]) {
        block.fill(0);
        common::REQUIRED_FEATURES.put(block, FEATURE_PAIR);
        count::SLICE.put(block, slice.0);
        count::WRITE_BACKS.put(block, self.write_backs);
        count::COMMIT.put(block, self.commit);
        seal_common(block, COUNT_MAGIC);
    }

    /// Reads one copy, if it is whole and of this slice.
    pub fn decode(block: &[u8], slice: SliceId) -> Option<Self> {
        check_common(block, COUNT_MAGIC).ok()?;
        let found = Self { write_backs: count::WRITE_BACKS.get(block), commit: count::COMMIT.get(block) };
        (count::SLICE.get(block) == slice.0 && found.write_backs < u64::MAX / 2).then_some(found)
    }

    /// The count of a back with these copies. Where one is damaged it may have been the newer one, by one write-back.
    pub fn choose(copies: [Option<Self>; 2]) -> Result<Self, PairError> {
        match copies {
            [Some(a), Some(b)] => Ok(if b.write_backs > a.write_backs { b } else { a }),
            [Some(one), None] | [None, Some(one)] => Ok(Self { write_backs: one.write_backs + 1, ..one }),
            [None, None] => Err(PairError::NoCount),
        }
    }

    /// The count of a back that has lost both copies: as far as it can have come beside this spare.
    pub(crate) fn from_spare(spare: Option<Self>) -> Result<Self, PairError> {
        let spare = spare.ok_or(PairError::NoCount)?;
        Ok(Self { write_backs: spare.write_backs + SPARE_COUNT_LAG, ..spare })
    }

    /// Whether the back goes with a front that `knows` of this many write-backs, and whose log ends at commit `last`.
    pub fn goes_with(&self, knows: u64, last: u64) -> Result<(), PairError> {
        if self.write_backs < knows {
            return Err(PairError::OlderDisk { found: self.write_backs, known: knows });
        }
        if last < self.commit {
            return Err(PairError::OlderSsd { found: last, known: self.commit });
        }
        Ok(())
    }
}

/// The writes that prepare a pair, each as first byte and bytes.
///
/// Those of the SSD but for its last two come first, then those of the hard disk, then these two: the copies of the table. So a run
/// that is cut short takes no share. Flush a device before each of its last two writes, and after them.
#[derive(Clone, Debug)]
pub struct PairWrites {
    /// What the hard disk's superblock will be.
    pub superblock: DiskSuper,
    /// For the SSD.
    pub ssd: Vec<(u64, Vec<u8>)>,
    /// For the hard disk.
    pub disk: Vec<(u64, Vec<u8>)>,
}

impl DiskPlan {
    /// Lays the disk out behind the SSD at `path`, and gives it a share of `share_bytes` in `table`, rounded down to whole MiB
    /// for each slice.
    pub fn pair(
        &self,
        table: &mut SsdSuper,
        share_bytes: u64,
        path: &str,
    ) -> Result<PairWrites, PrepareError> {
        let mut superblock = self.layout()?;
        let slices = superblock.slices.len() as u64;
        let front = share_bytes / slices / SLICE_ALIGN_BYTES * SLICE_ALIGN_BYTES;
        if front < SLICE_BYTES_MIN {
            return Err(PrepareError::SmallShare { need: slices * SLICE_BYTES_MIN });
        }

        let share = table.give(self.disk, front * slices)?;
        let path = if path.len() <= PATH_BYTES_MAX { path } else { "" };
        superblock.fast = Some(Fast { ssd: table.ssd, share, path: path.to_owned() });
        let mut ssd = Vec::new();
        let mut disk = Vec::new();
        for (at, entry) in (0..).zip(&superblock.slices) {
            let empty = SliceSuper::empty(entry.slice, (front + entry.len) / BLOCK_BYTES as u64);
            let back = front / BLOCK_BYTES as u64;
            let fresh = SliceSuper {
                features: FEATURE_PAIR,
                front: back,
                spare_count: back + SPARE_COUNT_BLOCK,
                ..empty
            };
            ssd.push((share.offset + at * front, self.first_blocks(fresh)));
            let mut block = vec![0; BLOCK_BYTES];
            Count::default().encode_into(entry.slice, &mut block);
            disk.push((entry.offset, block.repeat(COUNT_COPIES as usize)));
        }

        disk.push((SPARE_LABEL_BYTES, superblock.encode()));
        for at in DiskSuper::offsets().into_iter().rev() {
            ssd.push((at, table.encode()));
            disk.push((at, superblock.encode()));
        }
        Ok(PairWrites { superblock, ssd, disk })
    }
}
