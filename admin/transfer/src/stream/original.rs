//! Finds the image that a stream's snapshot was taken of.

use super::is_same_image;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use placement::layers::{self, ImageOptions};
use placement::{Image, ImageState, key};
use wire::ImageId;

/// The image of which the snapshot with this identity was taken, if that is in this cluster or in its trash.
pub fn find_original(cluster: &mut Cluster, snapshot: &str) -> Result<Option<Image>, Error> {
    let own = format!("{}:", cluster.id()?);
    let number = snapshot.strip_prefix(&own).and_then(|rest| rest.split(':').next()?.parse().ok());
    let Some(former) = number.map(ImageId) else { return Ok(None) };

    if let Some(image) = existing(cluster, former)? {
        return Ok(Some(image));
    }

    // A move gives an image a new number. Its options keep the first one, and its snapshots those in between.
    for options in cluster.list::<ImageOptions>(layers::OPTIONS)? {
        let Some(first) = options.original_id else { continue };
        if first == former || has_snapshot_of(cluster, options.image, snapshot)? {
            return existing(cluster, options.image);
        }
    }
    Ok(None)
}

fn existing(cluster: &mut Cluster, id: ImageId) -> Result<Option<Image>, Error> {
    let image = cluster.value::<Image>(&key::image(id))?;
    Ok(image.filter(|image| !image.removing || image.state() == ImageState::Trashed))
}

/// Whether an image has a snapshot that was taken of the same image as the one with this identity.
fn has_snapshot_of(cluster: &mut Cluster, image: ImageId, identity: &str) -> Result<bool, Error> {
    let mut origins = cluster.snapshots(image)?.into_iter().filter_map(|snapshot| snapshot.origin);
    Ok(origins.any(|origin| is_same_image(&origin, identity)))
}
