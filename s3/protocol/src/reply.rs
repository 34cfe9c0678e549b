//! What comes back.

use crate::*;
use serde::{Deserialize, Serialize};
use wire::HoldNumber;

/// How far a leader's garbage had come at a moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Mark {
    /// The volume's generation. After a rollback addresses mean something else.
    pub generation: u64,
    /// The leader's hold.
    pub hold: HoldNumber,
    /// The number of its next row of garbage.
    pub garbage: u64,
}

/// The answer to [`Begin`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Begun {
    /// With its secret.
    pub access_key: Option<AccessKey>,
    /// See there.
    pub bucket: Option<Bucket>,
    /// Names and texts.
    pub documents: Vec<(String, String)>,
    /// It may be a delete marker.
    pub object: Option<Object>,
    /// See there.
    pub upload: Option<Upload>,
    /// The bytes that the quotas of the bucket and the store still allow, besides what a new version replaces.
    pub room_bytes: Option<u64>,
    /// No data can be stored.
    pub is_pool_full: bool,
    /// The cluster's date. Signatures and locks are judged by it.
    pub now_ms: u64,
    /// For reading the object.
    pub mark: Mark,
}

impl Begun {
    /// The document of this name.
    pub fn document(&self, name: &str) -> Option<&str> {
        self.documents.iter().find(|(own, _)| own == name).map(|(_, text)| text.as_str())
    }
}

/// The answer to a [`Listing`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// In order.
    pub entries: Vec<Entry>,
    /// What stands for all keys that begin so, in order.
    pub prefixes: Vec<String>,
    /// There is more: `after` and `what` of the next page.
    pub next: Option<(String, Listed)>,
}

/// A version that was made or changed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stored {
    /// See there.
    pub version: VersionId,
    /// When it was put.
    pub modified_ms: u64,
    /// See there.
    pub expiry: Option<Expiry>,
}

/// What a deletion has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Deleted {
    /// The version that was named, or the new delete marker.
    pub version: Option<VersionId>,
    /// That is a delete marker.
    pub is_marker: bool,
}

/// See [`Op`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Begun(Box<Begun>),
    Page(Page),
    Stored(Stored),
    Deleted(Deleted),
    Upload(UploadId),
    Parts(Vec<Part>),
    Buckets(Vec<Bucket>),
    AccessKeys(Vec<AccessKey>),
    Usage(Usage),
    /// Data is written under the mark's hold.
    Reserved {
        address: u64,
        mark: Mark,
    },
    /// Those that are gone.
    Renewed {
        lost: Vec<Reservation>,
        mark: Mark,
    },
}

macro_rules! replies {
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

replies! {
    (): Reply::Done => (),
    Begun: Reply::Begun(it) => *it,
    Page: Reply::Page(it) => it,
    Stored: Reply::Stored(it) => it,
    Deleted: Reply::Deleted(it) => it,
    UploadId: Reply::Upload(it) => it,
    Vec<Part>: Reply::Parts(it) => it,
    Vec<Bucket>: Reply::Buckets(it) => it,
    Vec<AccessKey>: Reply::AccessKeys(it) => it,
    Usage: Reply::Usage(it) => it,
}
