//! `s3_protocol`: what can be asked of a store, and what it answers.
//!
//! A gateway turns S3's requests into [`Op`]s, and carries each to the store's leader as a [`Call`]. The leader knows nothing of
//! signatures and policies: it keeps rows, and checks conditions, locks and quotas in the transaction that writes.
//!
//! Messages are encoded by position, and leaders serve the gateways of other releases. So a message never changes: what is new gets a
//! variant at the end of its enum, which an older leader refuses as unsupported. Times are milliseconds since 1970.

#![forbid(unsafe_code)]

mod bucket;
mod error;
mod object;
mod op;
mod placement;
mod reply;

pub use bucket::{
    AccessKey, Bucket, BucketId, BucketSetting, DefaultRetention, KeyId, Quota, Rule, SealedStoreKey, Usage,
    Versioning,
};
pub use error::Error;
pub use object::{
    Algorithm, Checksum, Condition, DataLocation, Details, Entry, Etag, EtagMatch, Expiry, LockMode, Object,
    Part, Retention, Tag, Upload, UploadId, VersionChange, VersionId,
};
pub use op::{
    BeginRequest, CopySource, Extent, KeySelection, ListDetail, ListQuery, ListScope, ObjectData, ObjectName,
    Op, PartCopy, PartsFrom, ReservationId,
};
pub use placement::{NONCE_BYTES, PACKAGE_BYTES, PACKAGE_DATA_BYTES, Placement, TAG_BYTES, encrypted_size};
pub use reply::{BeginReply, DeletedVersion, DetailedPage, GarbageMark, ListPage, Reply, StoredVersion};

use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use wire::ImageId;

/// The version of the messages between gateways and leaders. Its highest bit tells them from those of file systems.
pub const VERSION: u8 = 129;

/// The lengths that S3 allows for the name of a bucket.
const BUCKET_NAME_BYTES: RangeInclusive<usize> = 3..=63;
/// Longest key of an object.
pub const KEY_BYTES_MAX: usize = 1024;
/// Largest part, and largest object that is put at once.
pub const PART_BYTES_MAX: u64 = 5 << 30;
/// Smallest part but the last.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Highest number of a part.
pub const PARTS_MAX: u32 = 10_000;
/// Largest object.
pub const OBJECT_BYTES_MAX: u64 = 5 << 40;
/// Most entries, parts, buckets or access keys in one answer.
pub const PAGE_MAX: u32 = 1000;
/// Most buckets in one store.
pub const BUCKETS_MAX: usize = 10_000;
/// Most access keys in one store.
pub const ACCESS_KEYS_MAX: u64 = 100_000;
/// Longest name of a user or a document, and longest id or secret of an access key.
pub const NAME_BYTES_MAX: usize = 128;
/// Most documents of one bucket. A document is a text that only gateways interpret, such as a policy.
pub const DOCUMENTS_MAX: u64 = 16;
/// Longest document.
pub const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// Most lifecycle rules of one bucket.
pub const RULES_MAX: usize = 1000;
/// The most that the headers and tags of an object may take.
pub const DETAILS_BYTES_MAX: usize = 32 << 10;
/// Most keys of one store. Each change of the master key adds one.
pub const STORE_KEYS_MAX: usize = 1000;

/// How long the reservations of a silent gateway last. It is longer than a transfer waits in an outage.
pub const LEASE_MS: u64 = 20 * 60 * 1000;
pub const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The name of the document that holds a bucket's policy, as JSON.
pub const POLICY: &str = "policy";
/// The name of the document that holds a bucket's public access block.
pub const PUBLIC_ACCESS_BLOCK: &str = "publicAccessBlock";
/// The name of the document that says which canned ACLs take effect in a bucket.
pub const ACL: &str = "acl";
/// The name of the document whose presence makes a bucket refuse new objects that are not encrypted.
pub const ENCRYPTION: &str = "encryption";
/// The text of that document, unless a client has given another.
pub const DEFAULT_ENCRYPTION: &str = "<ServerSideEncryptionConfiguration xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Rule>\
    <ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault>\
    </Rule></ServerSideEncryptionConfiguration>";

/// Identifies a change. A call that repeats a key gets the stored reply, and changes nothing.
pub type IdempotencyKey = [u8; 16];

/// A request on its way to the leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Call {
    /// The store's volume.
    pub store: ImageId,
    pub idempotency_key: IdempotencyKey,
    pub op: Op,
}

impl Call {
    pub fn new(store: ImageId, key: IdempotencyKey, op: Op) -> Self {
        Self { store, idempotency_key: key, op }
    }
}

pub type Answer = Result<Reply, Error>;

/// Whether S3 allows this name for a bucket.
pub fn is_bucket_name(name: &str) -> bool {
    let is_address = name.parse::<Ipv4Addr>().is_ok();
    BUCKET_NAME_BYTES.contains(&name.len()) && name.split('.').all(is_dns_label) && !is_address
}

fn is_dns_label(label: &str) -> bool {
    if label.is_empty() || label.starts_with('-') || label.ends_with('-') {
        return false;
    }
    label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}
