//! How a Cluster gets its ID. The resource may have been deleted and applied again, so its hosts may hold a cluster already, and some of
//! them may have been reinstalled since. All pods therefore begin by joining, and one creates a cluster only when all have been found blank.

use super::resources::{Node, is_deleted, noted};
use super::{Error, Round, conclude, is_ready, termination, waiting};
use kube::ResourceExt;

impl Round<'_> {
    /// Takes the next step. The founder is recorded before its pod is made, so that there is never a second.
    pub(super) async fn found(&self) -> Result<(), Error> {
        for node in &self.nodes {
            let work =
                async { if is_deleted(*node) { self.stop(node).await } else { self.probe(node).await } };
            conclude(&self.api.nodes, node, work).await?;
        }
        for pool in &self.pools {
            conclude(&self.api.pools, pool, self.pool(pool, None)).await?;
        }

        if self.pods.iter().any(is_ready) {
            return self.note_id().await;
        }
        match self.nodes.iter().find(|node| self.is_founder(node)) {
            Some(founder) => waiting(format!("Node {} is founding it", founder.name_any())),
            None => self.choose_founder().await,
        }
    }

    fn is_founder(&self, node: &Node) -> bool {
        *noted(self.cluster, "founder") == node.name_any()
    }

    /// No token exists before the cluster has its ID, so the join fails on every host that is not a node.
    fn is_blank(&self, node: &Node) -> bool {
        self.pod(node).and_then(termination::message).is_some_and(termination::is_blank_host)
    }

    /// Runs a node's pod, which shows whether its host is blank. Only a founder's pod that still tries to join is made again.
    async fn probe(&self, node: &Node) -> Result<(), Error> {
        match (self.is_blank(node), self.is_founder(node)) {
            (true, true) => self.stop(node).await,
            (true, false) if self.pod(node).is_some_and(|pod| !self.is_outdated(node, pod)) => {
                waiting("it waits for its cluster")
            }
            _ => self.node(node, None).await,
        }
    }

    async fn choose_founder(&self) -> Result<(), Error> {
        let mut nodes = self.nodes.iter().filter(|node| !is_deleted(**node));
        if let Some(node) = nodes.clone().find(|node| !self.is_blank(node)) {
            return waiting(format!(
                "it waits for its nodes to form a quorum, or for all to be found blank: see Node {}",
                node.name_any()
            ));
        }

        let Some(first) = nodes.next() else { return waiting("it has no Node") };
        self.api.clusters.note(self.cluster, "founder", &first.name_any()).await?;
        waiting("it is being founded")
    }

    async fn note_id(&self) -> Result<(), Error> {
        let health = self.drystone.health().await;
        if let Err(failure) = &health {
            self.close(Err(failure)).await?;
        }

        self.api.clusters.note(self.cluster, "id", &health?.cluster).await?;
        waiting("its nodes are being checked")
    }
}
