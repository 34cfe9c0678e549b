//! The space that images take. It is not stored anywhere: the primaries count it on request.

mod image;
mod scanner;

pub use image::ImageSpace;

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::family::{CloneDepth, CloneGraph};
use admin_cluster::units::{Seconds, disk_size};
use client::Space;
use meta::txn::some_of;
use placement::layers::{self, ALL_IMAGES, ImageOptions};
use placement::{Image, ImageState, Pool};
use scanner::SpaceScanner;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::Question;
use wire::{ImageId, PoolId};

/// Whether an image that takes space still exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Standing")]
#[serde(rename_all = "lowercase")]
pub enum ImageLifecycle {
    /// The image exists.
    Live,
    /// The image is in the trash.
    Trashed,
    /// The image was removed. Clones still need some of its data, or it is still being erased.
    Removed,
}

/// The space that an image and its snapshots take, before replication or erasure coding.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Used")]
pub struct SpaceUsage {
    /// The image's ID.
    pub id: ImageId,
    /// The image's name, or its last name if it was removed.
    pub name: String,
    /// The name of the image's pool.
    pub pool_name: String,
    /// Whether the image exists, is in the trash, or was removed.
    pub standing: ImageLifecycle,
    /// The name that the image had before it was moved to the trash. Null unless it is there.
    pub was: Option<String>,
    /// For a removed image, the names of the clones that still need its data.
    pub kept_by: Vec<String>,
    /// The image's size, in bytes. For a file system or a store it is the quota, or `used_bytes` if there is none. It is 0
    /// for a removed image.
    pub provisioned_bytes: u64,
    /// The sum of `head_bytes`, `snapshot_bytes`, `shared_bytes` and `freeing_bytes`.
    pub used_bytes: u64,
    /// The bytes of the image that are in no snapshot.
    pub head_bytes: u64,
    /// The bytes that belong to a single snapshot alone.
    pub snapshot_bytes: u64,
    /// The bytes that a snapshot shares with the image or with another snapshot.
    pub shared_bytes: u64,
    /// The bytes that are no longer referenced, and are still to be freed.
    pub freeing_bytes: u64,
}

impl SpaceUsage {
    fn new(
        graph: &CloneGraph,
        pool: &Pool,
        id: ImageId,
        options: Option<&ImageOptions>,
        space: &Space,
    ) -> Self {
        let image = graph.images.get(&id);
        let standing = match image.map(Image::state) {
            None => ImageLifecycle::Removed,
            Some(ImageState::Trashed) => ImageLifecycle::Trashed,
            Some(_) => ImageLifecycle::Live,
        };
        let kept_by = match image {
            Some(_) => Vec::new(),
            None => graph.names(&graph.find_clones(id, None, CloneDepth::Children)),
        };
        let trashed = options.and_then(|options| options.trashed.as_ref());
        let used_bytes = space.used_bytes();

        Self {
            id,
            name: graph.name(id),
            pool_name: pool.name.clone(),
            standing,
            was: trashed.map(|trashed| trashed.name.clone()),
            kept_by,
            provisioned_bytes: image
                .map_or(0, |image| provisioned_bytes(image.disk_bytes(), options, used_bytes)),
            used_bytes,
            head_bytes: space.head_bytes,
            snapshot_bytes: space.snapshot_bytes.values().sum(),
            shared_bytes: space.shared_bytes,
            freeing_bytes: space.garbage_bytes,
        }
    }

    /// Says why an image that was trashed or removed is still listed.
    pub fn note(&self) -> Option<String> {
        match self.standing {
            ImageLifecycle::Live => None,
            ImageLifecycle::Trashed => {
                Some(format!("in the trash, was {}", self.was.as_deref().unwrap_or("?")))
            }
            ImageLifecycle::Removed if self.kept_by.is_empty() => {
                Some("removed, being erased unless another key's clone needs it".into())
            }
            ImageLifecycle::Removed => Some(format!("removed, kept by {}", some_of(&self.kept_by))),
        }
    }
}

fn provisioned_bytes(disk_bytes: u64, options: Option<&ImageOptions>, used_bytes: u64) -> u64 {
    if let Some(size) = disk_size(disk_bytes) {
        return size.0;
    }

    // The size of a volume's image is only a range of addresses.
    let quota_bytes = options.and_then(|options| options.fs.quota_bytes);
    quota_bytes.unwrap_or(used_bytes)
}

/// Counts the space of all images in these pools that the caller's key may see.
pub fn count(
    cluster: &mut Cluster,
    pools: &BTreeSet<PoolId>,
    timeout: Seconds,
) -> Result<Vec<SpaceUsage>, Error> {
    let graph = CloneGraph::read(cluster)?;
    let rights = cluster.rights()?;
    let Some(any_image) = graph.images.values().next() else { return Ok(Vec::new()) };

    let options: Vec<ImageOptions> = cluster.list(layers::OPTIONS)?;
    let options_by_image: BTreeMap<ImageId, ImageOptions> =
        options.into_iter().map(|options| (options.image, options)).collect();
    let scanner = SpaceScanner::start(cluster, any_image, pools, timeout)?;

    let mut usage = Vec::new();
    for pool in cluster.pools()?.iter().filter(|pool| pools.contains(&pool.id)) {
        let spaces = if rights.sees_all_of(&pool.name) {
            scan_whole_pool(cluster, &scanner, &graph, pool.id, pools)?
        } else {
            scan_each_image(cluster, &scanner, &graph, pool.id)?
        };

        for (id, space) in spaces {
            usage.push(SpaceUsage::new(&graph, pool, id, options_by_image.get(&id), &space));
        }
    }
    Ok(usage)
}

/// Like `count`, for the pool with this name, or for all pools.
pub fn count_in(
    cluster: &mut Cluster,
    pool_name: Option<&str>,
    timeout: Seconds,
) -> Result<Vec<SpaceUsage>, Error> {
    let pools = match pool_name {
        Some(name) => vec![cluster.pool(name)?],
        None => cluster.pools()?,
    };
    count(cluster, &pools.iter().map(|pool| pool.id).collect(), timeout)
}

/// Counts the space of these images, one by one. Those that do not exist, or are not in the named pool, are left out.
pub fn count_each(
    cluster: &mut Cluster,
    images: &[ImageId],
    pool_name: Option<&str>,
    timeout: Seconds,
) -> Result<Vec<SpaceUsage>, Error> {
    let only_pool = pool_name.map(|name| cluster.pool(name)).transpose()?.map(|pool| pool.id);
    let graph = CloneGraph::read_some(cluster, images)?;
    let is_wanted =
        |image: &&Image| images.contains(&image.id) && only_pool.is_none_or(|it| it == image.pool);
    let found = Vec::from_iter(graph.images.values().filter(is_wanted));
    let Some(any_image) = found.first() else { return Ok(Vec::new()) };

    let pool_ids = found.iter().flat_map(|image| image.pools().iter()).collect();
    let scanner = SpaceScanner::start(cluster, any_image, &pool_ids, timeout)?;

    let mut usage = Vec::new();
    for image in found {
        let pool = cluster.pool_of(image)?;
        let options = cluster.value::<ImageOptions>(&layers::key_of(layers::OPTIONS, image.id))?;
        let space = scanner.scan(cluster, image.pool, image.id, Question::Space)?.space();
        usage.push(SpaceUsage::new(&graph, &pool, image.id, options.as_ref(), &space));
    }
    Ok(usage)
}

/// Counts all images of a pool with a single scan. A volume in two pools is counted whole under that of its data. Only where that one
/// is not `listed` are its names counted by themselves.
fn scan_whole_pool(
    cluster: &mut Cluster,
    scanner: &SpaceScanner,
    graph: &CloneGraph,
    pool: PoolId,
    listed: &BTreeSet<PoolId>,
) -> Result<BTreeMap<ImageId, Space>, Error> {
    let mut spaces = BTreeMap::from_iter(scanner.scan(cluster, pool, ALL_IMAGES, Question::Space)?.spaces());

    // The scan does not find images that have no data.
    for image in graph.images.values().filter(|image| image.pool == pool) {
        spaces.entry(image.id).or_default();
    }

    let existing = graph.images.values().map(|image| (image.id, image.pools()));
    let layered = graph.layers.values().map(|layers| (layers.image, layers.pools()));
    for (image, pools) in
        BTreeMap::from_iter(existing.chain(layered).filter(|(_, pools)| pools.names.is_some()))
    {
        if pools.data == pool {
            spaces.insert(image, scanner.scan(cluster, pool, image, Question::Space)?.space());
        } else if listed.contains(&pools.data) {
            spaces.remove(&image);
        }
    }
    Ok(spaces)
}

/// Counts the images one by one, for a key that may see only some of a pool.
fn scan_each_image(
    cluster: &mut Cluster,
    scanner: &SpaceScanner,
    graph: &CloneGraph,
    pool: PoolId,
) -> Result<BTreeMap<ImageId, Space>, Error> {
    let existing = graph.images.values().filter(|image| image.pool == pool).map(|image| image.id);
    let layered = graph.layers.values().filter(|layers| layers.pool == pool).map(|layers| layers.image);
    let images: BTreeSet<ImageId> = existing.chain(layered).collect();

    let mut spaces = BTreeMap::new();
    for image in images {
        spaces.insert(image, scanner.scan(cluster, pool, image, Question::Space)?.space());
    }
    Ok(spaces)
}
