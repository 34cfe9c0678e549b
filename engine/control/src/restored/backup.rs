//! The durable metadata as it was once: what a file or a disk's catalogue holds.

use crate::MetaCopy;
use consensus::{GROUP_KEY, Group};
use placement::{Cluster, key};
use std::collections::BTreeMap;
use wire::{ClusterId, Revision};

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
    /// From a copy of the keys; `None` before the cluster exists.
    pub fn of(copy: &MetaCopy, at_ms: u64) -> Option<Self> {
        let durable = copy.items.iter().filter(|item| item.lease.is_none());
        let keys: BTreeMap<String, String> =
            durable.map(|item| (item.key.clone(), item.value.clone())).collect();
        let cluster: Cluster = serde_json::from_str(keys.get(key::CLUSTER)?).ok()?;
        let group = keys.get(GROUP_KEY).and_then(|value| Group::parse(value));
        Some(Self { cluster: cluster.id, group, revision: copy.revision, at_ms, left_out: 0, keys })
    }

    /// The values below a prefix that can be read.
    pub fn all<T: serde::de::DeserializeOwned>(&self, prefix: &str) -> Vec<T> {
        let below = self.keys.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        below.filter_map(|(_, value)| serde_json::from_str(value).ok()).collect()
    }
}

/// The newest backup among those of several disks of one cluster.
pub fn newest_of(backups: impl IntoIterator<Item = Backup>) -> Option<Backup> {
    // A group that succeeds another one counts its revisions on from there.
    backups.into_iter().max_by_key(|backup| (backup.revision, backup.at_ms))
}
