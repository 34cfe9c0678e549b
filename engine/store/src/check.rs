//! Offline check of a disk: walks everything, says what it finds, and what may safely be repaired.
//!
//! Safe to repair are superblocks and catalogues, which have twins, and commits that their successors carry. Everything else is
//! repaired from other replicas or shards, by the cluster.

use thiserror::Error;
use wire::shard::{Marks, Shard};
use wire::{BLOCK_BYTES, ClusterId, DiskUuid, OBJECT_BLOCKS, ObjectId, SliceId, Version};

use crate::catalog::{CATALOG_GAP_BYTES, CATALOG_OFFSETS, Catalog};
use crate::joined;
use crate::label;
use crate::page::BlockRef;
use crate::spare::SpareSearch;
use crate::ssd::PairError;
use crate::superblock::{DiskSuper, SliceEntry, SliceSuper, SuperError};
use crate::walk::walk;

/// A disk or its image.
pub trait ReadAt {
    /// Fills `buf` from byte `offset`.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()>;

    /// Whether it reads the SSD in front, too, as `Joined` does.
    fn has_ssd(&self) -> bool {
        false
    }
}

/// What to check.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckOptions {
    /// When set, a disk of another cluster is a finding.
    pub cluster: Option<ClusterId>,
    /// Read all data and compare its checksums.
    pub verify_data: bool,
}

/// How bad a finding is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// Normal after a power cut.
    Note,
    /// Damaged, and repaired by `CheckReport::repairs`.
    Repairable,
    /// Damaged: other replicas must repair it.
    Damage,
}

/// Something found.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Finding {
    /// The device does not read.
    #[error("byte {offset}: {why}")]
    Unreadable {
        /// The first byte of the read.
        offset: u64,
        /// What the device said.
        why: String,
    },
    /// Neither copy of the disk's superblock is usable.
    #[error("disk superblock: {0}")]
    NoDisk(SuperError),
    /// One copy of the disk's superblock is bad.
    #[error("disk superblock, copy {copy}: {error}")]
    DiskCopy {
        /// 0 or 1.
        copy: usize,
        /// What is wrong.
        error: SuperError,
    },
    /// The newest catalogue is lost, but for its spare.
    #[error("the disk's copy of the metadata is damaged; its first slice has a spare")]
    Catalog,
    /// The disk has an SSD in front, which is not here.
    #[error("its SSD {0} is missing, and the index of all that it holds with it")]
    NoSsd(DiskUuid),
    /// Neither copy of the SSD's table is usable.
    #[error("the SSD's table: {0}")]
    NoTable(SuperError),
    /// One copy of the SSD's table is bad or older than the other.
    #[error("the SSD's table, copy {copy}: damaged, or older than the other")]
    TableCopy {
        /// 0 or 1.
        copy: usize,
    },
    /// The two devices do not go together.
    #[error(transparent)]
    Pair(PairError),
    /// No copy of a slice's superblock is usable.
    #[error("slice {slice}: superblock: {error}")]
    NoSlice {
        /// The slice.
        slice: SliceId,
        /// What is wrong.
        error: SuperError,
    },
    /// One copy of a slice's superblock is bad or older than the other.
    #[error("slice {slice}: superblock copy {copy}: {}", match .error { Some(e) => e.to_string(), None => "older than the other".into() })]
    SliceCopy {
        /// The slice.
        slice: SliceId,
        /// 0 or 1, or 2 for the spare.
        copy: usize,
        /// What is wrong; `None` = valid but older (a cut while updating).
        error: Option<SuperError>,
    },
    /// The slice's superblock contradicts the disk's.
    #[error("slice {slice}: superblock is of slice {found} with {blocks} blocks")]
    WrongSlice {
        /// As the disk says.
        slice: SliceId,
        /// As the slice says.
        found: SliceId,
        /// As the slice says.
        blocks: u64,
    },
    /// The log ends with commits that are not whole.
    #[error("slice {slice}: log ends before commit {number}: {cut} incomplete commits, never acknowledged")]
    LogEnd {
        /// The slice.
        slice: SliceId,
        /// First commit that does not count.
        number: u64,
        /// How many.
        cut: usize,
    },
    /// A commit block is bad, and its successor carries its records.
    #[error("slice {slice}: commit {number} of the log (block {block}) is damaged; the next one has a copy")]
    Commit {
        /// The slice.
        slice: SliceId,
        /// Its number.
        number: u64,
        /// Its block in the slice.
        block: u64,
    },
    /// The log ends before commits that are known to have been there: acknowledged changes are lost.
    #[error(
        "slice {slice}: log breaks off at commit {number} (block {block}), and there were commits up to {last}"
    )]
    LogBroken {
        /// The slice.
        slice: SliceId,
        /// First commit that is not there.
        number: u64,
        /// Where it should be.
        block: u64,
        /// The last one known.
        last: u64,
    },
    /// A record of the log contradicts what is known.
    #[error("slice {slice}: commit block {block}: record of {object} makes no sense")]
    Record {
        /// The slice.
        slice: SliceId,
        /// The commit block.
        block: u64,
        /// The record's object.
        object: ObjectId,
    },
    /// A node of the page map is damaged.
    #[error("slice {slice}: page map node {number} of level {level} at block {block} is damaged")]
    Node {
        /// The slice.
        slice: SliceId,
        /// Its level.
        level: u8,
        /// Its number.
        number: usize,
        /// Its block in the slice.
        block: u64,
    },
    /// An object page is damaged.
    #[error("slice {slice}: object page {page} at block {block} is damaged")]
    Page {
        /// The slice.
        slice: SliceId,
        /// Its number.
        page: u32,
        /// Its block in the slice.
        block: u64,
    },
    /// A node or a page is bad, and follows from the parity.
    #[error(
        "slice {slice}: block {block} of the index is damaged; the node restores it from parity when it starts"
    )]
    Restorable {
        /// The slice.
        slice: SliceId,
        /// Its block in the slice.
        block: u64,
    },
    /// A block of parity is bad, or is not that of its level of the index.
    #[error("slice {slice}: the index's parity at block {block} is damaged; a deep scrub replaces it")]
    Parity {
        /// The slice.
        slice: SliceId,
        /// Its block in the slice.
        block: u64,
    },
    /// A block is used twice, or lies outside the slice.
    #[error("slice {slice}: block {block} is used twice or outside the slice")]
    DoubleUse {
        /// The slice.
        slice: SliceId,
        /// The block.
        block: u64,
    },
    /// An object has two records.
    #[error("slice {slice}: object {object} has two records")]
    Duplicate {
        /// The slice.
        slice: SliceId,
        /// The object.
        object: ObjectId,
    },
    /// A shard has other blocks than its marks call for.
    #[error("slice {slice}: object {object}: the shard's blocks are not those that its marks name")]
    Marks {
        /// The slice.
        slice: SliceId,
        /// The object.
        object: ObjectId,
    },
    /// A block of data does not match its checksum.
    #[error("slice {slice}: object {object}: block {index} (at block {block}) does not match its checksum")]
    Data {
        /// The slice.
        slice: SliceId,
        /// The object.
        object: ObjectId,
        /// Block of the object.
        index: usize,
        /// Its block in the slice.
        block: u64,
    },
}

impl Finding {
    /// How bad it is.
    pub fn severity(&self) -> Severity {
        match self {
            Self::LogEnd { .. } => Severity::Note,
            Self::Catalog
            | Self::TableCopy { .. }
            | Self::DiskCopy { .. }
            | Self::SliceCopy { .. }
            | Self::Commit { .. } => Severity::Repairable,
            _ => Severity::Damage,
        }
    }
}

/// A write that repairs something.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Repair {
    /// Byte on the disk; of a pair, as `Joined::locate` takes it.
    pub offset: u64,
    /// What to write there.
    pub bytes: Vec<u8>,
    /// What it repairs, for people.
    pub what: String,
}

/// What a slice holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SliceReport {
    /// The slice.
    pub slice: SliceId,
    /// Object records, tombstones included.
    pub objects: u64,
    /// Tombstones among them.
    pub tombstones: u64,
    /// Live shards of coded objects among them.
    pub shards: u64,
    /// Those that have a tentative state.
    pub tentative: u64,
    /// Blocks of client data, or of its parity.
    pub data_blocks: u64,
    /// The runs that they lie in, counted for each object: 8 for a MiB at best, 256 at worst.
    pub pieces: u64,
    /// Object pages.
    pub pages: u64,
    /// Commits in the log.
    pub commits: u64,
    /// Blocks in use, everything included.
    pub used_blocks: u64,
    /// Blocks free.
    pub free_blocks: u64,
    /// Data blocks compared with their checksum.
    pub verified_blocks: u64,
}

impl SliceReport {
    /// Pieces that a MiB of its data lies in, if it has any.
    pub fn pieces_per_mib(&self) -> Option<u64> {
        (self.pieces * ((1 << 20) / BLOCK_BYTES as u64) + self.data_blocks / 2).checked_div(self.data_blocks)
    }
}

/// A replicated object, or one state of a shard, tentative or stable.
#[derive(Clone, Copy, Debug)]
pub struct ObjectState {
    /// The object.
    pub object: ObjectId,
    /// Its version.
    pub version: Version,
    /// It is not a tombstone.
    pub is_live: bool,
    /// It may yet be undone.
    pub is_tentative: bool,
    /// Which shard it is and the whole object's marks, if it is a live shard.
    pub shard: Option<(Shard, Marks)>,
    /// The byte of the disk from which the addresses of its blocks count.
    pub slice_offset: u64,
    /// Its own blocks.
    pub blocks: [BlockRef; OBJECT_BLOCKS],
    /// Those of which only a damaged page knows whether and where they are.
    pub unknown: u32,
}

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct CheckReport {
    /// The disk, when its superblock could be read.
    pub disk: Option<DiskSuper>,
    /// Its slices.
    pub slices: Vec<SliceReport>,
    /// What was found.
    pub findings: Vec<Finding>,
    /// What may safely be written to repair some of it. Nothing is written by the check itself.
    pub repairs: Vec<Repair>,
}

impl CheckReport {
    /// The worst finding.
    pub fn severity(&self) -> Option<Severity> {
        self.findings.iter().map(Finding::severity).max()
    }
}

/// Checks a disk of `disk_bytes` bytes that no node has open.
pub fn check(device: &dyn ReadAt, disk_bytes: u64, options: CheckOptions) -> CheckReport {
    check_with(device, disk_bytes, options, &mut |_| {})
}

/// As `check`, and `visit` sees all that the disk holds.
pub fn check_with(
    device: &dyn ReadAt,
    disk_bytes: u64,
    options: CheckOptions,
    visit: &mut dyn FnMut(&ObjectState),
) -> CheckReport {
    let mut report = CheckReport::default();
    let copies = DiskSuper::offsets().map(|offset| read(device, offset, BLOCK_BYTES, &mut report.findings));
    let decoded = copies.each_ref().map(|copy| DiskSuper::decode(copy, disk_bytes, options.cluster));
    let [a, b] = copies.each_ref().map(Vec::as_slice);
    let chosen = DiskSuper::choose(a, b, disk_bytes, options.cluster).or_else(|error| {
        let are_lost = decoded.iter().all(|copy| copy.as_ref().is_err_and(|error| error.is_loss()));
        let rebuilt = if are_lost { label::rebuild(device, disk_bytes) } else { None };
        DiskSuper::decode(&rebuilt.ok_or(error)?.encode(), disk_bytes, options.cluster)
    });
    let disk = match chosen {
        Ok(disk) => disk,
        Err(error) => {
            report.findings.push(Finding::NoDisk(error));
            return report;
        }
    };

    for (copy, (found, offset)) in decoded.into_iter().zip(DiskSuper::offsets()).enumerate() {
        if let Err(error) = found {
            report.findings.push(Finding::DiskCopy { copy, error });
            let what = format!("disk superblock, copy {copy}");
            report.repairs.push(Repair { offset, bytes: disk.encode(), what });
        }
    }

    let has_slices =
        disk.fast.as_ref().is_none_or(|fast| joined::check_table(device, &disk, fast, &mut report));
    if has_slices {
        check_catalogs(device, &disk, &mut report);
    }

    for (at, entry) in disk.slices.iter().enumerate().filter(|_| has_slices) {
        let whole = |(_, front)| SliceEntry {
            offset: joined::slice_offset(at),
            len: entry.len.saturating_add(front),
            ..*entry
        };
        let front = disk.front_of(at);
        let first_device_bytes = front.map_or(entry.len, |(_, len)| len);
        check_slice(device, &front.map_or(*entry, whole), first_device_bytes, options, &mut report, visit);
    }

    report.disk = Some(disk);
    report
}

/// A disk's superblock, even if its first MiB is lost.
fn find_disk(device: &dyn ReadAt, disk_bytes: u64) -> Option<DiskSuper> {
    let [a, b] = DiskSuper::offsets().map(|offset| read(device, offset, BLOCK_BYTES, &mut Vec::new()));
    DiskSuper::choose(&a, &b, disk_bytes, None).ok().or_else(|| label::rebuild(device, disk_bytes))
}

/// The first byte and the superblock of a disk's first slice.
fn first_slice(device: &dyn ReadAt, disk: &DiskSuper) -> Option<(u64, SliceSuper)> {
    let first = *disk.slices.first()?;
    let entry = match disk.front_of(0) {
        Some((_, len)) => SliceEntry { offset: joined::slice_offset(0), len, ..first },
        None => first,
    };

    let [a, b] = [0, 1].map(|copy| read_block(device, entry.offset, copy).unwrap_or_default());
    let chosen = SliceSuper::choose_of(entry.slice, &a, &b).ok();
    let superblock = chosen.or_else(|| find_spare(device, &entry, entry.len / BLOCK_BYTES as u64))?;
    Some((entry.offset, superblock))
}

/// A block of the slice that begins at this byte.
fn read_block(device: &dyn ReadAt, slice_offset: u64, block: u64) -> Option<Vec<u8>> {
    let offset = slice_offset.checked_add(block.checked_mul(BLOCK_BYTES as u64)?)?;
    let mut bytes = vec![0; BLOCK_BYTES];
    device.read_at(offset, &mut bytes).ok().map(|()| bytes)
}

/// The copy of a catalogue that a disk's first slice has, even if the disk's first MiB is lost.
pub fn spare_catalog(device: &dyn ReadAt, disk_bytes: u64) -> Option<Catalog> {
    read_spare_catalog(device, &find_disk(device, disk_bytes)?)
}

/// The node replaces a damaged one when it starts.
fn read_spare_catalog(device: &dyn ReadAt, disk: &DiskSuper) -> Option<Catalog> {
    let (offset, superblock) = first_slice(device, disk)?;
    let blocks = superblock.spare_catalog.iter().map_while(|block| read_block(device, offset, block));
    Catalog::decode(&Vec::from_iter(blocks).concat(), disk.disk)
}

/// The journal of a disk's first slice.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoredJournal {
    /// Its blocks, up to the first that cannot be found or read.
    pub bytes: Vec<u8>,
    /// How long it should be.
    pub len: usize,
}

/// Reads a disk's journal, even if the disk's first MiB is lost. `None` if the first slice has no superblock.
pub fn journal(device: &dyn ReadAt, disk_bytes: u64) -> Option<StoredJournal> {
    let (offset, superblock) = first_slice(device, &find_disk(device, disk_bytes)?)?;
    let blocks = journal_blocks(device, offset, &superblock);

    let mut bytes = Vec::with_capacity(blocks.len() * BLOCK_BYTES);
    for block in blocks.into_iter().map_while(|block| read_block(device, offset, block)) {
        bytes.extend_from_slice(&block);
    }
    Some(StoredJournal { bytes, len: superblock.journal.blocks() * BLOCK_BYTES })
}

/// The blocks of the journal of the slice that begins at this byte, as far as its maps are intact.
pub(crate) fn journal_blocks(device: &dyn ReadAt, slice_offset: u64, superblock: &SliceSuper) -> Vec<u64> {
    superblock.journal.read(|block| read_block(device, slice_offset, block))
}

/// A spare that is newer than all whole catalogues takes the place of a damaged one.
fn check_catalogs(device: &dyn ReadAt, disk: &DiskSuper, report: &mut CheckReport) {
    let Some(spare) = read_spare_catalog(device, disk) else { return };
    let found = CATALOG_OFFSETS
        .map(|offset| Catalog::decode(&read(device, offset, CATALOG_GAP_BYTES, &mut Vec::new()), disk.disk));

    if found.iter().flatten().all(|catalog| catalog.number < spare.number)
        && let Some(damaged) = found.iter().position(Option::is_none)
        && let Some(bytes) = spare.encode()
    {
        report.findings.push(Finding::Catalog);
        let what = "the disk's copy of the metadata".to_owned();
        report.repairs.push(Repair { offset: CATALOG_OFFSETS[damaged], bytes, what });
    }
}

/// Checks one slice, adding to the report.
fn check_slice(
    device: &dyn ReadAt,
    entry: &SliceEntry,
    first_device_bytes: u64,
    options: CheckOptions,
    report: &mut CheckReport,
    visit: &mut dyn FnMut(&ObjectState),
) {
    let block = BLOCK_BYTES as u64;
    let offsets = [entry.offset, entry.offset + block];
    let copies = offsets.map(|offset| read(device, offset, BLOCK_BYTES, &mut report.findings));
    let [a, b] = copies.each_ref().map(Vec::as_slice);
    let chosen = match SliceSuper::choose_of(entry.slice, a, b) {
        Err(error) if error.is_loss() => find_spare(device, entry, first_device_bytes / block).ok_or(error),
        chosen => chosen,
    };
    let found = match chosen {
        Ok(found) => found,
        Err(error) => {
            report.findings.push(Finding::NoSlice { slice: entry.slice, error });
            return;
        }
    };

    if found.slice != entry.slice || found.blocks != entry.len / block {
        report.findings.push(Finding::WrongSlice {
            slice: entry.slice,
            found: found.slice,
            blocks: found.blocks,
        });
        return;
    }

    let spare = found
        .spare()
        .map(|place| read(device, entry.offset + place * block, BLOCK_BYTES, &mut report.findings));
    for (copy, (bytes, place)) in copies.iter().chain(&spare).zip(found.copies()).enumerate() {
        let offset = entry.offset + place * block;
        let error = match SliceSuper::decode_copy(place, bytes) {
            Ok(same) if found == (SliceSuper { anchor: found.anchor, ..same }) => continue,
            Ok(_) => None,
            Err(error) => Some(error),
        };

        report.findings.push(Finding::SliceCopy { slice: entry.slice, copy, error });
        let mut bytes = vec![0; BLOCK_BYTES];
        found.encode_copy(place, &mut bytes);
        report.repairs.push(Repair {
            offset,
            bytes,
            what: format!("slice {}, superblock copy {copy}", entry.slice),
        });
    }
    walk(device, entry.offset, found, options, visit, report);
}

/// Most of what this reads is not needed, so an error is not a finding.
fn find_spare(device: &dyn ReadAt, entry: &SliceEntry, blocks: u64) -> Option<SliceSuper> {
    let mut search = SpareSearch::new(entry.slice, blocks);
    let mut bytes = vec![0; BLOCK_BYTES];
    while let Some(place) = search.wanted() {
        let is_read = device.read_at(entry.offset + place * BLOCK_BYTES as u64, &mut bytes).is_ok();
        search.take(if is_read { &bytes } else { &[] });
    }
    search.result()
}

pub(crate) fn read(device: &dyn ReadAt, offset: u64, len: usize, findings: &mut Vec<Finding>) -> Vec<u8> {
    let mut bytes = vec![0; len];
    if let Err(why) = device.read_at(offset, &mut bytes) {
        findings.push(Finding::Unreadable { offset, why: why.to_string() });
    }
    bytes
}
