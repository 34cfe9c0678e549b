//! Small durable writes on hosts with many disks, where a commit holds only the writes that wait for one slice.

use crate::aged::{cost, pairs, random_writes};
use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::setting::{Build, Setting, Shape};
use admin_cluster::Error;
use demo::fio::FioJob;
use std::path::Path;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of disks-…: one disk for eight cores, at depth 128";
/// The image is thin, and so large that its rows fall evenly on all slices.
const IMAGE_BYTES: u64 = 64 << 30;
/// The room of all disks of a host.
const HOST_BYTES: u64 = 48 << 30;
/// The host with many disks has a core for each, and the slices that are the default there.
const DISKS: u16 = 12;
const SLICES: u32 = 2;
/// The cores and the slices of the host with one disk.
const FEW_CORES: u16 = 8;
/// The rows, with their depth on the many disks.
const ROWS: [(&str, u32, Reach); 2] =
    [("disks-write-4k", 128, Reach::Any), ("disks-write-4k-deep", 1024, Reach::TimesPlain(1.0))];

/// Adds the rows, if they are wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    if !ROWS.iter().any(|(name, ..)| wanted(name)) {
        return Ok(());
    }
    crate::progress("disks-write-4k");

    let start = |cores: u16, disks: u32, slices: u32| {
        let shape = Shape {
            cores,
            disks,
            slices,
            disk_bytes: HOST_BYTES / u64::from(disks),
            ..Shape::usual(IMAGE_BYTES)
        };
        Setting::of(&Build::own()?, dir, shape)
    };
    let mut one_disk = start(FEW_CORES, 1, FEW_CORES.into())?;
    let mut many_disks = start(DISKS, DISKS.into(), SLICES)?;

    for (name, depth, reach) in ROWS {
        let mut costs = Vec::new();
        for _ in 0..effort.runs {
            costs.push([
                cost(&mut many_disks, &FioJob { depth, ..random_writes() })?,
                cost(&mut one_disk, &random_writes())?,
            ]);
        }

        report.add_pairs(name, "ops/write", &pairs(&costs, |cost| cost.device_ops), reach);
        report.add_pairs(&format!("{name}-cpu"), "us CPU/op", &pairs(&costs, |cost| cost.cpu_us), Reach::Any);
        report.add_pairs(
            &format!("{name}-written"),
            "blocks",
            &pairs(&costs, |cost| cost.written),
            Reach::Any,
        );
    }

    many_disks.end()?;
    one_disk.end()
}
