//! The one wait for a cluster that has come to rest.
//!
//! Clean PGs alone do not say that. The metadata takes a dead node for alive until its lease ends, a new pool gets its classes
//! after its PGs, and space is reported later than PGs are.

use crate::LIMIT;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::state::ClusterState;
use admin_reports::health::ClusterStatus;
use wire::NodeId;

/// `ended` are the nodes that the test has stopped or killed.
pub(crate) fn settle(admin: &mut Cluster, ended: &[NodeId]) -> ClusterStatus {
    let settled = admin.wait_until(LIMIT, |admin, has_timed_out| {
        let status = ClusterStatus::read(admin)?;
        match awaited(admin, &status, ended)? {
            None => Ok(Some(status)),
            Some(what) if has_timed_out => {
                Err(Error::timed_out(format!("{what} ({})", status.summary()), LIMIT))
            }
            Some(_) => Ok(None),
        }
    });
    settled.unwrap_or_else(|error| panic!("{error}"))
}

/// What is still to come.
fn awaited(
    admin: &mut Cluster,
    status: &ClusterStatus,
    ended: &[NodeId],
) -> Result<Option<&'static str>, Error> {
    if status.nodes.iter().any(|node| node.up && ended.contains(&node.id)) {
        return Ok(Some("the end of a dead node's lease"));
    }
    if !status.is_clean() {
        return Ok(Some("all copies"));
    }
    if status.pools.iter().any(|pool| pool.space.capacity_bytes == 0) {
        return Ok(Some("the reports of space"));
    }

    let view = ClusterState::of_hardware(admin)?.view;
    // Pools get no classes while restored metadata is unconfirmed.
    let assigns_classes = !view.layout.disks.is_empty() && !view.holdings().are_hints();
    let has_classes = |pool| view.layout.pools.get(pool).is_some_and(|spread| !spread.classes.is_empty());
    if assigns_classes && !view.pools().keys().all(has_classes) {
        return Ok(Some("the classes of the pools"));
    }
    Ok(None)
}
