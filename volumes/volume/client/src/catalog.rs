//! What the metadata says about the volumes of one kind: their names, options, leaders and generations.

use placement::files::{self, FsOptions, Kind, Leader};
use placement::key;
use placement::layers::{self, ImageOptions};
use placement::losses::{KnownLosses, VOLUME_LOSSES};
use placement::tenants::{SUSPENDED, TenantSet};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use wire::control::{Change, KeyValue};
use wire::subscription::key_and_item;
use wire::{ImageId, Layer};

/// A live volume, or one of its snapshots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VolumeRef {
    pub image: ImageId,
    pub snapshot: Option<Layer>,
}

impl VolumeRef {
    pub fn live(image: ImageId) -> Self {
        Self { image, snapshot: None }
    }
}

#[derive(Debug)]
pub struct VolumeInfo {
    pub image: ImageId,
    /// The image's name without the prefix of its kind.
    pub name: String,
    pub options: FsOptions,
    /// Its tenant is suspended or removed.
    is_suspended: bool,
}

/// It has only the volumes that the client's key may see.
#[derive(Default)]
pub struct Catalog {
    images_by_name: BTreeMap<String, ImageId>,
    options_by_key: BTreeMap<String, ImageOptions>,
    leaders: BTreeMap<ImageId, Leader>,
    generations: BTreeMap<ImageId, u64>,
    suspended: TenantSet,
    pub(crate) losses: KnownLosses,
    pub(crate) loss_updates: u64,
    volumes: Option<Rc<[VolumeInfo]>>,
    /// The index of each image in `volumes`.
    positions: BTreeMap<ImageId, usize>,
}

/// A record that this release cannot read counts as absent.
fn parse<T: DeserializeOwned>(item: Option<&KeyValue>) -> Option<T> {
    serde_json::from_str(&item?.value).ok()
}

/// Applies changes to the records of losses, and returns whether there were any.
pub fn follow_losses(losses: &mut KnownLosses, changes: &[Change]) -> bool {
    let mut has_changed = false;
    for (key, item) in changes.iter().map(key_and_item) {
        has_changed |= losses.apply(key, item.map(|item| item.value.as_str()));
    }
    has_changed
}

/// Returns whether the map may have changed.
fn insert_or_remove<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> bool {
    match value {
        Some(value) => {
            map.insert(key, value);
            true
        }
        None => map.remove(&key).is_some(),
    }
}

impl Catalog {
    /// How often the records of losses have changed.
    pub fn loss_updates(&self) -> u64 {
        self.loss_updates
    }

    /// The prefixes of the keys whose changes `apply` needs. The catalog of a command knows of no suspension.
    pub(crate) fn watched_prefixes(kind: Kind, is_command: bool) -> Vec<String> {
        let mut prefixes = vec![
            wire::subscription::ASK_NO_DISKS.to_owned(),
            key::image_name(kind.prefix()),
            layers::OPTIONS.to_owned(),
            key::HOLDS.to_owned(),
            VOLUME_LOSSES.to_owned(),
        ];
        if !is_command {
            prefixes.push(SUSPENDED.to_owned());
        }
        prefixes
    }

    pub(crate) fn apply(&mut self, kind: Kind, changes: &[Change]) {
        let name_prefix = key::image_name(kind.prefix());
        let mut is_list_stale = self.volumes.is_none();

        for (key, item) in changes.iter().map(key_and_item) {
            if let Some(name) = key.strip_prefix(&name_prefix) {
                is_list_stale |= insert_or_remove(&mut self.images_by_name, name.to_owned(), parse(item));
            } else if key.starts_with(layers::OPTIONS) {
                let options = parse::<ImageOptions>(item).filter(|options| !options.fs.is_none());
                is_list_stale |= insert_or_remove(&mut self.options_by_key, key.to_owned(), options);
            } else if let Some(image) = files::parse_leader_key(key) {
                insert_or_remove(&mut self.leaders, image, parse(item));
            } else if let Some(image) = key::parse_generation(key) {
                insert_or_remove(&mut self.generations, image, parse(item));
            } else {
                is_list_stale |= self.suspended.apply(SUSPENDED, key, item.is_some());
            }
        }

        if is_list_stale {
            self.rebuild_list();
        }
    }

    fn rebuild_list(&mut self) {
        let options_by_image: BTreeMap<ImageId, &FsOptions> =
            self.options_by_key.values().map(|options| (options.image, &options.fs)).collect();

        let mut volumes = Vec::with_capacity(self.images_by_name.len());
        for (name, &image) in &self.images_by_name {
            let options = match options_by_image.get(&image) {
                Some(&options) => options.clone(),
                None => FsOptions::default(),
            };
            let is_suspended = self.suspended.owns(name);
            volumes.push(VolumeInfo { image, name: name.clone(), options, is_suspended });
        }
        self.positions = volumes.iter().enumerate().map(|(index, volume)| (volume.image, index)).collect();
        self.volumes = Some(volumes.into());
    }

    /// All volumes, or `None` until the cluster has answered. The list is replaced whenever a name or an option changes.
    pub fn volumes(&self) -> Option<&Rc<[VolumeInfo]>> {
        self.volumes.as_ref()
    }

    pub fn find(&self, image: ImageId) -> Option<&VolumeInfo> {
        self.volumes()?.get(*self.positions.get(&image)?)
    }

    /// Whether the cluster has answered, and does not list this volume.
    pub fn is_gone(&self, image: ImageId) -> bool {
        self.volumes.is_some() && self.find(image).is_none()
    }

    /// Whether a volume's tenant is known to be suspended or removed.
    pub fn is_suspended(&self, image: ImageId) -> bool {
        self.find(image).is_some_and(|volume| volume.is_suspended)
    }

    /// The volume, if it is listed, not stopped and not suspended.
    pub fn find_running(&self, image: ImageId) -> Option<&VolumeInfo> {
        self.find(image).filter(|volume| !volume.options.stopped && !volume.is_suspended)
    }

    pub fn generation(&self, image: ImageId) -> Option<u64> {
        self.generations.get(&image).copied()
    }

    pub fn leader_address(&self, volume: VolumeRef) -> Option<SocketAddr> {
        self.leader(volume).map(|leader| leader.address)
    }

    /// Snapshots have no leader in the cluster: each gateway reads them itself.
    pub(crate) fn leader(&self, volume: VolumeRef) -> Option<&Leader> {
        match volume.snapshot {
            Some(_) => None,
            None => self.leaders.get(&volume.image),
        }
    }
}
