//! The service address on this host. It is added with a short lifetime, so the kernel removes it when its service dies or hangs.

use admin::system::netlink::{Attributes, Reader, Socket};
use placement::files::Network;
use rustix::net::{self, AddressFamily, SocketType};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

/// How long the kernel keeps it after the last renewal, in seconds.
const LIFETIME_S: u32 = 2;

/// Sends one request to the kernel's routing, and returns the bodies of its answers.
fn ask(kind: u16, flags: libc::c_int, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    Socket::routing()?.exchange(kind, flags as u16, body)
}

/// An address, and the interface that it belongs on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    pub ip: Ipv4Addr,
    interface: u32,
}

impl Address {
    /// Finds the interface that has an address of its own in the same network.
    pub(crate) fn place(wanted: Network) -> io::Result<Self> {
        let IpAddr::V4(ip) = wanted.address else { return Err(io::Error::other("it is no IPv4 address")) };
        let mut found = None;
        for own in ask(libc::RTM_GETADDR, libc::NLM_F_DUMP, &[libc::AF_INET as u8, 0, 0, 0, 0, 0, 0, 0])? {
            let Some((&[_, bits, flags, _, a, b, c, d], attributes)) = own.split_first_chunk() else {
                continue;
            };
            let Some(own) = Reader(attributes).get(libc::IFA_LOCAL).and_then(<[u8]>::first_chunk::<4>) else {
                continue;
            };
            let same_bits = (u32::from_be_bytes(*own) ^ ip.to_bits()).leading_zeros();
            if same_bits == 32 && (bits < 32 || u32::from(flags) & libc::IFA_F_PERMANENT != 0) {
                return Err(io::Error::other("this host has it as an address of its own"));
            }
            if same_bits < 32 && same_bits >= bits.min(wanted.bits).into() {
                found = found.or(Some(Self { ip, interface: u32::from_ne_bytes([a, b, c, d]) }));
            }
        }
        found.ok_or_else(|| io::Error::other("this host has no address in its network"))
    }

    fn message(&self, more: Attributes) -> Vec<u8> {
        let (head, ip) = ([[libc::AF_INET as u8, 32, 0, 0], self.interface.to_ne_bytes()], self.ip.octets());
        more.bytes(libc::IFA_LOCAL, &ip).bytes(libc::IFA_ADDRESS, &ip).after(head.as_flattened())
    }

    /// Adds it, or renews its lifetime.
    pub(crate) fn keep(&self) -> io::Result<()> {
        let lifetimes = [LIFETIME_S, LIFETIME_S, 0, 0].map(u32::to_ne_bytes).concat();
        let body = self.message(Attributes::default().bytes(libc::IFA_CACHEINFO, &lifetimes));
        ask(libc::RTM_NEWADDR, libc::NLM_F_CREATE | libc::NLM_F_REPLACE, &body).map(drop)
    }

    pub(crate) fn remove(&self) {
        // Else its lifetime ends.
        let _ = ask(libc::RTM_DELADDR, 0, &self.message(Attributes::default()));
    }

    /// Tells the neighbours by ARP that it is here.
    pub(crate) fn announce(&self) -> io::Result<()> {
        let link =
            ask(libc::RTM_GETLINK, 0, &[[0; 4], self.interface.to_ne_bytes(), [0; 4], [0; 4]].concat())?;
        let own = link.first().and_then(|link| Reader(link.get(16..)?).get(libc::IFLA_ADDRESS));
        let Some(own) = own.filter(|own| own.len() == 6) else { return Ok(()) };
        let ip = self.ip.octets();
        let request = [&[0, 1, 8, 0, 6, 4, 0, 1], own, &ip, &[0; 6], &ip].concat();
        let to = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
            sll_ifindex: self.interface as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [0xff; 8],
        };
        let socket =
            net::socket_with(AddressFamily::PACKET, SocketType::DGRAM, net::SocketFlags::CLOEXEC, None)?;
        let (bytes, to_len) = (request.as_ptr().cast(), size_of_val(&to) as u32);
        // SAFETY: both pointers are valid for the lengths that go with them.
        let sent = unsafe {
            libc::sendto(socket.as_raw_fd(), bytes, request.len(), 0, (&raw const to).cast(), to_len)
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}
