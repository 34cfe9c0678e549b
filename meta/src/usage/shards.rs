//! The stored bytes of keys. Nodes publish them in shards without names, so that a record stays small, and a change costs little.
//!
//! All nodes apply the changes of keys and of shards in the same order, so a reader has the names that the writer had, unless a key was
//! created or removed in between. The reader then keeps the shard before it, and the writer sends another at once.

use placement::quotas::{USAGE_SHARDS, UsageShard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::{BLOCK_BYTES, NodeId};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The keys of one shard.
#[derive(Clone, Debug, Default)]
struct Members {
    names: Arc<BTreeSet<String>>,
    /// See `UsageShard::names`.
    checksum: u64,
}

/// A published shard, with the keys that it had then.
#[derive(Debug)]
pub(super) struct NamedShard {
    members: Members,
    blocks: Vec<u64>,
}

impl NamedShard {
    /// The keys that store something, with their bytes.
    pub fn entries(&self) -> impl Iterator<Item = (&String, u64)> {
        let bytes = self.blocks.iter().map(|blocks| blocks.saturating_mul(BLOCK));
        self.members.names.iter().zip(bytes).filter(|(_, bytes)| *bytes > 0)
    }
}

#[derive(Debug, Default)]
pub(super) struct Shards {
    members: [Members; USAGE_SHARDS],
    published: BTreeMap<(NodeId, usize), NamedShard>,
}

impl Shards {
    /// Follows the creation or the removal of a tenant's key.
    pub fn set_member(&mut self, name: &str, is_member: bool) {
        let Some(members) = self.members.get_mut(UsageShard::index_of(name)) else { return };
        if members.names.contains(name) == is_member {
            return;
        }

        let crc = u64::from(wire::block_crc(name.as_bytes()));
        if is_member {
            Arc::make_mut(&mut members.names).insert(name.to_owned());
            members.checksum += crc;
        } else {
            Arc::make_mut(&mut members.names).remove(name);
            members.checksum -= crc;
        }
    }

    /// Gives a shard its names, or returns it if it was written for other keys.
    pub fn decode(&self, index: usize, shard: UsageShard) -> Result<NamedShard, UsageShard> {
        match self.members.get(index) {
            Some(members) if shard.names == members.checksum && shard.blocks.len() == members.names.len() => {
                Ok(NamedShard { members: members.clone(), blocks: shard.blocks })
            }
            _ => Err(shard),
        }
    }

    /// All shards for these bytes by key.
    pub fn encode(&self, bytes: &BTreeMap<String, u64>) -> impl Iterator<Item = UsageShard> {
        self.members.iter().map(|members| UsageShard {
            names: members.checksum,
            blocks: members.names.iter().map(|name| bytes.get(name).map_or(0, |it| it / BLOCK)).collect(),
        })
    }

    /// Stores or removes a node's shard, and returns the one before.
    pub fn replace(&mut self, node: NodeId, index: usize, shard: Option<NamedShard>) -> Option<NamedShard> {
        match shard {
            Some(shard) => self.published.insert((node, index), shard),
            None => self.published.remove(&(node, index)),
        }
    }

    pub fn of_node(&self, node: NodeId) -> impl Iterator<Item = &NamedShard> {
        self.published.range((node, 0)..(node, USAGE_SHARDS)).map(|(_, shard)| shard)
    }

    /// Whether a node has published a shard for the keys that it has now.
    pub fn is_current(&self, node: NodeId, index: usize) -> bool {
        let both = self.published.get(&(node, index)).zip(self.members.get(index));
        both.is_some_and(|(shard, members)| shard.members.checksum == members.checksum)
    }
}
