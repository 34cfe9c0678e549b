//! Who descends from whom, and what `--json` says of images and snapshots. Programs rely on these fields: none is ever left out.

use crate::Error;
use crate::cluster::Cluster;
use crate::units::{ByteSize, Lifetime, disk_size};
use meta::date::{DAY_S, HOUR_S, MONTH_S, WEEK_S};
use meta::txn::{Keys, clones, images, some_of};
use placement::layers::{self, Layers, Snapshot, Trashed, key_of};
use placement::{Image, Pool, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use wire::{ImageId, Layer};

/// All images, with the removed ones that clones still need.
pub struct Family {
    /// Those that exist, in any state.
    pub images: BTreeMap<ImageId, Image>,
    /// Those that have layers.
    pub layers: BTreeMap<ImageId, Layers>,
    clones: BTreeMap<(ImageId, Layer), Vec<ImageId>>,
}

/// A snapshot.
#[derive(Serialize, JsonSchema)]
pub struct ShownSnapshot {
    /// Its image's name, or the last one that it had.
    pub image: String,
    image_id: ImageId,
    /// The part after the `@`.
    pub name: String,
    /// Never given twice within an image.
    pub id: Layer,
    size_bytes: u64,
    disk_bytes: u64,
    created_ms: u64,
    protected: bool,
    /// It or its image was removed.
    pub hidden: bool,
    period_s: Option<u64>,
    /// The images that keep it: its clones, and theirs where they were removed.
    pub clones: Vec<String>,
}

impl ShownSnapshot {
    /// `image@snap`.
    pub fn spec(&self) -> String {
        format!("{}@{}", self.image, self.name)
    }

    /// What becomes of it when it is removed while it has clones.
    pub fn stays(&self) -> String {
        format!(
            "{} stays hidden until its clones are flattened or removed: {}",
            self.spec(),
            some_of(&self.clones)
        )
    }

    /// What is special about it.
    pub fn notes(&self) -> Vec<String> {
        let hidden = if self.clones.is_empty() { "being removed" } else { "hidden" };
        let notes =
            [(self.protected, "protected"), (self.hidden, hidden), (self.period_s.is_some(), "scheduled")];
        notes.iter().filter(|(holds, _)| *holds).map(|(_, note)| (*note).to_owned()).collect()
    }
}

impl Family {
    /// Reads it.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        let layers: BTreeMap<ImageId, Layers> = cluster
            .list::<Layers>(layers::LAYERS)?
            .into_iter()
            .map(|record| (record.image, record))
            .collect();
        let mut clones: BTreeMap<_, Vec<ImageId>> = BTreeMap::new();
        for (image, record) in &layers {
            // A parent is older than its clone: no record that was edited by hand makes a cycle.
            if let Some(parent) = record.parent.filter(|parent| parent.image < *image) {
                clones.entry((parent.image, parent.layer)).or_default().push(*image);
            }
        }
        Ok(Self {
            images: cluster.images()?.into_iter().map(|image| (image.id, image)).collect(),
            layers,
            clones,
        })
    }

    /// An image's name, or the last one that it had.
    pub fn name(&self, image: ImageId) -> String {
        name_of(image, self.images.get(&image), self.layers.get(&image))
    }

    /// The names of those of these images that exist.
    pub fn names(&self, images: &[ImageId]) -> Vec<String> {
        images.iter().filter_map(|id| Some(self.images.get(id)?.name.clone())).collect()
    }

    /// A snapshot's clones, removed ones too.
    pub fn clones_of(&self, snapshot: &Snapshot) -> &[ImageId] {
        self.clones.get(&(snapshot.image, snapshot.lineage.layer)).map_or(&[], Vec::as_slice)
    }

    /// The images that were cloned from an image, or from one of its snapshots, and with `all` their clones, too. A removed one
    /// is followed by the clones that keep it.
    pub fn children(&self, image: ImageId, snapshot: Option<Layer>, all: bool) -> Vec<ImageId> {
        let layers = (image, snapshot.unwrap_or(Layer::BASE))..=(image, snapshot.unwrap_or(Layer::MAX));
        let with_own = |clone: &ImageId| {
            let goes_on = all || !self.images.contains_key(clone);
            std::iter::once(*clone).chain(if goes_on { self.children(*clone, None, all) } else { Vec::new() })
        };
        self.clones.range(layers).flat_map(|(_, clones)| clones).flat_map(with_own).collect()
    }

    /// A snapshot with its relatives.
    pub fn show(&self, snapshot: &Snapshot) -> ShownSnapshot {
        let clones = self.children(snapshot.image, Some(snapshot.lineage.layer), false);
        ShownSnapshot {
            hidden: snapshot.hidden || !self.images.contains_key(&snapshot.image),
            clones: self.names(&clones),
            ..Self::show_alone(self.name(snapshot.image), snapshot)
        }
    }

    /// One that has none.
    pub fn show_alone(image: String, snapshot: &Snapshot) -> ShownSnapshot {
        ShownSnapshot {
            image,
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

    /// Those of these snapshots that clones need, as they are once they have been removed.
    pub fn staying(&self, snapshots: &[Snapshot]) -> Vec<ShownSnapshot> {
        let hidden = snapshots.iter().map(|snapshot| ShownSnapshot { hidden: true, ..self.show(snapshot) });
        hidden.filter(|shown| !shown.clones.is_empty()).collect()
    }
}

/// The name of an image with these records.
pub fn name_of(id: ImageId, image: Option<&Image>, layers: Option<&Layers>) -> String {
    let name = image.map(|image| image.name.clone()).or_else(|| layers?.former_name.clone());
    name.unwrap_or_else(|| format!("number {id}"))
}

/// The snapshot that a clone was made from.
#[derive(Clone, Serialize, JsonSchema)]
pub struct ShownParent {
    /// Its image's name, or the last one that it had.
    pub image: String,
    image_id: ImageId,
    /// The part after the `@`.
    pub name: String,
    id: Layer,
    /// It or its image was removed.
    pub hidden: bool,
}

impl std::fmt::Display for ShownParent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}{}", self.image, self.name, if self.hidden { " (hidden)" } else { "" })
    }
}

/// A line of a schedule.
#[derive(Serialize, JsonSchema)]
pub struct Period {
    period_s: u64,
    keep: u32,
    /// Only with a time of day.
    #[serde(skip_serializing_if = "Option::is_none")]
    at_s: Option<u32>,
}

impl Period {
    /// All of a schedule.
    pub fn all(options: &layers::ImageOptions) -> Vec<Self> {
        options
            .schedule
            .iter()
            .map(|(&period_s, &keep)| Self { period_s, keep, at_s: options.at_s })
            .collect()
    }

    /// The numbers to keep by the length of their period, from those of hours, days, weeks and months, and of one more.
    pub fn to_keep(
        usual: [Option<u32>; 4],
        every: Option<Lifetime>,
        keep: Option<u32>,
    ) -> BTreeMap<u64, u32> {
        let all =
            [HOUR_S, DAY_S, WEEK_S, MONTH_S].into_iter().zip(usual).chain(every.map(|every| (every.0, keep)));
        all.filter_map(|(seconds, keep)| Some((seconds, keep?))).collect()
    }

    /// For a person.
    pub fn in_words(all: &[Self]) -> String {
        let each = |period: &Self| {
            format!("every {} (keeps {})", crate::units::Seconds(period.period_s), period.keep)
        };
        let at = all.first().and_then(|period| period.at_s).map(crate::units::TimeOfDay);
        if all.is_empty() {
            "no schedule".into()
        } else {
            all.iter().map(each).chain(at.map(|at| format!("from {at} UTC"))).collect::<Vec<_>>().join(", ")
        }
    }
}

/// How far background work on an image is.
#[derive(Clone, Copy, Serialize, JsonSchema)]
pub struct Progress {
    /// The byte that it has reached.
    pub done_bytes: u64,
    /// Where it ends.
    pub total_bytes: u64,
}

impl Progress {
    /// Of a clone that is being flattened. Needs `clones::reads_flatten`.
    pub fn of_flattening(keys: &Keys, image: ImageId) -> Result<Option<Self>, Error> {
        let parent = keys.get::<Layers>(&key_of(layers::LAYERS, image))?.and_then(|record| record.parent);
        let done = keys.get(&key_of(layers::FLATTENING, image))?;
        Ok(done.zip(parent).map(|(done_bytes, parent)| Self { done_bytes, total_bytes: parent.size_bytes }))
    }

    /// Itself, unless it is of a file system or a store: their addresses do not say how much is left.
    pub fn of_disk(self) -> Option<Self> {
        disk_size(self.total_bytes).map(|_| self)
    }
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.of_disk().is_none() {
            return f.write_str("in progress");
        }
        let percent = u128::from(self.done_bytes) * 100 / u128::from(self.total_bytes.max(1));
        write!(f, "{}% of {}", percent.min(99), ByteSize(self.total_bytes))
    }
}

/// An image with all that the metadata says of it.
#[derive(Serialize, JsonSchema)]
pub struct ShownImage {
    /// Its record.
    #[serde(flatten)]
    pub image: Image,
    state: placement::ImageState,
    /// Its pool.
    pub pool_name: String,
    disk_bytes: u64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its schedule.
    pub schedule: Vec<Period>,
    /// Hidden ones count.
    pub snapshot_count: u32,
    /// Of a clone.
    pub parent: Option<ShownParent>,
    ancestors: usize,
    /// Of one that is being flattened.
    pub flattening: Option<Progress>,
    /// Of an image in the trash.
    pub trashed: Option<Trashed>,
    /// A stream is being imported into it.
    pub receiving: bool,
}

impl ShownImage {
    /// Its length as a disk. A file system has none.
    pub fn size(&self) -> Option<ByteSize> {
        let name = self.trashed.as_ref().map_or(&self.image.name, |trashed| &trashed.name);
        (!placement::files::is_volume(name)).then_some(ByteSize(self.disk_bytes))
    }

    /// Of one image.
    pub fn one(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        let found = Self::read(cluster, |prefix| key_of(prefix, image))?.pop();
        found.ok_or_else(|| Error::not_found("image", format!("number {image}")))
    }

    /// Of all.
    pub fn all(cluster: &mut Cluster) -> Result<Vec<Self>, Error> {
        Self::read(cluster, str::to_owned)
    }

    fn read(cluster: &mut Cluster, below: impl Fn(&str) -> String) -> Result<Vec<Self>, Error> {
        let images: Vec<Image> = cluster.list(&below(key::IMAGES))?;
        let keys = cluster.keys(&[
            below(layers::FLATTENING),
            layers::LAYERS.to_owned(),
            below(layers::OPTIONS),
            key::POOLS.to_owned(),
        ])?;
        let (mut all, mut parents) = (Vec::new(), BTreeMap::new());
        for image in images {
            let record: Layers = keys.get(&key_of(layers::LAYERS, image.id))?.unwrap_or_default();
            let parent = record.parent.map(|parent| (parent.image, parent.layer));
            if let Some(new) = parent.filter(|parent| !parents.contains_key(parent)) {
                parents.insert(new, show_parent(cluster, new)?);
            }
            let options = images::options_of(&keys, image.id)?;
            all.push(Self {
                state: image.state(),
                pool_name: keys
                    .get::<Pool>(&key::pool(image.pool))?
                    .map_or_else(|| image.pool.to_string(), |pool| pool.name),
                disk_bytes: image.disk_bytes(),
                schedule: Period::all(&options),
                labels: options.labels,
                snapshot_count: record.snapshots,
                parent: parent.and_then(|parent| parents.get(&parent).cloned()),
                ancestors: clones::ancestors(&keys, image.id)?.len(),
                flattening: Progress::of_flattening(&keys, image.id)?,
                trashed: options.trashed,
                receiving: options.receiving.is_some(),
                image,
            });
        }
        Ok(all)
    }
}

fn show_parent(cluster: &mut Cluster, (image_id, id): (ImageId, Layer)) -> Result<ShownParent, Error> {
    let image = cluster.value::<Image>(&key::image(image_id))?;
    let (name, hidden) = cluster
        .snapshot_at(image_id, id)?
        .map_or_else(|| (format!("number {id}"), true), |found| (found.name, found.hidden));
    let hidden = hidden || image.is_none();
    Ok(ShownParent {
        image: name_of(image_id, image.as_ref(), cluster.layers(image_id)?.as_ref()),
        image_id,
        name,
        id,
        hidden,
    })
}
