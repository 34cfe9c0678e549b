//! What the images of each key and pool take, and whether a change may add to that.
//!
//! Every node keeps [`Accounts`] beside its copy of the metadata. Counts follow from that copy. Stored bytes are the sum of what the
//! nodes publish for the PGs that they lead, so they lag by a fraction of a second.

mod accounts;
mod admission;
mod report;
mod shards;
mod stored;
#[cfg(test)]
mod tests;

pub use accounts::Accounts;
pub use admission::{DEFAULT_VOLUMES_MAX, Demand, share_workers};
pub use report::{KeyScope, UsageQuery};

use crate::rights::image_of_key;
use placement::access::FEW_KEYS_MAX;
use placement::files::VOLUME_BYTES;
use placement::layers::{self, ImageOptions, Snapshot};
use placement::quotas::Quota;
use placement::{Image, ImageState, Limits, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::ImageId;

/// What the metadata store counts for a key beside its name and value, in bytes.
const KEY_OVERHEAD_BYTES: usize = 24;
/// From this share of a quota on, it is a problem.
const QUOTA_PERCENT: u128 = 90;

/// How many keys fit into one value. Other releases count on the defaults, so only tests shrink them.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// In one page of a report.
    page_keys_max: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { page_keys_max: FEW_KEYS_MAX }
    }
}

/// The used share of a limit, if it has reached [`QUOTA_PERCENT`].
pub(crate) fn critical_percent(used: u64, limit: Option<u64>) -> Option<u128> {
    let percent = (u128::from(used) * 100).checked_div(limit?.into())?;
    (percent >= QUOTA_PERCENT).then_some(percent)
}

/// What the images of a key or a pool take, including those in the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AccountUsed")]
pub struct Usage {
    /// The stored bytes of the images and their snapshots, before replication or erasure coding.
    pub bytes: u64,
    /// Disks, file systems and stores.
    pub images: u64,
    /// Snapshots, without those that commands take for their own use.
    pub snapshots: u64,
    /// File systems and stores.
    pub volumes: u64,
    /// Bytes of the cluster's metadata.
    pub metadata_bytes: u64,
    /// The volumes that need a leader.
    #[serde(skip)]
    leaders: u64,
    /// The bytes of the keys that say who sends an image. They are in the voters' memory only.
    #[serde(skip)]
    sending_bytes: u64,
}

impl Usage {
    fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            bytes: with(self.bytes, other.bytes),
            images: with(self.images, other.images),
            snapshots: with(self.snapshots, other.snapshots),
            volumes: with(self.volumes, other.volumes),
            metadata_bytes: with(self.metadata_bytes, other.metadata_bytes),
            leaders: with(self.leaders, other.leaders),
            sending_bytes: with(self.sending_bytes, other.sending_bytes),
        }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    /// What one key of the metadata adds, and the image that it belongs to.
    fn of_key(name: &str, value: &str, lease: Option<u64>) -> (Option<ImageId>, Self) {
        let bytes = (name.len() + value.len() + KEY_OVERHEAD_BYTES) as u64;
        let mut usage = Self { metadata_bytes: if lease.is_none() { bytes } else { 0 }, ..Self::default() };

        if name.starts_with(key::IMAGE_NAMES) {
            return (value.parse().ok(), usage);
        } else if name.starts_with(key::IMAGES) {
            let is_volume = |image: Image| image.size_bytes == VOLUME_BYTES;
            usage.images = 1;
            usage.volumes = serde_json::from_str(value).is_ok_and(is_volume).into();
        } else if name.starts_with(layers::SNAPSHOTS) {
            usage.snapshots = serde_json::from_str(value).is_ok_and(|snapshot| is_counted(&snapshot)).into();
        } else if name.starts_with(crate::key::SENDING) {
            usage.sending_bytes = bytes;
        }
        (image_of_key(name), usage)
    }
}

/// A tenant at its quota must be able to export, send, roll back and undo an import. What an import sets aside has a slash in its name.
fn is_counted(snapshot: &Snapshot) -> bool {
    let is_of_backup = snapshot.sent_to.is_some() || snapshot.backup.is_some();
    let is_of_command = snapshot.temporary || snapshot.exempt;
    !snapshot.hidden && !is_of_command && !is_of_backup && !snapshot.name.contains('/')
}

fn needs_leader(image: Option<&Image>, options: Option<&ImageOptions>) -> bool {
    image.is_some_and(|image| placement::files::is_volume(&image.name) && image.state() == ImageState::Ready)
        && options.is_none_or(|options| !options.fs.stopped)
}

/// What a quota limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "QuotaResource")]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    Bytes,
    Images,
    Snapshots,
    Volumes,
    MetadataBytes,
}

impl Resource {
    pub const ALL: [Self; 5] =
        [Self::Bytes, Self::Images, Self::Snapshots, Self::Volumes, Self::MetadataBytes];

    pub fn used(self, usage: &Usage) -> u64 {
        [usage.bytes, usage.images, usage.snapshots, usage.volumes, usage.metadata_bytes][self as usize]
    }

    pub fn limit(self, quota: &Quota) -> Option<u64> {
        [quota.bytes, quota.images, quota.snapshots, quota.volumes, quota.metadata_bytes][self as usize]
    }

    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        ["bytes", "images", "snapshots", "volumes", "metadata_bytes"][self as usize]
    }

    /// What messages call it.
    pub fn noun(self) -> &'static str {
        ["space", "images", "snapshots", "file systems and stores", "metadata"][self as usize]
    }

    /// The flag that sets its limit.
    pub fn flag(self) -> &'static str {
        ["--quota", "--max-images", "--max-snapshots", "--max-volumes", "--max-metadata"][self as usize]
    }
}

/// The usage of one key or pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AccountUsage {
    /// The name of the key or the pool.
    pub name: String,
    /// What its images take.
    pub used: Usage,
    /// What they may take.
    pub quota: Quota,
    /// The quotas that are used up.
    pub reached: Vec<Resource>,
    /// The I/O limits that its new images get.
    pub limits: Limits,
    /// Whether this is a tenant whose key was removed. It is listed as long as it has data.
    #[serde(default)]
    pub removed: bool,
}

impl AccountUsage {
    /// What its quota of bytes leaves, if it has one.
    pub fn bytes_left(&self) -> Option<u64> {
        Some(self.quota.bytes?.saturating_sub(self.used.bytes))
    }
}

/// The usage of the keys and pools that the caller may see.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct UsageReport {
    /// Whether every placement group was counted exactly once. If not, the bytes are not fit for a bill.
    pub complete: bool,
    /// The keys of users and clients, and the removed tenants that have data. An image counts for every key that owns it.
    pub keys: Vec<AccountUsage>,
    /// The pools.
    pub pools: Vec<AccountUsage>,
}

/// `10GiB` or `25`.
pub fn amount(resource: Resource, value: u64) -> String {
    match resource {
        Resource::Bytes | Resource::MetadataBytes => crate::txn::format_bytes(value),
        Resource::Images | Resource::Snapshots | Resource::Volumes => value.to_string(),
    }
}

/// `2GiB of 10GiB`, or without a quota `2GiB`.
pub fn used_of_limit(row: &AccountUsage, resource: Resource) -> String {
    let used = amount(resource, resource.used(&row.used));
    match resource.limit(&row.quota) {
        Some(limit) => format!("{used} of {}", amount(resource, limit)),
        None => used,
    }
}
