//! The space of a single image, including what it inherits from its ancestors.

use super::provisioned_bytes;
use super::scanner::{SpaceScanner, cannot_count};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::data::footprint::{BlockMasks, overlay};
use admin_cluster::units::{ByteSize, Seconds};
use placement::Image;
use placement::layers::{self, ImageOptions, Parent, Snapshot};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use wire::layers::{Question, blocks};
use wire::{BLOCK_BYTES, Layer, OBJECT_BYTES};

/// The space that an image and its snapshots take, before replication or erasure coding.
#[derive(Serialize, JsonSchema)]
pub struct ImageSpace {
    /// The size of the image, or of the snapshot that was named, in bytes. For a file system or a store it is the quota, or
    /// `used_bytes` if there is none.
    provisioned_bytes: u64,
    /// The sum of `head_bytes`, `snapshot_bytes`, `shared_bytes` and `freeing_bytes`.
    used_bytes: u64,
    /// The bytes of the image that are in no snapshot.
    head_bytes: u64,
    /// The bytes that belong to a single snapshot alone.
    snapshot_bytes: u64,
    /// The bytes that a snapshot shares with the image or with another snapshot.
    shared_bytes: u64,
    /// The bytes that are no longer referenced, and are still to be freed.
    freeing_bytes: u64,
    /// The bytes that a clone reads from its ancestors. They count as the ancestors' space.
    inherited_bytes: u64,
    /// Each snapshot's part of `snapshot_bytes`.
    #[serde(skip)]
    pub by_snapshot: BTreeMap<Layer, u64>,
}

impl ImageSpace {
    /// Counts an image's space. If a snapshot is given, the provisioned and the inherited bytes are those of the snapshot.
    pub fn count(
        cluster: &mut Cluster,
        image: &Image,
        snapshot: Option<&Snapshot>,
        timeout: Seconds,
    ) -> Result<Self, Error> {
        let ancestors = cluster.ancestors(image.id)?;
        for parent in &ancestors {
            if cluster.snapshot_at(parent.image, parent.layer)?.is_none() && !cluster.sees_all_images()? {
                return Err(cannot_count("this key may not read the clone's ancestors".into()));
            }
        }

        let pools =
            ancestors.iter().flat_map(|parent| parent.pools().iter()).chain(image.pools().iter()).collect();
        let options = cluster.value::<ImageOptions>(&layers::key_of(layers::OPTIONS, image.id))?;
        let scanner = SpaceScanner::start(cluster, image, &pools, timeout)?;

        let space = scanner.scan(cluster, image.pool, image.id, Question::Space)?.space();
        let inherited = inherited_blocks(cluster, &scanner, image, snapshot, &ancestors)?;
        let disk_bytes = snapshot.map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes);

        Ok(Self {
            provisioned_bytes: provisioned_bytes(disk_bytes, options.as_ref(), space.used_bytes()),
            used_bytes: space.used_bytes(),
            head_bytes: space.head_bytes,
            snapshot_bytes: space.snapshot_bytes.values().sum(),
            shared_bytes: space.shared_bytes,
            freeing_bytes: space.garbage_bytes,
            inherited_bytes: bytes_before(inherited, disk_bytes),
            by_snapshot: space.snapshot_bytes.into_iter().collect(),
        })
    }

    /// The lines about space in `drystone image info`.
    pub fn lines(&self) -> String {
        let provisioned = ByteSize(self.provisioned_bytes);
        let used = ByteSize(self.used_bytes);
        let head = ByteSize(self.head_bytes);
        let snapshots = ByteSize(self.snapshot_bytes);
        let shared = ByteSize(self.shared_bytes);
        let freeing = ByteSize(self.freeing_bytes);
        let inherited = ByteSize(self.inherited_bytes);

        format!(
            "used     {used} of {provisioned} provisioned: {head} by the image alone, {snapshots} by single \
             snapshots\n\
             shared   {shared} with snapshots; {inherited} more inherited from ancestors\n\
             freeing  {freeing}"
        )
    }
}

/// The blocks that the ancestors have, and that the image or its snapshot has not overwritten.
fn inherited_blocks(
    cluster: &mut Cluster,
    scanner: &SpaceScanner,
    image: &Image,
    snapshot: Option<&Snapshot>,
    ancestors: &[Parent],
) -> Result<BlockMasks, Error> {
    let mut inherited = BlockMasks::new();
    for parent in ancestors.iter().rev() {
        let question = Question::Blocks { snapshot: Some(parent.layer), since: None };
        overlay(&mut inherited, &scanner.scan(cluster, parent.pool, parent.image, question)?);
    }
    if inherited.is_empty() {
        return Ok(inherited);
    }

    let layer = snapshot.map(|snapshot| snapshot.lineage.layer);
    let question = Question::Blocks { snapshot: layer, since: None };
    for (object, present) in scanner.scan(cluster, image.pool, image.id, question)?.known_blocks() {
        if let Some(mask) = inherited.get_mut(&object) {
            *mask &= !present;
        }
    }
    Ok(inherited)
}

/// The total size of the blocks that start before the offset `end`.
fn bytes_before(masks: BlockMasks, end: u64) -> u64 {
    let mut bytes = 0;
    for (object, mask) in masks {
        for block in blocks(mask) {
            let offset = object * OBJECT_BYTES as u64 + (block * BLOCK_BYTES) as u64;
            if offset < end {
                bytes += BLOCK_BYTES as u64;
            }
        }
    }
    bytes
}
