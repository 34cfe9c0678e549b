//! What a rig's nodes use of the machine: CPU time and memory.

use super::Rig;
use crate::error::ChaosError;
use admin_cluster::scrape::{data_core_sum, scrape};
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::procfs::{self, ThreadUsage};

/// The CPU time of all threads of all running nodes at one moment, by thread.
pub struct CpuReading(BTreeMap<u32, ThreadUsage>);

impl CpuReading {
    /// The CPU time that was used after an earlier reading.
    pub fn since(&self, earlier: &Self) -> Duration {
        self.0.iter().map(|(thread, usage)| usage.since(earlier.0.get(thread)).cpu).sum()
    }
}

impl Rig {
    /// The nodes that ought to run.
    pub fn running(&self) -> Vec<usize> {
        self.running.iter().copied().collect()
    }

    fn pid(&self, index: usize) -> Result<u32, ChaosError> {
        self.fleet.pid(index).ok_or_else(|| not_running(index))
    }

    /// Reads the CPU time of the running nodes.
    pub fn read_cpu(&self) -> Result<CpuReading, ChaosError> {
        let mut threads = BTreeMap::new();
        for index in self.running() {
            let usage = procfs::thread_usage(self.pid(index)?);
            threads.extend(usage.map_err(ChaosError::io("read a node's CPU time"))?);
        }
        Ok(CpuReading(threads))
    }

    /// The resident memory of a node's process.
    pub fn resident_bytes(&self, index: usize) -> Result<u64, ChaosError> {
        procfs::resident_bytes(self.pid(index)?).map_err(ChaosError::io("read a node's memory"))
    }

    /// The sum of a metric over a node's data cores. Unlike `metric`, it fails if the node does not answer.
    pub fn data_core_metric(&self, index: usize, family: &str) -> Result<u64, ChaosError> {
        let addresses = self.fleet.nodes.get(index).and_then(|node| node.addresses.as_ref());
        let page = scrape(addresses.ok_or_else(|| not_running(index))?.http)?;
        if !page.contains(family) {
            return Err(ChaosError::Demand(format!("node {} has no metric {family}", index + 1)));
        }
        Ok(data_core_sum(&page, family) as u64)
    }
}

fn not_running(index: usize) -> ChaosError {
    ChaosError::Demand(format!("node {} does not run", index + 1))
}
