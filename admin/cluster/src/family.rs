//! Images, snapshots and clones as the API and `--json` describe them. Programs rely on these fields, so none is ever left out.
//!
//! This file has the graph of clones and the snapshots in it.

mod image;
mod progress;
mod schedule;

pub use image::{ImageDetails, ParentSnapshot};
pub use progress::Progress;
pub use schedule::ScheduleRule;

use crate::Error;
use crate::cluster::Cluster;
use meta::selection::{ImageSet, NUMBERS_MAX, of_numbers};
use meta::txn::{Keys, some_of};
use placement::layers::{self, Layers, Snapshot};
use placement::{Image, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, Layer};

/// A snapshot of an image, a file system or an S3 store.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ShownSnapshot")]
pub struct SnapshotDetails {
    /// The name of the snapshot's image, or its last name if it was removed.
    pub image: String,
    /// The ID of the snapshot's image.
    image_id: ImageId,
    /// The snapshot's name: the part after the `@`.
    pub name: String,
    /// The snapshot's ID. It is never reused within an image.
    pub id: Layer,
    /// The snapshot's size in bytes, rounded up to whole blocks.
    size_bytes: u64,
    /// The snapshot's length as a disk, in bytes.
    disk_bytes: u64,
    /// When the snapshot was taken, in milliseconds since 1970.
    created_ms: u64,
    /// Whether the snapshot is protected against removal.
    protected: bool,
    /// Whether the snapshot or its image was removed. It stays, hidden, while clones need it.
    pub hidden: bool,
    /// The period of the schedule that took the snapshot and will remove it, in seconds. Null if it belongs to no schedule.
    period_s: Option<u64>,
    /// The names of the images that depend on the snapshot: its clones, and the clones of those that were removed.
    pub clones: Vec<String>,
}

impl SnapshotDetails {
    /// The full name, `image@snapshot`.
    pub fn spec(&self) -> String {
        format!("{}@{}", self.image, self.name)
    }

    /// Says what becomes of the snapshot when it is removed while it has clones.
    pub fn retention_note(&self) -> String {
        format!(
            "{} stays hidden until its clones are flattened or removed: {}",
            self.spec(),
            some_of(&self.clones)
        )
    }

    /// The snapshot's flags, for tables. A key that does not see all clones cannot tell whether a hidden snapshot is still needed.
    pub fn notes(&self, sees_all_clones: bool) -> Vec<String> {
        let mut notes = Vec::new();
        if self.protected {
            notes.push("protected".to_owned());
        }
        if self.hidden {
            let note = if sees_all_clones && self.clones.is_empty() { "being removed" } else { "hidden" };
            notes.push(note.to_owned());
        }
        if self.period_s.is_some() {
            notes.push("scheduled".to_owned());
        }
        notes
    }
}

/// How far a search for clones descends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloneDepth {
    /// Direct clones only. A removed clone is followed by the clones that still depend on it.
    Children,
    /// Clones of clones too, to any depth.
    Descendants,
}

/// Which image was cloned from which snapshot. It includes the removed images that clones still need.
pub struct CloneGraph {
    /// The images that exist, in any state.
    pub images: BTreeMap<ImageId, Image>,
    /// The records of all images that have layers, including removed ones.
    pub layers: BTreeMap<ImageId, Layers>,
    clones_by_snapshot: BTreeMap<(ImageId, Layer), Vec<ImageId>>,
}

impl CloneGraph {
    /// Reads the graph of all images.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::new(&cluster.keys(&[layers::LAYERS, key::IMAGES].map(str::to_owned))?)
    }

    /// Reads at least the part with an image and its descendants.
    pub fn read_family(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        let family = ImageSet::Family(image);
        Self::new(&cluster.keys(&[layers::LAYERS, key::IMAGES].map(|table| family.in_table(table)))?)
    }

    /// Reads at least the part with these images.
    pub fn read_some(cluster: &mut Cluster, images: &[ImageId]) -> Result<Self, Error> {
        let tables = |some| [layers::LAYERS, key::IMAGES].map(|table| of_numbers(some, table));
        Self::new(&cluster.keys(&Vec::from_iter(images.chunks(NUMBERS_MAX).flat_map(tables)))?)
    }

    /// Reads at least the part with the images of these snapshots, and their descendants.
    pub fn read_for(cluster: &mut Cluster, snapshots: &[Snapshot]) -> Result<Self, Error> {
        let images = Vec::from_iter(BTreeSet::from_iter(snapshots.iter().map(|snapshot| snapshot.image)));
        match images[..] {
            [] => Self::new(&Keys::default()),
            [image] => Self::read_family(cluster, image),
            _ => Self::read(cluster),
        }
    }

    fn new(keys: &Keys) -> Result<Self, Error> {
        let records: Vec<Layers> = keys.all(layers::LAYERS)?;
        let layers: BTreeMap<ImageId, Layers> =
            records.into_iter().map(|record| (record.image, record)).collect();

        let mut clones_by_snapshot: BTreeMap<_, Vec<ImageId>> = BTreeMap::new();
        for (&image, record) in &layers {
            // A parent is always older than its clone. Checking that keeps a record which was edited by hand from making a cycle.
            if let Some(parent) = record.parent
                && parent.image < image
            {
                clones_by_snapshot.entry((parent.image, parent.layer)).or_default().push(image);
            }
        }

        let images = keys.all::<Image>(key::IMAGES)?.into_iter().map(|image| (image.id, image)).collect();
        Ok(Self { images, layers, clones_by_snapshot })
    }

    /// An image's name, or its last name if it was removed.
    pub fn name(&self, image: ImageId) -> String {
        name_of(image, self.images.get(&image), self.layers.get(&image))
    }

    /// The names of these images, without those that were removed.
    pub fn names(&self, images: &[ImageId]) -> Vec<String> {
        images.iter().filter_map(|id| self.images.get(id)).map(|image| image.name.clone()).collect()
    }

    /// A snapshot's direct clones, including removed ones.
    pub fn clones_of(&self, snapshot: &Snapshot) -> &[ImageId] {
        self.clones_by_snapshot.get(&(snapshot.image, snapshot.lineage.layer)).map_or(&[], Vec::as_slice)
    }

    /// The clones of one snapshot of an image, or of all its snapshots, depth first.
    pub fn find_clones(&self, image: ImageId, snapshot: Option<Layer>, depth: CloneDepth) -> Vec<ImageId> {
        let first = (image, snapshot.unwrap_or(Layer::BASE));
        let last = (image, snapshot.unwrap_or(Layer::MAX));

        let mut found = Vec::new();
        for &clone in self.clones_by_snapshot.range(first..=last).flat_map(|(_, clones)| clones) {
            found.push(clone);

            let is_removed = !self.images.contains_key(&clone);
            if depth == CloneDepth::Descendants || is_removed {
                found.extend(self.find_clones(clone, None, depth));
            }
        }
        found
    }

    pub fn snapshot_details(&self, snapshot: &Snapshot) -> SnapshotDetails {
        let clones = self.find_clones(snapshot.image, Some(snapshot.lineage.layer), CloneDepth::Children);
        SnapshotDetails {
            hidden: snapshot.hidden || !self.images.contains_key(&snapshot.image),
            clones: self.names(&clones),
            ..Self::details_without_clones(self.name(snapshot.image), snapshot)
        }
    }

    /// The details of a snapshot that is known to have no clones, so that the graph need not be read.
    pub fn details_without_clones(image_name: String, snapshot: &Snapshot) -> SnapshotDetails {
        SnapshotDetails {
            image: image_name,
            image_id: snapshot.image,
            name: snapshot.name.clone(),
            id: snapshot.lineage.layer,
            size_bytes: snapshot.size_bytes(),
            disk_bytes: snapshot.disk_bytes,
            created_ms: snapshot.created_ms,
            protected: snapshot.protected,
            hidden: snapshot.hidden,
            period_s: snapshot.period_s,
            clones: Vec::new(),
        }
    }

    /// The snapshots among these that clones need, as they will appear after their removal.
    pub fn retained_by_clones(&self, snapshots: &[Snapshot]) -> Vec<SnapshotDetails> {
        snapshots
            .iter()
            .map(|snapshot| SnapshotDetails { hidden: true, ..self.snapshot_details(snapshot) })
            .filter(|details| !details.clones.is_empty())
            .collect()
    }
}

/// An image's name. For a removed image it is the last name, or else the ID.
pub fn name_of(id: ImageId, image: Option<&Image>, layers: Option<&Layers>) -> String {
    if let Some(image) = image {
        return image.name.clone();
    }

    let former_name = layers.and_then(|layers| layers.former_name.clone());
    former_name.unwrap_or_else(|| format!("number {id}"))
}
