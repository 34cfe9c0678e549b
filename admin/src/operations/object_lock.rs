//! Keeps operations on a store's image from destroying objects that are locked.
//!
//! A store that cannot be read has no say, because a rollback or a removal is how a person gets rid of it.

use super::RequiredRole;
use crate::Error;
use crate::cluster::Cluster;
use crate::files::offline::{OPENING_LIMIT, SCAN_LIMIT, is_store, read};
use clap::Args;
use placement::{Image, ImageState};
use s3::offline::{find_locked_bucket, has_lockable_bucket};
use schemars::JsonSchema;
use serde::Deserialize;

/// The flag of the operations that would destroy a store's objects.
#[derive(Clone, Copy, Debug, Default, Args, Deserialize, JsonSchema)]
pub struct LockOverride {
    /// Destroy a store's objects even while object lock protects them. This takes an administrator's key.
    #[arg(long)]
    #[serde(default)]
    pub destroy_locked_objects: bool,
}

impl LockOverride {
    /// Refuses to destroy a store that has a locked object at `date_ms`, or else now.
    pub(crate) fn check(
        self,
        cluster: &mut Cluster,
        image: &Image,
        date_ms: Option<u64>,
        what: &str,
    ) -> Result<(), Error> {
        if self.destroy_locked_objects {
            return RequiredRole::Administrator.check(cluster);
        }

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

        let why = format!("{why}. Only an administrator's --destroy-locked-objects overrides that");
        Err(Error::refused(what, why))
    }
}

/// Whether an administrator ends a drill. Anybody can set the label on a store, so it counts for no other key.
fn is_drill(cluster: &mut Cluster, image: &Image) -> Result<bool, Error> {
    let has_label = cluster.options(image.id)?.labels.contains_key(meta::backup::DRILL_LABEL);
    Ok(has_label && !cluster.is_restricted()?)
}
