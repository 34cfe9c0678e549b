//! Sharing between the copies of a clone and of its parent. A clone's first stream builds on the nearest ancestor that the target has,
//! and the target clones its copy of that.

use super::exposure::LossExposure;
use super::identity;
use super::receive::find_image;
use super::receiver::VisibleSnapshots;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::txn::pool_losses::PoolLosses;
use placement::layers::Snapshot;
use placement::{Image, ImageState, key};
use serde::{Deserialize, Serialize};
use wire::{ImageId, Layer};

/// A snapshot that an image inherits from.
pub struct Ancestor {
    /// `None` if the image was removed, and stays only for its clones.
    pub image: Option<Image>,
    pub snapshot: Snapshot,
}

/// An image's ancestors as far as the caller sees them, the nearest first.
pub fn ancestors(cluster: &mut Cluster, image: ImageId) -> Result<Vec<Ancestor>, Error> {
    let mut found = Vec::new();
    for parent in cluster.ancestors(image)? {
        let Some(snapshot) = cluster.snapshot_at(parent.image, parent.layer)? else { break };
        found.push(Ancestor { image: cluster.value(&key::image(parent.image))?, snapshot });
    }
    Ok(found)
}

/// The snapshots to send before an image so that its copy shares their blocks, the oldest first. Removed ones cannot be sent.
pub fn ancestors_to_send(cluster: &mut Cluster, image: &Image) -> Result<Vec<(Image, Snapshot)>, Error> {
    let sendable =
        ancestors(cluster, image.id)?.into_iter().rev().filter_map(|Ancestor { image, snapshot }| {
            let image =
                image.filter(|image| matches!(image.state(), ImageState::Ready | ImageState::Importing))?;
            (!snapshot.hidden).then_some((image, snapshot))
        });
    Ok(sendable.collect())
}

/// What the target needs in order to find its copy of an ancestor.
#[derive(Serialize, Deserialize)]
pub(super) struct ParentQuery {
    /// The snapshot's identity.
    pub id: String,
    /// The names that the copy may have.
    pub names: Vec<String>,
    /// The identity of the snapshot's image, unless that was removed.
    pub source: Option<String>,
    pub exposure: LossExposure,
}

impl ParentQuery {
    /// The copy of the snapshot in the image of this name, if there is one and no loss of data may have made the two differ.
    pub fn find_in(
        &self,
        cluster: &mut Cluster,
        losses: &PoolLosses,
        name: &str,
    ) -> Result<Option<Snapshot>, Error> {
        let Some((image, snapshot)) = find_snapshot(cluster, name, &self.id)? else { return Ok(None) };
        if losses.count == 0 && self.exposure.count == 0 {
            return Ok(Some(snapshot));
        }

        let Some(copy) = cluster.options(image.id)?.copy_of else { return Ok(None) };
        let own = LossExposure::new(losses, image.id, image.pools(), &cluster.ancestors(image.id)?);
        let is_trusted = self.source.as_ref() == Some(&copy.source)
            && copy.scopes.is_some()
            && self.exposure.is_intact_source_of(&copy)
            && own.is_intact_copy(&copy)
            && snapshot.lineage.layer >= copy.trusted_from.unwrap_or(Layer::BASE);
        Ok(is_trusted.then_some(snapshot))
    }
}

/// The snapshot with this identity in the image of this name.
pub(super) fn find_snapshot(
    cluster: &mut Cluster,
    name: &str,
    id: &str,
) -> Result<Option<(Image, Snapshot)>, Error> {
    let Some(image) = find_image(cluster, name)? else { return Ok(None) };
    let cluster_id = cluster.id()?;

    let mut snapshots = VisibleSnapshots::read(cluster, &image)?.current.into_iter();
    Ok(snapshots.find(|snapshot| identity(cluster_id, snapshot) == id).map(|snapshot| (image, snapshot)))
}
