//! The retirement of a disk: finding the disk that a command names, and describing the data that is lost with it.

use crate::salvage;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::disk_status::DiskStatus;
use admin_cluster::plan::Effect;
use admin_cluster::state::ClusterState;
use meta::txn::disks::is_retired;
use meta::txn::{listed, plural};
use placement::layout::Weight;
use placement::{Disk, DiskFailure, Slice};
use std::collections::BTreeSet;
use std::time::Duration;
use wire::{DiskUuid, NodeId, PgId};

/// How long a command waits for placement groups that have lost their last complete copy to serve again. A new leader settles
/// within seconds, and if no disk is left to continue with, nothing comes of waiting longer.
const SALVAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The disk that a command names, and its condition.
pub struct ResolvedDisk {
    /// The path is empty if the disk is off the map. Of the slices only the IDs are filled in.
    pub disk: Disk,
    pub node: NodeId,
    /// Whether its node runs, and has it open.
    pub(crate) is_up: bool,
    /// Whether the disk is healthy, and neither drained nor retired.
    pub is_in_service: bool,
    /// Whether the log or the index of one of its slices is damaged.
    pub is_damaged: bool,
    /// Whether its node refuses the disk as an older copy of itself.
    pub(crate) is_old_copy: bool,
}

impl ResolvedDisk {
    /// The disk's name in messages.
    pub fn name(&self) -> String {
        let path = if self.disk.path.is_empty() { "off the map" } else { &self.disk.path };
        format!("disk {} ({path}) of node {}", self.disk.uuid, self.node)
    }
}

/// Finds a disk by its UUID, its path or `HOST:PATH`. A disk that is off the map, because it is retired or its node is
/// forgotten, is found only by its UUID.
pub fn resolve_disk(state: &ClusterState, name: &str, node: Option<NodeId>) -> Result<ResolvedDisk, Error> {
    // A name that is not a UUID is a path.
    let named_uuid: Option<DiskUuid> = name.to_lowercase().parse().ok();
    let status = find_on_map(state, name, named_uuid, node)?;

    let not_found = || Error::not_found("disk", name);
    let uuid = status.as_ref().map(|status| status.disk).or(named_uuid).ok_or_else(not_found)?;
    let (record, _) = state.view.disk(uuid).ok_or_else(not_found)?;
    if node.is_some_and(|node| node != record.node) {
        return Err(not_found());
    }

    let slices = record.slices.iter().map(|mark| Slice { id: mark.slice, core: 0, size_bytes: 0 }).collect();
    let Some(status) = status else {
        let disk = Disk { uuid, path: String::new(), slices };
        return Ok(ResolvedDisk {
            disk,
            node: record.node,
            is_up: false,
            is_in_service: false,
            is_damaged: false,
            is_old_copy: false,
        });
    };

    let disk = Disk { uuid, path: status.path.clone(), slices };
    let is_healthy = status.up && status.slices_failed == 0 && status.failing.is_none();
    Ok(ResolvedDisk {
        is_up: status.up,
        is_in_service: is_healthy && !is_fully_drained(state, &disk) && !is_retired(&state.view, uuid),
        is_damaged: status.is_damaged(),
        is_old_copy: status.failure == Some(DiskFailure::OldCopy),
        disk,
        node: record.node,
    })
}

/// Finds a disk among those that the nodes have registered. An ambiguous path is an error.
fn find_on_map(
    state: &ClusterState,
    path: &str,
    uuid: Option<DiskUuid>,
    node: Option<NodeId>,
) -> Result<Option<DiskStatus>, Error> {
    let mut matching = state.disks();
    matching.retain(|disk| {
        let has_path = disk.path == path || format!("{}:{}", disk.host, disk.path) == path;
        (Some(disk.disk) == uuid || has_path) && node.is_none_or(|node| node == disk.node)
    });
    if matching.len() <= 1 {
        return Ok(matching.pop());
    }

    let mut reason = format!("several disks have the path {path}: name one by its identity, or with --node");
    for disk in matching {
        reason += &format!("\n  {} on node {}: {}", disk.disk, disk.node, disk.state());
    }
    Err(Error::refused("choose a disk", reason))
}

fn is_fully_drained(state: &ClusterState, disk: &Disk) -> bool {
    let has_no_weight =
        state.view.layout.disks.get(&disk.uuid).is_some_and(|traits| traits.weight == Weight::NONE);
    has_no_weight && disk.slices.iter().all(|slice| state.view.pgs_of_slice(slice.id).next().is_none())
}

/// The lines of a plan that loses these placement groups. `after` is the cluster as the plan leaves it.
pub fn planned_loss(after: &ClusterState, lost: &[PgId]) -> Result<Vec<Effect>, Error> {
    let mut lines = Vec::new();
    if !lost.is_empty() {
        lines.push(Effect::Plain(describe_loss(after, lost)?));
        lines.extend(salvage::plan(after, lost, &BTreeSet::new()));
    }
    Ok(lines)
}

/// Says what the loss of these placement groups means for images.
fn describe_loss(state: &ClusterState, lost: &[PgId]) -> Result<String, Error> {
    let images = state.keys.images_in(&state.view, lost)?;
    let volumes = images.iter().filter(|name| placement::files::is_volume(name)).count();
    let otherwise = match volumes {
        0 => "as zeroes",
        _ if volumes == images.len() => "fail to read",
        _ => "as zeroes in a disk, while files and objects fail to read",
    };
    let images = if images.is_empty() { "no image".to_owned() } else { images.join(", ") };
    let pgs: Vec<String> = lost.iter().map(PgId::to_string).collect();
    let erasure_remark = if state.any_erasure_coded(lost) {
        " In an erasure-coded pool, blocks that no data shard has left fail to read until they are written \
         again."
    } else {
        ""
    };

    Ok(format!(
        "LOST with it: what it alone held of {} {}. Images with parts there: {images}. They \
         read as the newest of the other copies has them, or {otherwise}.{erasure_remark}",
        plural(pgs.len(), "placement group", "placement groups"),
        pgs.join(", ")
    ))
}

/// Waits until the `lost` placement groups have a primary again, and describes the loss. The text is to be appended to a
/// message: it starts with a newline, or is empty if nothing was lost.
pub fn wait_for_salvage(cluster: &mut Cluster, lost: &[PgId]) -> Result<String, Error> {
    if lost.is_empty() {
        return Ok(String::new());
    }

    cluster.wait_until(SALVAGE_TIMEOUT, |cluster, timed_out| {
        let state = ClusterState::read(cluster)?;
        let loss = describe_loss(&state, lost)?;
        let waiting: Vec<PgId> = state
            .pg_records()
            .filter(|(pg, record)| lost.contains(pg) && record.primary.is_none())
            .map(|(pg, _)| pg)
            .collect();

        if waiting.is_empty() {
            return Ok(Some(format!("\n{loss}")));
        }
        if !timed_out {
            return Ok(None);
        }
        Ok(Some(format!(
            "\n{loss}\nNot to be used yet: {}. A disk with another copy is not up (start \
             it, or retire it, too), or too few disks are left: `drystone status` says which.",
            listed(&waiting, "placement group", "placement groups")
        )))
    })
}
