//! Why a request fails, in words and as the protocol's number.

use crate::limits::{PAYLOAD_BYTES_MAX, SECTOR_BYTES};
use client::{IoError, SubmitError};
use thiserror::Error;

/// Why a request fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Problem {
    /// A change of what was attached for reading only.
    #[error("the image is attached for reading only")]
    ReadOnly,
    /// Offset or length is not a multiple of a sector.
    #[error("offset and length must be multiples of {SECTOR_BYTES}")]
    Unaligned,
    /// A request for nothing.
    #[error("the length is zero")]
    Empty,
    /// A read or write longer than is served.
    #[error("longer than {PAYLOAD_BYTES_MAX} bytes")]
    TooLong,
    /// The same of a read by a client that understands more than one error for it.
    #[error("longer than {PAYLOAD_BYTES_MAX} bytes")]
    Overflow,
    /// A change of what lies past the end.
    #[error("the image ends at {size_bytes}")]
    WritePastEnd {
        /// Its size now.
        size_bytes: u64,
    },
    /// Any other request for what lies past the end.
    #[error("the image ends at {size_bytes}")]
    PastEnd {
        /// Its size now.
        size_bytes: u64,
    },
    /// The image is no more.
    #[error("the image was removed")]
    Removed,
    /// The snapshot that is served is no more.
    #[error("the snapshot was removed")]
    SnapshotRemoved,
    /// The pool is full, or a quota is reached.
    #[error("{}", IoError::NoSpace)]
    NoSpace,
    /// A command that this server does not know, or did not offer.
    #[error("unknown command")]
    Unknown,
    /// A flag that this server does not know, or that belongs to another command.
    #[error("unknown or misplaced flag")]
    Flags,
    /// Block status without a context that it could be in.
    #[error("no metadata context was chosen")]
    NoContext,
    /// The cluster says no.
    #[error("{0}")]
    Io(IoError),
    /// The client library says no.
    #[error("{0}")]
    Submit(SubmitError),
}

impl Problem {
    /// The protocol's number.
    pub fn errno(self) -> u32 {
        const EPERM: u32 = 1;
        const EIO: u32 = 5;
        const EINVAL: u32 = 22;
        const ENOSPC: u32 = 28;
        const EOVERFLOW: u32 = 75;
        const ESHUTDOWN: u32 = 108;
        match self {
            Self::ReadOnly => EPERM,
            Self::Unaligned
            | Self::Empty
            | Self::TooLong
            | Self::PastEnd { .. }
            | Self::Unknown
            | Self::Flags
            | Self::NoContext => EINVAL,
            Self::Overflow => EOVERFLOW,
            Self::WritePastEnd { .. } | Self::NoSpace => ENOSPC,
            Self::Removed | Self::SnapshotRemoved => ESHUTDOWN,
            Self::Io(_) | Self::Submit(_) => EIO,
        }
    }
}

/// Logs the first operation of a disk that its key does not allow: the guest sees only an I/O error.
#[derive(Debug, Default)]
pub struct DenialLog(bool);

impl DenialLog {
    /// Looks at an operation's result.
    #[inline]
    pub fn see(&mut self, result: Result<(), IoError>) {
        if result == Err(IoError::DENIED) && !std::mem::replace(&mut self.0, true) {
            tracing::warn!("a disk's operations fail: {}", IoError::DENIED);
        }
    }
}

impl From<IoError> for Problem {
    fn from(error: IoError) -> Self {
        match error {
            IoError::NoSpace => Self::NoSpace,
            IoError::ImageRemoved => Self::Removed,
            other => Self::Io(other),
        }
    }
}

impl From<SubmitError> for Problem {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::ImageRemoved => Self::Removed,
            SubmitError::OutOfRange { size_bytes } => Self::PastEnd { size_bytes },
            SubmitError::NotAllowed => Self::ReadOnly,
            other => Self::Submit(other),
        }
    }
}
