//! Copies that came back late with acknowledged writes which the drives in sync had forgotten.
//!
//! `/late/POOL/INDEX` holds a PG's [`LateCopies`]. The node of its primary writes it, and so does `drystone pg resolve`, which also
//! makes the primary start afresh.

use super::absentee::Absence;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use wire::{Epoch, ImageId, Layer, ObjectId, PgId, PoolId, SliceId};

/// Prefix of [`LateCopies`] keys.
pub const LATE: &str = "/late/";
/// Objects in one [`ObjectList`].
pub const LATE_LISTED_MAX: usize = 32;

/// Prefix of a pool's keys.
pub fn late_of(pool: PoolId) -> String {
    format!("{LATE}{:010}/", pool.0)
}

/// Key of a PG's late copies.
pub fn late_key(pg: PgId) -> String {
    format!("{}{:08}", late_of(pg.pool), pg.index)
}

/// The PG that such a key names.
pub fn parse_late_key(key: &str) -> Option<PgId> {
    super::map::key::parse_pg_below(LATE, key)
}

/// The late copies of a PG.
pub type LateCopies = BTreeMap<SliceId, LateCopy>;

/// What became of one copy's writes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LateCopy {
    /// The epochs of those writes, for as long as the copy may still have some that the PG lacks.
    pub epochs: Option<RangeInclusive<Epoch>>,
    /// The objects that the PG has taken back, until a person has acknowledged that.
    pub restored: ObjectList,
    /// The objects that the copy keeps until a person decides.
    pub kept: ObjectList,
    /// The latest such decision.
    pub resolution: Option<Resolution>,
    /// The copy has yet to be compared, although the PG's record may not say so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
}

/// A person's decision on kept objects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Resolution {
    /// Which state stays.
    pub choice: ConflictChoice,
    /// The first epoch after it. Nothing that is written from then on is given up.
    pub epoch: Epoch,
    /// The objects that the person was shown. `ConflictChoice::Late` overwrites no others, except in `volumes`.
    pub objects: BTreeSet<ListedObject>,
    /// The file systems and stores whose late state was chosen as a whole, now or earlier, each with the `epoch` of that decision.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<ImageId, Epoch>,
}

impl Resolution {
    /// Whether the late state is to replace an object that was last changed in this epoch.
    pub fn chooses_late(&self, object: ListedObject, changed_in: Epoch) -> bool {
        let is_listed = self.choice == ConflictChoice::Late && self.objects.contains(&object);
        let decided_in = if is_listed { Some(&self.epoch) } else { self.volumes.get(&object.image) };
        decided_in.is_some_and(|decided_in| changed_in < *decided_in)
    }
}

/// One of the two states of a kept object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ConflictChoice {
    /// The one that clients read now.
    Current,
    /// That of the late copy.
    Late,
}

impl std::str::FromStr for ConflictChoice {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "current" => Ok(Self::Current),
            "late" => Ok(Self::Late),
            _ => Err("expected `current` or `late`"),
        }
    }
}

/// An object of the record's pool.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ListedObject {
    /// Its image.
    pub image: ImageId,
    /// Its position in the image.
    pub index: u64,
    /// Its layer.
    pub layer: Layer,
}

impl ListedObject {
    /// Its identifier.
    pub fn in_pool(self, pool: PoolId) -> ObjectId {
        ObjectId { pool, image: self.image.in_layer(self.layer), index: self.index }
    }
}

impl From<ObjectId> for ListedObject {
    fn from(object: ObjectId) -> Self {
        Self { image: object.image.base(), index: object.index, layer: object.layer() }
    }
}

/// The first `LATE_LISTED_MAX` of some objects.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ObjectList {
    /// Those objects.
    pub objects: BTreeSet<ListedObject>,
    /// There are further ones.
    pub more: bool,
}

impl ObjectList {
    /// Whether it stands for no object.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty() && !self.more
    }

    /// Adds an object, or only notes that there are more.
    pub fn insert(&mut self, object: ObjectId) {
        if self.objects.len() < LATE_LISTED_MAX {
            self.objects.insert(object.into());
        } else if !self.objects.contains(&object.into()) {
            self.more = true;
        }
    }
}

impl FromIterator<ObjectId> for ObjectList {
    fn from_iter<I: IntoIterator<Item = ObjectId>>(objects: I) -> Self {
        let mut objects = objects.into_iter().map(ListedObject::from);
        Self { objects: objects.by_ref().take(LATE_LISTED_MAX).collect(), more: objects.next().is_some() }
    }
}
