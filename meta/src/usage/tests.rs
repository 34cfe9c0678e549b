#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::{Accounts, Bounds, KeyScope, UsageQuery};
use crate::view::View;
use placement::access;
use placement::quotas::{Account, NodeUsage, USAGE, USAGE_SHARDS, UsageShard};
use serde_json::{Value, json};
use wire::control::{Change, KeyValue};
use wire::{BLOCK_BYTES, NodeId, Revision};

const BLOCK: u64 = BLOCK_BYTES as u64;
const WRITER: NodeId = NodeId(1);
const READER: NodeId = NodeId(2);
const SHRUNK: Bounds = Bounds { page_keys_max: 2 };

/// The puts and deletions of one transaction.
type Writes = Vec<(String, Option<Value>)>;

/// The metadata, as every node that follows it has it.
struct Cluster {
    view: View,
    accounts: Accounts,
}

impl Cluster {
    fn with_keys(names: &[&str]) -> Self {
        let mut cluster = Self { view: View::default(), accounts: Accounts::default() };
        cluster.accounts.bounds = SHRUNK;
        for name in names {
            cluster.create_key(name);
        }
        cluster
    }

    fn apply(&mut self, writes: Writes) {
        for (key, value) in writes {
            let item = value.map(|value| KeyValue {
                key: key.clone(),
                value: value.to_string(),
                mod_revision: Revision(1),
                lease: Some(1),
            });
            self.accounts.replace(&key, None, item.as_ref());
            self.view.apply(&item.map_or(Change::Delete { key }, Change::Put));
        }
    }

    fn create_key(&mut self, name: &str) {
        let record = json!({"name": name, "rights": {"role": "user"}, "secrets": []});
        self.apply(vec![(access::key_of(name), Some(record))]);
    }

    /// All that the writer publishes if one key stores so many blocks in its PGs.
    fn plan(&self, name: &str, blocks: u64) -> Writes {
        let mut own = NodeUsage { keys: [(name.to_owned(), blocks * BLOCK)].into(), ..NodeUsage::default() };
        let shards = self.accounts.take_shards(&mut own);

        let shard = |index| (UsageShard::key(WRITER, index), shards.get(index).map(|shard| json!(shard)));
        (0..USAGE_SHARDS).map(shard).chain([(format!("{USAGE}{:010}", WRITER.0), Some(json!(own)))]).collect()
    }

    fn publish(&mut self, name: &str, blocks: u64) {
        self.apply(self.plan(name, blocks));
    }

    /// What the writer's own record says of a key.
    fn named_blocks(&self, name: &str) -> u64 {
        self.accounts.published()[&WRITER].bytes_of(&Account::Key(name.to_owned())) / BLOCK
    }

    /// What another node counts.
    fn counted_blocks(&mut self, name: &str) -> u64 {
        self.accounts.sum_up(&self.view, READER, &NodeUsage::default(), 0);
        assert!(self.accounts.stored.is_complete);
        self.accounts.used(&Account::Key(name.to_owned())).bytes / BLOCK
    }
}

#[test]
fn even_one_key_is_published_in_shards() {
    let mut cluster = Cluster::with_keys(&["anna"]);
    cluster.publish("anna", 5);

    assert_eq!(cluster.named_blocks("anna"), 0);
    assert_eq!(cluster.counted_blocks("anna"), 5);
}

#[test]
fn the_names_in_a_nodes_record_add_to_the_shards() {
    let mut cluster = Cluster::with_keys(&["anna"]);
    cluster.publish("anna", 5);
    cluster.apply(vec![(format!("{USAGE}{:010}", 3), Some(json!({"keys": {"anna": 2 * BLOCK}})))]);

    assert_eq!(cluster.counted_blocks("anna"), 7);
}

/// The writer would not send that shard again, since the metadata already has it.
#[test]
fn a_shard_counts_once_its_key_is_created_again() {
    let mut cluster = Cluster::with_keys(&[]);
    cluster.publish("anna", 0);
    cluster.create_key("anna");

    let in_flight = cluster.plan("anna", 5);
    cluster.apply(vec![(access::key_of("anna"), None)]);
    cluster.apply(in_flight);
    assert_eq!(cluster.counted_blocks("anna"), 0);

    cluster.create_key("anna");
    assert_eq!(cluster.counted_blocks("anna"), 5);
    assert!(cluster.accounts.has_current_shard(WRITER, UsageShard::index_of("anna")));
}

#[test]
fn pages_list_each_key_once() {
    let names = ["a", "b", "c", "d", "e"];
    for count in 0..=names.len() {
        let mut cluster = Cluster::with_keys(&names[..count]);
        cluster.counted_blocks("a");
        let ask = |prefix: &str| cluster.accounts.answer(&cluster.view, None, prefix).unwrap();

        let mut listed = Vec::new();
        let mut next = Some(UsageQuery::first(KeyScope::All));
        while let Some(query) = next {
            let page = ask(&query.prefix());
            assert!(page.complete && page.keys.len() <= SHRUNK.page_keys_max);
            next = query.next_within(&page, SHRUNK);
            listed.extend(page.keys.into_iter().map(|key| key.name));
        }
        assert_eq!(listed, names[..count]);
    }
}
