//! Portmap version 2 and rpcbind versions 3 and 4 (RFC 1833): where clients ask for the port. They know only our own programs.

use crate::Peer;
use crate::rpc::{CallHeader, MOUNT, MOUNT_V3, NFS, NFS_V3, NFS_V4, NULLPROC, PORTMAP, RpcError};
use crate::xdr::{Reader, Writer};
use std::net::SocketAddr;

const PMAP_VERS: u32 = 2;
const RPCBVERS: u32 = 3;
const RPCBVERS4: u32 = 4;

// SET, UNSET and DUMP have the same numbers in portmap.
const RPCBPROC_SET: u32 = 1;
const RPCBPROC_UNSET: u32 = 2;
const RPCBPROC_GETADDR: u32 = 3;
const RPCBPROC_DUMP: u32 = 4;
const RPCBPROC_GETVERSADDR: u32 = 9;
const PMAPPROC_GETPORT: u32 = 3;

const IPPROTO_TCP: u32 = 6;

/// The program and version of each service at the port of NFS.
pub const SERVED: [[u32; 2]; 3] = [[NFS, NFS_V3], [NFS, NFS_V4], [MOUNT, MOUNT_V3]];

struct Mapping {
    program: u32,
    version: u32,
    address: SocketAddr,
}

/// The portmapper's own versions, followed by `SERVED`.
fn mappings(peer: &Peer, nfs_port: u16) -> impl Iterator<Item = Mapping> {
    let nfs_address = SocketAddr::new(peer.local.ip(), nfs_port);
    let own = [PMAP_VERS, RPCBVERS, RPCBVERS4].map(|version| Mapping {
        program: PORTMAP,
        version,
        address: peer.local,
    });
    let served = SERVED.map(|[program, version]| Mapping { program, version, address: nfs_address });
    own.into_iter().chain(served)
}

fn tcp_netid(address: SocketAddr) -> &'static [u8] {
    if address.is_ipv4() { b"tcp" } else { b"tcp6" }
}

fn universal_address(address: SocketAddr) -> String {
    let [port_high, port_low] = address.port().to_be_bytes();
    format!("{}.{port_high}.{port_low}", address.ip())
}

/// Writes an `rpcb` up to its last field, the owner's name, which the caller has to add.
pub fn write_mapping(out: &mut Writer, program_and_version: [u32; 2], address: SocketAddr) -> &mut Writer {
    out.words(&program_and_version).bytes(tcp_netid(address)).bytes(universal_address(address).as_bytes())
}

pub(crate) fn answer(
    header: &CallHeader,
    peer: &Peer,
    nfs_port: u16,
    args: &mut Reader<'_>,
    out: &mut Writer,
) -> Result<(), RpcError> {
    if !(PMAP_VERS..=RPCBVERS4).contains(&header.version) {
        return Err(RpcError::ProgMismatch { low: PMAP_VERS, high: RPCBVERS4 });
    }

    // GETPORT and GETADDR ignore the version, since the program itself tells a client which versions it has.
    let mut mappings = mappings(peer, nfs_port);
    match (header.version, header.procedure) {
        (_, NULLPROC) => {}
        (_, RPCBPROC_SET | RPCBPROC_UNSET) => {
            // No other program can register here.
            out.bool(false);
        }
        (PMAP_VERS, PMAPPROC_GETPORT) => {
            let program = args.u32()?;
            let _version = args.u32()?;
            let protocol = args.u32()?;

            let port = match mappings.find(|mapping| mapping.program == program) {
                Some(mapping) if protocol == IPPROTO_TCP => mapping.address.port(),
                _ => 0,
            };
            out.u32(port.into());
        }
        (_, RPCBPROC_GETADDR) | (RPCBVERS4, RPCBPROC_GETVERSADDR) => {
            let program = args.u32()?;
            let version = args.u32()?;
            let netid = args.bytes()?;

            let any_version = header.procedure == RPCBPROC_GETADDR;
            let found = mappings
                .find(|mapping| mapping.program == program && (any_version || mapping.version == version));
            let address = match found {
                Some(mapping) if !netid.starts_with(b"udp") => universal_address(mapping.address),
                _ => String::new(),
            };
            out.bytes(address.as_bytes());
        }
        (_, RPCBPROC_DUMP) => {
            for Mapping { program, version, address } in mappings {
                out.present();
                if header.version == PMAP_VERS {
                    out.words(&[program, version, IPPROTO_TCP, address.port().into()]);
                } else {
                    write_mapping(out, [program, version], address).bytes(b"superuser");
                }
            }
            out.end_list();
        }
        _ => return Err(RpcError::ProcUnavail),
    }
    Ok(())
}
