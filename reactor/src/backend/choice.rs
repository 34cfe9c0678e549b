//! Whether a process uses io_uring, or epoll and threads in its place.

use super::error::CoreError;
use super::probe::probe_io_uring;
use std::ffi::OsStr;
use std::{fmt, io};
use thiserror::Error;

/// What carries out a core's submissions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backend {
    /// The kernel's ring.
    IoUring,
    /// epoll for sockets, and threads for disks.
    Epoll,
}

/// `Backend::VARIABLE` names no backend.
#[derive(Debug, Error)]
#[error("{variable} is '{0}', and has to be auto, io_uring or epoll", variable = Backend::VARIABLE)]
struct UnknownBackend(String);

impl Backend {
    /// The environment variable that demands a backend. It is a variable, so that it also reaches the library in other programs.
    pub const VARIABLE: &str = "DRYSTONE_IO_BACKEND";
    /// What users are told of the cost of `Epoll`.
    pub const EPOLL_COST: &str =
        "small operations take up to three times the CPU time, and ublk and polled drives are not available";

    /// The backend that the environment demands, if any.
    pub fn demanded() -> Result<Option<Self>, CoreError> {
        // `CoreError` is public and cannot get a variant. This one carries the other errors of settings, too.
        parse(&std::env::var_os(Self::VARIABLE).unwrap_or_default())
            .map_err(|error| CoreError::Transport(Box::new(error)))
    }

    /// The backend that this process gets. It asks the kernel, unless epoll is demanded.
    pub fn detect() -> Result<Self, CoreError> {
        Self::detect_with(Self::demanded()?, probe_io_uring)
    }

    /// As `detect`, for this demand and this answer of the kernel.
    pub fn detect_with(
        demanded: Option<Self>,
        probe: impl FnOnce() -> Result<(), CoreError>,
    ) -> Result<Self, CoreError> {
        let ring = try_io_uring(demanded, probe)?;
        Ok(if ring.is_some() { Self::IoUring } else { Self::Epoll })
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        })
    }
}

fn parse(value: &OsStr) -> Result<Option<Backend>, UnknownBackend> {
    let value = value.to_string_lossy();
    match value.trim().to_ascii_lowercase().as_str() {
        "" | "auto" => Ok(None),
        "io_uring" | "io-uring" => Ok(Some(Backend::IoUring)),
        "epoll" => Ok(Some(Backend::Epoll)),
        _ => Err(UnknownBackend(value.into_owned())),
    }
}

/// The result of `set_up`, or `None` if epoll has to be used.
pub(super) fn try_io_uring<T>(
    demanded: Option<Backend>,
    set_up: impl FnOnce() -> Result<T, CoreError>,
) -> Result<Option<T>, CoreError> {
    if demanded == Some(Backend::Epoll) {
        return Ok(None);
    }

    match set_up() {
        Err(CoreError::RingSetup(error)) if demanded.is_none() && is_refusal(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Whether io_uring is forbidden, absent or too old. A lack of memory or descriptors is none of these: it passes, and must not make
/// a process slower for the rest of its life.
fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    matches!(error.kind(), PermissionDenied | Unsupported | InvalidInput)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(demanded: Option<Backend>, errno: i32) -> Option<Backend> {
        let refuse = || Err(CoreError::RingSetup(io::Error::from_raw_os_error(errno)));
        Backend::detect_with(demanded, refuse).ok()
    }

    #[test]
    fn epoll_is_chosen_for_a_refusal_and_never_for_a_shortage() {
        for errno in [libc::EPERM, libc::EACCES, libc::ENOSYS, libc::EINVAL] {
            assert_eq!(choose(None, errno), Some(Backend::Epoll), "{errno}");
            assert_eq!(choose(Some(Backend::IoUring), errno), None, "{errno}");
        }
        for errno in [libc::ENOMEM, libc::EMFILE, libc::ENFILE, libc::EAGAIN] {
            assert_eq!(choose(None, errno), None, "{errno}");
        }

        assert_eq!(Backend::detect_with(None, || Ok(())).unwrap(), Backend::IoUring);
        assert_eq!(Backend::detect_with(Some(Backend::Epoll), || unreachable!()).unwrap(), Backend::Epoll);
    }

    #[test]
    fn a_mistyped_setting_is_refused_with_the_valid_values() {
        assert_eq!(parse(" EPOLL\n".as_ref()).unwrap(), Some(Backend::Epoll));
        assert_eq!(parse("".as_ref()).unwrap(), None);

        let refusal = parse("uring".as_ref()).unwrap_err().to_string();
        assert_eq!(refusal, "DRYSTONE_IO_BACKEND is 'uring', and has to be auto, io_uring or epoll");
    }
}
