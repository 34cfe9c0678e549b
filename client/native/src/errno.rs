//! Errors as the numbers that C programs know.

use client::{AdminError, IoError, SubmitError};

/// The errno (positive) of a refused operation.
pub(crate) fn of_submit(error: SubmitError) -> i32 {
    match error {
        SubmitError::Busy => libc::EAGAIN,
        SubmitError::Unaligned | SubmitError::Empty | SubmitError::BufferShared => libc::EINVAL,
        SubmitError::TooLong => libc::E2BIG,
        SubmitError::OutOfRange { .. } => libc::ERANGE,
        SubmitError::NotOpen => libc::EBADF,
        SubmitError::ImageRemoved => libc::ESTALE,
        SubmitError::NotAllowed => libc::EACCES,
        _ => libc::EINVAL,
    }
}

/// The errno (positive) of a failed operation.
pub(crate) fn of_io(error: IoError) -> i32 {
    match error {
        IoError::TimedOut => libc::ETIMEDOUT,
        IoError::NoSpace => libc::ENOSPC,
        IoError::Device | IoError::OutcomeUnknown => libc::EIO,
        IoError::Corrupt => libc::EILSEQ,
        IoError::Invalid => libc::EINVAL,
        IoError::NotFound => libc::ENOENT,
        IoError::ImageRemoved => libc::ESTALE,
        IoError::Fenced => libc::ENOLCK,
        IoError::Denied => libc::EACCES,
        _ => libc::EPROTO,
    }
}

/// The errno (positive) of a failed open or metadata request.
pub(crate) fn of_admin(error: &AdminError) -> i32 {
    match error {
        AdminError::Unreachable { .. } => libc::EHOSTUNREACH,
        AdminError::NoAnswer { .. } | AdminError::PoolNotServing => libc::ETIMEDOUT,
        AdminError::OtherVersion { .. } | AdminError::NodeTooOld { .. } => libc::EPROTONOSUPPORT,
        AdminError::Denied { .. } => libc::EACCES,
        AdminError::Refused { .. } => libc::ECONNREFUSED,
        AdminError::TwoClusters { .. } => libc::ENOTUNIQ,
        AdminError::NotFound => libc::ENOENT,
        AdminError::ReadOnly => libc::EROFS,
        AdminError::Removing => libc::ESTALE,
        AdminError::Importing | AdminError::Held { .. } | AdminError::Fenced => libc::EBUSY,
        AdminError::TooLarge => libc::E2BIG,
        AdminError::OutcomeUnknown => libc::EINPROGRESS,
        AdminError::TooManyImages => libc::EMFILE,
        // `Malformed` and `Damaged`.
        _ => libc::EPROTO,
    }
}
