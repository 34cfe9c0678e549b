//! Refuses operations on images and snapshots that are in use. In each check, `action` names the operation for the error.

pub use crate::cluster::user_query::{
    QueryScope, UserReport, is_own_program, is_this_process, query, short_name,
};

use crate::Error;
use crate::cluster::Cluster;
use crate::error::{InUse, NoReplyReason, SilentNode};
use placement::layers::Snapshot;
use placement::{Access, Image, ImageUser};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::deadline::Stopwatch;
use wire::{ImageId, Layer};

/// How the attach service names itself to the cluster.
pub const ATTACH_PROGRAM: &str = "drystone attach";

/// How long a client may still be listed after it has closed the image or has exited.
const CLOSE_GRACE: Duration = Duration::from_secs(1);
/// How long a client may need to fail over from a node that has stopped answering.
const FAILOVER_GRACE: Duration = Duration::from_secs(8);
/// How long a node that has died may still count as up.
const LEASE_GRACE: Duration = Duration::from_secs(10);

/// Fails if somebody has the image open, or may have.
pub fn check_unused(cluster: &mut Cluster, image: &Image, action: &str) -> Result<(), Error> {
    check_users(cluster, image, action, |_| true)
}

/// Like `check_unused`, for an import. That has no `--force`, and does not disturb clients that read only snapshots.
pub fn check_importable(cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    let action = format!("import into image {}", image.name);
    check_users(cluster, image, &action, |user| user.access != Some(Access::Snapshots)).map_err(without_force)
}

/// Removes the hint at `--force` from an error, for a command that has no such flag.
pub fn without_force(mut error: Error) -> Error {
    if let Error::InUse { why: in_use, .. } = &mut error {
        in_use.may_force = false;
    }
    error
}

/// Like `check_unused`, but only the users for which `conflicts` holds count.
pub fn check_users(
    cluster: &mut Cluster,
    image: &Image,
    action: &str,
    conflicts: impl Fn(&ImageUser) -> bool,
) -> Result<(), Error> {
    let stopwatch = Stopwatch::start();
    loop {
        let report = query(cluster, Some(image.id), QueryScope::AllNodes)?;
        let users: Vec<ImageUser> = report.of(image.id).filter(|user| conflicts(user)).cloned().collect();
        let (uncertain_nodes, down_nodes): (Vec<SilentNode>, Vec<SilentNode>) =
            report.silent.into_iter().partition(SilentNode::may_hide_users);

        if users.is_empty() && uncertain_nodes.is_empty() {
            // The clients of a node that is down are not seen until they have reached another node.
            let may_be_failing_over = down_nodes.iter().any(|node| node.why == NoReplyReason::Down);
            if !may_be_failing_over || stopwatch.elapsed() >= FAILOVER_GRACE {
                for node in &down_nodes {
                    tracing::warn!("{node}");
                }
                return Ok(());
            }
        } else {
            let may_have_died =
                users.is_empty() && uncertain_nodes.iter().all(|node| node.why == NoReplyReason::Unreachable);
            let grace = if may_have_died { LEASE_GRACE } else { CLOSE_GRACE };
            if stopwatch.elapsed() >= grace {
                let in_use =
                    InUse { image: image.name.clone(), users, silent: uncertain_nodes, may_force: true };
                return Err(Error::InUse { what: action.to_owned(), why: in_use });
            }
        }

        cluster.wait_for_change()?;
    }
}

/// Fails if somebody is known to read one of these snapshots.
pub fn check_no_readers(cluster: &mut Cluster, snapshots: &[Snapshot], action: &str) -> Result<(), Error> {
    let users = snapshot_readers(cluster, snapshots)?;
    let Some(first) = users.first() else { return Ok(()) };

    let image = cluster.image_by_id(first.image)?.name;
    let in_use = InUse { image, users, silent: Vec::new(), may_force: true };
    Err(Error::InUse { what: action.to_owned(), why: in_use })
}

/// Keeps only the snapshots that nobody is known to read.
pub fn without_readers(cluster: &mut Cluster, mut snapshots: Vec<Snapshot>) -> Result<Vec<Snapshot>, Error> {
    for reader in snapshot_readers(cluster, &snapshots)? {
        snapshots.retain(|snapshot| {
            snapshot.image != reader.image || !reader.snapshots.contains(&snapshot.lineage.layer)
        });
    }
    Ok(snapshots)
}

/// The clients that read any of these snapshots, as far as the nodes that answer know.
fn snapshot_readers(cluster: &mut Cluster, snapshots: &[Snapshot]) -> Result<Vec<ImageUser>, Error> {
    let Some(first) = snapshots.first() else { return Ok(Vec::new()) };
    let is_one_image = snapshots.iter().all(|snapshot| snapshot.image == first.image);
    let image = if is_one_image { Some(first.image) } else { None };
    let wanted: BTreeSet<(ImageId, Layer)> =
        snapshots.iter().map(|snapshot| (snapshot.image, snapshot.lineage.layer)).collect();

    cluster.wait_until(CLOSE_GRACE, |cluster, timed_out| {
        let report = query(cluster, image, QueryScope::LiveNodes)?;
        let mut readers: Vec<ImageUser> =
            report.by_image.into_values().flat_map(BTreeMap::into_values).collect();
        readers.retain(|user| user.snapshots.iter().any(|layer| wanted.contains(&(user.image, *layer))));

        if readers.is_empty() || timed_out { Ok(Some(readers)) } else { Ok(None) }
    })
}
