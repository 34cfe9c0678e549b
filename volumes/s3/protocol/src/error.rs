//! The errors of stores.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Why a store refuses. A change that is refused has changed nothing, unless the variant says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum Error {
    #[error("the leader's release does not know this request")]
    Unsupported,
    #[error("the cluster's key of this program gives no right to the store")]
    Denied,
    #[error("the cluster's key of this program may only read the store")]
    ReadOnly,
    #[error("there is no such store")]
    NoSuchStore,
    #[error("there is no such bucket")]
    NoSuchBucket,
    #[error("there is no such object")]
    NoSuchKey,
    #[error("there is no such version")]
    NoSuchVersion,
    #[error("there is no such upload")]
    NoSuchUpload,
    #[error("there is no such access key")]
    NoSuchAccessKey,
    #[error("the version is a delete marker")]
    IsMarker,
    #[error("the name is taken")]
    Exists,
    #[error("the bucket is not empty")]
    NotEmpty,
    #[error("a condition does not hold")]
    PreconditionFailed,
    #[error("object lock protects the version")]
    Locked,
    #[error("the bucket has no object lock")]
    NotLockable,
    #[error("object lock needs versioning")]
    NeedsVersioning,
    #[error("a part is missing, or has been replaced")]
    InvalidPart,
    #[error("the quota of the bucket or the store is used up")]
    QuotaExceeded,
    #[error("the pool has no space left, or the quota of the pool or of a key is reached")]
    NoSpace,
    #[error("there are too many already")]
    TooMany,
    #[error("it is too large")]
    TooLarge,
    #[error("an argument is invalid")]
    Invalid,
    #[error("it has changed meanwhile")]
    Changed,
    #[error("the space that was reserved for the data has been taken back")]
    ReservationLost,
    #[error("the object was deleted, and its data is gone")]
    Freed,
    #[error("the service is too busy")]
    SlowDown,
    /// A change may have been made all the same.
    #[error("the store does not answer")]
    Unavailable,
    #[error("the data cannot be read or written")]
    Io,
}
