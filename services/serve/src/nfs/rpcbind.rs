//! Registers the service's RPC programs with the host's own rpcbind (RFC 1833), when that has the portmapper's port.

use files_nfs::portmap::{SERVED, write_mapping};
use files_nfs::xdr::Writer;
use files_nfs::{RECORD_BYTES_MAX, RecordDecoder, rpc};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

const RPCB_PORT: u16 = 111;
const RPCBVERS: u32 = 3;
const RPCBPROC_SET: u32 = 1;
const RPCBPROC_UNSET: u32 = 2;
const RPCBPROC_DUMP: u32 = 4;
const XDR_TRUE: [u8; 4] = 1u32.to_be_bytes();

/// rpcbind accepts registrations only on this socket, and not by TCP.
const SOCKET_PATH: &str = "/run/rpcbind.sock";
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const READ_BUFFER_BYTES: usize = 4096;
/// Each connection carries only one call.
const XID: u32 = 1;

/// The mappings that rpcbind lists for this service, in XDR. Dropping it unregisters them.
pub(super) struct Registration {
    mappings: Vec<Vec<u8>>,
}

/// Fails, and replaces nothing, if another NFS server is registered.
pub(super) fn register(portmap: SocketAddr, nfs: SocketAddr) -> io::Result<Registration> {
    if portmap.port() != RPCB_PORT {
        return Err(io::Error::other("that has another port"));
    }

    // The wildcard of IPv6 also accepts IPv4, which rpcbind lists separately.
    let mut addresses = vec![nfs];
    if nfs.is_ipv6() && nfs.ip().is_unspecified() {
        addresses.push(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), nfs.port()));
    }

    let mut registration = Registration { mappings: Vec::new() };
    for address in addresses {
        for program in SERVED {
            let mapping = write_mapping(&mut Writer::new(), program, address).to_vec();
            set_mapping(&mapping)?;
            registration.mappings.push(mapping);
        }
    }
    Ok(registration)
}

fn set_mapping(mapping: &[u8]) -> io::Result<()> {
    if call(RPCBPROC_SET, mapping)? == XDR_TRUE {
        return Ok(());
    }

    // An earlier run that was killed may have left the same mapping.
    let listing = call(RPCBPROC_DUMP, &[])?;
    if listing.windows(mapping.len()).any(|listed| listed == mapping) {
        return Ok(());
    }
    Err(io::Error::other("it refuses, or lists another NFS server"))
}

impl Drop for Registration {
    fn drop(&mut self) {
        for mapping in &self.mappings {
            if let Err(error) = call(RPCBPROC_UNSET, mapping) {
                tracing::debug!("the host's rpcbind may still list this service: {error}");
                return;
            }
        }
    }
}

/// Calls a procedure of rpcbind, and returns its results in XDR.
fn call(procedure: u32, mapping: &[u8]) -> io::Result<Vec<u8>> {
    let request = rpc::call(XID, [rpc::PORTMAP, RPCBVERS, procedure], None, |out| {
        // The last field of a `struct rpcb` is its owner, which rpcbind fills in itself.
        out.raw(mapping).bytes(b"");
    });

    let mut socket = UnixStream::connect(SOCKET_PATH)?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    socket.write_all(&request)?;

    let mut records = RecordDecoder::default();
    let mut buffer = [0; READ_BUFFER_BYTES];
    loop {
        let len = socket.read(&mut buffer)?;
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        if let Some(reply) = records.take(&mut &buffer[..len], RECORD_BYTES_MAX).map_err(io::Error::other)? {
            let results = rpc::results(XID, &reply).ok_or(io::ErrorKind::InvalidData)?;
            return Ok(results.0.to_vec());
        }
    }
}
