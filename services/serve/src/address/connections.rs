//! The TCP connections at an address: listing this host's by `sock_diag(7)`, and tickling those of another.

use super::octets;
use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};
use serve_election::Connection;
use std::io;
use std::net::{IpAddr, SocketAddr};
use support_os::addresses::host_bits;
use support_os::netlink::{Attributes, Socket};

// These are named as in `linux/sock_diag.h` and `linux/inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_REQ_BYTECODE: u16 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;
const INET_DIAG_BC_OP_BYTES: u8 = 4;
const INET_DIAG_SOCKID_BYTES: usize = 48;
const ANY_PORT: i32 = -1;

// The offsets of fields in `struct inet_diag_msg`.
const IDIAG_SPORT_AT: usize = 4;
const IDIAG_DPORT_AT: usize = 6;
const IDIAG_DST_AT: usize = 24;

// The states in which a client may still wait for data.
const TCPF_ESTABLISHED: u32 = 1 << 1;
const TCPF_FIN_WAIT1: u32 = 1 << 4;
const TCPF_CLOSE_WAIT: u32 = 1 << 8;

const TCP_HEADER_BYTES: u8 = 20;
/// The header's length in words, in the upper half of its byte.
const TCP_DATA_OFFSET: u8 = (TCP_HEADER_BYTES / 4) << 4;
const TCP_FLAG_ACK: u8 = 0x10;

fn family_of(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 }
}

/// A filter that leaves out all other addresses in the kernel. A node on this host may have very many connections.
fn source_filter(ip: IpAddr) -> Vec<u8> {
    let family_and_prefix = [family_of(ip).as_raw() as u8, host_bits(ip), 0, 0];
    let condition = [&family_and_prefix[..], &ANY_PORT.to_ne_bytes(), &octets(ip)].concat();

    // A jump to the program's end accepts a socket, and one beyond it rejects.
    let accept = INET_DIAG_BC_OP_BYTES + condition.len() as u8;
    let reject = u16::from(accept + INET_DIAG_BC_OP_BYTES);
    [&[INET_DIAG_BC_S_COND, accept][..], &reject.to_ne_bytes(), &condition].concat()
}

fn parse_connection(family: AddressFamily, message: &[u8]) -> Option<Connection> {
    let port_at = |offset: usize| Some(u16::from_be_bytes(*message.get(offset..)?.first_chunk()?));
    let destination = message.get(IDIAG_DST_AT..)?;
    let ip = if family == AddressFamily::INET {
        IpAddr::from(*destination.first_chunk::<4>()?)
    } else {
        IpAddr::from(*destination.first_chunk::<16>()?).to_canonical()
    };
    Some(Connection { server_port: port_at(IDIAG_SPORT_AT)?, client: (ip, port_at(IDIAG_DPORT_AT)?).into() })
}

/// The connections of other hosts to an address, including those that are not accepted yet.
pub(super) fn list(ip: IpAddr) -> io::Result<Vec<Connection>> {
    let mut socket = Socket::diagnostics()?;
    let filter = Attributes::default().bytes(INET_DIAG_REQ_BYTECODE, &source_filter(ip));
    let states = TCPF_ESTABLISHED | TCPF_FIN_WAIT1 | TCPF_CLOSE_WAIT;

    // A listener of IPv6 also takes connections of IPv4.
    let mut connections = Vec::new();
    for family in [AddressFamily::INET, AddressFamily::INET6] {
        // This is a `struct inet_diag_req_v2`.
        let protocol = [family.as_raw() as u8, libc::IPPROTO_TCP as u8, 0, 0];
        let request = [&protocol[..], &states.to_ne_bytes(), &[0; INET_DIAG_SOCKID_BYTES]].concat();

        let messages =
            socket.exchange(SOCK_DIAG_BY_FAMILY, libc::NLM_F_DUMP as u16, &filter.after(&request))?;
        connections.extend(messages.iter().filter_map(|message| parse_connection(family, message)));
    }

    connections.retain(|connection| connection.client.ip() != ip);
    Ok(connections)
}

/// The checksum of RFC 1071, of an even number of bytes.
fn internet_checksum(bytes: &[u8]) -> u16 {
    let mut sum = 0u16;
    for word in bytes.as_chunks().0 {
        let (low, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = low + u16::from(carry);
    }
    !sum
}

/// Sends an ACK whose sequence numbers are 0. This needs CAP_NET_RAW, like the announcement of the address.
pub(super) fn tickle(ip: IpAddr, Connection { server_port, client }: Connection) -> io::Result<()> {
    let segment = |checksum: u16| {
        let ports = [server_port, client.port()].map(u16::to_be_bytes);
        let sequence_numbers = [0; 8];
        let window = u16::MAX;
        let urgent_pointer = 0;
        let rest = [window, checksum, urgent_pointer].map(u16::to_be_bytes);
        [ports.as_flattened(), &sequence_numbers, &[TCP_DATA_OFFSET, TCP_FLAG_ACK], rest.as_flattened()]
            .concat()
    };

    // The pseudo headers of both families add up in the same way.
    let protocol_and_length = vec![0, libc::IPPROTO_TCP as u8, 0, TCP_HEADER_BYTES];
    let checksum =
        internet_checksum(&[octets(ip), octets(client.ip()), protocol_and_length, segment(0)].concat());

    // Packets for dead hosts would fill the buffer of a shared socket while they wait for ARP.
    let socket = net::socket_with(family_of(ip), SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::TCP))?;
    net::bind(&socket, &SocketAddr::new(ip, 0))?;
    net::sendto(&socket, &segment(checksum), SendFlags::DONTWAIT, &SocketAddr::new(client.ip(), 0))?;
    Ok(())
}
