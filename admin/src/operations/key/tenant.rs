//! Suspends and resumes a tenant's images together with its key: see `meta::txn::tenants`.

use crate::Error;
use crate::cluster::Cluster;
use crate::files::wait_until_closed;
use crate::plan::{Effect, warning};
use meta::selection::NUMBERS_MAX;
use meta::txn::{counted, tenants};
use placement::{Image, key};
use wire::ImageId;

/// A tenant's images outside the trash, in whichever pool.
pub(super) struct TenantImages {
    disks: Vec<ImageId>,
    volumes: Vec<ImageId>,
}

impl TenantImages {
    pub(super) fn read(cluster: &mut Cluster, name: &str) -> Result<Self, Error> {
        let [disks, file_systems, stores] = tenants::prefixes(name).map(|prefix| key::image_name(&prefix));
        let volumes = [cluster.list(&file_systems)?, cluster.list(&stores)?].concat();
        Ok(Self { disks: cluster.list(&disks)?, volumes })
    }

    pub(super) fn count(&self) -> usize {
        self.disks.len() + self.volumes.len()
    }
}

/// What a plan says about [`suspend`].
pub fn suspension_effects(cluster: &mut Cluster, name: &str) -> Result<Vec<Effect>, Error> {
    let TenantImages { disks, volumes } = TenantImages::read(cluster, name)?;

    let mut effects = Vec::new();
    if !volumes.is_empty() {
        let volumes = counted(volumes.len(), "file system or store is", "file systems and stores are");
        effects.push(warning(format!("its {volumes} stopped, for S3, NFS and mounts with any key")));
    }
    if !disks.is_empty() {
        let disks = counted(disks.len(), "disk is", "disks are");
        effects.push(warning(format!(
            "its {disks} fenced: whoever has one attached, with any key, gets errors until it is attached again"
        )));
    }
    Ok(effects)
}

/// Ends all access to the images of a tenant whose key is suspended. It can be repeated after a failure.
pub fn suspend(cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let first = TenantImages::read(cluster, name)?;
    let volumes = suspend_images(cluster, name, &first.volumes);
    suspend_images(cluster, name, &first.disks)?;
    wait_for_services(cluster, &volumes?)?;

    // A request that a node admitted just before the suspension may have created or started a volume since.
    stop_volumes(cluster, name)
}

/// The part of [`suspend`] for file systems and stores.
pub fn stop_volumes(cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let images = TenantImages::read(cluster, name)?;
    let volumes = suspend_images(cluster, name, &images.volumes)?;
    wait_for_services(cluster, &volumes)
}

/// Returns the volumes among the images. A transaction that fails does not keep the others from being tried.
fn suspend_images(cluster: &mut Cluster, name: &str, images: &[ImageId]) -> Result<Vec<Image>, Error> {
    let results = Vec::from_iter(images.chunks(NUMBERS_MAX).map(|batch| {
        let reads = tenants::reads(name, batch);
        cluster.change("the tenant's images", &reads, |keys| tenants::suspend(keys, name, batch))
    }));

    let volumes: Vec<Vec<Image>> = results.into_iter().collect::<Result<_, _>>()?;
    Ok(volumes.concat())
}

fn wait_for_services(cluster: &mut Cluster, volumes: &[Image]) -> Result<(), Error> {
    for volume in volumes {
        wait_until_closed(cluster, volume)?;
    }
    Ok(())
}

/// Starts the volumes that [`suspend`] has stopped, once the key is resumed.
pub(super) fn resume(cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    for batch in TenantImages::read(cluster, name)?.volumes.chunks(NUMBERS_MAX) {
        let reads = tenants::reads(name, batch);
        cluster.apply("the tenant's images", &reads, |keys| tenants::resume(keys, name, batch))?;
    }
    Ok(())
}
