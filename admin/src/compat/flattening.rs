//! Cancels flattening beside nodes before 0.4.0. As the leader, such a node may resume a job that has just been cancelled.

use crate::Error;
use crate::cluster::Cluster;
use meta::txn::edit::Edit;
use placement::{Feature, Node, key};
use std::time::Duration;
use wire::ImageId;

/// How long a leader of version 0.3.0 may keep recording progress, which asks for flattening again.
const OLD_LEADER_LAG: Duration = Duration::from_secs(2);

/// Whether any node would resume a cancelled job if it led.
pub(crate) fn may_resume(cluster: &mut Cluster) -> Result<bool, Error> {
    let nodes = cluster.list::<Node>(key::NODES)?;
    Ok(nodes.iter().any(|node| !node.supports(Feature::FlattenCancellation)))
}

/// Repeats a cancellation until the job has not come back after a pause.
pub(crate) fn cancel_until_stopped(cluster: &mut Cluster, image: ImageId) -> Result<(), Error> {
    loop {
        cluster.pause(OLD_LEADER_LAG)?;

        let was_resumed: bool = cluster.edit(Edit::CancelFlatten { image })?;
        if !was_resumed {
            return Ok(());
        }
    }
}
