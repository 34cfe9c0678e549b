//! The errors of file systems.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Why a file system refuses. Most are an errno of POSIX, which the comments name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum Error {
    /// `EPERM`.
    #[error("operation not permitted")]
    NotPermitted,
    /// `ENOENT`.
    #[error("no such file or directory")]
    NotFound,
    /// `EIO`.
    #[error("input/output error")]
    Io,
    /// `EACCES`.
    #[error("permission denied")]
    Denied,
    /// `EEXIST`.
    #[error("file exists")]
    Exists,
    /// `EXDEV`: another file system, snapshot, or tree with a quota.
    #[error("it would cross into another file system, or another tree with a quota")]
    CrossDevice,
    /// `ENOTDIR`.
    #[error("not a directory")]
    NotDirectory,
    /// `EISDIR`.
    #[error("is a directory")]
    IsDirectory,
    /// `EINVAL`.
    #[error("invalid argument")]
    Invalid,
    /// `EFBIG`.
    #[error("file too large")]
    TooLarge,
    /// `ENOSPC`: the pool is full, or the file system has reached its quota.
    #[error("no space left")]
    NoSpace,
    /// `EROFS`.
    #[error("read-only file system")]
    ReadOnly,
    /// `EMLINK`.
    #[error("too many links")]
    TooManyLinks,
    /// `ENAMETOOLONG`.
    #[error("name too long")]
    NameTooLong,
    /// `ENOTEMPTY`.
    #[error("directory not empty")]
    NotEmpty,
    /// `EDQUOT`: a user, group or tree has reached its quota.
    #[error("quota exceeded")]
    Quota,
    /// `ESTALE`: the file, its snapshot or its file system is gone.
    #[error("stale file handle")]
    Stale,
    /// `ENODATA`.
    #[error("no such extended attribute")]
    NoAttribute,
    /// `ENXIO`: there is no data or hole at or after the offset.
    #[error("past the end of the file")]
    PastTheEnd,
    /// `ENOLCK`: a bound on locks, open files or clients is reached.
    #[error("too many locks, open files or clients")]
    TooMany,
    /// The file's `ctime` is not the one that the caller expects.
    #[error("the file has changed meanwhile")]
    Changed,
    /// The client has not joined, it was evicted, or it has joined through another gateway since. After `Op::Join` it can continue.
    #[error("the client's lease has ended")]
    Expired,
    /// The client does not hold the lock that it reclaims, or the gateway the leases that it renews.
    #[error("the lock is lost")]
    NotHeld,
    /// The addresses are not reserved for this gateway. Only gateways see this error.
    #[error("the space is no longer reserved")]
    NotReserved,
    /// The leader cannot read the request: it runs another release.
    #[error("not supported by the file system's leader")]
    Unsupported,
    /// `Op::Cancel` has arrived first. The change can be made under another idempotency key.
    #[error("the change was cancelled")]
    Cancelled,
}
