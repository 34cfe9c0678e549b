//! Keeps the other users of this host out. NFS believes the user that a client names, and on the server's own host any user can be
//! that client. The kernel's table of sockets says who really is.

use crate::address::octets;
use std::io;
use std::net::SocketAddr;
use support_os::netlink::Socket;

// These are named as in `linux/sock_diag.h` and `linux/inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_NOCOOKIE: [u8; 8] = [0xff; 8];
const TCP_ESTABLISHED: u8 = 1;
const ALL_STATES: u32 = u32::MAX;
const ANY_INTERFACE: u32 = 0;
const ADDRESS_BYTES: usize = 16;

// The offsets of fields in `struct inet_diag_msg`.
const IDIAG_STATE_AT: usize = 1;
const IDIAG_UID_AT: usize = 64;

const ROOT: u32 = 0;

/// Who on this host may connect to NFS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LocalUsers {
    /// The exports alone decide.
    #[default]
    All,
    /// Only the user who runs the service, and root.
    Owner,
}

impl LocalUsers {
    /// Whether the exports may be asked about a connection from `client` to `server`.
    pub(super) fn admits(self, client: SocketAddr, server: SocketAddr) -> bool {
        if self == Self::All {
            return true;
        }

        let [client, server] = [client, server].map(|at| SocketAddr::new(at.ip().to_canonical(), at.port()));
        match owner_of(client, server) {
            Ok(Some(user)) => user == ROOT || user == rustix::process::geteuid().as_raw(),
            // A local client that has closed its socket already has no owner any more.
            Ok(None) | Err(_) => !client.ip().is_loopback() && client.ip() != server.ip(),
        }
    }
}

/// The user who has the client's end of a connection, if that is open on this host.
fn owner_of(client: SocketAddr, server: SocketAddr) -> io::Result<Option<u32>> {
    let family = if client.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };

    // This is a `struct inet_diag_req_v2`.
    let mut request = vec![family as u8, libc::IPPROTO_TCP as u8, 0, 0];
    request.extend(ALL_STATES.to_ne_bytes());
    request.extend([client.port(), server.port()].into_iter().flat_map(u16::to_be_bytes));
    for ip in [client.ip(), server.ip()] {
        request.extend(octets(ip).into_iter().chain(std::iter::repeat(0)).take(ADDRESS_BYTES));
    }
    request.extend(ANY_INTERFACE.to_ne_bytes());
    request.extend(INET_DIAG_NOCOOKIE);

    let messages = Socket::diagnostics()?.exchange(SOCK_DIAG_BY_FAMILY, 0, &request)?;
    let open = messages.iter().find(|message| message.get(IDIAG_STATE_AT) == Some(&TCP_ESTABLISHED));
    Ok(open.and_then(|message| message.get(IDIAG_UID_AT..)?.first_chunk().copied().map(u32::from_ne_bytes)))
}
