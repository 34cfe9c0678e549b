//! Two states of the metadata become one: which record of each pool and image is believed.
//!
//! The newer state describes the objects that are on the disks, so it decides. The older one adds only what the newer one
//! cannot know: records that found no room in a catalogue, or that somebody has deleted or overwritten by hand. An image that
//! was removed between the two has been erased. It comes back only where a person's file asks for it, and then as damaged.
//! If the newer state has forgotten the older one (`fork`), images and snapshots come back from that, and all that differ are doubtful.

use super::OmittedRecords;
use super::fork::{forgotten_changes, is_unissued};
use super::layers::{Spare, carry_over, left_out};
use super::{Backup, LEFT_OUT};
pub(crate) use meta::restored::record_json;
use placement::layers::{self, ImageOptions, Layers, Lineage, Snapshot, Stage, key_of};
use placement::restored::{Damage, Doubt, Known};
use placement::{Image, ImageState, Pool, files, key};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, Layer};

/// The keys that `merge` makes.
pub(super) const MERGED: [&str; 10] = [
    key::POOLS,
    key::POOL_NAMES,
    key::IMAGES,
    key::IMAGE_NAMES,
    layers::LAYERS,
    layers::SNAPSHOTS,
    layers::SNAPSHOT_NAMES,
    layers::OPTIONS,
    layers::FLATTENING,
    LEFT_OUT,
];

/// The merged keys, and a summary of them.
#[derive(Default)]
pub(super) struct Merged {
    pub keys: BTreeMap<String, String>,
    pub pools: Vec<Pool>,
    pub images: Vec<Image>,
    pub left_out: Vec<OmittedRecords>,
    pub doubts: BTreeMap<ImageId, Doubt>,
}

/// The names for a pool or image that has none, or whose name is taken: `recovered-7`, `recovered-7-2`…
pub(super) fn spare_names(number: u64) -> impl Iterator<Item = String> {
    (1..).map(move |count| match count {
        1 => format!("recovered-{number}"),
        _ => format!("recovered-{number}-{count}"),
    })
}

/// Takes this name, or a spare one. A file system or a store stays one.
fn claim(taken: &mut BTreeSet<String>, name: &mut String, number: u64) {
    let prefix = files::Kind::of(name).map_or("", files::Kind::prefix);
    let spares = spare_names(number).map(|spare| format!("{prefix}{spare}"));
    let free = std::iter::once(name.clone()).chain(spares).find(|name| !taken.contains(name));
    *name = free.unwrap_or_default();
    taken.insert(name.clone());
}

/// All that one state has of an image. A removed image has no `image`, and `layers` while clones need it.
#[derive(Clone, Default)]
struct ImageRecords {
    image: Option<Image>,
    layers: Option<Layers>,
    snapshots: BTreeMap<Layer, Snapshot>,
    options: Option<ImageOptions>,
    flattening: Option<u64>,
    doubt: Option<Doubt>,
}

impl ImageRecords {
    fn read(backup: &Backup) -> BTreeMap<ImageId, Self> {
        let mut all: BTreeMap<ImageId, Self> = BTreeMap::new();
        for image in backup.all::<Image>(key::IMAGES) {
            let own = all.entry(image.id).or_default();
            own.flattening = backup.get(&key_of(layers::FLATTENING, image.id));
            own.image = Some(image);
        }

        for record in backup.all::<Layers>(layers::LAYERS) {
            let own = all.entry(record.image).or_default();
            own.layers = Some(record);
        }

        for snapshot in backup.all::<Snapshot>(layers::SNAPSHOTS) {
            all.entry(snapshot.image).or_default().snapshots.insert(snapshot.lineage.layer, snapshot);
        }

        for options in backup.all::<ImageOptions>(layers::OPTIONS) {
            let own = all.entry(options.image).or_default();
            own.options = Some(options);
        }

        for (image, doubt) in backup.restored().into_iter().flat_map(|restored| restored.doubts) {
            all.entry(image).or_default().doubt = Some(doubt);
        }
        all
    }

    /// Whether they were made up from the image's objects after an earlier restore, for lack of real ones.
    fn are_guessed(&self, is_known: bool) -> bool {
        self.image.as_ref().is_some_and(|image| {
            image.damaged == Some(Damage::NoRecords)
                || !is_known && spare_names(image.id.0).take(1).any(|name| name == image.name)
        })
    }

    /// Adds from an older state what was left out or destroyed by hand.
    fn complete(&mut self, id: ImageId, older: &Self, missing: &BTreeSet<Spare>) {
        if self.layers.is_none()
            && older.layers.is_some()
            && (self.image.is_some() || !self.snapshots.is_empty())
        {
            self.layers = older.layers.clone();
            self.doubt = Some(Doubt::OlderRecords);
            if self.snapshots.is_empty() {
                self.snapshots = older.snapshots.clone();
            }
        }

        // Any other snapshot that only the older state has was removed, and its blocks may be gone.
        let left_out = older.snapshots.iter().filter(|(layer, _)| missing.contains(&(id, Some(**layer))));
        let visible = self.snapshots.values().filter(|snapshot| !snapshot.hidden);
        let mut taken: BTreeSet<String> = visible.map(|snapshot| snapshot.name.clone()).collect();
        for (layer, mut snapshot) in left_out.map(|(layer, snapshot)| (*layer, snapshot.clone())) {
            claim(&mut taken, &mut snapshot.name, layer.0.into());
            self.snapshots.insert(layer, snapshot);
        }

        if self.options.is_none() && self.image.is_some() {
            // Options that are older than the image's record must not have it expire, or undo an import or a move.
            self.options = older.options.clone().map(|options| ImageOptions {
                trashed: None,
                receiving: None,
                staging: None,
                ..options
            });
        }
    }

    /// Adds the snapshots that were forgotten, unless a rollback on either side has put them on another branch than the head.
    fn add_forgotten(&mut self, forgotten: &Self) {
        self.doubt = Some(Doubt::Forked);
        let Some(record) = &self.layers else { return };

        let visible = self.snapshots.values().filter(|snapshot| !snapshot.hidden);
        let mut taken: BTreeSet<String> = visible.map(|snapshot| snapshot.name.clone()).collect();
        for (layer, mut snapshot) in forgotten.snapshots.clone() {
            let is_missing = is_unissued(record, layer) && !self.snapshots.contains_key(&layer);
            if is_missing && snapshot.lineage.gaps == record.head.gaps {
                if !snapshot.hidden {
                    claim(&mut taken, &mut snapshot.name, layer.0.into());
                }
                self.snapshots.insert(layer, snapshot);
            }
        }
    }

    /// Brings back an image that was removed since the older state. What is left of it for clones stays as it is.
    fn add_erased(&mut self, older: &Self, is_parent: impl Fn(Layer) -> bool) {
        let was_of_use = |image: &&Image| match image.state() {
            ImageState::Removing => false,
            ImageState::Importing => !older.snapshots.is_empty(),
            _ => true,
        };
        let Some(image) = older.image.as_ref().filter(was_of_use) else { return };
        let trashed = older.options.as_ref().and_then(|options| options.trashed.as_ref());
        self.image = Some(Image {
            name: trashed.map_or(&image.name, |trashed| &trashed.name).clone(),
            damaged: Some(Damage::Erased),
            removing: true,
            importing: false,
            shrinking_from: None,
            ..image.clone()
        });

        self.options = older.options.as_ref().map(|options| ImageOptions {
            image: image.id,
            labels: options.labels.clone(),
            ..ImageOptions::default()
        });
        if self.layers.is_none() && self.snapshots.is_empty() {
            self.layers = older.layers.clone().map(|record| Layers { parent: None, ..record });

            // They are listed so that a person sees what is lost. No clone may read one.
            self.snapshots = older.snapshots.clone();
            self.snapshots.retain(|layer, snapshot| !snapshot.hidden && !is_parent(*layer));
        }
    }

    /// Keeps writes out of the snapshots, also where the record of the head is older than they are, or missing.
    fn raise_head(&mut self) {
        let Some((top, snapshot)) = self.snapshots.last_key_value() else { return };
        if self.layers.is_none() {
            self.layers = self.image.as_ref().map(|image| Layers {
                image: image.id,
                pool: image.pool,
                names_pool: image.names_pool,
                ..Layers::default()
            });
        }

        if let Some(record) = self.layers.as_mut().filter(|record| record.head.layer <= *top) {
            record.head = Lineage { layer: Layer(top.0 + 1), gaps: snapshot.lineage.gaps.clone() };
            self.doubt = self.doubt.max(Some(Doubt::OlderRecords));
        }
    }

    /// Says whether a clone has its parent. One that had none after an earlier restore may have it again.
    fn set_parentless(&mut self, is_parentless: bool) {
        let Some(image) = &mut self.image else { return };
        match (image.damaged, is_parentless) {
            (None, true) if image.state() != ImageState::Removing => {
                image.damaged = Some(Damage::NoParent);
                image.removing = true;
                image.importing = false;
                self.flattening = None;
            }
            (Some(Damage::NoParent), false) => {
                let receiving = self.options.as_ref().and_then(|options| options.receiving.as_ref());
                image.importing = receiving.is_some_and(|import| matches!(import.stage, Stage::Changing(_)));
                image.damaged = None;
                image.removing = image.importing || image.name.starts_with(layers::TRASH);
            }
            _ => {}
        }
    }

    fn write(self, id: ImageId, merged: &mut Merged) {
        let keys = &mut merged.keys;
        for snapshot in self.snapshots.values() {
            keys.insert(snapshot.key(), record_json(snapshot));

            // What an import has set aside has a slash in its name, and must not be opened.
            if !snapshot.hidden && !snapshot.name.contains('/') {
                keys.insert(
                    layers::snapshot_name_key(id, &snapshot.name),
                    record_json(&snapshot.lineage.layer),
                );
            }
        }

        if let Some(mut record) = self.layers {
            record.snapshots = self.snapshots.len() as u32;
            record.former_name.take_if(|_| self.image.is_some());
            keys.insert(key_of(layers::LAYERS, id), record_json(&record));
        }
        keys.extend(self.options.map(|options| (key_of(layers::OPTIONS, id), record_json(&options))));
        keys.extend(self.flattening.map(|done| (key_of(layers::FLATTENING, id), record_json(&done))));
        if let Some(image) = self.image {
            keys.insert(key::image(id), record_json(&image));
            keys.insert(key::image_name(&image.name), record_json(&id));
            merged.doubts.extend(self.doubt.filter(|_| image.damaged.is_none()).map(|doubt| (id, doubt)));
            merged.images.push(image);
        }
    }
}

/// The numbers from which on pools and images of `older` were created where `newer` could not hear of them.
fn unknown_from(newer: &Backup, older: &Backup) -> Option<Known> {
    let descends =
        newer.group.as_ref().zip(older.group.as_ref()).is_some_and(|(new, old)| new.owns(old.identity));
    older.restored().filter(|_| !descends).map(|_| older.horizon().new_from)
}

fn pools(newer: &Backup, older: Option<&Backup>, wanted: Known) -> Vec<Pool> {
    let horizon = newer.horizon();
    let mut all = newer.all::<Pool>(key::POOLS);
    if let Some(older) = older {
        let is_guess = |pool: &Pool| {
            !horizon.has_pool(pool.id) && spare_names(pool.id.0.into()).take(1).any(|name| name == pool.name)
        };
        all.retain(|pool| !is_guess(pool) || older.get::<Pool>(&key::pool(pool.id)).is_none());
        let present = BTreeSet::from_iter(all.iter().map(|pool| pool.id));
        let created_apart = unknown_from(newer, older);
        let stays = |pool: &Pool| {
            pool.id < wanted.pool
                || !horizon.has_pool(pool.id)
                || created_apart.is_some_and(|from| pool.id >= from.pool)
        };

        all.extend(
            older
                .all::<Pool>(key::POOLS)
                .into_iter()
                .filter(|pool| !present.contains(&pool.id) && stays(pool)),
        );
    }

    let mut taken = BTreeSet::new();
    for pool in &mut all {
        claim(&mut taken, &mut pool.name, pool.id.0.into());
    }
    all.sort_by_key(|pool| pool.id);
    all
}

/// Adds to `all`, the records of `newer`, what `older` has to add.
fn add_older(all: &mut BTreeMap<ImageId, ImageRecords>, newer: &Backup, older: &Backup, wanted: Known) {
    let horizon = newer.horizon();
    let created_apart = unknown_from(newer, older);
    let missing = left_out(newer);
    let named = newer.names_without_record();
    let older_records = ImageRecords::read(older);
    let unknown = older_records.iter().filter(|(id, _)| !horizon.has_image(**id)).map(|(_, old)| old);
    let parents = all.values().chain(unknown).filter_map(|own| own.layers.as_ref()?.parent);
    let parents: BTreeSet<(ImageId, Layer)> = parents.map(|parent| (parent.image, parent.layer)).collect();

    for (id, old) in older_records.clone() {
        let own = all.entry(id).or_default();
        let is_known = horizon.has_image(id);
        let has_none = own.image.is_none() && own.layers.is_none();
        if has_none && created_apart.is_some_and(|from| id >= from.image) {
            *own = old;
        } else if has_none && !is_known || own.are_guessed(is_known) && old.image.is_some() {
            // It may have been changed or removed since, and nothing tells.
            *own = ImageRecords { doubt: old.doubt.or(Some(Doubt::OlderRecords)), ..old };
        } else if let Some(image) = &own.image {
            // Restores without catalogues can give one number to two images.
            if old.image.as_ref().is_none_or(|old| old.created_ms == image.created_ms) {
                own.complete(id, &old, &missing);
            }
        } else if named.contains_key(&id) {
            own.image = old.image.clone();
            own.complete(id, &old, &missing);
        } else {
            own.complete(id, &old, &missing);
            if id < wanted.image {
                own.add_erased(&old, |layer| parents.contains(&(id, layer)));
            }
        }
    }

    for id in forgotten_changes(newer, older).into_keys() {
        if let Some(own) = all.get_mut(&id).filter(|own| own.image.is_some()) {
            own.add_forgotten(older_records.get(&id).unwrap_or(&ImageRecords::default()));
        }
    }
}

/// Pools and images below `wanted` are those of a person's file.
pub(super) fn merge(newer: &Backup, older: Option<&Backup>, wanted: Known) -> Merged {
    let mut merged = Merged { pools: pools(newer, older, wanted), ..Merged::default() };
    for pool in &merged.pools {
        merged.keys.insert(key::pool(pool.id), record_json(pool));
        merged.keys.insert(key::pool_name(&pool.name), record_json(&pool.id));
    }

    let mut all = ImageRecords::read(newer);
    let recorded: BTreeSet<ImageId> =
        all.iter().filter(|(_, own)| own.image.is_some()).map(|(id, _)| *id).collect();
    if let Some(older) = older {
        add_older(&mut all, newer, older, wanted);
    }

    let mut taken = BTreeSet::new();
    for (id, name_key) in newer.names_without_record() {
        let name = name_key.trim_start_matches(key::IMAGE_NAMES).to_owned();
        match all.get_mut(&id).and_then(|own| own.image.as_mut()) {
            Some(image) => image.name = name,
            None => {
                taken.insert(name);
                merged.keys.insert(name_key, record_json(&id));
            }
        }
    }

    // Where two images have one name, that of the newer state keeps it.
    let mut images: Vec<&mut Image> = all.values_mut().filter_map(|own| own.image.as_mut()).collect();
    images.sort_by_key(|image| (!recorded.contains(&image.id), image.damaged.is_some()));
    for image in images {
        claim(&mut taken, &mut image.name, image.id.0);
    }

    // A parent has a lower number than its clones.
    let mut readable = BTreeSet::new();
    for (id, mut own) in all {
        own.raise_head();
        let parent = own.layers.as_ref().and_then(|record| record.parent);
        let is_parentless = parent.is_some_and(|parent| !readable.contains(&(parent.image, parent.layer)));
        own.set_parentless(is_parentless);
        if !is_parentless && own.layers.is_some() {
            readable.extend(own.snapshots.keys().map(|layer| (id, *layer)));
        }
        own.write(id, &mut merged);
    }
    merged.left_out = carry_over(newer, &mut merged.keys);
    merged
}
