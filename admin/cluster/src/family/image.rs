//! Everything that the metadata says of an image, gathered from its several records.

use super::{Progress, ScheduleRule, name_of};
use crate::Error;
use crate::cluster::Cluster;
use crate::units::ByteSize;
use meta::selection::{ImageSet, NUMBERS_MAX, of_numbers};
use meta::txn::{Keys, clones, images, tenants};
use placement::files::is_volume;
use placement::layers::{self, Layers, Trashed, key_of};
use placement::tenants::{SUSPENDED, suspension_of, tenant_in};
use placement::{Image, ImageState, Pool, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use wire::{ImageId, Layer};

/// The snapshot from which a clone was made.
#[derive(Clone, Serialize, JsonSchema)]
#[schemars(rename = "ShownParent")]
pub struct ParentSnapshot {
    /// The name of the snapshot's image, or its last name if it was removed.
    pub image: String,
    /// The ID of the snapshot's image.
    image_id: ImageId,
    /// The snapshot's name: the part after the `@`.
    pub name: String,
    /// The snapshot's ID within its image.
    id: Layer,
    /// Whether the snapshot or its image was removed.
    pub hidden: bool,
    /// Whether the caller's key may not read the snapshot. The names are then only numbers, and `hidden` says nothing.
    pub unreadable: bool,
}

impl ParentSnapshot {
    fn read(cluster: &mut Cluster, image_id: ImageId, id: Layer) -> Result<Self, Error> {
        let image = cluster.value::<Image>(&key::image(image_id))?;
        let snapshot = cluster.snapshot_at(image_id, id)?;
        let layers = cluster.layers(image_id)?;

        let hidden = image.is_none() || snapshot.as_ref().is_none_or(|snapshot| snapshot.hidden);
        let unreadable = snapshot.is_none() && !cluster.sees_all_images()?;
        let name = match snapshot {
            Some(snapshot) => snapshot.name,
            None => format!("number {id}"),
        };
        Ok(Self {
            image: name_of(image_id, image.as_ref(), layers.as_ref()),
            image_id,
            name,
            id,
            hidden,
            unreadable,
        })
    }
}

impl fmt::Display for ParentSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.unreadable {
            return f.write_str("a snapshot that this key may not read");
        }

        let remark = if self.hidden { " (hidden)" } else { "" };
        write!(f, "{}@{}{remark}", self.image, self.name)
    }
}

/// Many clones share one parent, which is read only once.
#[derive(Default)]
struct ParentCache(BTreeMap<(ImageId, Layer), ParentSnapshot>);

impl ParentCache {
    fn parent_of(&mut self, cluster: &mut Cluster, record: &Layers) -> Result<Option<ParentSnapshot>, Error> {
        let Some(parent) = record.parent else { return Ok(None) };
        let key = (parent.image, parent.layer);
        if let Some(cached) = self.0.get(&key) {
            return Ok(Some(cached.clone()));
        }

        let snapshot = ParentSnapshot::read(cluster, parent.image, parent.layer)?;
        self.0.insert(key, snapshot.clone());
        Ok(Some(snapshot))
    }
}

/// An image with its settings and its ancestry.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ShownImage")]
pub struct ImageDetails {
    #[serde(flatten)]
    pub image: Image,
    /// The image's state.
    state: ImageState,
    /// The name of the image's pool.
    pub pool_name: String,
    /// The image's length as a disk, in bytes.
    disk_bytes: u64,
    /// The image's labels, by key.
    pub labels: BTreeMap<String, String>,
    /// The rules by which snapshots are taken. Empty if there is no schedule.
    pub schedule: Vec<ScheduleRule>,
    /// The number of snapshots, including hidden ones.
    pub snapshot_count: u32,
    /// The snapshot from which the image was cloned. Null if it is not a clone.
    pub parent: Option<ParentSnapshot>,
    /// The length of the chain of parents. It is 0 for an image that is not a clone.
    ancestors: usize,
    /// The progress of flattening. Null unless the image is being flattened.
    pub flattening: Option<Progress>,
    /// The image's entry in the trash. Null unless it is there.
    pub trashed: Option<Trashed>,
    /// Whether a backup stream is being imported into the image.
    pub receiving: bool,
    /// Whether its tenant is suspended or removed. Whatever `state` is, it cannot be attached then.
    pub closed: bool,
}

impl ImageDetails {
    /// The image's length as a disk. File systems and stores have none.
    pub fn size(&self) -> Option<ByteSize> {
        let name = match &self.trashed {
            Some(trashed) => &trashed.name,
            None => &self.image.name,
        };
        if is_volume(name) { None } else { Some(ByteSize(self.disk_bytes)) }
    }

    pub fn read(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        let details =
            Self::read_matching(cluster, Some(ImageSet::One(image)), |found| found.id == image)?.pop();
        details.ok_or_else(|| Error::not_found("image", format!("number {image}")))
    }

    /// Reads those of these images that exist, in any order.
    pub fn read_each(cluster: &mut Cluster, images: &[ImageId]) -> Result<Vec<Self>, Error> {
        let mut details = Vec::new();
        for some in images.chunks(NUMBERS_MAX) {
            let narrowed = |table: &str| of_numbers(some, table);
            details.extend(Self::read_narrowed(cluster, narrowed, |image| some.contains(&image.id))?);
        }
        Ok(details)
    }

    /// Reads the images that `is_wanted` accepts, in the order of their numbers. All of them must be in the set, if there is one.
    pub fn read_matching(
        cluster: &mut Cluster,
        set: Option<ImageSet>,
        is_wanted: impl FnMut(&Image) -> bool,
    ) -> Result<Vec<Self>, Error> {
        let narrowed = |table: &str| match set {
            Some(ImageSet::One(image)) if table != layers::LAYERS => key_of(table, image),
            Some(set) => set.in_table(table),
            None => table.to_owned(),
        };
        Self::read_narrowed(cluster, narrowed, is_wanted)
    }

    /// `narrowed` gives the prefix that is read in the place of a table.
    fn read_narrowed(
        cluster: &mut Cluster,
        narrowed: impl Fn(&str) -> String,
        is_wanted: impl FnMut(&Image) -> bool,
    ) -> Result<Vec<Self>, Error> {
        let mut images: Vec<Image> = cluster.list(&narrowed(key::IMAGES))?;
        images.retain(is_wanted);

        // A single image costs only the record of its own tenant.
        let suspensions = match &images[..] {
            [only] => tenant_in(&only.name).map(suspension_of),
            _ => Some(SUSPENDED.to_owned()),
        };
        let tables = [
            narrowed(layers::FLATTENING),
            narrowed(layers::LAYERS),
            narrowed(layers::OPTIONS),
            key::POOLS.to_owned(),
        ];
        let keys = cluster.keys(&Vec::from_iter(tables.into_iter().chain(suspensions)))?;

        let mut parents = ParentCache::default();
        let mut details = Vec::new();
        for image in images {
            let record: Layers = keys.get(&key_of(layers::LAYERS, image.id))?.unwrap_or_default();
            let parent = parents.parent_of(cluster, &record)?;
            details.push(Self::new(&keys, image, &record, parent)?);
        }
        Ok(details)
    }

    fn new(
        keys: &Keys,
        image: Image,
        record: &Layers,
        parent: Option<ParentSnapshot>,
    ) -> Result<Self, Error> {
        let options = images::options_of(keys, image.id)?;
        let pool_name = match keys.get::<Pool>(&key::pool(image.pool))? {
            Some(pool) => pool.name,
            None => image.pool.to_string(),
        };

        Ok(Self {
            state: image.state(),
            pool_name,
            disk_bytes: image.disk_bytes(),
            schedule: ScheduleRule::all(&options),
            labels: options.labels,
            snapshot_count: record.snapshots,
            parent,
            ancestors: clones::ancestors(keys, image.id)?.len(),
            flattening: Progress::of_flattening(keys, image.id)?,
            trashed: options.trashed,
            receiving: options.receiving.is_some(),
            closed: tenant_in(&image.name).is_some_and(|tenant| tenants::is_suspended(keys, tenant)),
            image,
        })
    }
}
