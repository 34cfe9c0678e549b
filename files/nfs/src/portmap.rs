//! Portmap version 2 and rpcbind versions 3 and 4 (RFC 1833): where clients ask for the port. They know only our own programs.

use crate::Peer;
use crate::rpc::{Head, MOUNT, NFS, PORTMAP, Refusal};
use crate::xdr::{Reader, Writer};
use std::net::SocketAddr;

/// Program and version of what is served at the port of NFS.
pub const SERVED: [[u32; 2]; 3] = [[NFS, 3], [NFS, 4], [MOUNT, 3]];

const TCP: u32 = 6;

/// The name of TCP in the family of an address.
fn network_of(address: SocketAddr) -> &'static [u8] {
    if address.is_ipv4() { b"tcp" } else { b"tcp6" }
}

fn universal(address: SocketAddr) -> String {
    format!("{}.{}.{}", address.ip(), address.port() >> 8, address.port() & 0xff)
}

/// Where a program is, as rpcbind lists it and as it is told; the name of its owner has to follow.
pub fn write_mapping(out: &mut Writer, program: [u32; 2], at: SocketAddr) -> &mut Writer {
    out.words(&program).bytes(network_of(at)).bytes(universal(at).as_bytes())
}

pub(crate) fn answer(
    head: &Head,
    peer: &Peer,
    nfs_port: u16,
    args: &mut Reader,
    out: &mut Writer,
) -> Result<(), Refusal> {
    let nfs = SocketAddr::new(peer.own.ip(), nfs_port);
    let own = [2, 3, 4].map(|version| ([PORTMAP, version], peer.own));
    let all = own.into_iter().chain(SERVED.map(|program| (program, nfs)));
    // For another version the program itself says which ones it has.
    let find = |program: u32| all.clone().find(|([it, _], _)| *it == program).map(|(_, at)| at);
    match (head.version, head.procedure) {
        (..2 | 5.., _) => return Err(Refusal::Version(2, 4)),
        (_, 0) => out,
        // SET and UNSET.
        (_, 1 | 2) => out.bool(false),
        // GETPORT.
        (2, 3) => {
            let (program, _version, protocol) = (args.u32()?, args.u32()?, args.u32()?);
            out.u32(find(program).filter(|_| protocol == TCP).map_or(0, |at| at.port().into()))
        }
        // GETADDR, and GETVERSADDR, which wants that very version.
        (_, 3) | (4, 9) => {
            let (program, network) = ([args.u32()?, args.u32()?], args.bytes()?);
            let is_served = head.procedure == 3 || all.clone().any(|(it, _)| it == program);
            let at = find(program[0]).filter(|_| is_served && !network.starts_with(b"udp"));
            out.bytes(at.map(universal).unwrap_or_default().as_bytes())
        }
        // DUMP.
        (version, 4) => {
            for (program, at) in all {
                match version {
                    2 => out.bool(true).words(&program).words(&[TCP, at.port().into()]),
                    _ => write_mapping(out.bool(true), program, at).bytes(b"superuser"),
                };
            }
            out.bool(false)
        }
        _ => return Err(Refusal::Procedure),
    };
    Ok(())
}
