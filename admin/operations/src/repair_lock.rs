//! The lock of a volume's repair.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::cluster_lock::ClusterLock;
use admin_cluster::files::display_name;
use meta::txn::edit::REPAIR_TARGET;
use placement::Image;

/// Keeps other repairs of a volume out. The image's hold fences a repair that was paused, and has lost its lock.
pub struct RepairLock {
    _lock: ClusterLock,
}

impl RepairLock {
    pub fn acquire(cluster: &Cluster, image: &Image) -> Result<Self, Error> {
        let what = format!("repair {}", display_name(&image.name));
        let on_conflict =
            move |holder| Error::refused(what.clone(), format!("another repair is running, as {holder}"));
        Ok(Self { _lock: ClusterLock::acquire(&cluster.contact, image.id, REPAIR_TARGET, on_conflict)? })
    }
}
