//! Where a write's time goes, from this client's clock and from what the nodes have counted meanwhile.

use super::Measurement;
use crate::links::PARALLEL_QUERIES_MAX;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::scrape::{self, PageClient};
use admin_cluster::state::ClusterState;
use serde::Serialize;
use support_os::process::parallel_map;

const ACTION: &str = "tell where a write's time goes";

/// The mean latency of a write, in parts that add up to it.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Breakdown {
    /// This client's CPU time.
    pub client_us: f64,
    /// The round trip to the primary, including the wake-ups at both ends.
    pub network_us: f64,
    /// The primary's time beyond that of one drive: mostly the round trips to the other members, and the wait for the slowest.
    pub node_us: f64,
    /// The time from the write's arrival at a member until its drive has made it durable.
    pub drive_us: f64,
    /// Writes of other clients, which the nodes' means include.
    pub other_writes: u64,
}

/// The sum and the count of a histogram, over all cores and slices.
#[derive(Clone, Copy, Default)]
struct HistogramTotal {
    seconds: f64,
    count: f64,
}

impl HistogramTotal {
    fn add(&mut self, page: &str, family: &str, op: &str) {
        let label = format!("op=\"{op}\"");
        let lines: Vec<&str> =
            page.lines().filter(|line| line.starts_with(family) && line.contains(&label)).collect();
        let lines = lines.join("\n");

        self.seconds += scrape::data_core_sum(&lines, &format!("{family}_sum"));
        self.count += scrape::data_core_sum(&lines, &format!("{family}_count"));
    }

    fn mean_us_since(self, before: Self) -> Option<f64> {
        let has_grown = self.count > before.count && self.seconds >= before.seconds;
        if !has_grown {
            return None;
        }
        Some((self.seconds - before.seconds) * 1e6 / (self.count - before.count))
    }
}

/// The write latency histograms of the nodes that are up.
#[derive(Default)]
pub(super) struct NodeTimes {
    nodes: usize,
    primaries: HistogramTotal,
    slices: HistogramTotal,
}

impl NodeTimes {
    pub(super) fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        let state = ClusterState::read(cluster)?;
        let mut nodes = state.nodes();
        nodes.retain(|node| state.is_up(node.id));
        let id = cluster.id()?;
        let reader = PageClient::new(cluster.contact.metrics_token.as_ref(), Some(id));

        let pages = parallel_map(&nodes, PARALLEL_QUERIES_MAX, |node| {
            let address = node.http.ok_or_else(|| format!("node {} serves no metrics", node.id))?;
            let page = reader.page(address, "/metrics", scrape::PAGE_TIMEOUT);
            page.map_err(|error| format!("the metrics at {address} cannot be read: {error}"))
        });

        let mut times = Self::default();
        for page in pages {
            times.add(&page.map_err(|why| Error::refused(ACTION, why))?);
        }
        Ok(times)
    }

    fn add(&mut self, page: &str) {
        self.nodes += 1;
        self.primaries.add(page, "drystone_operation_duration_seconds", "write");
        self.slices.add(page, "drystone_slice_operation_duration_seconds", "change");
    }
}

impl Breakdown {
    /// Breaks down the latency of `writes`, from how the nodes' histograms have grown since `before`.
    pub(super) fn since(
        cluster: &mut Cluster,
        writes: &Measurement,
        before: &NodeTimes,
    ) -> Result<Self, Error> {
        let after = NodeTimes::read(cluster)?;
        let nodes_changed = || Error::refused(ACTION, "a node has come or gone meanwhile");
        if before.nodes != after.nodes {
            return Err(nodes_changed());
        }

        let primary_us = after.primaries.mean_us_since(before.primaries).ok_or_else(nodes_changed)?;
        let slice_us = after.slices.mean_us_since(before.slices).ok_or_else(nodes_changed)?;
        if primary_us > writes.mean_us {
            return Err(Error::refused(
                ACTION,
                "slower writes of other clients hide its own in the nodes' metrics",
            ));
        }

        // The times are nested: the drive's lies within the primary's, and the primary's within the client's.
        let drive_us = slice_us.min(primary_us);
        let outside_us = writes.mean_us - primary_us;
        let client_us = writes.client_cpu_us.min(outside_us);
        let counted = (after.primaries.count - before.primaries.count) as u64;
        Ok(Self {
            client_us,
            network_us: outside_us - client_us,
            node_us: primary_us - drive_us,
            drive_us,
            other_writes: counted.saturating_sub(writes.operations),
        })
    }
}
