//! An image as a block device that the kernel's ublk driver makes and this process serves.
//!
//! `Control` makes devices, starts them, finds those that a process has left behind, and removes them. `Server` runs one: `device`
//! takes the requests of its `Queues` and gives them to the client library, on an I/O thread. The process may die: the
//! kernel keeps the device and its requests until another one serves it. `abi` has the kernel's numbers.

mod abi;
mod control;
mod device;
mod queue;
mod rings;
mod server;

pub use control::{Control, DeviceStatus, State};
pub use device::Served;
pub use rings::LeftRings;
pub use server::Server;

use std::io;
use std::path::PathBuf;
use thiserror::Error;

/// Queues of a device at most. The kernel spreads the host's CPUs over them.
pub const QUEUES_MAX: u16 = 4;
/// Requests of a queue in flight: the kernel keeps further ones.
pub const DEPTH: u16 = 128;
/// Longest read or write of the kernel's, in bytes.
pub const IO_BYTES: u32 = 1 << 20;

/// Why a device cannot be had or served.
#[derive(Debug, Error)]
pub enum UblkError {
    /// The driver is not there.
    #[error("the kernel's ublk driver cannot be used: {}: {source}", .path.display())]
    NoDriver {
        /// Its file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The driver does not do what it is asked for.
    #[error("the kernel's ublk driver cannot {what}: {source}")]
    Driver {
        /// What it was asked for.
        what: &'static str,
        /// Its answer.
        source: io::Error,
    },
    /// The driver has as many devices as it allows.
    #[error(
        "the kernel's ublk driver allows no more devices: raise its parameter ublks_max, which is 64 by default, for example \
         with `options ublk_drv ublks_max=256` in /etc/modprobe.d/ublk.conf"
    )]
    TooMany,
    /// A living process serves the device.
    #[error("another process serves the device")]
    Served,
    /// The I/O thread cannot continue.
    #[error("{0}")]
    Thread(#[from] crate::CallError),
}

/// For `map_err`.
fn failed(what: &'static str) -> impl FnOnce(io::Error) -> UblkError {
    move |source| UblkError::Driver { what, source }
}
