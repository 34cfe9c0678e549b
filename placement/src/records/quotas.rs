//! The records of quotas. They have keys of their own, beside the pool's or the key's record.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/quotas/keys/NAME`, `/quotas/pools/ID` | [`QuotaRecord`] | the commands that create and change keys and pools |
//! | `/usage/NODE` | [`NodeUsage`] | that node, under its lease |
//! | `/usage/NODE/shard-N` | [`UsageShard`] | the same |
//! | `/over-quota/NODE` | the file systems and stores that it gives no more space | the same |

use super::map::Limits;
use super::tenants::{patterns, tenant_in};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::access::{Right, Rights};
use wire::{NodeId, PoolId};

/// Prefix of all [`QuotaRecord`] keys.
pub const QUOTAS: &str = "/quotas/";
/// Prefix of those of clients' keys.
pub const KEY_QUOTAS: &str = "/quotas/keys/";
/// Prefix of those of pools.
pub const POOL_QUOTAS: &str = "/quotas/pools/";
/// Prefix of [`NodeUsage`] keys.
pub const USAGE: &str = "/usage/";
/// Prefix of the lists of volumes that are at a quota. Their leaders act as in a full pool.
pub const OVER_QUOTA: &str = "/over-quota/";

/// What usage is counted for. An image counts for its pool, and for every key whose [`Ownership`] includes it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Account {
    /// A user's or a client's key, or a removed tenant, by its name.
    Key(String),
    /// A pool.
    Pool(PoolId),
}

impl Account {
    /// The key of its [`QuotaRecord`].
    pub fn key(&self) -> String {
        match self {
            Self::Key(name) => format!("{KEY_QUOTAS}{name}"),
            Self::Pool(pool) => format!("{POOL_QUOTAS}{:010}", pool.0),
        }
    }

    /// The inverse of [`Account::key`].
    pub fn parse(key: &str) -> Option<Self> {
        match key.strip_prefix(KEY_QUOTAS) {
            Some(name) => Some(Self::Key(name.to_owned())),
            None => key.strip_prefix(POOL_QUOTAS)?.parse().ok().map(Self::Pool),
        }
    }
}

/// The images that count for a key, and whose exports and access keys are revoked with it. A key that is read-only or suspended still
/// owns its images.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ownership {
    /// All that has one of this tenant's names, in every pool.
    Tenant(String),
    /// What these rights write. They have only pools and patterns.
    Patterns(Rights),
}

impl Ownership {
    /// What a key owns; `None` for a role that owns nothing. A key is a tenant's if it has the mark of one, unless its patterns
    /// were changed.
    pub fn of_key(name: &str, rights: &Rights, has_mark: bool) -> Option<Self> {
        if has_mark && rights.images == patterns(name) {
            return Some(Self::Tenant(name.to_owned()));
        }
        Self::of_patterns(rights)
    }

    fn of_patterns(rights: &Rights) -> Option<Self> {
        let own =
            || Rights { pools: rights.pools.clone(), images: rights.images.clone(), ..Rights::default() };
        rights.role.is_tenant().then(own).map(Self::Patterns)
    }

    /// Whether it includes the image of this name in this pool.
    pub fn includes(&self, pool: &str, image: &str) -> bool {
        match self {
            Self::Tenant(tenant) => tenant_in(image) == Some(tenant),
            Self::Patterns(own) => own.to_image(pool, image) == Right::Write,
        }
    }
}

/// Whether an image is in a key's pools and patterns. A tenant also owns its names in other pools: see [`Ownership`].
pub fn owns(rights: &Rights, pool: &str, image: &str) -> bool {
    Ownership::of_patterns(rights).is_some_and(|own| own.includes(pool, image))
}

/// The most that the images of a key or a pool may take. Null is not a limit of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AccountQuota")]
pub struct Quota {
    /// Stored bytes, before replication or erasure coding.
    pub bytes: Option<u64>,
    /// Disks, file systems and stores.
    pub images: Option<u64>,
    /// Snapshots.
    pub snapshots: Option<u64>,
    /// File systems and stores.
    pub volumes: Option<u64>,
    /// Bytes of the cluster's metadata.
    pub metadata_bytes: Option<u64>,
}

/// What an administrator has set for an [`Account`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotaRecord {
    /// What its images may take together.
    pub quota: Quota,
    /// The I/O limits that its new images get.
    #[serde(skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
}

/// One node's part of the usage. Nodes publish it while the cluster has a quota or a tenant's key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeUsage {
    /// How many PGs it has counted, as their primary.
    pub pgs: usize,
    /// The stored bytes in those PGs, by key, if the node publishes no shards.
    pub keys: BTreeMap<String, u64>,
    /// The same by removed tenant.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_tenants: BTreeMap<String, u64>,
    /// The same by pool.
    pub pools: BTreeMap<PoolId, u64>,
    /// The leases that each key keeps through this node, rounded down.
    pub leases: BTreeMap<String, u64>,
    /// The bytes that its metadata region has for new keys when it is empty, if it votes.
    pub metadata_capacity: Option<u64>,
}

impl NodeUsage {
    /// The stored bytes of an account.
    pub fn bytes_of(&self, account: &Account) -> u64 {
        let bytes = match account {
            Account::Key(name) => self.keys.get(name),
            Account::Pool(pool) => self.pools.get(pool),
        };
        bytes.copied().unwrap_or(0)
    }
}

/// The number of shards among which the tenants' keys are divided.
pub const USAGE_SHARDS: usize = 32;

/// What the keys of one shard store in the PGs that a node leads. Their names are left out, since every node has them: with those,
/// the shards of 50 nodes would fill the memory for ephemeral keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UsageShard {
    /// The sum of the CRCs of the keys' names. A shard is ignored unless its reader has the same keys.
    pub names: u64,
    /// The blocks of each key, in the order of their names.
    pub blocks: Vec<u64>,
}

impl UsageShard {
    const INFIX: &str = "/shard-";

    /// The shard that has a tenant's key.
    pub fn index_of(name: &str) -> usize {
        wire::block_crc(name.as_bytes()) as usize % USAGE_SHARDS
    }

    /// The key of a node's shard.
    pub fn key(node: NodeId, index: usize) -> String {
        format!("{USAGE}{:010}{}{index:02}", node.0, Self::INFIX)
    }

    /// The inverse of [`UsageShard::key`].
    pub fn parse_key(key: &str) -> Option<(NodeId, usize)> {
        let (node, index) = key.strip_prefix(USAGE)?.split_once(Self::INFIX)?;
        Some((node.parse().ok()?, index.parse().ok().filter(|index| *index < USAGE_SHARDS)?))
    }
}
