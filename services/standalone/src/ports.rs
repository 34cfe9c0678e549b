//! The choice of ports. Clients remember them, so only the first start avoids one that is in use.

use crate::directory::{RELEASE_POLL, RELEASE_TIMEOUT};
use crate::options::Options;
use admin_cluster::Error;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::wait_for;

/// The name of an abstract socket, which has the same scope as ports and ends with its process.
const CHOICE_LOCK: &str = "drystone-start-ports";
/// Any user can hold the lock, so a start continues without it after this time.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(30);

/// A service's port.
pub struct Port {
    pub default: u16,
    flag: &'static str,
}

pub const CONTROL: Port = Port { default: node::config::DEFAULT_CONTROL_PORT, flag: "--control-port" };
pub const NFS: Port = Port { default: 2049, flag: "--nfs-port" };
pub const S3: Port = Port { default: 9000, flag: "--s3-port" };
pub const API: Port = Port { default: 7790, flag: "--api-port" };

#[allow(clippy::disallowed_methods, reason = "probes a port for a child process, outside the seam")]
fn try_bind(address: SocketAddr) -> io::Result<()> {
    TcpListener::bind(address).map(drop)
}

/// Makes first starts take turns, so that two do not choose the same free port. It is held until the services listen.
pub fn lock_choice(options: &Options, stop: &Stop) -> Option<UnixDatagram> {
    if options.ports().iter().all(Option::is_some) {
        return None;
    }

    let name = unix::SocketAddr::from_abstract_name(CHOICE_LOCK).ok()?;
    wait_for(CHOICE_TIMEOUT, RELEASE_POLL, |has_expired| match UnixDatagram::bind_addr(&name) {
        Err(error) if error.kind() == ErrorKind::AddrInUse && !has_expired && !stop.is_requested() => None,
        result => Some(result.ok()),
    })
}

pub fn is_free(ip: IpAddr, port: u16) -> bool {
    try_bind(SocketAddr::new(ip, port)).is_ok()
}

/// Fails unless a service could listen there. `setting` is what changes the port.
pub fn require_free(address: SocketAddr, setting: &str) -> Result<(), Error> {
    let refused = |why: String| Some(Err(Error::refused(format!("listen on {address}"), why)));
    wait_for(RELEASE_TIMEOUT, RELEASE_POLL, |has_expired| match try_bind(address) {
        Ok(()) => Some(Ok(())),
        Err(error) if error.kind() != ErrorKind::AddrInUse => {
            refused(format!("{error}. Choose a port above 1023 with {setting}"))
        }
        Err(_) if has_expired => refused(format!(
            "the port is in use. Stop the program that `ss -ltnp` shows there, or choose another port with {setting}"
        )),
        Err(_) => None,
    })
}

impl Port {
    /// The required port if there is one, or else the default if it is free, or else any free port.
    pub fn choose(&self, ip: IpAddr, required: Option<u16>) -> Result<SocketAddr, Error> {
        let port = match required {
            Some(port) => port,
            None if is_free(ip, self.default) => self.default,
            None => support_os::ports::free_ports(1)?.first().map_or(self.default, SocketAddr::port),
        };

        let address = SocketAddr::new(ip, port);
        require_free(address, self.flag)?;
        Ok(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "stands for another program")]
    fn a_default_port_is_avoided_only_while_it_is_in_use() {
        let address = support_os::ports::free_ports(1).unwrap()[0];
        let port = Port { default: address.port(), flag: "--port" };
        assert_eq!(port.choose(address.ip(), None).unwrap(), address);

        let _other = TcpListener::bind(address).unwrap();
        assert_ne!(port.choose(address.ip(), None).unwrap(), address);
    }
}
