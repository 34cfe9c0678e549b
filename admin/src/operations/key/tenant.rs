//! What plans say about a tenant's images: see `meta::txn::tenants`.

use crate::Error;
use crate::cluster::Cluster;
use crate::plan::{Effect, warning};
use meta::txn::{counted, tenants};
use placement::key;
use wire::ImageId;

/// How many images a tenant has outside the trash, in whichever pool.
pub(super) fn count_images(cluster: &mut Cluster, name: &str) -> Result<usize, Error> {
    let mut count = 0;
    for prefix in tenants::prefixes(name) {
        count += cluster.list::<ImageId>(&key::image_name(&prefix))?.len();
    }
    Ok(count)
}

/// What a tenant's suspension or removal means for the users of its images.
pub fn suspension_effect(cluster: &mut Cluster, name: &str) -> Result<Effect, Error> {
    Ok(match count_images(cluster, name)? {
        0 => "its names are closed, and it has no images".into(),
        count => warning(format!(
            "its {} closed, with any key: attached disks get errors, and S3, NFS and mounts wait",
            counted(count, "image is", "images are")
        )),
    })
}
