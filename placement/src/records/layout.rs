//! What people say about the hardware, and what a pool asks of it. These records have keys of their own.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/layout/nodes/ID` | [`Location`] | `node set` |
//! | `/layout/disks/UUID` | [`DiskTraits`] | the disk's node, when it first registers the disk; `disk set` |
//! | `/layout/pools/ID` | [`Spread`] | `pool create` / `set` |

use super::map::FailureDomain;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::{DiskUuid, NodeId, PoolId};

/// Prefix of all these keys.
pub const LAYOUT: &str = "/layout/";
/// Prefix of [`Location`] keys.
pub const NODES: &str = "/layout/nodes/";
/// Prefix of [`DiskTraits`] keys.
pub const DISKS: &str = "/layout/disks/";
/// Prefix of [`Spread`] keys.
pub const POOLS: &str = "/layout/pools/";
/// The class of hard disks.
pub const HARD_DISK_CLASS: &str = "hdd";

/// Key of a node's location.
pub fn node_key(node: NodeId) -> String {
    format!("{NODES}{:010}", node.0)
}

/// Key of a disk's traits.
pub fn disk_key(disk: DiskUuid) -> String {
    format!("{DISKS}{disk}")
}

/// Key of a pool's spread.
pub fn pool_key(pool: PoolId) -> String {
    format!("{POOLS}{:010}", pool.0)
}

/// A kind of failure domain above hosts, the smallest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// A rack.
    Rack,
    /// A room.
    Room,
    /// A site.
    Site,
}

impl Level {
    /// All of them, the smallest first.
    pub const ALL: [Self; 3] = [Self::Rack, Self::Room, Self::Site];

    /// Its name.
    pub fn word(self) -> &'static str {
        match self {
            Self::Rack => "rack",
            Self::Room => "room",
            Self::Site => "site",
        }
    }
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.word())
    }
}

/// Where a node stands: a label for each level that it has. A label names one domain in the whole cluster.
///
/// A host without a label could stand anywhere, so it takes nothing of the pools that spread over that level.
pub type Location = BTreeMap<Level, String>;

/// A factor on a disk's size, in thousandths.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Weight(pub u32);

impl Weight {
    /// The disk counts with its size.
    pub const FULL: Self = Self(1000);
    /// The disk is drained.
    pub const NONE: Self = Self(0);
}

impl Default for Weight {
    fn default() -> Self {
        Self::FULL
    }
}

/// What kind of disk it is, and how much it is to hold.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskTraits {
    /// `nvme`, `ssd`, `hdd` or any other word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// How much it counts.
    #[serde(default)]
    pub weight: Weight,
    /// The SSD in front of it. Disks behind one SSD are one failure domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<DiskUuid>,
}

impl DiskTraits {
    /// Those of a disk that replaces this one, and of which its node has `found` these. This one may have been drained for it. A
    /// disk behind an SSD does not pass for flash.
    pub fn passed_on(&self, found: &Self) -> Self {
        let is_slower = found.behind.is_some() && matches!(self.class.as_deref(), Some("ssd" | "nvme"));
        Self {
            class: self.class.clone().filter(|_| !is_slower).or(found.class.clone()),
            weight: if self.weight == Weight::NONE { Weight::FULL } else { self.weight },
            behind: found.behind,
        }
    }
}

/// Which disks a pool takes, and how far apart. It adds to the pool's `failure_domain`, which always holds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Spread {
    /// The classes of its disks. A pool without any is placed on all, and then gets the classes of what it lies on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<String>,
    /// A member of this class is the primary, where a PG has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_class: Option<String>,
    /// The domains above hosts that it spreads over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<Level>,
    /// Most members of a PG in one domain of `level`. Without a level: on one host, with the failure domain `disk`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_domain: Option<u8>,
    /// The parts of each disk that its PGs keep to, so that a core has few partners. A power of two that divides its number of PGs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rails: Option<u8>,
    /// The nodes on which a pool with a single copy stays, since others have joined. Without any it takes all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<wire::NodeId>,
    /// A person has let its single copy spread over the nodes that join.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spreads_single_copy: bool,
    /// It gets a further copy for each host that joins, up to three.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gains_copies: bool,
}

impl Spread {
    /// Most members of a PG in one domain of `level`, or on one host; `None` if only the failure domain counts.
    pub fn most(&self, failure_domain: FailureDomain) -> Option<u8> {
        match self.level {
            Some(_) => Some(self.per_domain.unwrap_or(1).max(1)),
            None => self.per_domain.filter(|_| failure_domain == FailureDomain::Disk).map(|most| most.max(1)),
        }
    }

    /// Whether the pool takes disks of a class.
    pub fn takes(&self, class: Option<&str>) -> bool {
        self.classes.is_empty() || self.classes.iter().any(|own| Some(own.as_str()) == class)
    }
}

/// All these records.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Layout {
    /// By node.
    #[serde(default)]
    pub nodes: BTreeMap<NodeId, Location>,
    /// By disk.
    #[serde(default)]
    pub disks: BTreeMap<DiskUuid, DiskTraits>,
    /// By pool.
    #[serde(default)]
    pub pools: BTreeMap<PoolId, Spread>,
}
