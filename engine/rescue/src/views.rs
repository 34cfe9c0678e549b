//! Which layers and parents an image or a snapshot consists of.
//!
//! The records are some seconds older than the objects. Where the objects tell more, they count.

use std::collections::{BTreeMap, BTreeSet};

use placement::layers::{ANCESTORS_MAX, Layers, Lineage, Parent, Snapshot};
use placement::{DiskRecord, Image, ImagePools, Pool};
use wire::{BLOCK_BYTES, DiskUuid, ImageId, Layer, OBJECT_BYTES, PoolId};

use crate::scan::DiskScan;

/// What the newest catalogue of the disks says; empty where none is left.
#[derive(Clone, Debug, Default)]
pub struct Records {
    /// The pools.
    pub pools: BTreeMap<PoolId, Pool>,
    /// The images.
    pub images: BTreeMap<ImageId, Image>,
    /// Their layers.
    pub layers: BTreeMap<ImageId, Layers>,
    /// Their snapshots.
    pub snapshots: BTreeMap<(ImageId, Layer), Snapshot>,
    /// The cluster's disks.
    pub disks: BTreeMap<DiskUuid, DiskRecord>,
}

impl Records {
    /// The image and the snapshot of `NAME[@SNAPSHOT]`. Where there is no such name, a number stands for an image or a layer.
    pub(crate) fn find(&self, name: &str) -> Option<(ImageId, Option<Layer>)> {
        let (name, snapshot) =
            name.split_once('@').map_or((name, None), |(name, snapshot)| (name, Some(snapshot)));
        let named = self.images.values().find(|image| image.name == name).map(|image| image.id);
        let image = named.or_else(|| name.parse().ok()).filter(|image| image.base() == *image)?;
        let Some(name) = snapshot else { return Some((image, None)) };
        let named = self.snapshots_of(image).find(|snapshot| snapshot.name == name);
        let layer = named.map(|snapshot| snapshot.lineage.layer).or_else(|| name.parse().ok())?;
        Some((image, Some(layer)))
    }

    /// Those that were not removed.
    pub(crate) fn snapshots_of(&self, image: ImageId) -> impl Iterator<Item = &Snapshot> {
        let all = self.snapshots.range((image, Layer::BASE)..=(image, Layer::MAX));
        all.map(|(_, snapshot)| snapshot).filter(|snapshot| !snapshot.hidden)
    }

    /// The snapshots that an image descends from, its parent first.
    fn ancestors(&self, image: ImageId) -> impl Iterator<Item = Parent> {
        let parent = |image: ImageId| self.layers.get(&image)?.parent;
        std::iter::successors(parent(image), move |child| parent(child.image)).take(ANCESTORS_MAX)
    }

    /// An image and those that it descends from.
    pub(crate) fn family(&self, image: ImageId) -> BTreeSet<ImageId> {
        self.ancestors(image).map(|parent| parent.image).chain([image]).collect()
    }
}

/// Layers of one image that are read.
pub(crate) struct Generation {
    pub(crate) pools: ImagePools,
    pub(crate) image: ImageId,
    /// `None`: no record tells.
    pub(crate) lineage: Option<Lineage>,
    /// Objects that it has.
    pub(crate) objects: u64,
}

/// An image or a snapshot.
pub(crate) struct View {
    pub(crate) pools: ImagePools,
    pub(crate) bytes: u64,
    /// Its own layers, then those of its ancestors.
    pub(crate) generations: Vec<Generation>,
    pub(crate) notes: Vec<String>,
}

impl DiskScan<'_> {
    /// Where the last block ends that an image has in these layers.
    fn end_of(
        &self,
        pools: ImagePools,
        image: ImageId,
        counts: impl Fn(Layer) -> bool,
        with_zeroes: bool,
    ) -> u64 {
        let parts = self.in_pools(pools, image).filter(|part| counts(part.object.layer()));
        let ends = parts.filter_map(|part| {
            let blocks = part.marks.map(|marks| if with_zeroes { marks.present() } else { marks.data })?;
            let within = u64::from(blocks.checked_ilog2()? + 1) * BLOCK_BYTES as u64;
            part.object.index.checked_mul(OBJECT_BYTES as u64)?.checked_add(within)
        });
        ends.max().unwrap_or(0)
    }

    /// `None` when neither records nor objects know it.
    pub(crate) fn view(&self, image: ImageId, snapshot: Option<Layer>) -> Option<View> {
        let records = &*self.records;
        let record = records.images.get(&image);
        let layers = records.layers.get(&image);
        let pools = self.pools_of(image)?;
        let mut notes = Vec::new();
        let (lineage, bytes) = match snapshot.and_then(|layer| records.snapshots.get(&(image, layer))) {
            Some(snapshot) => (snapshot.lineage.clone(), snapshot.disk_bytes),
            None => {
                let mut head = layers.map(|layers| layers.head.clone()).unwrap_or_default();
                let recorded = head.layer;
                let top = self.top_of(pools, image);
                head.layer = recorded.max(top);
                if let Some(layer) = snapshot {
                    if !head.has(layer) {
                        return None;
                    }
                    head.gaps.retain(|(_, above)| *above <= layer);
                    head.layer = layer;
                }
                if top > recorded || snapshot.is_some() {
                    notes.push(format!(
                        "no record tells what layer {} consists of: a rollback would not show",
                        head.layer
                    ));
                }
                let bytes = match record {
                    Some(record) if record.shrinking_from.is_some() => record.disk_bytes(),
                    // It may have grown since.
                    Some(record) => match self.end_of(pools, image, |layer| layer >= recorded, false) {
                        end if end > record.size_bytes => {
                            notes.push("it has data beyond its recorded size, and ends with that".to_owned());
                            end
                        }
                        _ => record.disk_bytes(),
                    },
                    None => {
                        notes.push("it has no record: it ends with its last written block, and if it is a clone, it may lack what it inherits".to_owned());
                        self.end_of(pools, image, |layer| head.has(layer), true)
                    }
                };
                (head, bytes)
            }
        };

        if record.is_some_and(|record| record.removing) {
            notes.push("it was being imported or removed, or was damaged before".to_owned());
        }

        let objects = |bytes: u64| bytes.div_ceil(OBJECT_BYTES as u64);
        let own = Generation { pools, image, lineage: Some(lineage), objects: objects(bytes) };
        let inherited =
            records.ancestors(image).map(|parent @ Parent { image, layer, size_bytes, .. }| {
                let lineage = records.snapshots.get(&(image, layer)).map(|snapshot| snapshot.lineage.clone());
                Generation { pools: parent.pools(), image, lineage, objects: objects(size_bytes) }
            });
        Some(View { pools, bytes, generations: [own].into_iter().chain(inherited).collect(), notes })
    }
}
