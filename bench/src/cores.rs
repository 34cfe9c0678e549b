//! Hosts of eight cores beside hosts of one, with the same depth for each core. All of them still share one CPU, so the rows show
//! what is lost to shorter batches, and not how the rate grows.

use crate::compare::EACH_IMAGE_BYTES;
use crate::layers::Effort;
use crate::on_cluster;
use crate::report::Report;
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{Build, Setting, Shape, io};
use admin_cluster::Error;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use support_os::procfs;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str =
    "R of cores-…: one core for a host, with an eighth of the depth. …-segments: TCP's, of the whole machine";
pub const CORES: u16 = 8;
const ONE_CORE: Row = row("cores-write-4k", "randwrite", Value::CpuPerOp, Reach::TimesPlain(1.1));
const MANY_CORES: Row = Row { depth: ONE_CORE.depth * CORES as u32, ..ONE_CORE };
/// What is compared with other systems.
pub const ROWS: [Row; 2] = [MANY_CORES, Row { name: "cores-read-4k", rw: "randread", ..MANY_CORES }];

/// A cluster whose disks have the usual eight slices.
pub fn shape(cores: u16) -> Shape {
    Shape { cores, slices: CORES.into(), ..Shape::usual(EACH_IMAGE_BYTES) }
}

/// The most cores of one other host to which a core has connected.
fn partners(setting: &mut Setting) -> Result<f64, Error> {
    let mut peers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for node in admin_reports::links::read(&mut setting.cluster, None)? {
        for link in node.links.iter().filter(|link| link.row.outgoing && link.row.core != "control") {
            peers
                .entry((node.node, link.row.core.clone(), link.peer_node))
                .or_default()
                .insert(link.row.peer);
        }
    }
    Ok(peers.values().map(BTreeSet::len).max().unwrap_or(0) as f64)
}

/// CPU microseconds and TCP segments of an operation.
fn cost(setting: &mut Setting, row: &Row, seconds: u32) -> Result<[f64; 2], Error> {
    let segments = || procfs::tcp_segments_sent().map_err(io("count TCP segments"));
    let before = segments()?;
    let run = on_cluster(setting, row, seconds)?;
    Ok([run.cpu_us_per_op, (segments()? - before) as f64 / (run.iops * f64::from(seconds))])
}

/// Adds the rows.
pub fn measure(report: &mut Report, dir: &Path, effort: Effort) -> Result<(), Error> {
    crate::progress("cores");
    let start = |shape| -> Result<Setting, Error> {
        let setting = Setting::of(&Build::own()?, dir, shape)?;
        setting.overwrite(&setting.image_target()).map(|()| setting)
    };
    let many = shape(CORES);
    let mut one = start(shape(1))?;

    for (name, shape) in [("cores", many), ("cores-no-rails", Shape { rails: Some(1), ..many })] {
        let mut several = start(shape)?;
        let mut cpu = Vec::new();
        let mut segments = Vec::new();
        for _ in 0..effort.runs {
            let costs = [
                cost(&mut several, &MANY_CORES, effort.seconds)?,
                cost(&mut one, &ONE_CORE, effort.seconds)?,
            ];
            cpu.push(costs.map(|[us, _]| us));
            segments.push(costs.map(|[_, segments]| segments));
        }

        let aim = |reach| if shape.rails.is_none() { reach } else { Reach::Any };
        report.add_single(
            &format!("{name}-partners"),
            "cores",
            vec![partners(&mut several)?],
            aim(Reach::AtMost(2.0)),
        );
        report.add_pairs(&format!("{name}-write-4k"), "us CPU/op", &cpu, aim(ONE_CORE.reach));
        report.add_pairs(&format!("{name}-write-4k-segments"), "segments/op", &segments, aim(ONE_CORE.reach));
        several.end()?;
    }
    one.end()
}
