//! The one restart that a degraded cluster allows: that of a node with a new disk, which may be what the pools are waiting for.

use super::resources::Node;
use super::{Error, Round, member, objects};
use crate::drystone::Health;

impl Round<'_> {
    /// A node whose pod lacks one of its disks, and which the cluster allows to stop. The caller has seen all nodes up.
    pub(super) async fn node_with_new_disk(&self, health: &Health) -> Result<Option<&Node>, Error> {
        for node in &self.nodes {
            let lacks_disk = self.pod(node).is_some_and(|pod| objects::lacks_disk(pod, node));
            if let Some(member) = member(health, node).filter(|_| lacks_disk)
                && self.drystone.explain_node(member.id).await?.allows_stop()
            {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }
}
