//! The first scan of an aged image and of a half-written clone, as a backup makes it. Its CPU time includes what the nodes do afterwards
//! to put the blocks in order.

use crate::Args;
use crate::aged::{COUNTED, pass, small};
use crate::compare::EACH_IMAGE_BYTES;
use crate::report::{Measured, Report};
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{Build, IMAGE, LIMIT, Setting, Shape};
use admin_cluster::Error;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use wire::BLOCK_BYTES;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of scan-…: the scan of a fresh image";
const IMAGE_BLOCKS: u64 = EACH_IMAGE_BYTES / BLOCK_BYTES as u64;
const CLONE: &str = "clone";

const fn scan_row(name: &'static str) -> Row {
    Row { bs: "1m", depth: 16, ..row(name, "read", Value::CpuPerMib, Reach::Any) }
}

static AGED: Row = scan_row("scan-aged");
static OF_CLONE: Row = scan_row("scan-clone");
static ROWS: [&Row; 2] = [&AGED, &OF_CLONE];

/// The scans of one run.
struct Scans {
    fresh: Measured,
    /// In the order of `ROWS`.
    first: [Measured; 2],
}

/// Waits until the nodes have nothing left to put in order. Returns their CPU time meanwhile, less that of as long a rest.
fn aftermath(setting: &mut Setting) -> Result<Duration, Error> {
    let cpu_at_start = setting.nodes_cpu()?;
    let watch = Stopwatch::start();
    let deadline = Deadline::after(LIMIT);
    let mut looks = 0;
    loop {
        setting.cluster.pause(COUNTED)?;
        looks += 1;
        if setting.counter("drystone_slice_scattered_objects")? == 0.0 || deadline.passed() {
            break;
        }
    }

    // The rest has the same looks at the nodes' metrics, which cost them time too.
    let pause = watch.elapsed() / looks;
    let cpu_at_end = setting.nodes_cpu()?;
    for _ in 0..looks {
        setting.cluster.pause(pause)?;
        setting.counter("drystone_slice_scattered_objects")?;
    }
    let resting = setting.nodes_cpu()? - cpu_at_end;
    Ok((cpu_at_end - cpu_at_start).saturating_sub(resting))
}

/// Reads an image once. The CPU time includes what that leads to.
pub fn scan(setting: &mut Setting, image: &str) -> Result<Measured, Error> {
    setting.cluster.pause(COUNTED)?;
    let before = setting.nodes_cpu()?;
    let result = setting.run(&pass("read"), &setting.target(image))?;
    let during = setting.nodes_cpu()? - before + result.job_cpu;
    Ok(Measured::of(&AGED, &result, during + aftermath(setting)?, None))
}

/// Makes a cluster of this build, and scans its image, and then a clone of it.
fn run(build: &Build, args: &Args) -> Result<Scans, Error> {
    let mut setting = Setting::of(build, &args.dir, Shape::usual(EACH_IMAGE_BYTES))?;
    let image = setting.image_target();
    setting.overwrite(&image)?;
    let fresh = scan(&mut setting, IMAGE)?;

    setting.run(&small("randwrite", IMAGE_BLOCKS, &[]), &image)?;
    let aged = scan(&mut setting, IMAGE)?;

    setting.run(&pass("write"), &image)?;
    setting.clone_image(IMAGE, CLONE)?;
    setting.run(&small("randwrite", IMAGE_BLOCKS / 2, &[]), &setting.target(CLONE))?;
    let of_clone = scan(&mut setting, CLONE)?;

    setting.end()?;
    Ok(Scans { fresh, first: [aged, of_clone] })
}

/// Adds the rows, if one is wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    args: &Args,
    runs: usize,
) -> Result<(), Error> {
    if !ROWS.iter().any(|row| wanted(row.name)) {
        return Ok(());
    }

    crate::progress("scans");
    for _ in 0..runs {
        let scans = run(&Build::own()?, args)?;
        for (row, first) in ROWS.iter().zip(scans.first) {
            report.add(row, scans.fresh, first);
        }
    }
    Ok(())
}

/// The runs of a row: another revision's, and this build's.
pub type RowRuns = (&'static Row, Vec<[Measured; 2]>);

/// Measures the wanted rows with both builds in turn.
pub fn in_turn(args: &Args, wanted: &dyn Fn(&str) -> bool, runs: usize) -> Result<Vec<RowRuns>, Error> {
    let Some(other) = args.against.clone().filter(|_| ROWS.iter().any(|row| wanted(row.name))) else {
        return Ok(Vec::new());
    };

    let builds = [Build(other), Build::own()?];
    let mut measured = Vec::from_iter(ROWS.map(|row| (row, Vec::new())));
    for round in 1..=runs {
        crate::progress(&format!("run {round} of {runs}: scans"));
        let both = [run(&builds[0], args)?, run(&builds[1], args)?];
        for (at, (_, pairs)) in measured.iter_mut().enumerate() {
            pairs.push(both.each_ref().map(|scans| scans.first[at]));
        }
    }
    Ok(measured)
}
