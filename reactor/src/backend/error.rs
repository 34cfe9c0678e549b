//! The errors that stop a core.

use std::io;
use thiserror::Error;

/// What to look at when the kernel refuses a ring.
fn setup_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "is it disabled by sysctl kernel.io_uring_disabled, or by the container's seccomp profile?"
        }
        io::ErrorKind::OutOfMemory => "too little locked memory: raise `ulimit -l` or LimitMEMLOCK=",
        io::ErrorKind::Unsupported => {
            "the kernel has no io_uring, or the container's seccomp profile hides it"
        }
        io::ErrorKind::InvalidInput => "the kernel is too old: 6.1 or later",
        _ if error.raw_os_error() == Some(libc::EMFILE) => "raise `ulimit -n` or LimitNOFILE=",
        _ => "see the kernel's log",
    }
}

/// Why a core cannot start or continue.
#[derive(Debug, Error)]
pub enum CoreError {
    /// The kernel refuses a ring.
    #[error("io_uring cannot be set up: {0} ({hint})", hint = setup_hint(.0))]
    RingSetup(#[source] io::Error),
    /// The ring failed while running.
    #[error("io_uring failed: {0}")]
    RingEnter(#[source] io::Error),
    /// No eventfd for the mesh.
    #[error("eventfd: {0}")]
    Waker(#[source] io::Error),
    /// No memory for the arena.
    #[error("no memory for {0} bytes of buffers")]
    Arena(usize),
    /// The network that was asked for cannot be had.
    #[error("{0}")]
    Transport(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No randomness from the kernel.
    #[error("no random seed: {0}")]
    Seed(getrandom::Error),
}
