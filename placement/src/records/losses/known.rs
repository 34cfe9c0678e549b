//! The two records of losses in the metadata, and what holds when either is missing or cannot be decoded.

use super::{AcceptedLoss, LossId, VOLUME_LOSSES, VolumeLosses, VolumeVerdict};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

/// Key of the [`LossIndex`]. It lies below [`VOLUME_LOSSES`], so that one read or watch has both, and changes only with that.
pub const LOSS_INDEX: &str = "/losses/volumes/index";
/// Stands for all losses while neither record can be decoded.
const UNDECODABLE: LossId = LossId(0);

/// Which volumes have losses. It shows when a description is missing from [`VolumeLosses`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LossIndex {
    pub hit: BTreeMap<LossId, BTreeSet<ImageId>>,
    /// The volumes that record losses of their own, from a stream or a repair.
    pub marked: BTreeSet<ImageId>,
}

impl LossIndex {
    pub fn add(&mut self, accepted: &AcceptedLoss) {
        self.hit.entry(accepted.loss.id()).or_default().extend(accepted.volumes.keys());
    }
}

#[derive(Clone, Debug, Default)]
enum Stored<T> {
    #[default]
    Absent,
    Undecodable,
    Present(T),
}

impl<T: DeserializeOwned> Stored<T> {
    fn decode(value: Option<&str>) -> Self {
        let Some(value) = value else { return Self::Absent };
        serde_json::from_str(value).map_or(Self::Undecodable, Self::Present)
    }

    fn get(&self) -> Option<&T> {
        if let Self::Present(value) = self { Some(value) } else { None }
    }
}

/// What the keys below [`VOLUME_LOSSES`] say together.
#[derive(Clone, Debug, Default)]
pub struct KnownLosses {
    record: Stored<VolumeLosses>,
    index: Stored<LossIndex>,
}

impl KnownLosses {
    pub const KEYS: [&str; 2] = [VOLUME_LOSSES, LOSS_INDEX];

    /// Decodes the values that `value_of` has for the two keys.
    pub fn read<'a>(value_of: impl Fn(&str) -> Option<&'a String>) -> Self {
        let mut known = Self::default();
        for key in Self::KEYS {
            known.apply(key, value_of(key).map(String::as_str));
        }
        known
    }

    pub fn of_items(items: &[wire::control::KeyValue]) -> Self {
        Self::read(|key| items.iter().find(|item| item.key == key).map(|item| &item.value))
    }

    /// Takes the new value of a key, and returns whether that is one of the two.
    pub fn apply(&mut self, key: &str, value: Option<&str>) -> bool {
        match key {
            VOLUME_LOSSES => self.record = Stored::decode(value),
            LOSS_INDEX => self.index = Stored::decode(value),
            _ => return false,
        }
        true
    }

    /// Whether something was recorded and nothing can be decoded, so that any volume may have lost anything.
    pub fn is_undecodable(&self) -> bool {
        !matches!(
            (&self.record, &self.index),
            (Stored::Present(_), _) | (_, Stored::Present(_)) | (Stored::Absent, Stored::Absent)
        )
    }

    pub(super) fn accepted(&self) -> &[AcceptedLoss] {
        self.record.get().map_or(&[], |record| &record.accepted)
    }

    /// The losses that have hit a volume, and of which nothing else is on record.
    pub(super) fn undescribed(&self, volume: ImageId) -> BTreeSet<LossId> {
        if self.is_undecodable() {
            return BTreeSet::from([UNDECODABLE]);
        }

        let indexed = self.index.get().into_iter().flat_map(|index| &index.hit);
        let mut ids: BTreeSet<LossId> =
            indexed.filter(|(_, hit)| hit.contains(&volume)).map(|(id, _)| *id).collect();
        for accepted in self.accepted().iter().filter(|accepted| accepted.volumes.contains_key(&volume)) {
            ids.remove(&accepted.loss.id());
        }
        ids
    }

    pub fn verdict(&self, volume: ImageId) -> Option<VolumeVerdict> {
        match self.record.get() {
            Some(record) => record.verdicts.get(&volume).copied(),
            None => (!self.undescribed(volume).is_empty()).then_some(VolumeVerdict::Unchecked),
        }
    }

    /// The record, or one in which every volume with a loss is unchecked.
    pub fn record(&self) -> VolumeLosses {
        self.record.get().cloned().unwrap_or_else(|| VolumeLosses {
            accepted: Vec::new(),
            verdicts: self.volumes().into_iter().map(|volume| (volume, VolumeVerdict::Unchecked)).collect(),
        })
    }

    /// The index, with all that the record describes.
    pub fn index(&self) -> LossIndex {
        let mut index = self.index.get().cloned().unwrap_or_default();
        self.accepted().iter().for_each(|accepted| index.add(accepted));
        index
    }

    /// The volumes that any loss is on record for.
    pub fn volumes(&self) -> BTreeSet<ImageId> {
        let LossIndex { hit, marked } = self.index();
        hit.into_values().flatten().chain(marked).collect()
    }
}
