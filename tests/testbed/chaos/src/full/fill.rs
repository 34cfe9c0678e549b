//! Millions of objects on small disks, and what their index takes.
//!
//! A block of zeroes in a clone is kept as a whiteout. It is written, compared and recovered like any other block, but takes no space.

use super::figures::Unit;
use super::{Bench, Row};
use crate::error::ChaosError;
use crate::load::{BLOCK, buffer};
use crate::rig::POOL;
use admin_cluster::cluster::Cluster;
use client::{Op, OpenMode};
use placement::{NodeStats, key};
use std::ops::Range;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use wire::NodeId;

/// The clone that holds the objects.
const IMAGE: &str = "cold";
const OBJECT: u64 = wire::OBJECT_BYTES as u64;
/// Operations in flight: enough for long group commits.
const DEPTH: u64 = 1024;
/// How often the nodes are checked while operations are awaited, and how often the progress is told.
const CHECK_EVERY: Duration = Duration::from_millis(500);
const PROGRESS_EVERY: Duration = Duration::from_secs(30);
/// The random writes fall into this many objects for each write. That is far more than a slice's history covers, and yet
/// checkpoints do not rewrite all records, for which the disks would have to be twice as large.
const HOT_OBJECTS_PER_WRITE: u64 = 2;

/// The node whose index is measured.
const MEASURED_NODE: usize = 2;
/// Nodes report their index only together with the changes since the last checkpoint. So it is measured after a clean restart, with
/// at most this many objects: a node that stops leaves more changes to its log.
const INDEX_OBJECTS_MAX: u64 = 500_000;
/// What the index of release 0.12.0 takes for one of these objects: 17 bytes for its slot and row, one for its page, and 60 for
/// being above the base layer.
const INDEX_REFERENCE_BYTES: f64 = 78.0;
/// What it takes for the first chunks of its tables.
const INDEX_REFERENCE_FIXED_BYTES: f64 = (256 << 10) as f64;
const INDEX_RATIO_MAX: f64 = 1.1;
/// The time after which a node has certainly reported a change of its memory.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// The objects that the random writes fall into.
pub(super) fn hot_objects(objects: u64, writes: u64) -> u64 {
    objects.min(writes * HOT_OBJECTS_PER_WRITE)
}

impl Bench<'_> {
    /// Makes the objects, and measures the index on the way.
    pub(super) fn fill(&mut self) -> Result<(), ChaosError> {
        let pgs = self.pg_count()?;
        self.say(&format!("{pgs} placement groups are filled with {} objects", self.objects));
        self.rig.admin.create_image("parent", POOL, self.objects * OBJECT)?;
        self.rig.command(&["snap", "create", "parent@empty"])?;
        self.rig.command(&["image", "clone", "parent@empty", IMAGE])?;

        let made = if self.plan.has(Row::Index) { self.measure_index()? } else { 0 };
        self.make_objects(made..self.objects)?;

        self.say(&format!("a disk takes {} MiB", self.rig.disk_used(MEASURED_NODE)? >> 20));
        if self.plan.has(Row::Index) {
            let resident = self.rig.resident_bytes(MEASURED_NODE)? as f64;
            self.record(Row::Index, "resident memory of a filled node", resident, Unit::Bytes, None)?;
        }
        self.rig.settle()
    }

    /// Makes the first objects, and returns their number.
    fn measure_index(&mut self) -> Result<u64, ChaosError> {
        let objects = self.objects.min(INDEX_OBJECTS_MAX);
        let empty = self.restart_for_index_bytes()?;
        self.make_objects(0..objects)?;
        let filled = self.restart_for_index_bytes()?;

        let grown = filled.saturating_sub(empty) as f64;
        let bytes = grown / objects as f64;
        self.record(Row::Index, &format!("index for each of {objects} objects"), bytes, Unit::Bytes, None)?;

        let ratio = grown / (INDEX_REFERENCE_FIXED_BYTES + INDEX_REFERENCE_BYTES * objects as f64);
        self.record(Row::Index, "index, to that of 0.12.0", ratio, Unit::Ratio, Some(INDEX_RATIO_MAX))?;
        Ok(objects)
    }

    fn restart_for_index_bytes(&mut self) -> Result<u64, ChaosError> {
        self.rig.stop_node(MEASURED_NODE)?;
        self.rig.start_nodes(&[MEASURED_NODE])?;
        self.rig.hold(REPORT_DELAY)?;
        self.rig.settle()?;

        let report = self.rig.admin.value::<NodeStats>(&key::stats(NodeId(MEASURED_NODE as u64 + 1)))?;
        let memory = report.and_then(|report| report.slices.values().next()?.memory);
        let memory = memory.ok_or_else(|| ChaosError::Demand("a node does not report its memory".into()))?;
        Ok(memory.index_bytes)
    }

    /// Writes the first block of each of these objects. All earlier objects exist.
    fn make_objects(&mut self, objects: Range<u64>) -> Result<(), ChaosError> {
        if objects.is_empty() {
            return Ok(());
        }
        self.write_zeroes(objects.clone().map(|object| object * OBJECT))?;

        // If zeroes left no record, every row would measure an empty cluster.
        self.rig.hold(REPORT_DELAY)?;
        for index in self.rig.running() {
            let held = self.rig.data_core_metric(index, "drystone_slice_objects")?;
            if held < objects.end {
                return Err(ChaosError::Demand(format!("node {} has only {held} objects", index + 1)));
            }
        }
        Ok(())
    }

    /// Writes random blocks other than the first ones of the objects. Returns how many different blocks those were.
    pub(super) fn write_randomly(&mut self, writes: u64) -> Result<u64, ChaosError> {
        let hot_objects = hot_objects(self.objects, self.plan.writes);
        let mut offsets = Vec::new();
        for _ in 0..writes {
            let block = self.rng.between(1, OBJECT / BLOCK - 1);
            offsets.push(self.rng.below(hot_objects) * OBJECT + block * BLOCK);
        }

        self.write_zeroes(offsets.iter().copied())?;

        offsets.sort_unstable();
        offsets.dedup();
        Ok(offsets.len() as u64)
    }

    /// Writes a block at each offset, as fast as the cluster takes them. `Op::WriteZeroes` would leave no whiteout above nothing.
    fn write_zeroes(&mut self, mut offsets: impl Iterator<Item = u64>) -> Result<(), ChaosError> {
        let zeroes = buffer(BLOCK)?;
        let mut cluster = Cluster::with_options(&self.rig.controls(), crate::load::options())?;
        let image = cluster.open(IMAGE, OpenMode::ReadWrite)?;
        let watch = Stopwatch::start();
        let mut next_check = Deadline::after(CHECK_EVERY);
        let mut next_progress = Deadline::after(PROGRESS_EVERY);
        let mut submitted = 0;
        let mut completed = 0;

        loop {
            if submitted - completed < DEPTH
                && let Some(offset) = offsets.next()
            {
                let refused = |(error, _)| ChaosError::Demand(format!("write image {IMAGE}: {error}"));
                let write = Op::Write { offset, buf: zeroes.clone() };
                cluster.submit(image, write, submitted).map_err(refused)?;
                submitted += 1;
                continue;
            }
            if completed == submitted {
                break;
            }

            if let Some(done) = cluster.next_io_until(next_check)? {
                done.result.map_err(|error| ChaosError::Demand(format!("write image {IMAGE}: {error}")))?;
                completed += 1;
            }
            if next_check.passed() {
                self.rig.check()?;
                next_check = Deadline::after(CHECK_EVERY);
                if next_progress.passed() {
                    self.say(&format!("{completed} blocks are written so far"));
                    next_progress = Deadline::after(PROGRESS_EVERY);
                }
            }
        }

        cluster.close(image);
        self.say(&format!("{completed} blocks were written in {:.1} s", watch.elapsed().as_secs_f64()));
        Ok(())
    }
}
