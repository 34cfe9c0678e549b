//! The cluster's status for a caller that polls it.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::scrape::NodeToken;
use admin_reports::health::probes::{self, ProbeFindings};
use admin_reports::health::sightings::NodeSightings;
use admin_reports::health::{ClusterStatus, Health, RecentlyActivePgs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use support_os::deadline::Deadline;

/// How long the findings of probes are repeated, unless the health changes or a node comes or goes.
const PROBES_TTL: Duration = Duration::from_secs(15);

struct RecentProbes {
    findings: ProbeFindings,
    health: Health,
    nodes_up: usize,
    expiry: Deadline,
}

impl RecentProbes {
    fn holds_for(&self, status: &ClusterStatus) -> bool {
        self.health == status.health && self.nodes_up == status.nodes_up() && !self.expiry.passed()
    }
}

/// What a key's earlier reads of the status have seen.
#[derive(Default)]
pub(crate) struct StatusMemory {
    active_pgs: RecentlyActivePgs,
    probes: Option<RecentProbes>,
}

pub(crate) struct StatusReader {
    pub memory: Arc<Mutex<StatusMemory>>,
    pub sightings: Arc<NodeSightings>,
    /// The service's own token for the nodes' pages.
    pub metrics_token: Option<NodeToken>,
}

impl StatusReader {
    pub fn read(&self, cluster: &mut Cluster) -> Result<ClusterStatus, Error> {
        let mut memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        // This refuses tenants, so nothing below runs for them.
        let mut status = ClusterStatus::poll(cluster, &mut memory.active_pgs)?;
        self.sightings.add_to(&mut status);

        cluster.contact.metrics_token.clone_from(&self.metrics_token);
        let recent = match memory.probes.take() {
            Some(recent) if recent.holds_for(&status) => recent,
            _ => RecentProbes {
                findings: probes::find(&status, cluster)?,
                health: status.health,
                nodes_up: status.nodes_up(),
                expiry: Deadline::after(PROBES_TTL),
            },
        };

        memory.probes.insert(recent).findings.clone().add_to(&mut status);
        Ok(status)
    }
}
