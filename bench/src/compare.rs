//! This build beside another one, beside Ceph, or without io_uring beside itself. Both clusters are up all the time, and take turns in every row: A B A B.

use crate::report::{Measured, median};
use crate::rows::{ROWS, Row, Way};
use crate::setting::{Build, IMAGE, IMAGE_BYTES, Setting, Shape, cpu_of};
use crate::{Args, cores, guest, progress};
use admin_cluster::Error;
use cli_output::{self as output, Table};
use demo::fio::Target;
use serde_json::{Map, Value, json};
use std::time::Duration;

/// Two clusters share the memory that one has otherwise.
pub const EACH_IMAGE_BYTES: u64 = IMAGE_BYTES / 2;
/// Longer than a node waits before it defragments at full speed.
const IDLE_LOOK: Duration = Duration::from_millis(500);
const IDLE_LOOKS_MAX: usize = 10;

type Figure = fn(&Measured) -> f64;

const FIGURES: [(&str, Figure); 4] = [
    ("cpu_us_per_op", |run| run.cpu_us_per_op),
    ("p50_us", |run| run.p50_us),
    ("p99_us", |run| run.p99_us),
    ("iops", |run| run.iops),
];

/// Measures the rows that are wanted and prints them; returns the same for programs.
pub fn run(
    args: &Args,
    wanted: &dyn Fn(&str) -> bool,
    runs: usize,
    seconds: u32,
) -> Result<Map<String, Value>, Error> {
    let groups = [(&ROWS[..], Shape::aged(EACH_IMAGE_BYTES)), (&cores::ROWS[..], cores::shape(cores::CORES))];
    let mut all_rows = Vec::new();
    let mut measured = Vec::new();
    for (rows, shape) in groups {
        let rows: Vec<&Row> = rows.iter().filter(|row| row.way == Way::Engine && wanted(row.name)).collect();
        if !rows.is_empty() {
            let former = args.against.clone().map(|dir| Setting::of(&Build(dir), &args.dir, shape));
            measured.extend(in_turn(args, former.transpose()?, shape, &rows, runs, seconds)?);
            all_rows.extend(rows);
        }
    }
    for (row, runs) in crate::scans::in_turn(args, wanted, runs)? {
        all_rows.push(row);
        measured.push(runs);
    }

    for (row, runs) in guest::in_turn(args, wanted, runs, seconds)? {
        all_rows.push(row);
        measured.push(runs);
    }

    if all_rows.is_empty() {
        return Err(Error::NotFound { kind: "row to compare", name: args.only.join(",") });
    }
    tabulate(&all_rows, &measured)
}

/// The same for this build on epoll, with itself on io_uring as the other system.
pub fn run_without_io_uring(
    args: &Args,
    wanted: &dyn Fn(&str) -> bool,
    runs: usize,
    seconds: u32,
) -> Result<Map<String, Value>, Error> {
    let rows = Vec::from_iter(ROWS.iter().filter(|row| row.way == Way::Engine && wanted(row.name)));
    if rows.is_empty() {
        return Ok(Map::new());
    }

    let shape = Shape::aged(EACH_IMAGE_BYTES);
    let with_ring = Setting::of(&Build::own()?, &args.dir, shape)?;
    let measured = in_turn(args, Some(with_ring), Shape { uses_epoll: true, ..shape }, &rows, runs, seconds)?;
    tabulate(&rows, &measured)
}

/// The runs of each row: the other system's, and this build's. Without a `former` cluster the other system is Ceph.
fn in_turn(
    args: &Args,
    mut former: Option<Setting>,
    shape: Shape,
    rows: &[&Row],
    runs: usize,
    seconds: u32,
) -> Result<Vec<Vec<[Measured; 2]>>, Error> {
    let mut own = Setting::of(&Build::own()?, &args.dir, shape)?;
    let side = |setting: &Setting| (setting.image_target(), setting.pids());
    let other = former.as_ref().map_or_else(|| (Target::Rbd(IMAGE.into()), args.ceph.clone()), side);
    let this = side(&own);
    // Ceph's image comes aged.
    progress("aging the images");
    former.iter_mut().chain([&mut own]).try_for_each(Setting::age)?;

    let mut measured = vec![Vec::new(); rows.len()];
    for round in 1..=runs {
        for (row, pairs) in rows.iter().zip(&mut measured) {
            progress(&format!("run {round} of {runs}: {}", row.name));
            let measure = |setting: &Setting, (target, servers): &(Target, Vec<u32>)| {
                wait_until_idle(&[&other.1[..], &this.1[..]].concat())?;
                let before = cpu_of(servers)?;
                let result = setting.fio(row, target, seconds)?;
                cpu_of(servers).map(|after| Measured::of(row, &result, after - before + result.cpu, None))
            };
            pairs.push([measure(former.as_ref().unwrap_or(&own), &other)?, measure(&own, &this)?]);
        }
    }
    former.into_iter().chain([own]).try_for_each(Setting::end)?;
    Ok(measured)
}

/// A cluster defragments once its clients have left, and would take that CPU time from the other one's run.
pub fn wait_until_idle(servers: &[u32]) -> Result<(), Error> {
    for _ in 0..IDLE_LOOKS_MAX {
        let before = cpu_of(servers)?;
        std::thread::park_timeout(IDLE_LOOK);
        if cpu_of(servers)? - before < IDLE_LOOK / 10 {
            break;
        }
    }
    Ok(())
}

/// One figure of one row, over all runs.
#[derive(PartialEq, Debug, serde::Serialize)]
struct Summary {
    other: f64,
    this: f64,
    /// The median of the pairs' ratios: a slow minute of the machine hits both runs of a pair.
    ratio: f64,
    ratio_min: f64,
    ratio_max: f64,
}

impl Summary {
    fn of(pairs: &[[f64; 2]]) -> Self {
        let ratio = |[other, this]: &[f64; 2]| this / other;
        Self {
            other: median(pairs, |[other, _]| *other),
            this: median(pairs, |[_, this]| *this),
            ratio: median(pairs, ratio),
            ratio_min: pairs.iter().map(ratio).fold(f64::NAN, f64::min),
            ratio_max: pairs.iter().map(ratio).fold(f64::NAN, f64::max),
        }
    }
}

fn tabulate(rows: &[&Row], measured: &[Vec<[Measured; 2]>]) -> Result<Map<String, Value>, Error> {
    let mut table = Table::new(&["FIGURE", "WORK", ">OTHER", ">THIS", ">RATIO", ">LOWEST", ">HIGHEST"]);
    let mut root = Map::new();
    for (name, figure) in FIGURES {
        for (row, runs) in rows.iter().zip(measured) {
            let summary =
                Summary::of(&runs.iter().map(|pair| pair.each_ref().map(figure)).collect::<Vec<_>>());
            table.row([
                name.to_owned(),
                row.name.to_owned(),
                format!("{:.1}", summary.other),
                format!("{:.1}", summary.this),
                format!("{:.3}", summary.ratio),
                format!("{:.3}", summary.ratio_min),
                format!("{:.3}", summary.ratio_max),
            ]);
            root.entry(row.name).or_insert(Value::Null)[name] = json!(summary);
        }
    }
    table.print()?;
    output::line("RATIO: this build to the other, the median over pairs of runs").map(|()| root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_taken_within_pairs() {
        // The machine becomes four times slower between the two runs of the second pair.
        let summary = Summary::of(&[[10.0, 5.0], [10.0, 20.0], [40.0, 20.0]]);
        assert_eq!(summary, Summary { other: 10.0, this: 20.0, ratio: 0.5, ratio_min: 0.5, ratio_max: 2.0 });
    }
}
