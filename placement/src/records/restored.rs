//! Metadata that came from a backup or from the disks is older than they are. Until a person confirms it, its records are
//! hints, and these keys hold what is true instead.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/restored` | [`Restored`] | `meta restore` / `rebuild`; a node whose disks know a newer state; the leader's node; gone with `meta confirm` |
//! | `/held/SLICE` | [`Held`] | the slice's node, when it is up; gone with `/restored` |

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use wire::shard::{Code, Position};
use wire::{Epoch, GroupId, ImageId, NodeId, PgId, PoolId, Revision, SliceId};

/// Key of [`Restored`].
pub const RESTORED: &str = "/restored";
/// Prefix of [`Held`] keys.
pub const HELD: &str = "/held/";
/// Images in `Restored::doubts`, some 30 bytes each.
pub const DOUBTS_MAX: usize = 500;

/// Key of what a slice holds.
pub fn held_key(slice: SliceId) -> String {
    format!("{HELD}{:020}", slice.0)
}

/// The slice that such a key names.
pub fn parse_held(key: &str) -> Option<SliceId> {
    key.strip_prefix(HELD)?.parse().ok().map(SliceId)
}

/// The metadata was restored, and nobody has confirmed it yet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Restored {
    /// When, milliseconds since 1970; for people.
    pub at_ms: u64,
    /// From what; for people.
    pub from: String,
    /// The state that was restored dates from then, milliseconds since 1970; for people.
    pub of_ms: u64,
    /// The restored records know every image and pool below these numbers: one that is missing had been removed.
    pub known_below: Known,
    /// Pools from this number on were created since: nothing of them is older than the metadata.
    pub new_pools: PoolId,
    /// Every slice has been heard: the placement groups of restored pools begin above this epoch, with the members that
    /// hold something of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub begin_above: Option<Epoch>,
    /// A person does not wait for these slices any more.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub without: BTreeSet<SliceId>,
    /// The newest state that went into it. Version 0.3.0 does not say: then no other host's catalogue is taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    /// Images that can be read, and that a person should check before confirming.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub doubts: BTreeMap<ImageId, Doubt>,
}

impl Restored {
    /// Adds as many as there is room for.
    pub fn add_doubts(&mut self, doubts: impl IntoIterator<Item = (ImageId, Doubt)>) {
        let room = DOUBTS_MAX.saturating_sub(self.doubts.len());
        self.doubts.extend(doubts.into_iter().take(room));
    }
}

/// The newest state that went into restored metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Source {
    /// How new it is.
    pub age: Age,
    /// Images from this number on were created since the restore.
    pub new_images: ImageId,
    /// A person has named a file, which knows the pools and images below these numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<Known>,
    /// This node has written a part of a still newer state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taking: Option<(NodeId, Age)>,
    /// Objects above this epoch were written after an earlier restore, which had an older state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_above: Option<Epoch>,
}

/// A moment in the history of the metadata. No clock has a say in it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamp {
    /// The metadata group, and then those that it succeeds.
    pub groups: Vec<GroupId>,
    /// Its revision.
    pub revision: Revision,
    /// A checksum of its records of pools, images and snapshots.
    pub digest: u32,
    /// Its newest skip. Releases before 0.10.0 do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip: Option<super::skips::SkipId>,
}

impl Stamp {
    fn succeeds(&self, other: &Self) -> bool {
        match other.groups.first() {
            Some(group) => self.groups.iter().skip(1).any(|former| former == group),
            None => !self.groups.is_empty(),
        }
    }

    /// Whether it is the later one. A group that was restored from an old state can have lower revisions than its predecessor.
    /// So can a state that has forgotten the other one.
    pub fn is_after(&self, other: &Self) -> bool {
        let is_later = match self.skip.zip(other.skip) {
            Some((own, theirs)) if own != theirs && self.groups == other.groups => own > theirs,
            _ => self.revision > other.revision,
        };
        self.succeeds(other) || !other.succeeds(self) && is_later
    }
}

/// How new a state of the metadata is. Until it is confirmed, a restored one knows no more of the past than its source did.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Age {
    /// The last confirmed state that went into it.
    pub basis: Stamp,
    /// The state itself.
    pub own: Stamp,
}

impl Age {
    /// Whether it is to be believed rather than the other one.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.basis, &other.basis);
        match ours.digest != theirs.digest && (ours.is_after(theirs) || theirs.is_after(ours)) {
            true => ours.is_after(theirs),
            false => self.own.is_after(&other.own),
        }
    }
}

/// Why a restore could not bring an image back. It cannot be opened, and stays listed until a person removes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Damage {
    /// It was removed after the backup was made.
    Erased,
    /// It is a clone, and a snapshot that it descends from is gone.
    NoParent,
    /// Only objects of it were found, and they are those of a clone.
    NoRecords,
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Erased => "it was removed and its data erased after the metadata backup was made",
            Self::NoParent => "it is a clone, and the restored metadata lacks its parent",
            Self::NoRecords => "it looks like a clone, and no record says what its parent was",
        })
    }
}

/// Why the contents of an image may be wrong after a restore.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Doubt {
    /// The newest state lacks records of it, so older ones are used.
    OlderRecords,
    /// It has layers above its recorded head, and is taken to consist of all of them.
    UnknownLayers,
    /// The metadata has forgotten changes of it (`skips`), or see `Source::forked_above`.
    Forked,
}

impl std::fmt::Display for Doubt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::OlderRecords => {
                "their latest records are missing, so a rollback or removal may be forgotten"
            }
            Self::UnknownLayers => {
                "a snapshot or rollback is not recorded, and a rollback would be undone in part"
            }
            Self::Forked => {
                "the cluster has run on older metadata, so they and their snapshots may mix two pasts or lack data"
            }
        })
    }
}

/// The numbers that were next when a state was recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Known {
    /// Of a pool.
    pub pool: PoolId,
    /// Of an image.
    pub image: ImageId,
}

impl Known {
    /// The higher of each number.
    pub fn max(self, other: Self) -> Self {
        Self { pool: self.pool.max(other.pool), image: self.image.max(other.image) }
    }
}

/// What a slice holds, as far as the restored records need to know.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Held {
    /// The node that looked.
    pub node: NodeId,
    /// The highest epoch of a change on it.
    pub epoch: Epoch,
    /// Placement groups of which it holds something, for every restored pool.
    pub pgs: BTreeMap<PoolId, PgSet>,
    /// The pools of which it holds shards.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shards: BTreeMap<PoolId, HeldShards>,
    /// Replicated pools that no record knows.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pools: BTreeSet<PoolId>,
    /// Images that no record knows, or that are larger here than there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<HeldImage>,
    /// Images with changes above `Source::forked_above`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub forked: BTreeSet<ImageId>,
    /// It came after the placement groups had begun, and serving would destroy what only it may have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held_back: bool,
}

impl Held {
    /// Whether it holds something of a placement group.
    pub fn has(&self, pg: PgId) -> bool {
        self.pgs.get(&pg.pool).is_some_and(|pgs| pgs.0.contains(&pg.index))
    }

    /// Which shard of a placement group it holds. Deletions alone do not tell.
    pub fn position(&self, pg: PgId) -> Option<Position> {
        let mut positions = self.shards.get(&pg.pool)?.pgs.iter();
        positions.find(|(_, pgs)| pgs.0.contains(&pg.index)).map(|(position, _)| *position)
    }
}

/// A pool as the shards on one slice show it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldShards {
    /// Its code.
    pub code: Code,
    /// The placement groups by the position of most of their shards here; none while the pool has no record.
    pub pgs: BTreeMap<Position, PgSet>,
}

/// An image as its objects show it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct HeldImage {
    /// Its pool.
    pub pool: PoolId,
    /// Its number, with its highest layer.
    pub image: ImageId,
    /// Where its last object ends; 0 if its record allows for that.
    pub bytes: u64,
}

/// Numbers of placement groups, written as `0-7,9`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PgSet(pub BTreeSet<u32>);

impl Serialize for PgSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut text = String::new();
        let mut rest = self.0.iter().copied().peekable();
        while let Some(first) = rest.next() {
            let mut last = first;
            while let Some(next) = rest.next_if(|next| *next == last.wrapping_add(1)) {
                last = next;
            }
            let comma = if text.is_empty() { "" } else { "," };
            // Writing to a string cannot fail.
            let _ = match first == last {
                true => write!(text, "{comma}{first}"),
                false => write!(text, "{comma}{first}-{last}"),
            };
        }
        serializer.serialize_str(&text)
    }
}

impl<'de> Deserialize<'de> for PgSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let mut all = BTreeSet::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let range = first.parse::<u32>().ok().zip(last.parse::<u32>().ok());
            let (first, last) = range
                .filter(|(first, last)| first <= last && *last < super::map::PG_COUNT_MAX)
                .ok_or_else(|| serde::de::Error::custom(format!("{part:?} names no placement groups")))?;
            all.extend(first..=last);
        }
        Ok(Self(all))
    }
}

/// What a node's disks had no room for in their copy of the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CopyGaps {
    /// The number of snapshots, and of images' labels and schedules, that are left out.
    pub records: u64,
    /// The number of images that are left out: the newest ones.
    pub images: u64,
    /// The first of those.
    pub first_image: Option<ImageId>,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn sets_of_placement_groups_are_short_and_come_back() {
        for (numbers, text) in
            [(vec![], r#""""#), (vec![0, 1, 2, 3, 9], r#""0-3,9""#), (vec![5, 7, 8], r#""5,7-8""#)]
        {
            let set = PgSet(numbers.into_iter().collect());
            assert_eq!(serde_json::to_string(&set).unwrap(), text);
            assert_eq!(serde_json::from_str::<PgSet>(text).unwrap(), set);
        }
        for text in [r#""5-4""#, r#""x""#, r#""0-4000000000""#] {
            assert!(serde_json::from_str::<PgSet>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn what_a_slice_holds_is_readable() {
        let held = Held {
            node: NodeId(3),
            epoch: Epoch(7),
            pgs: [(PoolId(2), PgSet([1, 2].into()))].into(),
            images: vec![HeldImage { pool: PoolId(2), image: ImageId(5), bytes: 4096 }],
            ..Held::default()
        };
        let text = serde_json::to_string(&held).unwrap();
        let expected =
            r#"{"node":3,"epoch":7,"pgs":{"2":"1-2"},"images":[{"pool":2,"image":5,"bytes":4096}]}"#;
        assert_eq!(text, expected);
        assert_eq!(serde_json::from_str::<Held>(&text).unwrap(), held);
        assert!(
            held.has(PgId { pool: PoolId(2), index: 2 }) && !held.has(PgId { pool: PoolId(2), index: 3 })
        );
    }

    #[test]
    fn a_slice_s_key_names_it() {
        assert_eq!(parse_held(&held_key(SliceId(77))), Some(SliceId(77)));
    }
}
