//! The IP addresses of this host. Constants are named as in `linux/rtnetlink.h` and `linux/if_addr.h`.

use crate::netlink::{AttributeReader, Socket};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const RTM_GETLINK: u16 = 18;
const RTM_GETADDR: u16 = 22;
const NLM_F_DUMP: u16 = 0x300;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_F_SECONDARY: u8 = 0x01;
const IFA_F_NODAD: u8 = 0x02;
const IFA_F_PERMANENT: u8 = 0x80;
/// The size of `struct ifaddrmsg`. Filled with zeroes, it asks for the addresses of all families.
const IFADDRMSG_BYTES: usize = 8;
/// The size of `struct ifinfomsg`, and where it has the interface's index.
const IFINFOMSG_BYTES: usize = 16;
const IFI_INDEX_OFFSET: usize = 4;
const IFLA_STATS64: u16 = 23;
/// Where `struct rtnl_link_stats64` has the bytes that were received and sent.
const BYTE_COUNTER_OFFSETS: [usize; 2] = [16, 24];

/// An address that the kernel lists.
#[derive(Clone, Copy, Debug)]
pub struct HostAddress {
    pub ip: IpAddr,
    /// The length of its prefix.
    pub bits: u8,
    /// The index of its interface.
    pub interface: u32,
    flags: u8,
}

impl HostAddress {
    fn parse(body: &[u8]) -> Option<Self> {
        let (&[_, bits, flags, _, interface @ ..], attributes) =
            body.split_first_chunk::<IFADDRMSG_BYTES>()?;

        let bytes =
            AttributeReader(attributes).get(IFA_LOCAL).or(AttributeReader(attributes).get(IFA_ADDRESS))?;
        let ip = match <[u8; 4]>::try_from(bytes) {
            Ok(v4) => v4.into(),
            Err(_) => <[u8; 16]>::try_from(bytes).ok()?.into(),
        };
        Some(Self { ip, bits, flags, interface: u32::from_ne_bytes(interface) })
    }

    /// Whether it is a secondary address, or a temporary one of IPv6, which has the same flag.
    pub fn is_secondary(&self) -> bool {
        self.flags & IFA_F_SECONDARY != 0
    }

    /// Whether it has the form in which services add the address that moves between them. DHCPv6 also leases single addresses, but
    /// with duplicate detection.
    pub fn is_from_a_service(&self) -> bool {
        self.bits == host_bits(self.ip)
            && self.flags & IFA_F_PERMANENT == 0
            && (self.ip.is_ipv4() || self.flags & IFA_F_NODAD != 0)
    }
}

/// The length of the prefix that has only this address.
pub fn host_bits(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { Ipv4Addr::BITS as u8 } else { Ipv6Addr::BITS as u8 }
}

/// Lists the host's addresses, in the kernel's order.
pub fn list() -> io::Result<Vec<HostAddress>> {
    let messages = Socket::routing()?.exchange(RTM_GETADDR, NLM_F_DUMP, &[0; IFADDRMSG_BYTES])?;
    Ok(messages.iter().filter_map(|message| HostAddress::parse(message)).collect())
}

/// The bytes that an interface has received, and those that it has sent.
pub fn interface_bytes(interface: u32) -> io::Result<[u64; 2]> {
    let mut request = [0; IFINFOMSG_BYTES];
    request[IFI_INDEX_OFFSET..][..size_of::<u32>()].copy_from_slice(&interface.to_ne_bytes());
    let answers = Socket::routing()?.exchange(RTM_GETLINK, 0, &request)?;

    let attributes = answers.first().and_then(|answer| answer.get(IFINFOMSG_BYTES..));
    let stats = attributes.and_then(|attributes| AttributeReader(attributes).get(IFLA_STATS64));
    let counter = |offset: usize| Some(u64::from_ne_bytes(*stats?.get(offset..)?.first_chunk()?));
    let [received, sent] = BYTE_COUNTER_OFFSETS.map(counter);
    Ok(received.zip(sent).ok_or(io::ErrorKind::InvalidData)?.into())
}
