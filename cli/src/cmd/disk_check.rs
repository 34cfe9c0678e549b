//! `drystone disk check`: tells a person what the store's offline check has found on a disk.

use crate::cmd::Global;
use crate::cmd::disk::CheckArgs;
use crate::output::{Table, or_dash};
use admin::units::ByteSize;
use node::Error;
use node::disks::offline::{self, Checked, severity};
use wire::BLOCK_BYTES;

/// Runs the command.
pub fn run(global: &Global, args: &CheckArgs) -> Result<(), Error> {
    let checked = offline::check(&args.disk, &args.fast, args.data, args.repair)?;
    global.either(&checked.summary(), &text(args, &checked))?;
    checked.verdict()
}

fn text(args: &CheckArgs, Checked { report, repaired, leftovers, .. }: &Checked<'_>) -> String {
    let mut lines = Vec::new();
    if let Some(disk) = &report.disk {
        lines.push(format!("{}: disk {} of cluster {}", args.disk.display(), disk.disk, disk.cluster));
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
        lines.push(table.text());
    }
    lines.extend(report.findings.iter().map(|finding| format!("{}: {finding}", severity(finding))));
    lines.extend(report.repairs.iter().take(*repaired).map(|repair| format!("repaired: {}", repair.what)));
    lines.extend(report.findings.is_empty().then(|| "nothing wrong".to_owned()));
    let done = if args.repair { "erased" } else { "note: left of an earlier use, --repair erases it" };
    lines.extend(leftovers.iter().map(|signature| format!("{done}: {signature}")));
    lines.join("\n")
}
