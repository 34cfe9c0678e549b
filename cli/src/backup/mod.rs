//! Copies of the cluster's metadata, and the way back from them.
//!
//! A `Backup` is the durable keys as of one revision, as text (`text`). The same text lies in the file that
//! `drystone meta backup` writes, in those that each node keeps in its directory, and, packed, on every disk (`disks`).
//! `keeper` makes the last two while a node runs. `revive` turns any of them into the first state of a new metadata group.
//!
//! The copy on a disk lies between its superblocks: it is readable when no slice opens, older versions never look there, and
//! no format changes; objects of a reserved pool would have no bound, but need a slice that opens.

mod awaited;
mod disks;
mod keeper;
mod layers;
mod revive;
mod text;

pub use awaited::{Awaited, awaited};
pub use disks::{newest_of, pack, read as read_disk, unpack, write as write_disk};
pub use keeper::{Keeper, kept_in, sync_dir, write_private};
pub use layers::{LEFT_OUT, LeftOut};
pub use revive::{Revived, revive};
pub use text::{BackupError, date};

use consensus::{GROUP_KEY, Group};
use control::MetaCopy;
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
