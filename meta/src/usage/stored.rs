//! Stored bytes: this node's part from its primaries' reports, and the cluster's from what all nodes publish.

use super::shards::{NamedShard, Shards};
use super::{Accounts, Usage};
use crate::view::View;
use placement::quotas::{Account, NodeUsage, USAGE_SHARDS, UsageShard};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use wire::{BLOCK_BYTES, ImageId, NodeId, PgId};

/// While primaries change, a PG is counted twice or not at all. For this many milliseconds, sums do not move in the direction of that
/// error. After that a PG that stays down must not keep a tenant from making room.
const HANDOVER_MS: u64 = 10_000;
/// The removed tenants whose bytes a node publishes. Their names are in its record, which has to fit into one value.
const REMOVED_TENANTS_MAX: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Stored {
    /// The blocks of each image in the PGs that this node leads, ordered by image.
    pgs: BTreeMap<PgId, Vec<(ImageId, u64)>>,
    nodes: BTreeMap<NodeId, NodeUsage>,
    shards: Shards,
    /// The published shards that were written for other keys than there are now, by index and node. Those keys may be created again,
    /// and then the writer has nothing new to send.
    unmatched: BTreeMap<usize, BTreeMap<NodeId, UsageShard>>,
    /// The sums over `nodes` and `shards`.
    published: BTreeMap<Account, u64>,
    /// The cluster's bytes, as of the last `sum_up`.
    totals: BTreeMap<Account, u64>,
    pub is_complete: bool,
    complete_at_ms: Option<u64>,
    /// That of the smallest region among the voters.
    pub metadata_capacity: Option<u64>,
}

fn entries(usage: &NodeUsage) -> impl Iterator<Item = (Account, u64)> {
    let keys = usage.keys.iter().chain(&usage.removed_tenants);
    let keys = keys.map(|(name, bytes)| (Account::Key(name.clone()), *bytes));
    keys.chain(usage.pools.iter().map(|(pool, bytes)| (Account::Pool(*pool), *bytes)))
}

fn shard_entries(shard: &NamedShard) -> impl Iterator<Item = (Account, u64)> {
    shard.entries().map(|(name, bytes)| (Account::Key(name.clone()), bytes))
}

fn add(sums: &mut BTreeMap<Account, u64>, part: impl Iterator<Item = (Account, u64)>) {
    for (account, bytes) in part.filter(|(_, bytes)| *bytes > 0) {
        let sum = sums.entry(account).or_default();
        *sum = sum.saturating_add(bytes);
    }
}

fn subtract(sums: &mut BTreeMap<Account, u64>, part: impl Iterator<Item = (Account, u64)>) {
    for (account, bytes) in part {
        match sums.get_mut(&account) {
            Some(sum) if *sum > bytes => *sum -= bytes,
            _ => drop(sums.remove(&account)),
        }
    }
}

impl Stored {
    pub fn published(&mut self, node: NodeId, usage: Option<NodeUsage>) {
        add(&mut self.published, usage.iter().flat_map(entries));
        subtract(&mut self.published, self.nodes.remove(&node).iter().flat_map(entries));
        self.nodes.extend(usage.map(|usage| (node, usage)));
    }

    /// Follows the creation or the removal of a tenant's key.
    pub fn set_member(&mut self, name: &str, is_member: bool) {
        self.shards.set_member(name, is_member);

        let index = UsageShard::index_of(name);
        for (node, shard) in self.unmatched.remove(&index).unwrap_or_default() {
            self.published_shard(node, index, Some(shard));
        }
    }

    pub fn published_shard(&mut self, node: NodeId, index: usize, shard: Option<UsageShard>) {
        let unmatched = self.unmatched.entry(index).or_default();
        unmatched.remove(&node);

        let new = match shard.map(|shard| self.shards.decode(index, shard)) {
            Some(Ok(named)) => Some(named),
            Some(Err(shard)) => {
                unmatched.insert(node, shard);
                return;
            }
            None => None,
        };

        add(&mut self.published, new.iter().flat_map(shard_entries));
        subtract(&mut self.published, self.shards.replace(node, index, new).iter().flat_map(shard_entries));
    }

    /// All that one node has published.
    fn part_of(&self, node: NodeId) -> impl Iterator<Item = (Account, u64)> {
        let sharded = self.shards.of_node(node).flat_map(shard_entries);
        self.nodes.get(&node).into_iter().flat_map(entries).chain(sharded)
    }

    pub fn bytes(&self, account: &Account) -> u64 {
        self.totals.get(account).copied().unwrap_or(0)
    }
}

impl Accounts {
    /// Takes the blocks of each image in a PG, ordered by image, or `None` if this node does not count the PG.
    pub fn count_pg(&mut self, pg: PgId, images: Option<Vec<(ImageId, u64)>>) {
        let mut before = self.stored.pgs.remove(&pg).unwrap_or_default().into_iter().peekable();
        for &(image, blocks) in images.iter().flatten() {
            while let Some((gone, had)) = before.next_if(|(other, _)| *other < image) {
                self.change_blocks(gone, had, 0);
            }
            let had = before.next_if(|(other, _)| *other == image).map_or(0, |(_, had)| had);
            self.change_blocks(image, had, blocks);
        }
        for (gone, had) in before {
            self.change_blocks(gone, had, 0);
        }

        self.stored.pgs.extend(images.map(|images| (pg, images)));
    }

    fn change_blocks(&mut self, image: ImageId, had: u64, has: u64) {
        let usage = |blocks| Usage { bytes: blocks * BLOCK_BYTES as u64, ..Usage::default() };
        if had != has {
            self.update(Some(image), |sum| sum.plus(usage(has)).minus(usage(had)));
        }
    }

    /// The stored bytes in the PGs that this node leads.
    pub fn own_part(&self) -> NodeUsage {
        let mut own = NodeUsage { pgs: self.stored.pgs.len(), ..NodeUsage::default() };
        for (account, sum) in self.sums.iter().filter(|(_, sum)| sum.bytes > 0) {
            match account {
                Account::Key(name) if self.keys.is_removed_tenant(name) => {
                    if own.removed_tenants.len() >= REMOVED_TENANTS_MAX {
                        continue;
                    }
                    own.removed_tenants.insert(name.clone(), sum.bytes)
                }
                Account::Key(name) => own.keys.insert(name.clone(), sum.bytes),
                Account::Pool(pool) => own.pools.insert(*pool, sum.bytes),
            };
        }
        own
    }

    /// What each node has published.
    pub fn published(&self) -> &BTreeMap<NodeId, NodeUsage> {
        &self.stored.nodes
    }

    /// The stored bytes of each account that one node has published.
    pub fn published_by(&self, node: NodeId) -> BTreeMap<Account, u64> {
        self.stored.part_of(node).collect()
    }

    /// Takes the keys out of a node's part, and returns all their shards.
    pub fn take_shards(&self, own: &mut NodeUsage) -> Vec<UsageShard> {
        self.stored.shards.encode(&std::mem::take(&mut own.keys)).collect()
    }

    /// Whether a node has published a shard for the keys that it has now.
    pub fn has_current_shard(&self, node: NodeId, index: usize) -> bool {
        self.stored.shards.is_current(node, index)
    }

    /// Adds up the cluster's bytes, with this node's newest part in the place of the one that it has published.
    pub fn sum_up(&mut self, view: &View, node: NodeId, own: &NodeUsage, now_ms: u64) {
        let stored = &mut self.stored;
        let others = stored.nodes.iter().filter(|(other, _)| **other != node);
        let lacks_shards =
            |(other, _): (&NodeId, _)| (1..USAGE_SHARDS).contains(&stored.shards.of_node(*other).count());
        let has_all_shards = !others.clone().any(lacks_shards);
        let parts = others.map(|(_, part)| part).chain([own]);
        let coverage = parts.clone().map(|part| part.pgs).sum::<usize>().cmp(&view.pgs().len());
        let capacity = parts.filter_map(|part| part.metadata_capacity).min();

        let mut totals = stored.published.clone();
        add(&mut totals, entries(own));
        subtract(&mut totals, stored.part_of(node));

        match coverage {
            Ordering::Equal => stored.complete_at_ms = Some(now_ms),
            _ if stored.complete_at_ms.is_none_or(|at_ms| now_ms > at_ms + HANDOVER_MS) => {}
            Ordering::Greater => {
                for (account, total) in &mut totals {
                    *total = stored.bytes(account).min(*total);
                }
            }
            Ordering::Less => {
                for (account, before) in std::mem::take(&mut stored.totals) {
                    let total = totals.entry(account).or_default();
                    *total = before.max(*total);
                }
            }
        }

        stored.totals = totals;
        stored.is_complete = coverage == Ordering::Equal && has_all_shards;
        stored.metadata_capacity = capacity.or(stored.metadata_capacity);
    }
}
