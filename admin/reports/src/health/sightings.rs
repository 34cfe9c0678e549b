//! What a service remembers of the nodes. The metadata does not say since when a node is down, and says nothing without a quorum.

use super::ClusterStatus;
use super::probes::{self, ProbeTarget};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::scrape::PageClient;
use placement::{Node, key};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::deadline::{Deadline, wall_ms};
use wire::{ClusterId, NodeId};

/// The nodes' records are read again after this time, and whenever a node comes or goes.
const TARGETS_AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub struct NodeSightings {
    cluster: Option<ClusterId>,
    targets: Vec<ProbeTarget>,
    targets_expiry: Option<Deadline>,
    live: BTreeSet<NodeId>,
    last_seen_ms: BTreeMap<NodeId, u64>,
}

impl NodeSightings {
    pub(crate) fn update(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let live: BTreeSet<NodeId> =
            cluster.range(key::LIVE)?.iter().filter_map(|item| key::parse_node(&item.key)).collect();

        if live != self.live || self.targets_expiry.is_none_or(|expiry| expiry.passed()) {
            let nodes: Vec<Node> = cluster.list(key::NODES)?;
            self.cluster = Some(cluster.id()?);
            self.targets = nodes.iter().map(ProbeTarget::of).collect();
            self.targets_expiry = Some(Deadline::after(TARGETS_AGE_MAX));
            self.last_seen_ms.retain(|id, _| nodes.iter().any(|node| node.id == *id));
        }

        let now_ms = wall_ms();
        self.last_seen_ms.extend(live.iter().map(|node| (*node, now_ms)));
        self.live = live;
        Ok(())
    }

    /// Says since when each node is down.
    pub fn add_to(&self, status: &mut ClusterStatus) {
        for node in status.nodes.iter_mut().filter(|node| !node.up) {
            node.down_since_ms = self.last_seen_ms.get(&node.id).copied();
        }
    }

    /// Probes the nodes of a cluster that does not answer. A service that has never reached it knows only its contacts.
    pub fn diagnose(&self, contact: &Contact) -> Result<Vec<String>, Error> {
        let reader = PageClient::new(contact.metrics_token.as_ref(), self.cluster);
        if !self.targets.is_empty() {
            return Ok(probes::diagnose(&reader, &self.targets));
        }

        let targets = Vec::from_iter(contact.addresses()?.into_iter().map(ProbeTarget::at));
        Ok(probes::diagnose(&reader, &targets))
    }
}
