//! The one restart that a degraded cluster allows: that of a node with a new disk, which may be what the pools are waiting for.

use super::resources::Node;
use super::{Error, Round, member, objects};
use crate::drystone::{Health, Pool};
use serde::Deserialize;
use std::collections::BTreeSet;

/// What `drystone pg ls` says of one.
#[derive(Deserialize)]
struct PlacementGroup {
    pg: PgId,
    /// The slices with complete copies.
    in_sync: Vec<u64>,
}

#[derive(Deserialize)]
struct PgId {
    pool: u64,
}

/// What `drystone node ls` says of one.
#[derive(Deserialize)]
struct ListedNode {
    id: u64,
    disks: Vec<ListedDisk>,
}

#[derive(Deserialize)]
struct ListedDisk {
    slices: Vec<Slice>,
}

#[derive(Deserialize)]
struct Slice {
    id: u64,
}

/// Whether a placement group can do without these slices for a restart. One with all its copies can, as in any rollout.
fn can_spare(in_sync: &[u64], pool: &Pool, slices: &BTreeSet<u64>) -> bool {
    let members = pool.code.as_ref().map_or(pool.copies, |code| code.data + code.parity);
    let elsewhere = in_sync.iter().filter(|slice| !slices.contains(slice)).count();
    in_sync.len() >= members.into() || elsewhere == in_sync.len() || elsewhere >= pool.min_copies.into()
}

impl Round<'_> {
    /// A node whose pod lacks one of its disks, and whose restart takes no degraded placement group below its minimum.
    /// The caller has seen all nodes up.
    pub(super) async fn node_with_new_disk(&self, health: &Health) -> Result<Option<&Node>, Error> {
        for node in &self.nodes {
            let lacks_disk = self.pod(node).is_some_and(|pod| objects::lacks_disk(pod, node));
            if let Some(member) = member(health, node).filter(|_| lacks_disk)
                && self.pools_can_spare(member.id).await?
            {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }

    async fn pools_can_spare(&self, node_id: u64) -> Result<bool, Error> {
        let nodes: Vec<ListedNode> = self.drystone.ask(&["node", "ls"]).await?;
        let disks = nodes.iter().filter(|node| node.id == node_id).flat_map(|node| &node.disks);
        let slices = disks.flat_map(|disk| &disk.slices).map(|slice| slice.id).collect();

        let pools: Vec<Pool> = self.drystone.ask(&["pool", "ls"]).await?;
        let groups: Vec<PlacementGroup> = self.drystone.ask(&["pg", "ls"]).await?;
        Ok(groups.iter().all(|group| {
            let pool = pools.iter().find(|pool| pool.id == group.pg.pool);
            pool.is_some_and(|pool| can_spare(&group.in_sync, pool, &slices))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_node_stays_while_it_has_one_of_the_last_copies() {
        let pool = json!({"id": 1, "name": "p", "copies": 3, "min_copies": 2, "failure_domain": "host", "pg_count": 1});
        let pool: Pool = serde_json::from_value(pool).unwrap();
        let own = BTreeSet::from([1]);

        assert!(can_spare(&[1, 2, 3], &pool, &own));
        assert!(can_spare(&[2, 3], &pool, &own));
        assert!(can_spare(&[2], &pool, &own));
        assert!(!can_spare(&[1, 2], &pool, &own));
    }
}
