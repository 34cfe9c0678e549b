//! The durable metadata as it was once: what a file or a disk's catalogue holds.

use crate::restored::copies::MetaCopy;
use consensus::{GROUP_KEY, Group};
use placement::access::SECRETS;
use placement::restored::{Age, CopyGaps, Known, RESTORED, Restored, Stamp};
use placement::skips::{SKIPS, Skips};
use placement::{Cluster, Image, NextId, key, layers};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use wire::control::KeyValue;
use wire::{ClusterId, ImageId, PoolId, Revision};

/// The records that say how the objects on the disks are to be read.
const DIGESTED: [&str; 5] = [key::POOLS, key::IMAGES, layers::LAYERS, layers::SNAPSHOTS, layers::OPTIONS];
/// What a catalogue does without: it follows from the slices, repeats the records, or is history.
const ELSEWHERE: [&str; 9] = [
    key::PGS,
    key::SCRUBS,
    key::NEW_DISKS,
    key::POOL_NAMES,
    key::IMAGE_NAMES,
    layers::SNAPSHOT_NAMES,
    placement::restored::HELD,
    meta::audit::LOG,
    meta::rates::CAPACITY_HISTORY,
];

/// The durable metadata as it was once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backup {
    /// The cluster.
    pub cluster: ClusterId,
    /// The metadata group, where it has an identity.
    pub group: Option<Group>,
    /// The last change that is in it.
    pub revision: Revision,
    /// When it was made, milliseconds since 1970.
    pub at_ms: u64,
    /// Images that did not fit, the newest ones.
    pub left_out: u64,
    /// Keys and their JSON values.
    pub keys: BTreeMap<String, String>,
}

impl Backup {
    /// From a copy of the keys, without the cluster's secret; `None` before the cluster exists.
    pub fn of(copy: &MetaCopy, at_ms: u64) -> Option<Self> {
        Self::of_items(copy.items.iter(), copy.revision, at_ms)
    }

    pub(super) fn of_items<'a>(
        items: impl Iterator<Item = &'a KeyValue>,
        revision: Revision,
        at_ms: u64,
    ) -> Option<Self> {
        let durable = items.filter(|item| item.lease.is_none() && !item.key.starts_with(SECRETS));
        let keys = durable.map(|item| (item.key.clone(), item.value.clone())).collect();
        Self::of_keys(keys, revision, at_ms)
    }

    pub(super) fn of_keys(keys: BTreeMap<String, String>, revision: Revision, at_ms: u64) -> Option<Self> {
        let cluster: Cluster = serde_json::from_str(keys.get(key::CLUSTER)?).ok()?;
        let group = keys.get(GROUP_KEY).and_then(|value| Group::parse(value));
        Some(Self { cluster: cluster.id, group, revision, at_ms, left_out: 0, keys })
    }

    /// What a rebuild needs of it, and apart from that its `absences`.
    pub fn into_catalogue(mut self) -> (Self, BTreeMap<String, String>) {
        let absences = self.absences();
        // They tell an image whose record was destroyed by hand from one that was removed and erased.
        let names = self.names_without_record();

        self.keys.retain(|key, _| !ELSEWHERE.iter().any(|prefix| key.starts_with(prefix)));
        self.keys.extend(names.into_iter().map(|(id, name)| (name, id.to_string())));
        (self, absences)
    }

    /// What it lacks because the disks had no room for it.
    pub fn gaps(&self) -> Option<CopyGaps> {
        let omitted = self.all::<super::OmittedRecords>(super::LEFT_OUT);
        let records = omitted.iter().map(|page| page.snapshots.len() as u64 + u64::from(page.options)).sum();
        let first_image = (self.left_out > 0).then(|| self.horizon().next.image);
        (records + self.left_out > 0).then_some(CopyGaps { records, images: self.left_out, first_image })
    }

    /// The value of a key, if it can be read.
    pub fn get<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(self.keys.get(key)?).ok()
    }

    /// The keys below a prefix, with their values.
    pub fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a String)> {
        self.keys.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// The values below a prefix that can be read.
    pub fn all<T: DeserializeOwned>(&self, prefix: &str) -> Vec<T> {
        self.below(prefix).filter_map(|(_, value)| serde_json::from_str(value).ok()).collect()
    }

    /// The keys of names whose image has no readable record. Such an image was not removed, and its data is kept.
    pub fn names_without_record(&self) -> BTreeMap<ImageId, String> {
        let named =
            self.below(key::IMAGE_NAMES).filter_map(|(key, id)| Some((id.parse().ok()?, key.clone())));
        named.filter(|(id, _)| self.get::<Image>(&key::image(*id)).is_none()).collect()
    }

    /// Its record of a restore that nobody had confirmed yet.
    pub(super) fn restored(&self) -> Option<Restored> {
        self.get(RESTORED)
    }

    pub(super) fn skips(&self) -> Skips {
        self.get(SKIPS).unwrap_or_default()
    }

    /// How much it knows, compared with other states.
    pub fn age(&self) -> Age {
        let groups =
            self.group.iter().flat_map(|group| [group.identity].into_iter().chain(group.succeeds.clone()));
        let records: String =
            DIGESTED.iter().flat_map(|prefix| self.below(prefix)).map(|(_, value)| value.as_str()).collect();
        let own = Stamp {
            groups: groups.collect(),
            revision: self.revision,
            digest: wire::block_crc(records.as_bytes()),
            skip: Some(self.skips().newest),
        };
        let source = self.restored().and_then(|restored| restored.source);
        Age { basis: source.map_or_else(|| own.clone(), |source| source.age.basis), own }
    }

    /// The numbers that were next.
    pub(super) fn next(&self) -> Known {
        let NextId { pool, image } = self.get(key::NEXT_ID).unwrap_or_default();
        Known { pool, image }
    }

    /// Which pools and images it can speak for.
    pub(super) fn horizon(&self) -> Horizon {
        let mut next = self.next();
        if self.left_out > 0 {
            // An image without a record may be one that found no room.
            let last = self.all::<Image>(key::IMAGES).pop();
            next.image = last.map_or(ImageId(0), |last| ImageId(last.id.0 + 1));
        }

        let Some(Restored { known_below, new_pools, source, .. }) = self.restored() else {
            return Horizon { known_below: next, new_from: next, next, skips: self.skips() };
        };
        Horizon {
            known_below: Known { image: known_below.image.min(next.image), ..known_below },
            new_from: Known { pool: new_pools, image: source.map_or(next.image, |source| source.new_images) },
            next,
            skips: self.skips(),
        }
    }
}

/// The numbers for which a missing record means "removed". Restored metadata has a gap in them until it is confirmed: between
/// what its source knew and what was created since. Skipped numbers are gaps too.
pub(super) struct Horizon {
    pub known_below: Known,
    pub new_from: Known,
    next: Known,
    skips: Skips,
}

impl Horizon {
    pub fn has_pool(&self, id: PoolId) -> bool {
        let is_passed = id < self.known_below.pool || (self.new_from.pool..self.next.pool).contains(&id);
        is_passed && !self.skips.has_pool(id)
    }

    pub fn has_image(&self, id: ImageId) -> bool {
        let is_passed = id < self.known_below.image || (self.new_from.image..self.next.image).contains(&id);
        is_passed && !self.skips.has_image(id)
    }
}

/// The newest backup among those of several disks of one cluster.
pub fn newest_of(backups: impl IntoIterator<Item = Backup>) -> Option<Backup> {
    let aged = backups.into_iter().map(|backup| (backup.age(), backup));
    let newest = aged.reduce(|best, other| if other.0.is_newer_than(&best.0) { other } else { best });
    newest.map(|(_, backup)| backup)
}
