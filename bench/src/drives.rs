//! Small durable writes on the machine's own disk, where each device operation has its price: on full slices, and on many slices.

use crate::aged::{Cost, cost, small};
use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::setting::{Build, Setting, Shape};
use admin_cluster::Error;
use demo::fio::{FioJob, Target};
use std::path::Path;
use wire::BLOCK_BYTES;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str =
    "R of full-…: a slice that is nearly empty; of disks-…: one disk for all eight cores";
const MIB: u64 = 1 << 20;
const SLICE_BYTES: u64 = 4096 * MIB;
/// How full the empty slice is, and the others.
const EMPTY_PERCENT: u64 = 5;
const FULL_PERCENTS: [u64; 2] = [70, 80];
/// The writes of one run.
const WRITES: u64 = 100_000;
/// The cores of a host with many disks, and the room of all its disks.
const CORES: u16 = 8;
const HOST_BYTES: u64 = 4096 * MIB;

fn random_writes() -> FioJob {
    small("randwrite", WRITES, &["--norandommap"])
}

/// Adds the rows that are wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    for percent in FULL_PERCENTS {
        let name = format!("full-{percent}-write-4k");
        if wanted(&name) {
            crate::progress(&name);
            full_slice(report, &name, percent, dir, effort)?;
        }
    }

    if wanted("disks-write-4k") {
        crate::progress("disks-write-4k");
        many_disks(report, dir, effort)?;
    }
    Ok(())
}

/// A cluster with one slice on each host, which is this full.
fn filled(percent: u64, dir: &Path, effort: Effort) -> Result<Setting, Error> {
    let disk_bytes = if effort.quick { SLICE_BYTES / 8 } else { SLICE_BYTES };
    let image_bytes = disk_bytes / MIB * percent / 100 * MIB;
    let shape = Shape { slices: 1, disk_bytes, ..Shape::usual(image_bytes) };

    let setting = Setting::of(&Build::own()?, dir, shape)?;
    setting.overwrite(&setting.image_target())?;
    Ok(setting)
}

fn full_slice(
    report: &mut Report,
    name: &str,
    percent: u64,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    let mut empty = filled(EMPTY_PERCENT, dir, effort)?;
    let mut full = filled(percent, dir, effort)?;
    full.overwrite_twice_at_random(&full.image_target())?;

    let mut costs = Vec::new();
    let mut floor = Vec::new();
    for _ in 0..effort.runs {
        let pair = [cost(&mut full, &random_writes())?, cost(&mut empty, &random_writes())?];
        let more_operations = pair[0].device_ops - pair[1].device_ops;
        floor.push([pair[1].cpu_us + more_operations * plain_write_us(&empty)?, pair[1].cpu_us]);
        costs.push(pair);
    }

    report.add_pairs(name, "writes/s", &pairs(&costs, |cost| cost.rate), Reach::AtLeastTimesPlain(0.8));
    report.add_pairs(
        &format!("{name}-cpu"),
        "us CPU/op",
        &pairs(&costs, |cost| cost.cpu_us),
        Reach::TimesPlain(1.2),
    );
    report.add_pairs(&format!("{name}-cpu-floor"), "us CPU/op", &floor, Reach::TimesPlain(1.2));
    report.add_pairs(
        &format!("{name}-device"),
        "ops/write",
        &pairs(&costs, |cost| cost.device_ops),
        Reach::Any,
    );
    full.end()?;
    empty.end()
}

/// CPU microseconds of a write of one block by plain fio, in batches and not durable: no device operation can cost less.
fn plain_write_us(setting: &Setting) -> Result<f64, Error> {
    const FILE_BLOCKS: u64 = 256 * MIB / BLOCK_BYTES as u64;

    let size = format!("--size={}", FILE_BLOCKS * BLOCK_BYTES as u64);
    let flags = [&size, "--overwrite=1", "--iodepth_batch_submit=32", "--iodepth_batch_complete_max=128"];
    let result =
        setting.run(&small("randwrite", FILE_BLOCKS, &flags), &Target::File(setting.plain_file.clone()))?;
    Ok(result.job_cpu.as_secs_f64() * 1e6 / result.ios as f64)
}

/// Hosts of eight cores with eight disks, of the default slices and of one slice each, beside such hosts with one disk.
fn many_disks(report: &mut Report, dir: &Path, effort: Effort) -> Result<(), Error> {
    // The image is thin, and so large that its rows fall evenly on all slices.
    const IMAGE_BYTES: u64 = 64 << 30;

    let start = |disks: u32, slices: u32| {
        let disk_bytes = HOST_BYTES * u64::from(CORES) / u64::from(disks);
        let shape = Shape { cores: CORES, disks, slices, disk_bytes, ..Shape::usual(IMAGE_BYTES) };
        Setting::of(&Build::own()?, dir, shape)
    };

    let mut one_disk = start(1, CORES.into())?;
    for (name, slices) in [("disks-write-4k", CORES.into()), ("disks-write-4k-one-slice", 1)] {
        let mut eight_disks = start(CORES.into(), slices)?;
        let mut costs = Vec::new();
        for _ in 0..effort.runs {
            costs.push([cost(&mut eight_disks, &random_writes())?, cost(&mut one_disk, &random_writes())?]);
        }

        report.add_pairs(name, "ops/write", &pairs(&costs, |cost| cost.device_ops), Reach::TimesPlain(1.5));
        report.add_pairs(&format!("{name}-cpu"), "us CPU/op", &pairs(&costs, |cost| cost.cpu_us), Reach::Any);
        report.add_pairs(
            &format!("{name}-written"),
            "blocks",
            &pairs(&costs, |cost| cost.written),
            Reach::Any,
        );
        eight_disks.end()?;
    }
    one_disk.end()
}

fn pairs(costs: &[[Cost; 2]], figure: fn(&Cost) -> f64) -> Vec<[f64; 2]> {
    costs.iter().map(|pair| pair.each_ref().map(figure)).collect()
}
