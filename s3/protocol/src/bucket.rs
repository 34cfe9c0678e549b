//! Access keys, buckets and their settings.

use crate::{DAY_MS, Entry, LockMode, Tag};
use serde::{Deserialize, Serialize};

/// What signs requests. A user may have several, as while one replaces another.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessKey {
    /// As clients name it.
    pub id: String,
    /// Empty in listings.
    pub secret: String,
    /// Owners and policies go by this name.
    pub user: String,
    /// It may create buckets, which its user then owns.
    pub may_create_buckets: bool,
    /// The leader sets it.
    pub created_ms: u64,
}

impl std::fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "access key {} of {}", self.id, self.user)
    }
}

/// A bucket. A later one of the same name has another number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct BucketId(pub u64);

/// Whether a bucket keeps old versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Versioning {
    /// It never has.
    #[default]
    Off,
    /// It does.
    Enabled,
    /// New objects replace the version `null`.
    Suspended,
}

/// The retention of new versions that name none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DefaultRetention {
    /// See there.
    pub mode: LockMode,
    /// For how long.
    pub count: u32,
    /// Those are years, and not days.
    pub is_years: bool,
}

/// What a bucket or a store holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// All versions, and delete markers.
    pub objects: u64,
    /// Theirs, and those of the uploads.
    pub bytes: u64,
    /// Multipart uploads that are neither complete nor aborted.
    pub uploads: u64,
    /// Their parts.
    pub upload_bytes: u64,
}

/// Bounds of a [`Usage`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Quota {
    /// Of its bytes.
    pub bytes: Option<u64>,
    /// Of its objects and uploads together.
    pub objects: Option<u64>,
}

/// A bucket without its documents.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bucket {
    /// See there.
    pub id: BucketId,
    /// Unique in the store.
    pub name: String,
    /// The user who owns it and all its objects.
    pub owner: String,
    /// When it was created.
    pub created_ms: u64,
    /// See there.
    pub versioning: Versioning,
    /// It has object lock, for good.
    pub is_lockable: bool,
    /// See there.
    pub default_retention: Option<DefaultRetention>,
    /// See there.
    pub quota: Quota,
    /// See there.
    pub usage: Usage,
}

/// A change of a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Setting {
    /// Enables versioning, or suspends it.
    Versioning(bool),
    /// Switches object lock on.
    Lock(Option<DefaultRetention>),
    /// Puts or deletes a text that the leader does not read. With `was`, only if it is still that one.
    Document { name: String, text: Option<String>, was: Option<Option<String>> },
    /// Replaces the rules, and the document that shows them.
    Lifecycle { rules: Vec<Rule>, name: String, text: Option<String> },
    /// See there.
    Quota(Quota),
    /// Gives the bucket to a user.
    Owner(String),
}

/// A lifecycle rule that is enabled. Days end at the next midnight, UTC.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rule {
    /// Its name.
    pub id: String,
    /// It is about keys that begin so.
    pub prefix: String,
    /// And versions that have all these.
    pub tags: Vec<Tag>,
    /// And are larger than this.
    pub size_above: Option<u64>,
    /// And smaller than this.
    pub size_below: Option<u64>,
    /// The current version is deleted at this age.
    pub expire_days: Option<u32>,
    /// Or from this time on.
    pub expire_at_ms: Option<u64>,
    /// A delete marker goes when it is its key's last version.
    pub removes_lone_markers: bool,
    /// An old version goes this long after it was replaced.
    pub old_days: Option<u32>,
    /// Unless it is among this many newest of them.
    pub old_kept: u32,
    /// An upload is aborted at this age.
    pub abort_days: Option<u32>,
}

impl Rule {
    /// The time at which this many days have passed.
    pub fn days_after(since_ms: u64, days: u32) -> u64 {
        (since_ms + u64::from(days) * DAY_MS).next_multiple_of(DAY_MS)
    }

    /// Whether it is about this version.
    pub fn covers(&self, entry: &Entry, tags: &[Tag]) -> bool {
        entry.key.starts_with(&self.prefix)
            && self.tags.iter().all(|tag| tags.contains(tag))
            && self.size_above.is_none_or(|size| entry.size > size)
            && self.size_below.is_none_or(|size| entry.size < size)
    }

    /// When it deletes a current version of this time.
    pub fn expires_ms(&self, modified_ms: u64) -> Option<u64> {
        self.expire_days.map(|days| Self::days_after(modified_ms, days)).or(self.expire_at_ms)
    }
}
