//! What commands say about a tenant's images: see `meta::txn::tenants`.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::display_name;
use admin_cluster::plan::{Effect, warning};
use meta::rights::may_open;
use meta::selection::{ImageSet, NUMBERS_MAX, of_numbers};
use meta::txn::access::{find_key, reads_key};
use meta::txn::{AdminError, clones, counted, last_word, quoted, tenants};
use placement::access::MayOpen;
use placement::layers::{LAYERS, OPTIONS};
use placement::tenants::tenant_in;
use placement::{ImageState, key};
use wire::ImageId;

/// How many images a tenant has outside the trash, in whichever pool.
pub(super) fn count_images(cluster: &mut Cluster, name: &str) -> Result<usize, Error> {
    let images = tenants::images_of(&cluster.keys(&tenants::reads_images(name))?, name)?;
    Ok(images.iter().filter(|image| image.state() != ImageState::Trashed).count())
}

/// Refuses to reuse the name of a removed tenant that still has images, also in the trash.
pub(super) fn check_nothing_remains(cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let images = tenants::images_of(&cluster.keys(&tenants::reads_images(name))?, name)?;
    let count = images.iter().filter(|image| image.state() != ImageState::Removing).count();
    if count == 0 {
        return Ok(());
    }

    let why = format!(
        "the removed tenant of that name has left {}. Choose another name, erase them with `drystone trash move-tenant {name}` and \
         `drystone trash rm`, or give --inherit-data",
        counted(count, "image", "images")
    );
    Err(Error::refused(format!("create tenant {name}"), why))
}

/// What a tenant's suspension or removal means for the users of its images.
pub fn suspension_effect(cluster: &mut Cluster, name: &str) -> Result<Effect, Error> {
    Ok(match count_images(cluster, name) {
        // A damaged record must not keep a tenant's names open.
        Err(Error::Plan(damage @ AdminError::Damaged(_))) => {
            warning(format!("its images are closed, and cannot be listed: {damage}"))
        }
        Err(error) => return Err(error),
        Ok(0) => "its names are closed, and it has no images".into(),
        Ok(count) => warning(format!(
            "its {} closed, with any key: attached disks get errors, and S3, NFS and mounts are not served",
            counted(count, "image is", "images are")
        )),
    })
}

/// Warns an administrator who has just given a tenant an image that the tenant's key cannot open. The change is made, so nothing fails.
pub fn warn_if_inaccessible(cluster: &mut Cluster, context: &dyn Context, image: ImageId, name: &str) {
    if let Ok(Some(obstacle)) = obstacle(cluster, image, name) {
        context.note(&warning(obstacle).to_string());
    }
}

fn obstacle(cluster: &mut Cluster, image: ImageId, name: &str) -> Result<Option<String>, Error> {
    let Some(tenant) = tenant_in(name) else { return Ok(None) };
    let keys = cluster.keys(&reads_key(tenant))?;
    let Some(record) = find_key(&keys, tenant).ok().filter(|record| tenants::is_tenant(&keys, record)) else {
        return Ok(None);
    };

    let lineage = ImageSet::One(image).in_table(LAYERS);
    let ancestors = clones::ancestors(&cluster.keys(std::slice::from_ref(&lineage))?, image)?;
    let family = Vec::from_iter(ancestors.iter().map(|parent| parent.image).chain([image]));

    let mut reads = vec![lineage, key::POOLS.to_owned()];
    for images in family.chunks(NUMBERS_MAX) {
        reads.extend([key::IMAGES, OPTIONS].map(|table| of_numbers(images, table)));
    }
    let view = cluster.keys(&reads)?.view()?;
    let Some((_, pool, _)) = view.names_of(image) else { return Ok(None) };

    let remedy = match may_open(&view, &record.rights, image) {
        MayOpen::No => {
            format!("the key lacks pool {pool}; `drystone key edit {tenant} --pool {}` adds it", quoted(pool))
        }
        MayOpen::NotItsParent => format!(
            "the key may not read what it was cloned from; `drystone image flatten {}` makes it independent, and \
             --also-read of `drystone key edit {tenant}` shares the parent",
            last_word(name)
        ),
        _ => return Ok(None),
    };
    Ok(Some(format!("{} belongs to tenant {tenant}, who cannot open it: {remedy}", display_name(name))))
}
