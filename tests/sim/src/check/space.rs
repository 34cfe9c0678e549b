//! Space: what a store says that it uses, against what the offline check finds on its disk.
//!
//! The free space map of a store lives in memory and is worked out again at every opening, so a block that is never given
//! back is lost until then, and one given back too early shows as two users of it. The offline check
//! (`engine_store::check`) works out the same from the bytes on the disk, with code of its own.

use engine_store::{CheckOptions, DiskSuper, Joined, ReadAt, Severity, SliceReport, StoreStats};
use sim_env::disk::SimDisk;
use wire::BLOCK_BYTES;

/// A disk to which nobody writes now, without the damage that was done to it.
struct Still<'a>(&'a SimDisk);

impl ReadAt for Still<'_> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        peek(self.0, offset, buf);
        Ok(())
    }
}

/// Whole blocks of a disk, without the damage that was done to them.
pub(crate) fn read(disk: &SimDisk, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    peek(disk, offset, &mut bytes);
    bytes
}

fn peek(disk: &SimDisk, offset: u64, buf: &mut [u8]) {
    for (block, chunk) in (offset / BLOCK_BYTES as u64..).zip(buf.chunks_mut(BLOCK_BYTES)) {
        disk.peek(block, chunk);
    }
}

/// A disk and the SSD in front of it, as the offline tools read them.
pub(crate) fn joined<'a>(disk: &'a SimDisk, front: Option<(&'a SimDisk, &DiskSuper)>) -> impl ReadAt + 'a {
    match front {
        Some((ssd, superblock)) => Joined::new(Still(disk), Still(ssd), superblock.clone()),
        None => Joined::alone(Still(disk)),
    }
}

/// What is on a disk, slice by slice. The error names what no crash may leave behind: a torn superblock copy or an
/// unfinished end of the log are none of it.
pub fn look(disk: &SimDisk) -> Result<Vec<SliceReport>, String> {
    look_behind(disk, None)
}

/// The same of a disk that may have an SSD in front, with its superblock.
pub fn look_behind(
    disk: &SimDisk,
    front: Option<(&SimDisk, &DiskSuper)>,
) -> Result<Vec<SliceReport>, String> {
    let options = CheckOptions { cluster: None, verify_data: true };
    let report = engine_store::check::check(&joined(disk, front), disk.info().size_bytes, options);
    match report.findings.iter().find(|finding| finding.severity() >= Severity::Damage) {
        Some(finding) => Err(format!("space: the offline check finds: {finding}")),
        None => Ok(report.slices),
    }
}

/// Whether an idle store and its disk agree on what is there. One block more is in use to the check: the place of the
/// next commit, which the store may still give to something else.
pub fn compare(found: &SliceReport, stats: &StoreStats) -> Result<(), String> {
    let on_disk = (found.used_blocks - 1, found.data_blocks, found.objects, found.tombstones);
    let used_blocks = stats.used_bytes / BLOCK_BYTES as u64;
    let said = (used_blocks, stats.data_blocks, stats.objects, stats.tombstones);
    if on_disk == said {
        return Ok(());
    }
    let kind = if used_blocks > on_disk.0 { "leaked" } else { "differ" };
    Err(format!(
        "space: blocks {kind}: the store says {said:?}, on the disk are {on_disk:?} (blocks used, data blocks, objects, tombstones)"
    ))
}

/// Whether a slice without objects has its space back: all it may keep are its three superblocks, the two upper levels of
/// the page map, the parity of all four, and the place of the next commit.
pub fn is_given_back(found: &SliceReport) -> Result<(), String> {
    let own = 3 + 2 + 4 + 1;
    if found.objects == 0 && found.data_blocks == 0 && found.used_blocks <= own {
        return Ok(());
    }
    Err(format!(
        "space: an emptied slice still uses {} blocks, {own} at most are its own: {found:?}",
        found.used_blocks
    ))
}
