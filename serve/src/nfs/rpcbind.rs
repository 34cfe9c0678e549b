//! Telling the host's own rpcbind where our programs are, when it has the portmapper's port.

use files_nfs::portmap::{SERVED, write_mapping};
use files_nfs::xdr::Writer;
use files_nfs::{RECORD_BYTES_MAX, Records, rpc};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

const PORT: u16 = 111;
/// It takes registrations only here, not by TCP.
const SOCKET: &str = "/run/rpcbind.sock";
const PATIENCE: Duration = Duration::from_secs(1);
const SET: u32 = 1;
const UNSET: u32 = 2;
const DUMP: u32 = 4;

/// What rpcbind lists for us, until this is dropped.
pub(super) struct Registration(Vec<Vec<u8>>);

/// Leaves alone what another NFS server has registered.
pub(super) fn register(portmap: SocketAddr, nfs: SocketAddr) -> io::Result<Registration> {
    if portmap.port() != PORT {
        return Err(io::Error::other("that has another port"));
    }
    let also_v4 = nfs.is_ipv6() && nfs.ip().is_unspecified();
    let addresses = [Some(nfs), also_v4.then(|| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), nfs.port()))];
    let mut made = Registration(Vec::new());
    for (at, program) in addresses.into_iter().flatten().flat_map(|at| SERVED.map(|program| (at, program))) {
        let mapping = write_mapping(&mut Writer::new(), program, at).to_vec();
        // An earlier run that was killed has left the same.
        let is_listed = ask(SET, &mapping)? == 1u32.to_be_bytes()
            || ask(DUMP, &[])?.windows(mapping.len()).any(|listed| listed == mapping);
        if !is_listed {
            return Err(io::Error::other("it refuses, or lists another NFS server"));
        }
        made.0.push(mapping);
    }
    Ok(made)
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Err(error) = self.0.iter().try_for_each(|mapping| ask(UNSET, mapping).map(drop)) {
            tracing::debug!("the host's rpcbind may still list this service: {error}");
        }
    }
}

fn ask(procedure: u32, mapping: &[u8]) -> io::Result<Vec<u8>> {
    let mut socket = UnixStream::connect(SOCKET)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.write_all(&rpc::call(1, [rpc::PORTMAP, 3, procedure], None, |out| {
        _ = out.raw(mapping).bytes(b"")
    }))?;
    let (mut records, mut buffer) = (Records::default(), [0; 4096]);
    loop {
        let len = socket.read(&mut buffer)?;
        let mut came = buffer.get(..len).filter(|_| len > 0).ok_or(io::ErrorKind::UnexpectedEof)?;
        if let Some(reply) = records.take(&mut came, RECORD_BYTES_MAX).map_err(io::Error::other)? {
            return Ok(rpc::results(1, &reply).ok_or(io::ErrorKind::InvalidData)?.0.to_vec());
        }
    }
}
