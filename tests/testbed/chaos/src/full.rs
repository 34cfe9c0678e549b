//! Full drives, measured: no pause, and no question about a small image, may grow with what the cluster stores.
//!
//! Three nodes keep three copies in one slice each, so every core holds every object. The cluster is filled once (`fill`), and
//! each row leaves it clean for the next. `pauses` and `refills` disturb it beside a `guest`, `questions` measures CPU time, and
//! `figures` judges and prints.

mod figures;
mod fill;
mod guest;
mod pauses;
mod questions;
mod refills;

use crate::error::ChaosError;
use crate::isolate::Isolation;
use crate::rig::{LIMIT, POOL, Programs, Rig, RigPlan};
use crate::rng::Rng;
use admin_cluster::cluster::Cluster;
use clap::{Args, ValueEnum, value_parser};
use client::Options;
use figures::{Figures, Unit};
use guest::Guest;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Stopwatch;

/// The nodes at the start, and the copies of each object.
const COPIES: u8 = 3;
/// A disk has this much room for the log and the small images.
const DISK_BASE_BYTES: u64 = 512 << 20;
/// It has this much for each object, whose record takes 340 bytes, and again for each that a checkpoint may have to rewrite.
const DISK_BYTES_PER_OBJECT: u64 = 480;
/// A cluster that moves fewer objects in a second than this is taken to hang.
const OBJECTS_PER_SECOND_MIN: u64 = 1_000;
/// The bound of `--objects` and `--writes`. It keeps the image below 64 TiB.
const COUNT_MAX: u64 = 500_000_000;

/// What is measured. The rows run in this order, whatever the order on the command line.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Row {
    /// The memory of the index
    Index,
    /// A host returns after it has missed the random writes
    Return,
    /// A host dies under writes
    Death,
    /// A host dies under writes while another one catches up
    Overlap,
    /// All nodes are killed under writes
    Kill,
    /// The CPU time of commands on a small image
    Questions,
    /// The pool's placement groups are split
    Split,
    /// A fourth host joins
    Join,
    /// A full host is drained
    Drain,
    /// A host gets an empty disk
    Replace,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// What a run is to do.
#[derive(Args, Debug)]
pub struct FullPlan {
    /// Objects on each core; each number gets a cluster of its own
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1000000,10000000")]
    #[arg(value_parser = value_parser!(u64).range(1..=COUNT_MAX))]
    objects: Vec<u64>,
    /// Random writes that the returning host has missed
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=COUNT_MAX))]
    writes: u64,
    /// Only these rows
    #[arg(long, value_name = "ROW,...", value_delimiter = ',')]
    only: Vec<Row>,
    /// Watch each refill for this long only, and then undo its cause [default: wait for its end]
    #[arg(long, value_name = "SECONDS")]
    refill_seconds: Option<u32>,
    /// Where the nodes' disks are made, such as /dev/shm [default: beside the results]
    #[arg(long, value_name = "DIR")]
    disk_dir: Option<PathBuf>,
}

impl FullPlan {
    fn has(&self, row: Row) -> bool {
        self.only.is_empty() || self.only.contains(&row)
    }

    fn rig_plan(&self, objects: u64, out: &Path) -> Result<RigPlan, ChaosError> {
        let dir = self.disk_dir.as_deref().unwrap_or(out);
        let dir = dir.canonicalize().map_err(ChaosError::io(format!("find {}", dir.display())))?;
        let records = objects + fill::hot_objects(objects, self.writes);

        Ok(RigPlan {
            nodes: COPIES.into(),
            copies: COPIES,
            disk_bytes: (DISK_BASE_BYTES + records * DISK_BYTES_PER_OBJECT).next_multiple_of(1 << 20),
            slices: 1,
            disk_dir: Some(dir),
            pgs: None,
            // A core that polls would have its waiting counted as work, and takes the CPU from the other nodes.
            flags: &["--spin-us", "0"],
            timeout: LIMIT + Duration::from_secs((objects + self.writes) / OBJECTS_PER_SECOND_MIN),
            ..RigPlan::for_figures()
        })
    }
}

/// One cluster under measurement.
struct Bench<'a> {
    // Dropped in this order: the guest before the cluster that it uses.
    guest: Guest,
    rig: Rig,
    plan: &'a FullPlan,
    /// The directory of the results.
    out: &'a Path,
    figures: &'a mut Figures,
    rng: Rng,
    /// The objects that each core is filled with.
    objects: u64,
    clock: Stopwatch,
}

/// Measures every size, and writes the figures to `out` as they become known.
pub fn measure(
    plan: &FullPlan,
    seed: u64,
    out: &Path,
    isolation: &Isolation,
    programs: &Programs,
    stop: &Stop,
) -> Result<Figures, ChaosError> {
    let mut figures = Figures::new(seed, out.join("full.json"));
    for (generation, &objects) in (0..).zip(&plan.objects) {
        let clock = Stopwatch::start();
        let mut rig = Rig::start(&plan.rig_plan(objects, out)?, isolation, programs, generation, stop)?;
        // A busy cluster that is slow to answer shows in the guest's waits, and must not end the run.
        let patient = Options { admin_timeout_ms: LIMIT.as_millis() as u64, ..Options::default() };
        rig.admin = Cluster::with_options(&rig.controls(), patient)?;

        let guest = Guest::create(&mut rig, Rng::new(seed, "guest"))?;
        let rng = Rng::new(seed, "full");

        let mut bench = Bench { guest, rig, plan, out, figures: &mut figures, rng, objects, clock };
        if let Err(error) = bench.run() {
            bench.keep_logs();
            return Err(error);
        }
    }
    Ok(figures)
}

impl Bench<'_> {
    fn run(&mut self) -> Result<(), ChaosError> {
        let plan = self.plan;
        let empty = plan.has(Row::Questions).then(|| self.ask_empty_cluster()).transpose()?;
        self.fill()?;

        if plan.has(Row::Return) {
            self.measure_return()?;
        }
        if plan.has(Row::Death) {
            self.measure_death()?;
        }
        if plan.has(Row::Overlap) {
            self.measure_overlap()?;
        }
        if plan.has(Row::Kill) {
            self.measure_kill()?;
        }
        if let Some(empty) = empty {
            self.measure_questions(&empty)?;
        }
        if plan.has(Row::Split) {
            self.measure_split()?;
        }
        self.measure_refills()?;

        self.guest.finish(&self.rig)?;
        self.rig.check()?;
        self.rig.no_panics()
    }

    /// Tells what is being done.
    fn say(&self, text: &str) {
        eprintln!("  [{:6.1} s] {text}", self.clock.elapsed().as_secs_f64());
    }

    /// Prints and keeps a figure. One without a limit is only reported.
    fn record(
        &mut self,
        row: Row,
        what: &str,
        value: f64,
        unit: Unit,
        limit: Option<f64>,
    ) -> Result<(), ChaosError> {
        self.figures.add(figures::Figure {
            objects: self.objects,
            row,
            what: what.into(),
            value,
            unit,
            limit,
        })
    }

    fn record_time(
        &mut self,
        row: Row,
        what: &str,
        time: Duration,
        limit: Option<Duration>,
    ) -> Result<(), ChaosError> {
        self.record(row, what, time.as_secs_f64(), Unit::Seconds, limit.map(|limit| limit.as_secs_f64()))
    }

    fn pg_count(&mut self) -> Result<u32, ChaosError> {
        Ok(self.rig.admin.pool(POOL)?.pg_count)
    }

    /// Copies the nodes' logs to a place that outlives the run.
    fn keep_logs(&self) {
        for (index, log) in self.rig.logs().iter().enumerate() {
            let copy = self.out.join(format!("full-node{}.log", index + 1));
            match std::fs::copy(log, &copy) {
                Ok(_) => self.say(&format!("a node's log is in {}", copy.display())),
                Err(error) => self.say(&format!("{} cannot be kept: {error}", log.display())),
            }
        }
    }
}
