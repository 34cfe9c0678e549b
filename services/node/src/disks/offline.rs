//! Disks that no node has open are read as a whole, together with their SSDs: to check them, and to rescue images.

use super::pairs::{self, Search, ssd_without_table};
use super::{Device, beside, open, peek, problem, size_of};
use crate::Error;
use crate::error::DiskProblem;
use engine_store::check::{CheckOptions, CheckReport, Finding, Severity};
use engine_store::superblock::FIRST_SLICE_BYTES;
use engine_store::{DiskSuper, Fast, Joined, label};
use reactor::backend::{DiskFile, DiskOpenError};
use rustix::fs::OFlags;
use serde_json::{Value, json};
use std::fs::{OpenOptions, TryLockError};
use std::io::{ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::wait_for;
use support_os::signatures::{Disk, Signature};

/// A disk that is locked for so long is in use. The kernel holds the lock of a node that was killed for a moment longer.
const LOCK_LIMIT: Duration = Duration::from_secs(2);
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// As `peek`, but a disk behind an SSD may have lost its first MiB.
fn peek_or_spare(path: &Path) -> Result<DiskSuper, Error> {
    let spare = || label::spare(&Device(open(path, false).ok()?), size_of(path)?);
    peek(path).or_else(|error| spare().ok_or(error))
}

/// As `pairs::find`. An SSD without a table counts only if a person has named it.
fn find_ssd(path: &Path, disk: &DiskSuper, fast: &Fast, named: &[PathBuf]) -> Result<PathBuf, Error> {
    let has_front =
        |ssd: &&PathBuf| ssd_without_table(ssd).is_some_and(|ssd| label::has_front_of(&ssd, disk));
    match named.iter().find(has_front) {
        Some(ssd) => Ok(ssd.clone()),
        None => pairs::find(path, fast, named, Search::Everywhere),
    }
}

/// A disk's contents and size. It is open for reading only, and no node can open it meanwhile. Its SSD needs no lock: only who has the
/// disk uses its share. Without it the disk counts as damaged.
pub fn open_to_read(path: &Path, ssds: &[PathBuf]) -> Result<(Joined<Device>, u64), Error> {
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::NotFound => DiskOpenError::Missing(path.into()).into(),
        ErrorKind::WouldBlock | ErrorKind::ResourceBusy => DiskOpenError::InUse(path.into()).into(),
        _ => problem(path, error),
    };
    let kind = std::fs::metadata(path).map_err(failed)?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(DiskOpenError::WrongKind(path.into()).into());
    }
    let flags = if kind.is_block_device() { OFlags::EXCL } else { OFlags::empty() };
    let mut file =
        OpenOptions::new().read(true).custom_flags(flags.bits() as i32).open(path).map_err(failed)?;
    let lock = |is_late| {
        Some(file.try_lock_shared()).filter(|it| is_late || !matches!(it, Err(TryLockError::WouldBlock)))
    };
    wait_for(LOCK_LIMIT, LOCK_PAUSE, lock).map_err(|error| failed(error.into()))?;
    let bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
    let pair = peek_or_spare(path).ok().and_then(|superblock| {
        let ssd = find_ssd(path, &superblock, superblock.fast.as_ref()?, ssds).ok()?;
        Some((OpenOptions::new().read(true).open(ssd).ok()?, superblock))
    });
    let device = match pair {
        Some((ssd, superblock)) => Joined::new(Device(file), Device(ssd), superblock),
        None => Joined::alone(Device(file)),
    };
    Ok((device, bytes))
}

/// What a check has found and done.
pub struct Checked<'a> {
    path: &'a Path,
    /// The store's findings.
    pub report: CheckReport,
    /// How many of its repairs were made.
    pub repaired: usize,
    /// What others had left beside the slices.
    pub leftovers: Vec<Signature>,
    was_to_repair: bool,
}

/// Checks a disk; with `data` all checksums, too. `fast` is its SSD, where that is not found. With `repair` it repairs what is safe to
/// repair, and erases leftovers.
pub fn check<'a>(
    path: &'a Path,
    fast: &Option<PathBuf>,
    data: bool,
    repair: bool,
) -> Result<Checked<'a>, Error> {
    let problem = |error| problem(path, DiskProblem::Io(error));
    // Held to the end: a node must not start on the disk meanwhile.
    let lock = DiskFile::open(path)?;
    let open = |path: &Path| OpenOptions::new().read(true).write(repair).open(path).map_err(problem);
    let (file, disk) = (open(path)?, Device(open(path)?));
    // Only who has a disk uses its share, so the SSD is not locked.
    let device = match peek_or_spare(path) {
        Err(error @ Error::Disk { problem: DiskProblem::IsSsd(_), .. }) => return Err(error),
        Ok(ref superblock @ DiskSuper { fast: Some(ref own), .. }) => {
            if let Some(ssd) = fast.as_ref().filter(|ssd| ssd_without_table(ssd).is_none()) {
                pairs::check_named(path, own, ssd)?;
            }
            let ssd = find_ssd(path, superblock, own, fast.as_slice())?;
            Joined::new(disk, Device(open(&ssd)?), superblock.clone())
        }
        _ => Joined::alone(disk),
    };
    let report = engine_store::check::check(
        &device,
        lock.info().size_bytes,
        CheckOptions { cluster: None, verify_data: data },
    );
    let signatures = Disk::new(&file).map_err(problem)?;
    let leftovers = report.disk.as_ref().map_or(Ok(Vec::new()), |disk| beside(&signatures, disk));
    let leftovers = leftovers.map_err(problem)?;
    // The check finds slices without the disk's superblock. But where others have left their signature, the disk may be theirs by now.
    if report.disk.is_some()
        && let Err(error @ Error::Disk { problem: DiskProblem::Foreign { .. }, .. }) = peek(path)
    {
        let known = signatures.find_known().map_err(problem)?;
        if !leftovers.is_empty() || known.iter().any(|signature| signature.at < FIRST_SLICE_BYTES) {
            return Err(error);
        }
    }

    let mut repaired = 0;
    if repair {
        signatures.wipe_signatures(&leftovers).map_err(problem)?;
        for write in &report.repairs {
            let Some((Device(file), offset)) = device.locate(write.offset) else { continue };
            file.write_all_at(&write.bytes, offset).and_then(|()| file.sync_all()).map_err(problem)?;
            repaired += 1;
        }
        file.sync_all().map_err(problem)?;
    }
    Ok(Checked { path, report, repaired, leftovers, was_to_repair: repair })
}

/// How bad a finding is, in a word.
pub fn severity(finding: &Finding) -> &'static str {
    match finding.severity() {
        Severity::Note => "note",
        Severity::Repairable => "repairable",
        Severity::Damage => "damage",
    }
}

impl Checked<'_> {
    /// Damage that is not repaired is an error.
    pub fn verdict(&self) -> Result<(), Error> {
        let bad = |finding: &&Finding| match finding.severity() {
            Severity::Note => false,
            Severity::Repairable => !self.was_to_repair,
            Severity::Damage => true,
        };
        match self.report.findings.iter().filter(bad).count() {
            0 => Ok(()),
            findings => Err(Error::Damaged { path: self.path.into(), findings }),
        }
    }

    /// For programs.
    pub fn summary(&self) -> Value {
        let Self { path, report, repaired, leftovers, .. } = self;
        let slices: Vec<_> = report
            .slices
            .iter()
            .map(|slice| {
                json!({
                    "slice": slice.slice,
                    "objects": slice.objects,
                    "tombstones": slice.tombstones,
                    "data_blocks": slice.data_blocks,
                    "pieces": slice.pieces,
                    "pieces_per_mib": slice.pieces_per_mib(),
                    "pages": slice.pages,
                    "commits": slice.commits,
                    "used_blocks": slice.used_blocks,
                    "free_blocks": slice.free_blocks,
                    "verified_blocks": slice.verified_blocks,
                })
            })
            .collect();
        let findings: Vec<_> = report
            .findings
            .iter()
            .map(|finding| json!({ "severity": severity(finding), "finding": finding.to_string() }))
            .collect();
        json!({
            "path": path,
            "disk": report.disk.as_ref().map(|disk| disk.disk),
            "cluster": report.disk.as_ref().map(|disk| disk.cluster),
            "slices": slices,
            "findings": findings,
            "repaired": repaired,
            "leftovers": leftovers,
        })
    }
}
