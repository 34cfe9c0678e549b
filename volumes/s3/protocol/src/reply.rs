//! Replies.

use crate::{
    AccessKey, Bucket, Details, Entry, Error, Expiry, KeyId, ListScope, Object, Part, ReservationId,
    SealedStoreKey, Upload, UploadId, Usage, VersionId, Versioning,
};
use serde::{Deserialize, Serialize};
use wire::HoldNumber;

/// The position of a leader's garbage list at one moment. With it, a reader can ask whether data has been freed since.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GarbageMark {
    /// The volume's generation. After a rollback addresses mean something else.
    pub generation: u64,
    /// The leader's hold number.
    pub hold: HoldNumber,
    /// The number that the next row of garbage will get.
    pub garbage: u64,
}

/// The reply to [`Op::Begin`](crate::Op).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BeginReply {
    /// The access key, with its secret.
    pub access_key: Option<AccessKey>,
    pub bucket: Option<Bucket>,
    /// The name and the text of each document that was found.
    pub documents: Vec<(String, String)>,
    /// The version, which may be a delete marker.
    pub object: Option<Object>,
    pub upload: Option<Upload>,
    /// The bytes that the quotas of the bucket and the store still allow, besides what a new version replaces.
    pub room_bytes: Option<u64>,
    /// No data can be stored.
    pub is_pool_full: bool,
    /// The cluster's date. Signatures and locks are judged by it.
    pub now_ms: u64,
    /// A reader of the object needs this mark.
    pub mark: GarbageMark,
}

impl BeginReply {
    pub fn document(&self, name: &str) -> Option<&str> {
        let (_, text) = self.documents.iter().find(|(candidate, _)| candidate == name)?;
        Some(text)
    }

    /// A version's id, unless the bucket has never had versioning.
    pub fn shown_version(&self, version: VersionId) -> Option<VersionId> {
        let has_versions = self.bucket.as_ref().is_some_and(|bucket| bucket.versioning != Versioning::Off);
        has_versions.then_some(version)
    }
}

/// One page of a listing, in order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ListPage {
    pub entries: Vec<Entry>,
    /// The common prefixes, each of which stands for all keys that begin with it.
    pub prefixes: Vec<String>,
    /// The key and the scope with which to ask for the next page, if there is one.
    pub next: Option<(String, ListScope)>,
}

/// A page with the details of its entries, in the same order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DetailedPage {
    pub page: ListPage,
    pub details: Vec<Details>,
}

/// A version that was created or changed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredVersion {
    pub version: VersionId,
    /// When the version was put.
    pub modified_ms: u64,
    pub expiry: Option<Expiry>,
}

/// The result of a deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DeletedVersion {
    /// The version that was named, or the new delete marker.
    pub version: Option<VersionId>,
    /// That version is a delete marker.
    pub is_marker: bool,
}

/// The result of an [`Op`](crate::Op) that has succeeded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Begun(Box<BeginReply>),
    Page(ListPage),
    Stored(StoredVersion),
    Deleted(DeletedVersion),
    Upload(UploadId),
    Parts(Vec<Part>),
    Buckets(Vec<Bucket>),
    AccessKeys(Vec<AccessKey>),
    Usage(Usage),
    /// The gateway writes to these addresses under the mark's hold number.
    Reserved {
        address: u64,
        mark: GarbageMark,
    },
    /// All reservations were renewed, except for those in `lost`, which have ended.
    Renewed {
        lost: Vec<ReservationId>,
        mark: GarbageMark,
    },
    DetailedPage(DetailedPage),
    StoreKeys(Vec<SealedStoreKey>),
    MasterKeys(Vec<KeyId>),
}

/// Converts a reply into the type that its operation returns. Any other variant comes from a leader of another release.
macro_rules! impl_try_from_reply {
    ($($kind:ty: $pattern:pat => $value:expr,)*) => {$(
        impl TryFrom<Reply> for $kind {
            type Error = Error;

            fn try_from(reply: Reply) -> Result<Self, Error> {
                match reply {
                    $pattern => Ok($value),
                    _ => Err(Error::Unsupported),
                }
            }
        }
    )*};
}

impl_try_from_reply! {
    (): Reply::Done => (),
    BeginReply: Reply::Begun(reply) => *reply,
    ListPage: Reply::Page(page) => page,
    StoredVersion: Reply::Stored(version) => version,
    DeletedVersion: Reply::Deleted(version) => version,
    UploadId: Reply::Upload(id) => id,
    Vec<Part>: Reply::Parts(parts) => parts,
    Vec<Bucket>: Reply::Buckets(buckets) => buckets,
    Vec<AccessKey>: Reply::AccessKeys(keys) => keys,
    Usage: Reply::Usage(usage) => usage,
    DetailedPage: Reply::DetailedPage(page) => page,
    Vec<SealedStoreKey>: Reply::StoreKeys(keys) => keys,
    Vec<KeyId>: Reply::MasterKeys(ids) => ids,
}
