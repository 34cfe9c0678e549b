//! The kernel's NBD client: it makes a block device of a connection, takes a new connection for one that has ended, and
//! gives devices back.

use super::export::Export;
use crate::device::{self, Backend, Device};
use crate::error::MapError;
use std::io;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::time::Duration;
use support_os::netlink::{AttributeReader, Attributes, Family, Listener, Notifications, Socket, u32_at};

/// The family, its version, and the group that hears of connections that have ended.
const FAMILY: &str = "nbd";
const VERSION: u8 = 1;
const GROUP: &str = "nbd_mc_group";

/// Commands.
const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;
const LINK_DEAD: u8 = 4;

/// Attributes.
const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const BACKEND_IDENTIFIER: u16 = 10;
/// Attributes within `SOCKETS`, and within each of them.
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;

/// When the kernel first looks at a request without an answer, in milliseconds. As the driver has no time limit of its own, it
/// sends the request again if there is a new connection, and else logs it and looks again later. So this is the pause after a
/// crash, if the service is back by then.
const LOOK_MS: u64 = 750;
/// The driver's own time limit in seconds, where `/sys` cannot be written: after it, the kernel gives the connection up and sends
/// the request again.
const REQUEST_LIMIT_S: u64 = 5;

/// How long requests wait for a new connection, in seconds; then they fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReconnectTimeout(u64);

impl ReconnectTimeout {
    /// The same as QEMU's, see `attach show`.
    const DEFAULT: Self = Self(300);
    /// The kernel has no value for "never". This is 136 years, and does not overflow when the kernel converts it to ticks.
    pub const NONE: Self = Self(u32::MAX as u64);

    pub fn of_seconds(seconds: u64) -> Self {
        Self(seconds.min(Self::NONE.0))
    }
}

/// A way to ask the kernel.
pub struct Kernel {
    socket: Socket,
    family: Family,
    group: Option<u32>,
    /// Without one, new devices get the default and others keep theirs.
    reconnect_timeout: Option<ReconnectTimeout>,
}

fn failed(what: impl Into<String>) -> impl FnOnce(io::Error) -> MapError {
    let what = what.into();
    |source| MapError::Kernel { what, source }
}

fn sockets(export: &Export) -> Attributes {
    let fd = Attributes::default().u32(SOCKET_FD, export.connection.as_raw_fd() as u32);
    Attributes::default().nested(SOCKET_ITEM, &fd)
}

/// How a new device is ordered.
fn order(export: &Export, backend: &Backend, timeout: ReconnectTimeout) -> Attributes {
    Attributes::default()
        .u64(SIZE_BYTES, export.size_bytes)
        .u64(BLOCK_BYTES, u64::from(attach_nbd::limits::SECTOR_BYTES))
        .u64(SERVER_FLAGS, u64::from(export.flags))
        .u64(TIMEOUT, 0)
        .u64(DEAD_CONN_TIMEOUT, timeout.0)
        .text(BACKEND_IDENTIFIER, backend.as_str())
        .nested(SOCKETS, &sockets(export))
}

impl Kernel {
    /// Finds the kernel's client, and loads its module if that is missing.
    pub fn open() -> Result<Self, MapError> {
        let mut socket = Socket::open().map_err(failed("be asked"))?;
        let mut find = || socket.family(FAMILY, VERSION, GROUP).map_err(failed("name its NBD client"));
        let mut said = String::new();
        let mut found = find()?;
        if found.is_none() {
            said = load_module();
            found = find()?;
        }
        let (family, group) = found.ok_or(MapError::NoModule { said })?;
        Ok(Self { socket, family, group, reconnect_timeout: None })
    }

    /// Gives this timeout to the devices that it connects, also again.
    pub fn with_reconnect_timeout(self, reconnect_timeout: Option<ReconnectTimeout>) -> Self {
        Self { reconnect_timeout, ..self }
    }

    /// A new device for an image. The kernel keeps the connection.
    pub fn connect(&mut self, export: &Export, backend: &Backend) -> Result<Device, MapError> {
        let timeout = self.reconnect_timeout.unwrap_or(ReconnectTimeout::DEFAULT);
        let answer = self.socket.call(self.family, CONNECT, &order(export, backend, timeout));
        let answer = answer.map_err(failed("make a device"))?;
        let index = AttributeReader(&answer).get(INDEX).and_then(|index| u32_at(index, 0));
        let none = || failed("name the device it made")(io::ErrorKind::InvalidData.into());
        let device = Device::nbd(index.ok_or_else(none)?);
        if device::backend_of(device).as_ref() == Some(backend) {
            if device::tune(device, "io_timeout", LOOK_MS).is_err() {
                self.change(device, backend, "time limit", |to| to.u64(TIMEOUT, REQUEST_LIMIT_S))?;
            }
            // The cluster has no head to move, so sorting requests only costs time.
            if let Err(error) = device::tune(device, "scheduler", "none") {
                tracing::debug!(%device, %error, "it keeps its I/O scheduler");
            }
            return Ok(device);
        }
        self.disconnect(device)?;
        Err(MapError::OldKernel)
    }

    /// Changes a device. The kernel refuses that for one that belongs to another image.
    fn change(
        &mut self,
        device: Device,
        backend: &Backend,
        what: &str,
        how: impl FnOnce(Attributes) -> Attributes,
    ) -> Result<(), MapError> {
        let which =
            Attributes::default().u32(INDEX, device.number).text(BACKEND_IDENTIFIER, backend.as_str());
        let done = self.socket.call(self.family, RECONFIGURE, &how(which));
        done.map(|_| ()).map_err(failed(format!("give {device} a new {what}")))
    }

    /// Gives a device another connection if its own has ended, and then the image's size. In this order: a new size waits for the
    /// requests in flight.
    pub fn reconnect(&mut self, device: Device, export: &Export, backend: &Backend) -> Result<(), MapError> {
        self.change(device, backend, "connection", |to| to.nested(SOCKETS, &sockets(export)))?;
        if let Some(ReconnectTimeout(seconds)) = self.reconnect_timeout {
            self.change(device, backend, "reconnect timeout", |to| to.u64(DEAD_CONN_TIMEOUT, seconds))?;
        }

        // The kernel takes no connection while a new size waits. If the service has died meanwhile, the size and the requests would
        // wait for each other until the reconnect timeout, so the size is left to the next connection.
        if device::size_bytes(device) != export.size_bytes && !export.has_ended() {
            self.resize(device, backend, export.size_bytes)?;
        }
        Ok(())
    }

    /// Gives a device another size, after the requests in flight.
    pub fn resize(&mut self, device: Device, backend: &Backend, size_bytes: u64) -> Result<(), MapError> {
        self.change(device, backend, "size", |to| to.u64(SIZE_BYTES, size_bytes))
    }

    /// Gives a device back. Requests that wait for a service fail.
    pub fn disconnect(&mut self, device: Device) -> Result<(), MapError> {
        if let Some(backend) = device::backend_of(device) {
            // This restores the block layer's usual timeout for the device's next user.
            let _ = self.change(device, &backend, "time limit", |to| to.u64(TIMEOUT, 0));
        }
        let done =
            self.socket.call(self.family, DISCONNECT, &Attributes::default().u32(INDEX, device.number));
        done.map(|_| ()).map_err(failed(format!("disconnect {device}")))
    }

    /// Hears of connections that have ended.
    pub fn dead_links(&self) -> Result<DeadLinks, MapError> {
        Listener::join(self.group).map(DeadLinks).map_err(failed("tell of dead connections"))
    }
}

/// Loads the module; returns what was said if that fails.
fn load_module() -> String {
    match Command::new("modprobe").arg(FAMILY).output() {
        Ok(output) if output.status.success() => "the module nbd is loaded and does not answer".into(),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("modprobe: {error}"),
    }
}

/// Tells which devices have lost a connection.
pub struct DeadLinks(Listener);

/// Devices that have lost a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Dead {
    /// These.
    Some(Vec<Device>),
    /// Maybe all: some messages are lost.
    Any,
}

impl DeadLinks {
    /// The next ones; none after this wait.
    pub fn next(&self, wait: Duration) -> Result<Dead, MapError> {
        let index = |attributes: &[u8]| u32_at(AttributeReader(attributes).get(INDEX)?, 0).map(Device::nbd);
        Ok(match self.0.next(wait).map_err(failed("tell of dead connections"))? {
            Notifications::Nothing => Dead::Some(Vec::new()),
            Notifications::Overrun => Dead::Any,
            Notifications::Messages(all) => {
                let dead = all.iter().filter(|(command, _)| *command == LINK_DEAD);
                Dead::Some(dead.filter_map(|(_, attributes)| index(attributes)).collect())
            }
        })
    }
}
