//! The table of all scenes, and the goals.

use super::objects::{COPY, ENCRYPTED, LARGE, SERIAL, SMALL, Workload};
use super::servers::System;
use super::{IMAGE, LIST, MEMORY, PAGES, Run};
use admin_cluster::Error;
use cli_output::{self as output, Table};
use serde_json::{Map, json};
use std::collections::BTreeMap;

/// A scene counts as cold if at least this part of its bytes came from the disk. On a tmpfs none do.
const COLD_PART_MIN: f64 = 0.9;

pub type Medians = BTreeMap<(&'static str, System), Run>;

#[derive(Clone, Copy)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

/// What is to be reached, and Drystone's figure.
struct Goal {
    name: String,
    figure: f64,
    bound: Bound,
}

/// A column of the table that goals compare.
#[derive(Clone, Copy)]
struct Metric {
    name: &'static str,
    of: fn(&Run) -> f64,
}

const RATE: Metric = Metric { name: "rate", of: |run| run.per_second };
const CPU: Metric = Metric { name: "CPU", of: |run| run.cpu_us };
const P99: Metric = Metric { name: "p99", of: |run| run.p99_us };
const KEY_TIME: Metric = Metric { name: "time for a key", of: |run| run.per_second.recip() };

/// Each method returns `None` unless all that it needs was measured.
struct Comparison<'a>(&'a Medians);

impl Comparison<'_> {
    fn figure(&self, scene: &'static str, system: System, metric: Metric) -> Option<f64> {
        self.0.get(&(scene, system)).map(metric.of)
    }

    fn goal(
        &self,
        scene: &'static str,
        metric: Metric,
        whose: &str,
        divisor: f64,
        bound: Bound,
    ) -> Option<Goal> {
        let figure = self.figure(scene, System::Drystone, metric)? / divisor;
        Some(Goal { name: format!("{scene}: {}, to {whose}", metric.name), figure, bound })
    }

    fn ratio_to_minio(&self, scene: &'static str, metric: Metric, bound: Bound) -> Option<Goal> {
        self.goal(scene, metric, "MinIO's", self.figure(scene, System::Minio, metric)?, bound)
    }

    fn cold_to_minio(&self, workload: &Workload, metric: Metric, bound: Bound) -> Option<Goal> {
        let scene = workload.cold_get?;
        let is_cold = |system| {
            let run = self.0.get(&(scene, system));
            run.is_some_and(|run| run.disk_read_kib * 1024.0 >= COLD_PART_MIN * workload.bytes as f64)
        };
        if is_cold(System::Drystone) && is_cold(System::Minio) {
            self.ratio_to_minio(scene, metric, bound)
        } else {
            None
        }
    }

    fn rate_to_faster_peer(&self, scene: &'static str, least: f64) -> Option<Goal> {
        let rates = [System::Minio, System::Seaweedfs].map(|peer| self.figure(scene, peer, RATE));
        let best = rates.into_iter().flatten().reduce(f64::max)?;
        self.goal(scene, RATE, "the faster peer's", best, Bound::AtLeast(least))
    }

    fn cpu_to_own(&self, scene: &'static str, other: &'static str, most: f64) -> Option<Goal> {
        let divisor = self.figure(other, System::Drystone, CPU)?;
        self.goal(scene, CPU, &format!("that of {other}"), divisor, Bound::AtMost(most))
    }

    fn memory(&self, most_mib: f64) -> Option<Goal> {
        let figure = self.0.get(&(MEMORY, System::Drystone))?.peak_mib;
        Some(Goal { name: format!("{MEMORY}: MiB"), figure, bound: Bound::AtMost(most_mib) })
    }

    fn goals(&self) -> impl Iterator<Item = Goal> {
        let [few, many, deleted] = PAGES;
        let goals = [
            self.rate_to_faster_peer(SMALL.put, 2.0),
            self.rate_to_faster_peer(SMALL.get, 2.0),
            self.ratio_to_minio(SMALL.put, RATE, Bound::AtLeast(8.3)),
            self.ratio_to_minio(SMALL.get, RATE, Bound::AtLeast(5.3)),
            self.ratio_to_minio(SERIAL.put, P99, Bound::AtMost(1.0)),
            self.ratio_to_minio(SERIAL.get, P99, Bound::AtMost(1.0)),
            self.cold_to_minio(&SERIAL, P99, Bound::AtMost(1.0)),
            self.rate_to_faster_peer(LARGE.put, 1.0),
            self.rate_to_faster_peer(LARGE.get, 1.0),
            self.cold_to_minio(&LARGE, RATE, Bound::AtLeast(1.0)),
            self.cold_to_minio(&LARGE, CPU, Bound::AtMost(1.0)),
            self.cpu_to_own(LARGE.get, IMAGE, 1.5),
            self.cpu_to_own(ENCRYPTED.put, LARGE.put, 1.4),
            self.cpu_to_own(ENCRYPTED.get, LARGE.get, 1.4),
            self.ratio_to_minio(COPY, RATE, Bound::AtLeast(50.0)),
            self.ratio_to_minio(LIST, KEY_TIME, Bound::AtMost(0.2)),
            self.cpu_to_own(many, few, 1.25),
            self.cpu_to_own(deleted, few, 1.25),
            self.memory(1024.0),
        ];
        goals.into_iter().flatten()
    }
}

/// Prints the table and the goals, and returns the table for programs.
pub fn tabulate(medians: &Medians) -> Result<Map<String, serde_json::Value>, Error> {
    let mut table = Table::new(&[
        "SCENE",
        "SYSTEM",
        ">OPERATIONS",
        ">PER SECOND",
        ">CPU us/op",
        ">LOAD us/op",
        ">P50 us",
        ">P99 us",
        ">DISK KiB/op",
        ">PEAK MiB",
    ]);
    let mut root = Map::new();
    for ((scene, system), run) in medians {
        table.row([
            (*scene).to_owned(),
            format!("{system:?}"),
            format!("{:.0}", run.operations),
            format!("{:.1}", run.per_second),
            format!("{:.1}", run.cpu_us),
            format!("{:.1}", run.load_cpu_us),
            format!("{:.0}", run.p50_us),
            format!("{:.0}", run.p99_us),
            format!("{:.0}", run.disk_read_kib),
            format!("{:.0}", run.peak_mib),
        ]);
        root.entry(*scene).or_insert(serde_json::Value::Null)[format!("{system:?}").to_lowercase()] =
            json!(run);
    }
    table.print()?;
    output::line(
        "CPU: all the server's processes. LOAD: the client. DISK: what the server has read from it",
    )?;
    output::line(
        "PEAK: the process that answers S3. Floor: one bare thread with direct I/O. RelayFloor: two, with checksums",
    )?;

    for Goal { name, figure, bound } in Comparison(medians).goals() {
        let (bound, is_reached) = match bound {
            Bound::AtLeast(least) => (format!(">= {least}"), figure >= least),
            Bound::AtMost(most) => (format!("<= {most}"), figure <= most),
        };
        let verdict = if is_reached { "reached" } else { "MISSED" };
        output::line(&format!("{name:<46} {figure:>8.2}  {bound:<8} {verdict}"))?;
    }
    Ok(root)
}
