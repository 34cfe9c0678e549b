//! The snapshots that commands take for their own use.

use crate::Error;
use crate::cluster::Cluster;
use crate::words::dated_name;
use meta::txn::edit::{Edit, SnapshotPurpose};
use placement::layers::Snapshot;
use support_os::deadline::wall_ms;
use support_os::random_u128;
use wire::ImageId;

/// Takes a snapshot whose record says what it is for.
pub fn take_snapshot_for(
    cluster: &mut Cluster,
    image: ImageId,
    name: String,
    created_ms: u64,
    purpose: SnapshotPurpose,
) -> Result<Snapshot, Error> {
    cluster.flush_or_warn([image])?;

    let taken = cluster.edit(Edit::SnapshotFor { image, name, created_ms, purpose })?;
    cluster.settle(cluster.committed())?;
    Ok(taken)
}

/// Takes a snapshot for this command alone. The cluster removes it if the command does not.
pub fn take_temporary(cluster: &mut Cluster, image: ImageId, purpose: &str) -> Result<Snapshot, Error> {
    take_snapshot_for(cluster, image, temporary_name(purpose)?, wall_ms(), SnapshotPurpose::Temporary)
}

pub fn temporary_name(purpose: &str) -> Result<String, Error> {
    let dated = dated_name(purpose, wall_ms(), []);
    let random_24_bits = (random_u128()? as u32) >> 8;
    Ok(format!("{dated}-{random_24_bits:06x}"))
}
