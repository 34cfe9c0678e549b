//! The guest's longest wait, and the nodes' memory, while whole placement groups are copied: a host joins, a host is drained,
//! and a disk is replaced.

use super::figures::Unit;
use super::guest::Pace;
use super::pauses::WAIT_MAX;
use super::{Bench, Row};
use crate::error::ChaosError;
use crate::rig::Rig;
use placement::PgRecord;
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::deadline::Stopwatch;

/// What a refill may take of a node, which has one core, beyond the growth of its index.
const MEMORY_BYTES_MAX: f64 = (64 << 20) as f64;
const DRAINED_NODE: usize = 2;
/// The node whose disk is replaced. It is full whichever rows have run before.
const REPLACED_NODE: usize = 1;

/// The memory of a node.
#[derive(Clone, Copy, Debug)]
struct NodeMemory {
    resident_bytes: u64,
    /// The part that its slice accounts for: the index, the latest changes and the block maps.
    slice_bytes: u64,
}

/// The first reading of a node's memory, and the highest since.
#[derive(Clone, Copy, Debug)]
struct MemoryGrowth {
    first: NodeMemory,
    peak: NodeMemory,
}

impl MemoryGrowth {
    fn add(&mut self, now: NodeMemory) {
        self.peak.resident_bytes = self.peak.resident_bytes.max(now.resident_bytes);
        self.peak.slice_bytes = self.peak.slice_bytes.max(now.slice_bytes);
    }

    /// Peaks are compared, because a process keeps much of the memory that its slice has given up.
    fn beyond_slice(&self) -> u64 {
        let resident = self.peak.resident_bytes - self.first.resident_bytes;
        let slice = self.peak.slice_bytes - self.first.slice_bytes;
        resident.saturating_sub(slice)
    }
}

/// The growth of each running node.
#[derive(Default)]
struct MemoryWatch(BTreeMap<usize, MemoryGrowth>);

impl MemoryWatch {
    fn sample(&mut self, rig: &Rig) -> Result<(), ChaosError> {
        for index in rig.running() {
            let resident_bytes = rig.resident_bytes(index)?;
            let slice_bytes = rig.data_core_metric(index, "drystone_slice_memory_bytes")?;
            let now = NodeMemory { resident_bytes, slice_bytes };
            self.0.entry(index).or_insert(MemoryGrowth { first: now, peak: now }).add(now);
        }
        Ok(())
    }
}

impl Bench<'_> {
    pub(super) fn measure_refills(&mut self) -> Result<(), ChaosError> {
        let mut spare = None;
        if self.plan.has(Row::Join) {
            spare = Some(self.measure_join()?);
        }
        if self.plan.has(Row::Drain) {
            self.measure_drain(spare)?;
        }
        if self.plan.has(Row::Replace) {
            self.measure_replace()?;
        }
        Ok(())
    }

    /// Returns the new node. It is drained if it has not got all its share.
    fn measure_join(&mut self) -> Result<usize, ChaosError> {
        self.say("a fourth host joins");
        let spare = self.rig.add()?;
        let memory = self.begin_refill()?;

        self.rig.start_nodes(&[spare])?;
        self.wait_targeted(spare, true)?;
        if !self.observe_refill(Row::Join, memory)? {
            self.withdraw(spare)?;
        }
        Ok(spare)
    }

    /// Drains a full host. The fourth, which has to take its place, joins with that unless it is in the pool already.
    fn measure_drain(&mut self, spare: Option<usize>) -> Result<(), ChaosError> {
        self.say("a full host is drained");
        let memory = self.begin_refill()?;

        let spare = match spare {
            Some(spare) => {
                self.node_command("undrain", spare)?;
                spare
            }
            None => {
                let spare = self.rig.add()?;
                self.rig.start_nodes(&[spare])?;
                spare
            }
        };
        self.node_command("drain", DRAINED_NODE)?;
        self.wait_targeted(DRAINED_NODE, false)?;

        if !self.observe_refill(Row::Drain, memory)? {
            self.node_command("undrain", DRAINED_NODE)?;
            self.withdraw(spare)?;
        }
        Ok(())
    }

    /// This is the last row, so nothing has to be undone.
    fn measure_replace(&mut self) -> Result<(), ChaosError> {
        self.say("a host gets an empty disk");
        self.rig.kill(REPLACED_NODE)?;
        self.rig.wait_replaced(REPLACED_NODE)?;
        self.rig.replace_disks(REPLACED_NODE)?;
        let memory = self.begin_refill()?;

        self.rig.start_nodes(&[REPLACED_NODE])?;
        self.wait_targeted(REPLACED_NODE, true)?;
        self.observe_refill(Row::Replace, memory)?;
        Ok(())
    }

    /// Starts the guest, and takes the first reading of the memory.
    fn begin_refill(&mut self) -> Result<MemoryWatch, ChaosError> {
        self.guest.start(&mut self.rig, Pace::Steady)?;
        let mut memory = MemoryWatch::default();
        memory.sample(&self.rig)?;
        Ok(memory)
    }

    /// Watches a refill that has begun, and records its figures. Returns whether it has ended.
    fn observe_refill(&mut self, row: Row, mut memory: MemoryWatch) -> Result<bool, ChaosError> {
        let longest =
            self.plan.refill_seconds.map_or(Duration::MAX, |seconds| Duration::from_secs(seconds.into()));
        let objects_before = self.rig.metric("drystone_recovered_objects_total");
        let watch = Stopwatch::start();

        let mut has_ended = false;
        self.recover_until("a refill to end", |bench| {
            memory.sample(&bench.rig)?;
            has_ended = bench.is_whole()?;
            Ok(has_ended || watch.elapsed() >= longest)
        })?;

        let objects = self.rig.metric("drystone_recovered_objects_total") - objects_before;
        self.say(&format!("{objects} objects were copied"));
        let what = if has_ended { "time of the refill" } else { "time watched of the unfinished refill" };
        self.record_time(row, what, watch.elapsed(), None)?;
        if has_ended {
            self.rig.settle()?;
        }
        self.record_wait(row, Some(WAIT_MAX))?;

        let growth = memory.0.values().map(MemoryGrowth::beyond_slice).max().unwrap_or(0);
        self.record(row, "memory beyond the index", growth as f64, Unit::Bytes, Some(MEMORY_BYTES_MAX))?;
        Ok(has_ended)
    }

    /// Drains the fourth host, and waits until the others have taken back what it has got.
    fn withdraw(&mut self, spare: usize) -> Result<(), ChaosError> {
        self.say("the change is undone");
        self.node_command("drain", spare)?;
        self.wait_targeted(spare, false)?;
        self.wait_whole()?;
        self.rig.settle()
    }

    fn node_command(&self, verb: &str, index: usize) -> Result<(), ChaosError> {
        self.rig.command(&["node", verb, &(index + 1).to_string()])?;
        Ok(())
    }

    /// Waits until placement wants some copy on a node, or none. Before that, the pool is still whole as it was.
    fn wait_targeted(&mut self, index: usize, is_wanted: bool) -> Result<(), ChaosError> {
        self.rig.wait_until(&format!("placement to change for node {}", index + 1), |rig| {
            let own = rig.slices(index)?;
            let wants = |record: &PgRecord| record.target.iter().any(|slice| own.contains(slice));
            Ok(rig.records()?.values().any(wants) == is_wanted)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn beyond_slice(readings: &[(u64, u64)]) -> u64 {
        let first = NodeMemory { resident_bytes: 100, slice_bytes: 50 };
        let mut growth = MemoryGrowth { first, peak: first };
        for &(resident_bytes, slice_bytes) in readings {
            growth.add(NodeMemory { resident_bytes, slice_bytes });
        }
        growth.beyond_slice()
    }

    #[test]
    fn only_growth_that_the_slice_does_not_explain_counts() {
        assert_eq!(beyond_slice(&[(160, 110)]), 0, "an index that grows");
        assert_eq!(beyond_slice(&[(100, 10)]), 0, "an index that shrinks");
        assert_eq!(beyond_slice(&[(190, 60), (110, 60)]), 80, "a list that comes and goes");
    }
}
