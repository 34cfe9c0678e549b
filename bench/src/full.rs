//! What a drive's fill costs, with the defaults: one encrypted node with one slice, on a device without flushes. All slices have the same
//! image, since a larger one has a larger index.

use crate::aged::{COUNTED, Cost, cost, pairs, random_writes};
use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::scans::scan;
use crate::setting::{Build, IMAGE, Setting, Shape};
use admin_cluster::Error;
use std::path::Path;
use wire::access::{Clients, Policy};

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of full-…-write: a slice that is 20 % full; of full-…-scan: the fresh image";
const MIB: u64 = 1 << 20;
const IMAGE_MIB: u64 = 808;
/// How full the yardstick's slice is, and the others.
const ROOMY_PERCENT: u64 = 20;
const FULL_PERCENTS: [u64; 2] = [70, 80];
/// What is to be reached: ratios of CPU time, and the device operations for a MiB of the first scan.
const WRITE_CPU_MAX: f64 = 1.4;
const SCAN_CPU_MAX: f64 = 1.4;
const SCAN_OPERATIONS_MAX: f64 = 24.0;

/// Adds the rows that are wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    let percents =
        Vec::from_iter(FULL_PERCENTS.into_iter().filter(|percent| wanted(&format!("full-{percent}-"))));
    if percents.is_empty() {
        return Ok(());
    }

    let image_mib = if effort.quick { IMAGE_MIB / 4 } else { IMAGE_MIB };
    let mut roomy = filled(ROOMY_PERCENT, image_mib, dir)?;
    roomy.overwrite_twice_at_random(&roomy.image_target())?;

    for percent in percents {
        let name = format!("full-{percent}");
        crate::progress(&name);

        let mut full = filled(percent, image_mib, dir)?;
        scans(report, &name, &mut full, image_mib, effort)?;
        writes(report, &name, [&mut full, &mut roomy], effort)?;
        full.end()?;
    }
    roomy.end()
}

/// A node whose image was written in order, and fills this much of its slice.
fn filled(percent: u64, image_mib: u64, dir: &Path) -> Result<Setting, Error> {
    let shape = Shape {
        nodes: 1,
        slices: 1,
        disk_bytes: image_mib * 100 / percent * MIB,
        policy: Some(Policy { clients: Clients::Keys, encrypt: true }),
        is_flushless: true,
        ..Shape::usual(image_mib * MIB)
    };

    let setting = Setting::of(&Build::own()?, dir, shape)?;
    setting.overwrite(&setting.image_target())?;
    Ok(setting)
}

/// The CPU time and the device operations of a scan, with what follows it in the background, each for a MiB.
fn scan_cost(setting: &mut Setting, image_mib: u64) -> Result<[f64; 2], Error> {
    let operations = |setting: &Setting| setting.counter("drystone_slice_device_operations_total");

    setting.cluster.pause(COUNTED)?;
    let before = operations(setting)?;
    let measured = scan(setting, IMAGE)?;
    Ok([measured.cpu_us_per_op, (operations(setting)? - before) / image_mib as f64])
}

/// Scans the fresh image, and then ages it before each further scan.
fn scans(
    report: &mut Report,
    name: &str,
    setting: &mut Setting,
    image_mib: u64,
    effort: Effort,
) -> Result<(), Error> {
    let fresh = (0..effort.runs).map(|_| scan_cost(setting, image_mib)).collect::<Result<Vec<_>, _>>()?;

    let mut cpu = Vec::new();
    let mut operations = Vec::new();
    for [fresh_cpu, fresh_operations] in fresh {
        setting.overwrite_twice_at_random(&setting.image_target())?;
        let [aged_cpu, aged_operations] = scan_cost(setting, image_mib)?;
        cpu.push([aged_cpu, fresh_cpu]);
        operations.push([aged_operations, fresh_operations]);
    }

    report.add_pairs(&format!("{name}-scan-cpu"), "us CPU/MiB", &cpu, Reach::TimesPlain(SCAN_CPU_MAX));
    report.add_pairs(
        &format!("{name}-scan-device"),
        "ops/MiB",
        &operations,
        Reach::AtMost(SCAN_OPERATIONS_MAX),
    );
    Ok(())
}

fn writes(
    report: &mut Report,
    name: &str,
    [full, roomy]: [&mut Setting; 2],
    effort: Effort,
) -> Result<(), Error> {
    let mut costs = Vec::new();
    for _ in 0..effort.runs {
        costs.push([cost(full, &random_writes())?, cost(roomy, &random_writes())?]);
    }

    let mut add = |suffix, unit, figure: fn(&Cost) -> f64, reach| {
        report.add_pairs(&format!("{name}-write-4k{suffix}"), unit, &pairs(&costs, figure), reach);
    };
    add("", "writes/s", |cost| cost.rate, Reach::Any);
    add("-node", "us CPU/op", |cost| cost.nodes_cpu_us, Reach::TimesPlain(WRITE_CPU_MAX));
    add("-device", "ops/write", |cost| cost.device_ops, Reach::Any);
    Ok(())
}
