//! A hard disk and its SSD as one device, for who reads them while no node has them open.
//!
//! The hard disk's bytes keep their numbers. Far beyond them lie the SSD's, and beyond those each slice once more, front and back
//! in one piece, as its addresses count.

use wire::BLOCK_BYTES;

use crate::check::{CheckReport, Finding, ReadAt, Repair, read};
use crate::label;
use crate::ssd::{Fast, SsdSuper};
use crate::superblock::{DiskSuper, SLICE_BLOCKS_MAX};

/// Where the SSD begins, and the first slice.
const SSD: u64 = 1 << 60;
const SLICES: u64 = 2 << 60;
const SLICE_BYTES: u64 = SLICE_BLOCKS_MAX * BLOCK_BYTES as u64;

/// Where the slice with this place in the disk's table begins.
pub(crate) fn slice_offset(at: usize) -> u64 {
    SLICES + at as u64 * SLICE_BYTES
}

/// A disk, with its SSD if it has one and that was found.
pub struct Joined<D> {
    disk: D,
    ssd: Option<(D, DiskSuper)>,
}

impl<D> Joined<D> {
    /// A pair, and the superblock of its hard disk.
    pub fn new(disk: D, ssd: D, superblock: DiskSuper) -> Self {
        Self { disk, ssd: Some((ssd, superblock)) }
    }

    /// A disk by itself.
    pub fn alone(disk: D) -> Self {
        Self { disk, ssd: None }
    }

    /// The device that has a byte, and where.
    pub fn locate(&self, offset: u64) -> Option<(&D, u64)> {
        if offset < SSD {
            return Some((&self.disk, offset));
        }
        let (ssd, superblock) = self.ssd.as_ref()?;
        let Some(offset) = offset.checked_sub(SLICES) else { return Some((ssd, offset - SSD)) };
        let at = (offset / SLICE_BYTES) as usize;
        let offset = offset % SLICE_BYTES;
        let ((first, len), back) = superblock.front_of(at).zip(superblock.slices.get(at))?;
        Some(if offset < len { (ssd, first + offset) } else { (&self.disk, back.offset + offset - len) })
    }
}

impl<D: ReadAt> ReadAt for Joined<D> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        let (device, offset) = self.locate(offset).ok_or(std::io::ErrorKind::UnexpectedEof)?;
        device.read_at(offset, buf)
    }

    fn has_ssd(&self) -> bool {
        self.ssd.is_some()
    }
}

/// The SSD of a `Joined`.
struct SsdOf<'a>(&'a dyn ReadAt);

impl ReadAt for SsdOf<'_> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        self.0.read_at(SSD.saturating_add(offset), buf)
    }
}

/// Checks the SSD's table; whether the disk's slices can be looked for there.
pub(crate) fn check_table(
    device: &dyn ReadAt,
    disk: &DiskSuper,
    fast: &Fast,
    report: &mut CheckReport,
) -> bool {
    if !device.has_ssd() {
        report.findings.push(Finding::NoSsd(fast.ssd));
        return false;
    }

    let offsets = DiskSuper::offsets().map(|offset| SSD + offset);
    let copies = offsets.map(|offset| read(device, offset, BLOCK_BYTES, &mut report.findings));
    let [a, b] = copies.each_ref().map(Vec::as_slice);
    let table = SsdSuper::choose(a, b, SSD).or_else(|error| {
        let rebuilt = if error.is_loss() { label::rebuild_table(&SsdOf(device), SSD, disk) } else { None };
        rebuilt.ok_or(Finding::NoTable(error))
    });
    let table = match table.and_then(|table| table.serves(fast).map(|()| table).map_err(Finding::Pair)) {
        Ok(table) => table,
        Err(finding) => {
            report.findings.push(finding);
            return false;
        }
    };

    for (copy, (bytes, offset)) in copies.iter().zip(offsets).enumerate() {
        if SsdSuper::decode(bytes, SSD).as_ref() != Ok(&table) {
            report.findings.push(Finding::TableCopy { copy });
            report.repairs.push(Repair {
                offset,
                bytes: table.encode(),
                what: format!("the SSD's table, copy {copy}"),
            });
        }
    }
    true
}
