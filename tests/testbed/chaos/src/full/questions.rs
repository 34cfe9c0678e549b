//! The CPU time that commands on a small image cost the nodes, in the empty cluster and in the full one.
//!
//! What the nodes use while they are idle is subtracted, or it would hide the cost of a short command.

use super::figures::Unit;
use super::{Bench, Row};
use crate::error::ChaosError;
use crate::load::{BLOCK, Layout};
use crate::rig::POOL;
use crate::verdict::median;
use admin_cluster::cluster::Cluster;
use client::{Op, OpenMode};
use reactor::IoBuf;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};

/// The most that a command may cost in the full cluster, to its cost in the empty one.
const RATIO_MAX: f64 = 2.0;
/// Each figure is the median of this many runs.
const RUNS: u64 = 3;
/// A small image is as large as a guest's system disk, and has this many blocks, each in a stripe of its own.
const IMAGE_BYTES: u64 = 20 << 30;
const IMAGE_BLOCKS: u64 = 16;
/// Costs below this many seconds are lost in the noise of idle nodes, and count as this much.
const RESOLUTION_SECONDS: f64 = 0.005;

/// The time over which the idle nodes' use of the CPUs is measured.
const IDLE_WINDOW: Duration = Duration::from_secs(2);
/// The nodes are quiet when they use at most this many times their idle CPU time within one window.
const QUIET_FACTOR: f64 = 1.5;
const QUIET_WINDOW: Duration = Duration::from_millis(500);
/// Nodes that are not quiet after this time are measured as they are.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(30);
/// The work that a command leaves to the nodes begins within this time.
const AFTERMATH: Duration = Duration::from_millis(1500);

/// Seconds of CPU time that the nodes use together.
pub(super) struct Costs {
    /// In each second without clients.
    idle: f64,
    /// For each command, with its name.
    commands: [(&'static str, f64); 4],
}

impl Bench<'_> {
    pub(super) fn ask_empty_cluster(&mut self) -> Result<Costs, ChaosError> {
        self.say("the empty cluster is asked about a small image");
        self.rig.settle()?;
        self.rig.hold(AFTERMATH)?;
        self.ask("early")
    }

    pub(super) fn measure_questions(&mut self, empty: &Costs) -> Result<(), ChaosError> {
        self.say("the full cluster is asked about a small image");
        self.wait_quiet(empty.idle)?;
        let full = self.ask("late")?;

        self.record(Row::Questions, "CPU of an idle second, empty", empty.idle, Unit::Seconds, None)?;
        self.record(Row::Questions, "CPU of an idle second", full.idle, Unit::Seconds, None)?;
        for ((name, cost), (_, empty_cost)) in full.commands.into_iter().zip(empty.commands) {
            self.record(Row::Questions, &format!("CPU of {name}"), cost, Unit::Seconds, None)?;
            let what = format!("CPU of {name}, to the empty cluster");
            self.record(Row::Questions, &what, cost / empty_cost, Unit::Ratio, Some(RATIO_MAX))?;
        }
        Ok(())
    }

    /// Measures all commands, on new images whose names begin with `image`.
    fn ask(&mut self, image: &str) -> Result<Costs, ChaosError> {
        let idle = self.cpu_rate(IDLE_WINDOW)?;

        let cluster = self.rig.controls().iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let copy = format!("{image}-copy");
        let send = ["image", "send", image, "--to", &cluster, "--as", &copy];
        let snapshot = format!("{image}@before");
        self.create_small_image(image)?;
        self.rig.command(&["snap", "create", &snapshot])?;
        self.write_blocks(image, [0])?;
        self.wait_quiet(idle)?;

        let info =
            self.median_cost(idle, Duration::ZERO, &["image", "info", image, "--timeout", "10m"], |_, _| {
                Ok(())
            })?;
        let difference =
            self.median_cost(idle, Duration::ZERO, &["snap", "diff", &snapshot], |_, _| Ok(()))?;

        // The first run sends everything, and each later one a single block.
        self.rig.command(&send)?;
        let send = self.median_cost(idle, AFTERMATH, &send, |bench, run| {
            bench.write_blocks(image, [run])?;
            bench.rig.hold(AFTERMATH)
        })?;

        let doomed = format!("{image}-doomed");
        let removal = self.median_cost(idle, AFTERMATH, &["image", "rm", &doomed], |bench, _| {
            bench.create_small_image(&doomed)
        })?;

        let commands = [
            ("info", info),
            ("a difference", difference),
            ("an incremental send", send),
            ("a removal", removal),
        ];
        Ok(Costs { idle, commands })
    }

    /// The cost of a command, with all work that it causes within `aftermath` of its end.
    fn median_cost(
        &mut self,
        idle: f64,
        aftermath: Duration,
        command: &[&str],
        mut prepare: impl FnMut(&mut Self, u64) -> Result<(), ChaosError>,
    ) -> Result<f64, ChaosError> {
        let mut costs = Vec::new();
        for run in 0..RUNS {
            prepare(self, run)?;
            self.wait_quiet(idle)?;

            let before = self.rig.read_cpu()?;
            let watch = Stopwatch::start();
            self.rig.command(command)?;
            if !aftermath.is_zero() {
                self.rig.hold(aftermath)?;
                self.wait_quiet(idle)?;
            }

            let used = self.rig.read_cpu()?.since(&before);
            costs.push(used.as_secs_f64() - idle * watch.elapsed().as_secs_f64());
        }
        Ok(median(costs).max(RESOLUTION_SECONDS))
    }

    /// The seconds of CPU time that the nodes use in a second.
    fn cpu_rate(&mut self, window: Duration) -> Result<f64, ChaosError> {
        let before = self.rig.read_cpu()?;
        let watch = Stopwatch::start();
        self.rig.hold(window)?;
        Ok(self.rig.read_cpu()?.since(&before).div_duration_f64(watch.elapsed()))
    }

    fn wait_quiet(&mut self, idle: f64) -> Result<(), ChaosError> {
        let deadline = Deadline::after(QUIET_WAIT_MAX);
        while self.cpu_rate(QUIET_WINDOW)? > QUIET_FACTOR * idle {
            if deadline.passed() {
                self.say("the nodes do not come to rest");
                break;
            }
        }
        Ok(())
    }

    fn create_small_image(&mut self, name: &str) -> Result<(), ChaosError> {
        self.rig.admin.create_image(name, POOL, IMAGE_BYTES)?;
        self.write_blocks(name, 0..IMAGE_BLOCKS)
    }

    fn write_blocks(&mut self, name: &str, blocks: impl IntoIterator<Item = u64>) -> Result<(), ChaosError> {
        let failed = |why: String| ChaosError::Demand(format!("write image {name}: {why}"));
        let bytes: Vec<u8> = (0..BLOCK).map(|_| self.rng.bits() as u8).collect();
        let buf = IoBuf::copy_of(&bytes).map_err(|error| failed(error.to_string()))?;

        // A client of its own, whose end tells the nodes at once that the image is closed.
        let mut cluster = Cluster::at(&self.rig.controls())?;
        let image = cluster.open(name, OpenMode::ReadWrite)?;
        for block in blocks {
            let write = Op::Write { offset: Layout::Striped.offset(block), buf: buf.clone() };
            cluster.submit(image, write, block).map_err(|(error, _)| failed(error.to_string()))?;
            cluster.next_io()?.result.map_err(|error| failed(error.to_string()))?;
        }
        Ok(())
    }
}
