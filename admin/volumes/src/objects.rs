//! The objects in a bucket, for whoever has a key of the cluster for their store. That key's rights count, and the bucket's policy
//! does not. Quotas and object lock hold, since the leader enforces them.

mod batch;
mod listing;
mod remove;
mod restore;
mod share;
mod transfer;
mod undelete;

pub use listing::{ObjectListing, ObjectQuery, list};
pub use remove::Remove;
pub use restore::Restore;
pub use s3_http::attachment;
pub use share::Share;
pub use transfer::{Get, Put};

use crate::buckets::bucket_name;
use crate::leader::printable;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::operation::{Definition, Flow};
use clap::Args;
use s3_protocol::{
    BeginReply, BeginRequest, Bucket, ENCRYPTION, Entry, Error as Refusal, KEY_BYTES_MAX, Object, ObjectName,
    Op, VersionId,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub const PUT: Definition = Definition::of::<Put>("s3/object-put").streaming(Flow::In);
pub const GET: Definition = Definition::of::<Get>("s3/object-get").streaming(Flow::Out);

pub(super) const OPERATIONS: &[Definition] = &[
    PUT,
    GET,
    Definition::of::<Remove>("s3/object-rm"),
    Definition::of::<Restore>("s3/object-restore"),
    Definition::of::<Share>("s3/object-share"),
];

/// A version of an object, or a delete marker.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ObjectSummary {
    /// The object's whole key.
    pub key: String,
    /// The version's ID. It is the text `null` for what was stored without versioning.
    pub version: String,
    /// Whether no version of this key is newer.
    pub latest: bool,
    /// Whether this version only records a deletion.
    pub delete_marker: bool,
    /// The length of the data, in bytes.
    pub size_bytes: u64,
    /// When the version was stored, in milliseconds since 1970.
    pub modified_ms: u64,
    /// S3's ETag, without quotes.
    pub etag: String,
}

impl From<Entry> for ObjectSummary {
    fn from(entry: Entry) -> Self {
        Self {
            key: entry.key,
            version: entry.version.to_string(),
            latest: entry.is_latest,
            delete_marker: entry.is_marker,
            size_bytes: entry.size,
            modified_ms: entry.modified_ms,
            etag: entry.etag.to_string(),
        }
    }
}

#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct ObjectPath {
    /// The bucket.
    #[arg(value_parser = bucket_name)]
    pub bucket: String,
    /// The object's whole key.
    pub key: String,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
}

impl ObjectPath {
    fn check_key(key: &str) -> Result<(), Error> {
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return Err(Error::refused(
                "use that object key",
                format!("it has to have 1 to {KEY_BYTES_MAX} bytes"),
            ));
        }
        Ok(())
    }

    fn look_up(&self, store: Store, version: Option<&str>) -> Result<ObjectLookup, Error> {
        Self::check_key(&self.key)?;
        let version =
            version.map(|text| text.parse().map_err(|_| Error::not_found("version", text))).transpose()?;

        let reply: BeginReply = store.call(begin(&self.bucket, &self.key, version))?;
        let bucket = reply.bucket.clone().ok_or_else(|| Error::not_found("bucket", &self.bucket))?;
        Ok(ObjectLookup { store, name: ObjectName::new(bucket.id, &self.key), bucket, version, reply })
    }
}

fn begin(bucket: &str, key: &str, version: Option<VersionId>) -> Op {
    Op::Begin(BeginRequest {
        bucket: Some(bucket.to_owned()),
        documents: vec![ENCRYPTION.to_owned()],
        key: Some(key.to_owned()),
        version,
        ..BeginRequest::default()
    })
}

/// What the leader has under an object's key.
pub struct ObjectLookup {
    store: Store,
    bucket: Bucket,
    name: ObjectName,
    /// The version that the request names.
    version: Option<VersionId>,
    reply: BeginReply,
}

impl ObjectLookup {
    /// The object's name in plans and errors.
    fn label(&self) -> String {
        let path = format!("{}/{}", self.bucket.name, printable(self.name.key.as_bytes()));
        match self.version {
            Some(version) => format!("{path} (version {version})"),
            None => path,
        }
    }

    fn not_found(&self) -> Error {
        Error::not_found("object", self.label())
    }

    /// The version, unless it is missing or a delete marker.
    fn entry(&self) -> Result<&Entry, Error> {
        match &self.reply.object {
            Some(object) if !object.entry.is_marker => Ok(&object.entry),
            _ => Err(self.not_found()),
        }
    }

    /// Asks the leader for a version of the same key, or for its latest. A delete marker counts as none.
    fn sibling(&self, version: Option<VersionId>) -> Result<Option<Object>, Error> {
        let reply: BeginReply = self.store.call(begin(&self.bucket.name, &self.name.key, version))?;
        Ok(reply.object.filter(|object| !object.entry.is_marker))
    }

    /// Refuses a new version for which the quotas or the pool have no room. The leader checks that again when it stores one.
    fn check_room(&self, size: u64) -> Result<(), Error> {
        if self.reply.room_bytes.is_some_and(|room| room < size) {
            return Err(self.store.error_for(Refusal::QuotaExceeded));
        }
        if self.reply.is_pool_full && size > 0 {
            return Err(self.store.error_for(Refusal::NoSpace));
        }
        Ok(())
    }
}
