//! The notes of the cluster's status: what an administrator should know, although it does not affect the health.

use super::{ClusterStatus, PgShortages, PoolStatus};
use crate::disk_status::DiskStatus;
use crate::files::{ServiceFindings, repairs};
use crate::state::ClusterState;
use crate::units::ByteSize;
use crate::{layout, retirement};

pub(super) fn collect(state: &ClusterState, status: &ClusterStatus) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(meta::versions::mixed(&state.view));
    notes.extend(status.pools.iter().filter_map(overcommitment));

    for problem in &status.cluster_problems {
        if problem.kind.is_note() {
            notes.push(problem.to_string());
        }
    }
    for node in &status.nodes {
        // An exceeded budget is listed among the problems.
        if !node.exceeds_memory_budget() {
            notes.extend(node.memory_shortage(state));
        }
    }

    notes.extend(status.disks.iter().filter_map(DiskStatus::note));
    notes.extend(layout::placement_notes(state));
    notes.extend(layout::imbalance_notes(&status.disks));
    notes.extend(retirement::replacement_reminders(state));
    notes.extend(PgShortages::find(state, &status.pools).notes);
    notes.extend(ServiceFindings::collect(&state.keys, &state.view).notes);
    notes.extend(repairs::stopped_volumes(&state.view));
    notes.extend(status.access.notes());
    notes
}

fn overcommitment(pool: &PoolStatus) -> Option<String> {
    let provisioned = ByteSize(pool.space.provisioned_bytes);
    let capacity = ByteSize(pool.space.capacity_bytes);
    if pool.active != pool.pgs || provisioned <= capacity {
        return None;
    }

    Some(format!(
        "pool {} is overcommitted: its images may grow to {provisioned}, but it has room for {capacity}, which is {} less",
        pool.name,
        ByteSize(pool.space.overcommitted_bytes)
    ))
}
