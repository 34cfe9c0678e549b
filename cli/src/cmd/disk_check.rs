//! `drystone disk check`: runs the store's offline check on a disk and tells a person what it found.

use crate::cmd::Global;
use crate::cmd::disk::CheckArgs;
use crate::output::{self, Table, or_dash};
use admin::system::signatures::{Disk, Signature};
use admin::units::ByteSize;
use node::Error;
use node::disks::pairs::{self, Search};
use node::error::DiskProblem;
use reactor::backend::DiskFile;
use serde_json::json;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use store::Joined;
use store::check::{CheckOptions, CheckReport, Finding, Severity, check};
use wire::BLOCK_BYTES;

/// A disk as the check reads it.
struct Device(File);

impl store::ReadAt for Device {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }
}

/// Checks a disk; damage that is not repaired is an error.
pub fn run(global: &Global, args: &CheckArgs) -> Result<(), Error> {
    let (path, data, repair) = (args.disk.as_path(), args.data, args.repair);
    let problem = |error| Error::Disk { path: path.into(), problem: DiskProblem::Io(error) };
    // Held to the end: a node must not start on the disk meanwhile.
    let lock = DiskFile::open(path)?;
    let open = |path: &Path| OpenOptions::new().read(true).write(repair).open(path).map_err(problem);
    let (file, disk) = (open(path)?, Device(open(path)?));
    // Only who has a disk uses its share, so the SSD is not locked.
    let device = match node::disks::peek(path) {
        Err(error @ Error::Disk { problem: DiskProblem::IsSsd(_), .. }) => return Err(error),
        Ok(ref superblock @ store::DiskSuper { fast: Some(ref fast), .. }) => {
            args.fast.iter().try_for_each(|ssd| pairs::check_named(path, fast, ssd))?;
            let ssd = pairs::find(path, fast, args.fast.as_slice(), Search::Everywhere)?;
            Joined::new(disk, Device(open(&ssd)?), superblock.clone())
        }
        _ => Joined::alone(disk),
    };
    let report = check(&device, lock.info().size_bytes, CheckOptions { cluster: None, verify_data: data });
    let signatures = Disk::new(&file).map_err(problem)?;
    let leftovers =
        report.disk.as_ref().map_or(Ok(Vec::new()), |disk| node::disks::beside(&signatures, disk));
    let leftovers = leftovers.map_err(problem)?;
    let mut repaired = 0;
    if repair {
        signatures.forget(&leftovers).map_err(problem)?;
        for write in &report.repairs {
            let Some((Device(file), offset)) = device.locate(write.offset) else { continue };
            file.write_all_at(&write.bytes, offset).and_then(|()| file.sync_all()).map_err(problem)?;
            repaired += 1;
        }
        file.sync_all().map_err(problem)?;
    }
    if global.json {
        print_json(path, &report, repaired, &leftovers)?
    } else {
        print(path, &report, repaired)?;
        for signature in &leftovers {
            let done = if repair { "erased" } else { "note: left of an earlier use, --repair erases it" };
            output::line(&format!("{done}: {signature}"))?;
        }
    }
    let bad = |finding: &&Finding| match finding.severity() {
        Severity::Note => false,
        Severity::Repairable => !repair,
        Severity::Damage => true,
    };
    match report.findings.iter().filter(bad).count() {
        0 => Ok(()),
        findings => Err(Error::Damaged { path: path.into(), findings }),
    }
}

fn severity(finding: &Finding) -> &'static str {
    match finding.severity() {
        Severity::Note => "note",
        Severity::Repairable => "repairable",
        Severity::Damage => "damage",
    }
}

fn print(path: &Path, report: &CheckReport, repaired: usize) -> Result<(), Error> {
    if let Some(disk) = &report.disk {
        output::line(&format!("{}: disk {} of cluster {}", path.display(), disk.disk, disk.cluster))?;
        let size = |blocks: u64| ByteSize(blocks.saturating_mul(BLOCK_BYTES as u64));
        let table = Table::of(&report.slices)
            .with("SLICE", |slice| slice.slice)
            .with(">OBJECTS", |slice| slice.objects)
            .with(">TOMBSTONES", |slice| slice.tombstones)
            .with(">DATA", |slice| size(slice.data_blocks))
            .with(">USED", |slice| size(slice.used_blocks))
            .with(">FREE", |slice| size(slice.free_blocks))
            .with(">COMMITS", |slice| slice.commits)
            .with(">VERIFIED", |slice| size(slice.verified_blocks))
            .with(">PIECES/MIB", |slice| or_dash(slice.pieces_per_mib()));
        output::line(&table.text())?;
    }
    for finding in &report.findings {
        output::line(&format!("{}: {finding}", severity(finding)))?;
    }
    for repair in report.repairs.iter().take(repaired) {
        output::line(&format!("repaired: {}", repair.what))?;
    }
    if report.findings.is_empty() {
        output::line("nothing wrong")?;
    }
    Ok(())
}

fn print_json(
    path: &Path,
    report: &CheckReport,
    repaired: usize,
    leftovers: &[Signature],
) -> Result<(), Error> {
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
    Ok(output::json(&json!({
        "path": path,
        "disk": report.disk.as_ref().map(|disk| disk.disk),
        "cluster": report.disk.as_ref().map(|disk| disk.cluster),
        "slices": slices,
        "findings": findings,
        "repaired": repaired,
        "leftovers": leftovers,
    }))?)
}
