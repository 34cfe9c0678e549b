//! Metadata that came from a backup or from the disks is older than they are. Until a person confirms it, its records are
//! hints, and these keys hold what is true instead.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/restored` | [`Restored`] | `meta restore` / `rebuild`; the leader's node once, when every slice has been heard; gone with `meta confirm` |
//! | `/held/SLICE` | [`Held`] | the slice's node, while its placement groups wait for that; gone with `/restored` |

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use wire::{Epoch, ImageId, NodeId, PgId, PoolId, SliceId};

/// Key of [`Restored`].
pub const RESTORED: &str = "/restored";
/// Prefix of [`Held`] keys.
pub const HELD: &str = "/held/";

/// Key of what a slice holds.
pub fn held_key(slice: SliceId) -> String {
    format!("{HELD}{:020}", slice.0)
}

/// The slice that such a key names.
pub fn parse_held(key: &str) -> Option<SliceId> {
    key.strip_prefix(HELD)?.parse().ok().map(SliceId)
}

/// The metadata was restored, and nobody has confirmed it yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
}

/// The numbers that were next when a state was recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Known {
    /// Of a pool.
    pub pool: PoolId,
    /// Of an image.
    pub image: ImageId,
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
    /// Pools that no record knows.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pools: BTreeSet<PoolId>,
    /// Images that no record knows, or that are larger here than there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<HeldImage>,
}

impl Held {
    /// Whether it holds something of a placement group.
    pub fn has(&self, pg: PgId) -> bool {
        self.pgs.get(&pg.pool).is_some_and(|pgs| pgs.0.contains(&pg.index))
    }
}

/// An image as its objects show it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct HeldImage {
    /// Its pool.
    pub pool: PoolId,
    /// Its number, with its highest layer.
    pub image: ImageId,
    /// Where its last object ends.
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
                .filter(|(first, last)| first <= last && *last < crate::PG_COUNT_MAX)
                .ok_or_else(|| serde::de::Error::custom(format!("{part:?} names no placement groups")))?;
            all.extend(first..=last);
        }
        Ok(Self(all))
    }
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
            pools: BTreeSet::new(),
            images: vec![HeldImage { pool: PoolId(2), image: ImageId(5), bytes: 4096 }],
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
