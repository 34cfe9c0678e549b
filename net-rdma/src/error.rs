//! What can go wrong before a connection exists.

use std::io;
use thiserror::Error;

/// Why RDMA cannot be used.
#[derive(Debug, Error)]
pub enum RdmaError {
    /// This program was built without RDMA.
    #[error("this program was built without RDMA (cargo feature rdma)")]
    NotBuilt,
    /// The machine has no device, or its driver is not loaded.
    #[error("no RDMA device")]
    NoDevice,
    /// The machine has devices, but none of this name.
    #[error("no RDMA device named {0}")]
    NoSuchDevice(String),
    /// The device does not open.
    #[error("RDMA device {device} cannot be opened: {error}")]
    Open {
        /// Its name.
        device: String,
        /// What the system said.
        error: io::Error,
    },
    /// The device has no port of this number.
    #[error("RDMA device {device} has no port {port}")]
    NoPort {
        /// The device's name.
        device: String,
        /// The port, from 1.
        port: u8,
    },
    /// No address to speak from, although the port is active.
    #[error("port {port} of RDMA device {device} has no usable GID")]
    NoGid {
        /// The device's name.
        device: String,
        /// The port, from 1.
        port: u8,
    },
    /// A setting cannot be read.
    #[error(transparent)]
    Setting(#[from] crate::settings::SettingError),
    /// Other devices have taken all buffers that devices may have.
    #[error("{0} other RDMA devices are in use already")]
    TooManyDevices(usize),
    /// A connection's device cannot be used for now.
    #[error("the port is down")]
    PortDown,
    /// iWARP connects no queue pair without a connection manager.
    #[error("RDMA device {0} is iWARP; only RoCE is supported")]
    IWarp(String),
    /// InfiniBand routes by LID, which offers do not carry.
    #[error(
        "port {port} of RDMA device {device} is InfiniBand; only RoCE is supported: use TCP over IPoIB, or switch the port to Ethernet"
    )]
    InfiniBand {
        /// The device's name.
        device: String,
        /// The port, from 1.
        port: u8,
    },
    /// Something that connections need cannot be made.
    #[error("RDMA {what}: {error}")]
    Make {
        /// The resource.
        what: &'static str,
        /// What the system said.
        error: io::Error,
    },
    /// The core's buffers are exhausted.
    #[error("no buffer memory left for an RDMA connection")]
    NoBuffers,
    /// The core has as many RDMA connections as its completion queue has room for.
    #[error("no room for another RDMA connection: {0} at most")]
    TooMany(usize),
    /// No protection domain.
    #[error("protection domain: {0}")]
    ProtectionDomain(io::Error),
    /// The arena cannot be registered; most often the limit on locked memory.
    #[error("cannot register {bytes} bytes with the RDMA device: {error} (see ulimit -l)")]
    Register {
        /// How much was asked for.
        bytes: usize,
        /// What the system said.
        error: io::Error,
    },
}

#[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "used by the verbs transport only"))]
impl RdmaError {
    /// The failure of a verb that sets `errno`.
    pub(crate) fn last(what: &'static str) -> Self {
        Self::Make { what, error: io::Error::last_os_error() }
    }

    /// The result of a verb that returns `errno`.
    pub(crate) fn check(what: &'static str, errno: i32) -> Result<(), Self> {
        if errno == 0 {
            Ok(())
        } else {
            Err(Self::Make { what, error: io::Error::from_raw_os_error(errno.abs()) })
        }
    }

    /// Whether it may work later: buffers, room and ports come back.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::NoBuffers | Self::TooMany(_) | Self::PortDown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_buffers_is_not_the_end_of_rdma() {
        assert!(RdmaError::NoBuffers.is_transient());
        let limit = RdmaError::Register { bytes: 1, error: io::Error::from_raw_os_error(12) };
        assert!(!limit.is_transient() && !RdmaError::NoDevice.is_transient());
    }
}
