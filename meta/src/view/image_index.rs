//! The few images that need attention, and sums over the rest: a part of the `View`. It spares periodic work a pass over all images.

use super::View;
use placement::files::{Kind, VOLUME_BYTES};
use placement::{Image, ImageState, key, layers};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, PoolId};

#[derive(Debug, Default)]
pub(super) struct ImageIndex {
    /// The images that hold file systems and stores, also in the trash.
    pub volumes: BTreeSet<ImageId>,
    /// See `View::irregular_images`.
    irregular: BTreeSet<ImageId>,
    /// The images to which a host is admitted for a migration.
    admitted: BTreeSet<ImageId>,
    /// The number and the total size of each pool's other images.
    disks: BTreeMap<PoolId, (usize, u128)>,
    /// See `View::image_changes`.
    changes: u64,
}

/// Sums over all images, for a view that has the records of only some.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImageTotals {
    /// The number of images.
    pub count: usize,
    /// The number of images that have their data or their names in each pool.
    pub by_pool: BTreeMap<PoolId, usize>,
    /// The sum of the sizes of each pool's disks, and of the quotas of its volumes.
    pub provisioned: BTreeMap<PoolId, u64>,
}

fn is_volume(image: &Image) -> bool {
    image.size_bytes == VOLUME_BYTES || Kind::of(&image.name).is_some()
}

impl ImageIndex {
    pub(super) fn add(&mut self, id: ImageId, image: &Image) {
        if is_volume(image) {
            self.volumes.insert(id);
            return;
        }

        let (count, bytes) = self.disks.entry(image.pool).or_default();
        *count += 1;
        *bytes += u128::from(image.size_bytes);
    }

    /// Counts the change of a key, if that is of an image or a snapshot.
    pub(super) fn count_change(&mut self, name: &str) {
        let tables = [key::IMAGES, layers::LAYERS, layers::SNAPSHOTS, layers::OPTIONS];
        self.changes += u64::from(tables.iter().any(|table| name.starts_with(table)));
    }

    /// Undoes `add`.
    pub(super) fn remove(&mut self, id: ImageId, image: &Image) {
        if self.volumes.remove(&id) {
            return;
        }

        let Some((count, bytes)) = self.disks.get_mut(&image.pool) else { return };
        *count -= 1;
        *bytes -= u128::from(image.size_bytes);
        if *count == 0 {
            self.disks.remove(&image.pool);
        }
    }

    /// Applies the change of a key, and returns whether it is an admission's.
    pub(super) fn apply_admission(&mut self, name: &str, exists: bool) -> bool {
        let Some(image) = name.strip_suffix("/successor").and_then(key::parse_hold) else { return false };
        super::set_member(&mut self.admitted, image, exists);
        true
    }
}

impl View {
    /// Follows a change of an image's record, name, layers or options.
    pub(super) fn reindex(&mut self, image: ImageId) {
        let options = self.layers.options.get(&image);
        let has_irregular_options =
            options.is_some_and(|options| options.trashed.is_some() || options.receiving.is_some());

        let is_irregular = match self.image_records.get(&image) {
            Some(record) => {
                (record.state() != ImageState::Ready && !record.standby)
                    || record.damaged.is_some()
                    || record.shrinking_from.is_some()
                    || has_irregular_options
            }
            None => options.is_some() || self.layers.images.contains_key(&image),
        };
        super::set_member(&mut self.index.irregular, image, is_irregular);
    }

    /// The images that are anything but ready and at rest: being imported, shrunk or removed, damaged, in the trash, or removed with
    /// records left.
    pub fn irregular_images(&self) -> &BTreeSet<ImageId> {
        &self.index.irregular
    }

    /// The records of those of them that have one.
    pub(crate) fn irregular_records(&self) -> impl Iterator<Item = &Image> {
        self.index.irregular.iter().filter_map(|image| self.image_records.get(image))
    }

    /// The images that hold file systems and stores, also in the trash.
    pub fn volume_images(&self) -> &BTreeSet<ImageId> {
        &self.index.volumes
    }

    /// Whether an image exists, and is neither a file system nor a store.
    pub fn is_disk(&self, image: ImageId) -> bool {
        self.image_records.contains_key(&image) && !self.index.volumes.contains(&image)
    }

    /// The images to which a host is admitted for a migration.
    pub fn admitted_images(&self) -> &BTreeSet<ImageId> {
        &self.index.admitted
    }

    /// How many changes of images and snapshots this view has applied.
    pub fn image_changes(&self) -> u64 {
        self.index.changes
    }

    /// The sums over all images.
    pub fn image_totals(&self) -> ImageTotals {
        if let Some(totals) = &self.reported_totals {
            return totals.clone();
        }

        let mut totals = ImageTotals { count: self.image_records.len(), ..ImageTotals::default() };
        for (pool, (count, bytes)) in &self.index.disks {
            totals.by_pool.insert(*pool, *count);
            totals.provisioned.insert(*pool, u64::try_from(*bytes).unwrap_or(u64::MAX));
        }

        for volume in self.index.volumes.iter().filter_map(|id| self.image_records.get(id)) {
            let sum = totals.provisioned.entry(volume.pool).or_default();
            *sum = sum.saturating_add(self.promised_bytes(volume));

            for pool in volume.pools().iter() {
                *totals.by_pool.entry(pool).or_default() += 1;
            }
        }
        totals
    }

    /// Whether this view goes by its own records of images, and not by a node's sums.
    pub fn has_all_images(&self) -> bool {
        self.reported_totals.is_none()
    }

    /// Has this view, which lacks some images, go by a node's sums.
    pub fn set_image_totals(&mut self, totals: ImageTotals) {
        self.reported_totals = Some(totals);
    }
}
