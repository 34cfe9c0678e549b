//! Keeps operations on a store's image from destroying objects that are locked.
//!
//! A store that cannot be read has no say, because a rollback or a removal is how a person gets rid of it.

use crate::offline::{OPENING_LIMIT, SCAN_LIMIT, is_store, read};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use placement::{Image, ImageState};
use s3::offline::{find_locked_bucket, has_lockable_bucket};

/// Refuses to do `what` to a store that has a locked object at `date_ms`, or else now. `remedy` ends the refusal.
pub fn check(
    cluster: &mut Cluster,
    image: &Image,
    date_ms: Option<u64>,
    what: &str,
    remedy: &str,
) -> Result<(), Error> {
    let is_whole = matches!(image.state(), ImageState::Ready | ImageState::Trashed);
    if !is_whole || !is_store(cluster, image)? || is_drill(cluster, image)? {
        return Ok(());
    }
    if !read(cluster, &image.name, OPENING_LIMIT, has_lockable_bucket).unwrap_or(false) {
        return Ok(());
    }

    // One wrong clock must not end a lock.
    let date_ms = date_ms.map_or_else(|| cluster.clock().map(|clock| clock.earliest_ms), Ok)?;
    let why = match read(cluster, &image.name, SCAN_LIMIT, |device| find_locked_bucket(device, date_ms)) {
        Ok(None) => return Ok(()),
        Ok(Some(bucket)) => format!("object lock protects versions in bucket {bucket}"),
        Err(error) => format!("it has a bucket with object lock, and {error}"),
    };

    Err(Error::refused(what, format!("{why}. {remedy}")))
}

/// Whether an administrator ends a drill. Anybody can set the label on a store, so it counts for no other key.
fn is_drill(cluster: &mut Cluster, image: &Image) -> Result<bool, Error> {
    let has_label = cluster.options(image.id)?.labels.contains_key(meta::backup::DRILL_LABEL);
    Ok(has_label && !cluster.is_restricted()?)
}
