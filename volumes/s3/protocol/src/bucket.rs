//! Access keys, buckets and their settings.

use crate::{DAY_MS, Entry, LockMode, Tag};
use serde::{Deserialize, Serialize};

/// The credentials with which a client signs requests. A user may have several, as during a rotation.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessKey {
    pub id: String,
    /// Listings leave the secret empty.
    pub secret: String,
    /// The name by which ownership and policies refer to the key's user.
    pub user: String,
    /// The key may create buckets, which its user then owns.
    pub may_create_buckets: bool,
    /// The leader sets this time when it adds the key.
    pub created_ms: u64,
}

/// Keeps the secret out of logs.
impl std::fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "access key {} of {}", self.id, self.user)
    }
}

/// Identifies a store key or a master key, and reveals nothing of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct KeyId(pub [u8; 8]);

impl std::fmt::Display for KeyId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// A key that seals the keys of a store's objects. It is itself sealed with a master key, which the leader never sees.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SealedStoreKey {
    pub id: KeyId,
    pub master: KeyId,
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
}

/// Identifies a bucket. A later bucket of the same name has another id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct BucketId(pub u64);

/// Whether a bucket keeps old versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Versioning {
    /// Versioning has never been enabled.
    #[default]
    Off,
    Enabled,
    /// New objects replace the version `null`.
    Suspended,
}

/// The retention of new versions that name none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DefaultRetention {
    pub mode: LockMode,
    /// The period in days, or with `is_years` in years.
    pub count: u32,
    pub is_years: bool,
}

/// What a bucket or a store holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// The number of versions and delete markers.
    pub objects: u64,
    /// The size of all versions, plus `upload_bytes`.
    pub bytes: u64,
    /// The number of multipart uploads that are neither complete nor aborted.
    pub uploads: u64,
    /// The size of those uploads' parts.
    pub upload_bytes: u64,
}

/// The limits on a [`Usage`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Quota {
    pub bytes: Option<u64>,
    /// The limit on objects and uploads together.
    pub objects: Option<u64>,
}

/// A bucket without its documents.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bucket {
    pub id: BucketId,
    /// The name is unique in the store.
    pub name: String,
    /// The user who owns the bucket and all its objects.
    pub owner: String,
    pub created_ms: u64,
    pub versioning: Versioning,
    /// Object lock is enabled, which cannot be undone.
    pub is_lockable: bool,
    pub default_retention: Option<DefaultRetention>,
    pub quota: Quota,
    pub usage: Usage,
}

/// A change of a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BucketSetting {
    /// Enables versioning, or suspends it.
    Versioning(bool),
    /// Switches object lock on.
    Lock(Option<DefaultRetention>),
    /// Puts or deletes a text that the leader does not interpret. With `was`, it is a compare-and-swap against that text.
    Document {
        name: String,
        text: Option<String>,
        was: Option<Option<String>>,
    },
    /// Replaces the rules, and the document that shows them.
    Lifecycle {
        rules: Vec<Rule>,
        name: String,
        text: Option<String>,
    },
    Quota(Quota),
    /// Gives the bucket to a user.
    Owner(String),
}

/// A lifecycle rule that is enabled. Days end at the next midnight, UTC.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rule {
    pub id: String,
    /// The rule covers only keys with this prefix.
    pub prefix: String,
    /// The rule covers only versions that have all these tags.
    pub tags: Vec<Tag>,
    /// The rule covers only versions that are larger than this.
    pub size_above: Option<u64>,
    /// The rule covers only versions that are smaller than this.
    pub size_below: Option<u64>,
    /// The current version is deleted at this age.
    pub expire_days: Option<u32>,
    /// Without `expire_days`, the current version is deleted from this time on.
    pub expire_at_ms: Option<u64>,
    /// A delete marker is removed when it is its key's last version: S3's `ExpiredObjectDeleteMarker`.
    pub removes_lone_markers: bool,
    /// A noncurrent version is deleted this long after it was replaced: S3's `NoncurrentDays`. With 0 only `old_kept` keeps it.
    pub old_days: Option<u32>,
    /// This many of the newest noncurrent versions are kept regardless: S3's `NewerNoncurrentVersions`.
    pub old_kept: u32,
    /// An upload is aborted at this age.
    pub abort_days: Option<u32>,
}

impl Rule {
    /// The first midnight by which this many days have passed.
    pub fn days_after(since_ms: u64, days: u32) -> u64 {
        (since_ms + u64::from(days) * DAY_MS).next_multiple_of(DAY_MS)
    }

    /// Whether the rule's filter matches this version.
    pub fn covers(&self, entry: &Entry, tags: &[Tag]) -> bool {
        entry.key.starts_with(&self.prefix)
            && self.tags.iter().all(|tag| tags.contains(tag))
            && self.size_above.is_none_or(|size| entry.size > size)
            && self.size_below.is_none_or(|size| entry.size < size)
    }

    /// When the rule deletes a current version that was put at this time.
    pub fn expires_ms(&self, modified_ms: u64) -> Option<u64> {
        match self.expire_days {
            Some(days) => Some(Self::days_after(modified_ms, days)),
            None => self.expire_at_ms,
        }
    }
}
