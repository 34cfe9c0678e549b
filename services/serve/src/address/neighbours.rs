//! Probes for an address and announces it: by ARP for IPv4 (RFC 5227), and by neighbour discovery for IPv6 (RFC 4861).

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::{fmt, io};

const MAC_BYTES: usize = 6;
/// How ARP packets for IPv4 over Ethernet begin: the two types, and the lengths of their addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = libc::ARPOP_REQUEST.to_be_bytes();

const ND_NEIGHBOR_SOLICIT: u8 = 135;
const ND_NEIGHBOR_ADVERT: u8 = 136;
const ND_NA_FLAG_OVERRIDE: u8 = 0x20;
const ND_OPT_SOURCE_LINKADDR: u8 = 1;
const ND_OPT_TARGET_LINKADDR: u8 = 2;
/// The bytes before a message's target: type, code, checksum and flags.
const ND_HEADER_BYTES: usize = 8;
/// The length of an option with an Ethernet address, in units.
const ND_OPT_LINKADDR_UNITS: u8 = 1;
/// The unit of an option's length.
const ND_OPT_UNIT_BYTES: usize = 8;
/// Neighbours drop messages with any other hop limit.
const ND_HOP_LIMIT: libc::c_int = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// An address's solicited-node group is this prefix with its own last 24 bits.
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
const SOLICITED_MASK: u128 = 0xff_ffff;

/// The most packets that are read at once, which is more than a socket's buffer holds.
const PACKETS_MAX: usize = 4096;
const PACKET_BYTES_MAX: usize = 1500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct MacAddress([u8; MAC_BYTES]);

impl MacAddress {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }
}

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// The sender of an ARP packet, if it uses this address.
fn arp_owner(packet: &[u8], ip: Ipv4Addr) -> Option<MacAddress> {
    let sender = packet.strip_prefix(&ARP_HEADER)?.get(ARP_REQUEST.len()..)?;
    let (mac, rest) = sender.split_first_chunk()?;
    rest.starts_with(&ip.octets()).then_some(MacAddress(*mac))
}

/// The machine that a neighbour advertisement names for this address. The answer to a multicast always names one.
fn advertised_owner(packet: &[u8], ip: Ipv6Addr) -> Option<MacAddress> {
    let ([ND_NEIGHBOR_ADVERT, ..], rest) = packet.split_first_chunk::<ND_HEADER_BYTES>()? else {
        return None;
    };
    let mut options = rest.strip_prefix(&ip.octets())?;

    loop {
        match options {
            [ND_OPT_TARGET_LINKADDR, ND_OPT_LINKADDR_UNITS, mac @ ..] => {
                return mac.first_chunk().copied().map(MacAddress);
            }
            [_, units @ 1..=u8::MAX, ..] => {
                options = options.get(usize::from(*units) * ND_OPT_UNIT_BYTES..)?
            }
            _ => return None,
        }
    }
}

fn os_result(returned: isize) -> io::Result<()> {
    if returned < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn arp_broadcast(interface: u32) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: interface as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: MAC_BYTES as u8,
        sll_addr: [0xff; 8],
    }
}

fn open_arp(interface: u32) -> io::Result<OwnedFd> {
    let socket = net::socket_with(AddressFamily::PACKET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;

    let address = arp_broadcast(interface);
    // SAFETY: the pointer is valid for the length that goes with it.
    let returned =
        unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32) };
    os_result(returned as isize)?;
    Ok(socket)
}

fn open_icmpv6() -> io::Result<OwnedFd> {
    let socket =
        net::socket_with(AddressFamily::INET6, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::ICMPV6))?;
    set_ipv6_option(&socket, libc::IPV6_MULTICAST_HOPS, ND_HOP_LIMIT)?;
    set_ipv6_option(&socket, libc::IPV6_MULTICAST_LOOP, 0)?;
    Ok(socket)
}

fn set_ipv6_option(socket: &OwnedFd, option: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let len = size_of_val(&value) as u32;
    // SAFETY: the pointer is valid for the length that goes with it.
    let returned = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IPV6, option, (&raw const value).cast(), len)
    };
    os_result(returned as isize)
}

/// Talks about one address to the neighbours of one interface.
pub(super) struct NeighbourSocket {
    socket: OwnedFd,
    ip: IpAddr,
    interface: u32,
    mac: MacAddress,
    owner: Option<MacAddress>,
}

impl NeighbourSocket {
    pub(super) fn open(ip: IpAddr, interface: u32, mac: MacAddress) -> io::Result<Self> {
        let socket = if ip.is_ipv4() { open_arp(interface)? } else { open_icmpv6()? };
        Ok(Self { socket, ip, interface, mac, owner: None })
    }

    /// Asks who has the address, without changing what any neighbour has cached for it.
    pub(super) fn probe(&mut self) -> io::Result<()> {
        // On a busy segment, this makes room for the answer.
        self.receive()?;

        match self.ip {
            IpAddr::V4(ip) => self.send_arp(Ipv4Addr::UNSPECIFIED, ip),
            IpAddr::V6(ip) => {
                let group = Ipv6Addr::from_bits(SOLICITED_NODES.to_bits() | (ip.to_bits() & SOLICITED_MASK));
                self.send_discovery(group, ND_NEIGHBOR_SOLICIT, 0, ip, ND_OPT_SOURCE_LINKADDR)
            }
        }
    }

    pub(super) fn announce(&self) -> io::Result<()> {
        match self.ip {
            IpAddr::V4(ip) => self.send_arp(ip, ip),
            IpAddr::V6(ip) => self.send_discovery(
                ALL_NODES,
                ND_NEIGHBOR_ADVERT,
                ND_NA_FLAG_OVERRIDE,
                ip,
                ND_OPT_TARGET_LINKADDR,
            ),
        }
    }

    /// The other machine that has used the address since the socket was opened.
    pub(super) fn into_owner(mut self) -> io::Result<Option<MacAddress>> {
        self.receive()?;
        Ok(self.owner)
    }

    fn receive(&mut self) -> io::Result<()> {
        let mut buffer = [0; PACKET_BYTES_MAX];
        for _ in 0..PACKETS_MAX {
            let (len, _) = match net::recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => break,
                received => received?,
            };

            let owner = match self.ip {
                IpAddr::V4(ip) => arp_owner(&buffer[..len], ip),
                IpAddr::V6(ip) => advertised_owner(&buffer[..len], ip),
            };
            if self.owner.is_none() && owner != Some(self.mac) {
                self.owner = owner;
            }
        }
        Ok(())
    }

    fn send_arp(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let packet =
            [&ARP_HEADER[..], &ARP_REQUEST, &self.mac.0, &sender.octets(), &[0; MAC_BYTES], &target.octets()]
                .concat();

        let to = arp_broadcast(self.interface);
        let to_len = size_of_val(&to) as u32;
        let fd = self.socket.as_raw_fd();
        // SAFETY: both pointers are valid for the lengths that go with them.
        os_result(unsafe {
            libc::sendto(fd, packet.as_ptr().cast(), packet.len(), 0, (&raw const to).cast(), to_len)
        })
    }

    /// The kernel fills in the checksum.
    fn send_discovery(
        &self,
        group: Ipv6Addr,
        kind: u8,
        flags: u8,
        target: Ipv6Addr,
        option: u8,
    ) -> io::Result<()> {
        let header = [kind, 0, 0, 0, flags, 0, 0, 0];
        let packet = [&header[..], &target.octets(), &[option, ND_OPT_LINKADDR_UNITS], &self.mac.0].concat();

        let destination = SocketAddrV6::new(group, 0, 0, self.interface);
        net::sendto(&self.socket, &packet, SendFlags::empty(), &destination)?;
        Ok(())
    }
}
