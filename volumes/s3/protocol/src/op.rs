//! Requests.

use crate::{
    AccessKey, BucketId, BucketSetting, Checksum, Condition, Details, Etag, GarbageMark, KeyId,
    SealedStoreKey, UploadId, VersionChange, VersionId,
};
use serde::{Deserialize, Serialize};

/// The first call of every request. It looks up all that is needed to authorise the request. What does not exist is left out of
/// the reply.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BeginRequest {
    /// The id of the access key.
    pub access_key: Option<String>,
    /// The name of the bucket.
    pub bucket: Option<String>,
    /// The names of the bucket's documents to return.
    pub documents: Vec<String>,
    /// The key of the object.
    pub key: Option<String>,
    /// The object's version, or `None` for the latest.
    pub version: Option<VersionId>,
    /// An upload of that key.
    pub upload: Option<UploadId>,
}

/// A key in a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ObjectName {
    pub bucket: BucketId,
    pub key: String,
}

impl ObjectName {
    pub fn new(bucket: BucketId, key: impl Into<String>) -> Self {
        Self { bucket, key: key.into() }
    }
}

/// What a listing contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ListScope {
    /// The current versions that are not delete markers.
    #[default]
    Objects,
    /// All versions, the newest of a key first. With an id, the listing continues after that version of the key `after`.
    Versions(Option<VersionId>),
    /// Uploads, the oldest of a key first. With an id, the listing continues after that upload of the key `after`.
    Uploads(Option<UploadId>),
}

/// Asks for one page of a listing, in the order of the keys' bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ListQuery {
    pub bucket: BucketId,
    pub scope: ListScope,
    /// Only keys with this prefix are listed.
    pub prefix: String,
    /// Keys that have the delimiter after the prefix are rolled up into common prefixes, unless it is empty.
    pub delimiter: String,
    /// Only keys that sort after this one are listed.
    pub after: String,
    /// The most entries and common prefixes together. Pages of long keys have fewer.
    pub limit: u32,
}

/// Where a page of parts begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PartsFrom {
    /// After the part with this number.
    After(u32),
    /// With the part of a version that holds this byte. A copied part is replaced by its pieces, each of which looks like a part.
    Offset(u64),
}

/// Identifies a range of addresses that one gateway may write to. The gateway draws the number at random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ReservationId(pub u64);

/// Bytes that a gateway has written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Extent {
    /// The reservation that the addresses come from.
    pub reservation: ReservationId,
    /// The [`Placement`](crate::Placement) of what was written.
    pub address: u64,
    /// The size of the client's data.
    pub size: u64,
    /// The length of the range that is taken out of the reservation, in whole blocks.
    pub span: u64,
}

/// The data of an object or a part, durable already.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ObjectData {
    pub extent: Extent,
    pub md5: [u8; 16],
    pub checksum: Option<Checksum>,
}

/// The version whose data a copy shares.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CopySource {
    pub name: ObjectName,
    /// The version's internal number, so that a later version `null` is not taken for it.
    pub number: u64,
    /// The first byte to copy.
    pub offset: u64,
    pub size: u64,
}

/// A part that shares a range of a version. Neither may be encrypted, since they would have different keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartCopy {
    pub source: CopySource,
    pub md5: [u8; 16],
    pub checksum: Option<Checksum>,
}

/// What a listing tells of each entry's [`Details`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListDetail {
    StorageClass,
    All,
}

/// Which of a store's keys are wanted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KeySelection {
    /// The one for new objects.
    Newest,
    Only(KeyId),
    /// All of them, the oldest first.
    All,
}

/// An operation on a store. The comments name the variant of [`Reply`](crate::Reply) that it returns, unless that is `Done`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Returns `Reply::Begun`.
    Begin(BeginRequest),
    /// Returns `Reply::Page`.
    List(ListQuery),
    /// Creates a version, and returns `Reply::Stored`.
    Put {
        name: ObjectName,
        data: ObjectData,
        details: Details,
        condition: Condition,
    },
    /// Returns `Reply::Deleted`. Without a version, the effect depends on the bucket's versioning. What does not exist counts
    /// as deleted, unless the condition needs it.
    Delete {
        name: ObjectName,
        version: Option<VersionId>,
        condition: Condition,
        bypasses_governance: bool,
    },
    /// Changes a version's metadata, and returns `Reply::Stored`.
    Change {
        name: ObjectName,
        version: Option<VersionId>,
        change: VersionChange,
    },

    /// Returns `Reply::Upload`. The checksum has no value yet.
    CreateUpload {
        name: ObjectName,
        details: Details,
        checksum: Option<Checksum>,
    },
    /// Adds or replaces a part.
    PutPart {
        name: ObjectName,
        upload: UploadId,
        number: u32,
        data: ObjectData,
    },
    /// Returns the parts of an upload, or of the version that it became, in order as `Reply::Parts`. There are none if it is
    /// gone.
    Parts {
        upload: UploadId,
        from: PartsFrom,
        limit: u32,
    },
    /// Completes an upload, and returns `Reply::Stored`. The parts are named by number and address, in order; the others become
    /// garbage. An upload that is already complete with this ETag gives the same reply again.
    Complete {
        name: ObjectName,
        upload: UploadId,
        parts: Vec<(u32, u64)>,
        etag: Etag,
        checksum: Option<Checksum>,
        condition: Condition,
    },
    /// Aborts an upload. One that is complete counts as not found.
    Abort {
        name: ObjectName,
        upload: UploadId,
    },

    /// Returns the buckets of one owner, or all, in the order of their names as `Reply::Buckets`.
    Buckets {
        owner: Option<String>,
        prefix: String,
        after: String,
        limit: u32,
    },
    /// A bucket with object lock has versioning too.
    CreateBucket {
        name: String,
        owner: String,
        is_lockable: bool,
    },
    /// Also deletes the bucket's uploads. With `with_objects` it deletes the objects too, unless the bucket has object lock.
    DeleteBucket {
        bucket: BucketId,
        with_objects: bool,
    },
    SetBucket {
        bucket: BucketId,
        setting: BucketSetting,
    },

    /// Returns the keys of one user, or all, in the order of their ids as `Reply::AccessKeys`.
    AccessKeys {
        user: Option<String>,
        after: String,
    },
    /// The key's id has to be new.
    AddAccessKey(AccessKey),
    /// Removes the key with this id. No request that begins afterwards finds it.
    RemoveAccessKey(String),
    /// Returns the usage of the whole store as `Reply::Usage`.
    Usage,
    /// Makes garbage of addresses and lengths that a check of this generation of the volume has found without an owner.
    Free {
        generation: u64,
        ranges: Vec<(u64, u64)>,
    },

    /// Returns `Reply::Reserved`. Gateways make this call and the next three themselves.
    Reserve {
        reservation: ReservationId,
        len: u64,
    },
    /// Renews the leases of these reservations, and returns `Reply::Renewed`.
    Renew(Vec<ReservationId>),
    /// Gives up addresses, if they are still reserved. What was written there becomes garbage.
    Abandon(Extent),
    /// Fails with `Error::Freed` unless all of a version's data is still where it was when it was looked up with this mark.
    IsIntact {
        name: ObjectName,
        number: u64,
        mark: GarbageMark,
    },

    /// Like `List`, but returns `Reply::DetailedPage`.
    ListDetailed(ListQuery, ListDetail),

    /// Creates a version that shares all data of another, and has its ETag. Returns `Reply::Stored`. If the source is encrypted,
    /// the details have its sealed key.
    ///
    /// This and the next fail with `Freed` if the source is gone, and with `TooMany` if it is in too many pieces.
    Copy {
        source: CopySource,
        name: ObjectName,
        details: Details,
        checksum: Option<Checksum>,
        condition: Condition,
    },
    /// Adds or replaces a part without new data.
    CopyPart {
        name: ObjectName,
        upload: UploadId,
        number: u32,
        copy: PartCopy,
    },
    /// Returns `Reply::StoreKeys`.
    StoreKeys(KeySelection),
    /// Adds the last of these keys, and replaces the others. Fails with `Changed` unless those are exactly the ones that exist.
    SetStoreKeys(Vec<SealedStoreKey>),
    /// Returns the master keys that rotations have replaced as `Reply::MasterKeys`. Rotations before 0.12.0 have left no record.
    FormerMasterKeys,
}

impl Op {
    /// Whether the operation needs the right to write.
    pub fn is_write(&self) -> bool {
        !matches!(
            self,
            Self::Begin(_)
                | Self::List(_)
                | Self::Parts { .. }
                | Self::Buckets { .. }
                | Self::AccessKeys { .. }
                | Self::Usage
                | Self::IsIntact { .. }
                | Self::ListDetailed(..)
                | Self::StoreKeys(_)
                | Self::FormerMasterKeys
        )
    }
}
