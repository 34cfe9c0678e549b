//! What can be asked.

use crate::*;
use serde::{Deserialize, Serialize};

/// The first call of every request: all that is needed to judge it. What is not there is left out of the answer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Begin {
    /// The id of the access key.
    pub access_key: Option<String>,
    /// The name of the bucket.
    pub bucket: Option<String>,
    /// The names of its documents that are wanted.
    pub documents: Vec<String>,
    /// The key of the object.
    pub key: Option<String>,
    /// Its version, if not the latest.
    pub version: Option<VersionId>,
    /// An upload of that key.
    pub upload: Option<UploadId>,
}

/// A key in a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Name {
    /// The bucket.
    pub bucket: BucketId,
    /// The key.
    pub key: String,
}

impl Name {
    /// One with these fields.
    pub fn new(bucket: BucketId, key: impl Into<String>) -> Self {
        Self { bucket, key: key.into() }
    }
}

/// What a listing is of.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Listed {
    /// The current versions that are no delete markers.
    #[default]
    Objects,
    /// All versions, the newest of a key first. With a version, the key `after` goes on after it.
    Versions(Option<VersionId>),
    /// Uploads, the oldest of a key first. With an upload, the key `after` goes on after it.
    Uploads(Option<UploadId>),
}

/// A page of a listing, in the order of the keys' bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Listing {
    /// Of this bucket.
    pub bucket: BucketId,
    /// See there.
    pub what: Listed,
    /// Only keys that begin so.
    pub prefix: String,
    /// Unless it is empty: keys that have it after the prefix are listed once, up to it.
    pub delimiter: String,
    /// Only what sorts after this.
    pub after: String,
    /// Entries and prefixes together. Pages of long keys have fewer.
    pub most: u32,
}

/// Where a page of parts begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PartsFrom {
    /// After the part with this number.
    After(u32),
    /// With the part of a version that holds this byte.
    Offset(u64),
}

/// Addresses that one gateway may write to. The gateway draws the number at random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Reservation(pub u64);

/// Bytes that a gateway has written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Extent {
    /// Whose addresses they are.
    pub reservation: Reservation,
    /// The first.
    pub address: u64,
    /// How many bytes.
    pub size: u64,
    /// The addresses that the reservation loses with them: whole blocks.
    pub span: u64,
}

/// The data of an object or a part, durable already.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Data {
    /// See there.
    pub extent: Extent,
    /// Its digest.
    pub md5: [u8; 16],
    /// See there.
    pub checksum: Option<Checksum>,
}

/// An operation. Each says what its [`Reply`] is, unless that is `Done`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// `Begun`.
    Begin(Begin),
    /// `Page`.
    List(Listing),
    /// `Stored`: a new version.
    Put { name: Name, data: Data, details: Details, condition: Condition },
    /// `Deleted`. Without a version the bucket's versioning says what that means. What is not there counts as deleted,
    /// unless the condition needs it.
    Delete { name: Name, version: Option<VersionId>, condition: Condition, bypasses_governance: bool },
    /// `Stored`: the version that was changed.
    Change { name: Name, version: Option<VersionId>, change: Change },

    /// `Upload`. The checksum has no value.
    CreateUpload { name: Name, details: Details, checksum: Option<Checksum> },
    /// Adds or replaces a part.
    PutPart { name: Name, upload: UploadId, number: u32, data: Data },
    /// `Parts` of an upload or of the version that it became, in order. None if it is gone.
    Parts { upload: UploadId, from: PartsFrom, most: u32 },
    /// `Stored`. The parts are named by number and address, in order; the others become garbage. An upload that is complete with
    /// this ETag gives the same answer again.
    Complete {
        name: Name,
        upload: UploadId,
        parts: Vec<(u32, u64)>,
        etag: Etag,
        checksum: Option<Checksum>,
        condition: Condition,
    },
    /// An upload that is complete is no upload.
    Abort { name: Name, upload: UploadId },

    /// `Buckets` in the order of their names: those of one owner, or all.
    Buckets { owner: Option<String>, prefix: String, after: String, most: u32 },
    /// With object lock it has versioning too.
    CreateBucket { name: String, owner: String, is_lockable: bool },
    /// Its uploads go with it, and so do its objects if the flag says so, unless it has object lock.
    DeleteBucket { bucket: BucketId, with_objects: bool },
    /// See there.
    SetBucket { bucket: BucketId, setting: Setting },

    /// `AccessKeys` in the order of their ids: those of one user, or all.
    AccessKeys { user: Option<String>, after: String },
    /// Its id has to be new.
    AddAccessKey(AccessKey),
    /// By its id. No request that begins afterwards finds it.
    RemoveAccessKey(String),
    /// `Usage` of the whole store.
    Usage,
    /// Makes garbage of addresses and lengths that a check of this generation of the volume has found without an owner.
    Free { generation: u64, ranges: Vec<(u64, u64)> },

    /// `Reserved`. Gateways make this call and the next three themselves.
    Reserve { reservation: Reservation, len: u64 },
    /// `Renewed`.
    Renew(Vec<Reservation>),
    /// Gives up addresses, if they are still reserved. What was written there becomes garbage.
    Abandon(Extent),
    /// `Freed` unless all of a version's data is where it was when it was found with this mark.
    IsIntact { name: Name, number: u64, mark: Mark },
}

impl Op {
    /// Whether it needs the right to write.
    pub fn changes(&self) -> bool {
        !matches!(
            self,
            Self::Begin(_)
                | Self::List(_)
                | Self::Parts { .. }
                | Self::Buckets { .. }
                | Self::AccessKeys { .. }
                | Self::Usage
                | Self::IsIntact { .. }
        )
    }
}
