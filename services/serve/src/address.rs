//! The service address on this host. It is added with a short lifetime, so the kernel removes it when its service dies or hangs.

mod connections;
mod neighbours;

use neighbours::{MacAddress, NeighbourSocket};
use placement::files::Network;
use reactor::Mono;
use serve_election::{ADDRESS_LIFETIME_S, Connection, Ticket, TickleHost, Tickles};
use std::io;
use std::net::IpAddr;
use support_os::addresses::{self, host_bits};
use support_os::netlink::{AttributeReader, Attributes, Socket, u32_at};
use volume_client::EventLoop;
use wire::control::{MetaReply, MetaRequest};

/// The size of `struct ifinfomsg`, and the offset of its flags.
const IFINFOMSG_BYTES: usize = 16;
const IFI_FLAGS_AT: usize = 8;

/// Sends one request to the kernel's routing, and returns the bodies of its answers.
fn rtnetlink_request(kind: u16, flags: libc::c_int, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    Socket::routing()?.exchange(kind, flags as u16, body)
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Encodes a `struct ifinfomsg` that has only `ifi_index`.
fn ifinfomsg(interface: u32) -> Vec<u8> {
    [[0; 4], interface.to_ne_bytes(), [0; 4], [0; 4]].concat()
}

/// Encodes a `struct ifa_cacheinfo`, without the two timestamps that the kernel sets.
fn ifa_cacheinfo(preferred_s: u32, valid_s: u32) -> Vec<u8> {
    [preferred_s, valid_s, 0, 0].map(u32::to_ne_bytes).concat()
}

/// Encodes a `struct ifaddrmsg`.
fn ifaddrmsg(ip: IpAddr, bits: u8, flags: u32, interface: u32) -> Vec<u8> {
    let family = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    [[family as u8, bits, flags as u8, libc::RT_SCOPE_UNIVERSE], interface.to_ne_bytes()].concat()
}

/// The interfaces that have an address of their own in the same network.
fn interfaces_for(wanted: Network) -> io::Result<Vec<u32>> {
    let mut interfaces = Vec::new();
    for own in addresses::list()? {
        let mut network = wanted;
        network.bits = wanted.bits.min(own.bits);
        if own.ip == wanted.address && !own.is_from_a_service() {
            return Err(io::Error::other("this host has it as an address of its own"));
        }
        if own.ip != wanted.address && network.contains(own.ip) {
            interfaces.push(own.interface);
        }
    }
    Ok(interfaces)
}

/// An address, and the interface that it belongs on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Assignment {
    ip: IpAddr,
    interface: u32,
    /// `None` where neighbours are not resolved by Ethernet addresses.
    mac: Option<MacAddress>,
}

impl Assignment {
    /// Fails unless the interface has a carrier: the kernel itself keeps addresses on a dead link.
    fn new(ip: IpAddr, interface: u32) -> io::Result<Self> {
        let link = rtnetlink_request(libc::RTM_GETLINK, 0, &ifinfomsg(interface))?.concat();
        let flags = u32_at(&link, IFI_FLAGS_AT).ok_or(io::ErrorKind::InvalidData)? as libc::c_int;
        let attributes = AttributeReader(link.get(IFINFOMSG_BYTES..).ok_or(io::ErrorKind::InvalidData)?);

        if flags & libc::IFF_LOWER_UP == 0 {
            let name = String::from_utf8_lossy(attributes.get(libc::IFLA_IFNAME).unwrap_or_default());
            return Err(io::Error::other(format!(
                "interface {} has no carrier",
                name.trim_end_matches('\0')
            )));
        }

        let has_neighbours = flags & (libc::IFF_LOOPBACK | libc::IFF_NOARP) == 0;
        let mac = if has_neighbours {
            attributes.get(libc::IFLA_ADDRESS).and_then(MacAddress::parse)
        } else {
            None
        };
        Ok(Self { ip, interface, mac })
    }

    /// The body of a request to add or delete the address.
    fn message(&self, attributes: Attributes) -> Vec<u8> {
        // Duplicate detection would delay each takeover, and would fail while the last holder's kernel still answers.
        let flags = if self.ip.is_ipv6() { libc::IFA_F_NODAD } else { 0 };
        let head = ifaddrmsg(self.ip, host_bits(self.ip), flags, self.interface);
        let ip = octets(self.ip);
        attributes.bytes(libc::IFA_LOCAL, &ip).bytes(libc::IFA_ADDRESS, &ip).after(&head)
    }

    fn open_neighbour_socket(&self) -> io::Result<Option<NeighbourSocket>> {
        let Some(mac) = self.mac else { return Ok(None) };
        NeighbourSocket::open(self.ip, self.interface, mac).map(Some)
    }
}

/// The host while it has the address.
struct HolderHost<'a> {
    ip: IpAddr,
    event_loop: &'a mut EventLoop,
    failure: Option<io::Error>,
}

impl TickleHost for HolderHost<'_> {
    fn send_request(&mut self, request: MetaRequest) -> Ticket {
        Ticket(self.event_loop.with(|client, env| client.meta(env, request)).0)
    }

    fn list_connections(&mut self) -> Option<Vec<Connection>> {
        connections::list(self.ip).map_err(|error| self.failure = Some(error)).ok()
    }

    fn send_tickle(&mut self, connection: Connection) {
        // The record may be that of an earlier address.
        if connection.client.is_ipv4() == self.ip.is_ipv4()
            && let Err(error) = connections::tickle(self.ip, connection)
        {
            self.failure = Some(error);
        }
    }
}

/// Carries out what `serve_election::Host` asks for the address. Dropping it removes the address.
#[derive(Default)]
pub(crate) struct ServiceAddress {
    selected: Option<Assignment>,
    added: Option<Assignment>,
    /// Open during a series of probes, to collect the answers.
    probing: Option<NeighbourSocket>,
    tickles: Tickles,
    has_warned_of_tickles: bool,
}

impl ServiceAddress {
    pub(crate) fn select_link(&mut self, wanted: Network) -> io::Result<()> {
        let found = self.find_link(wanted);
        let selected = found.as_ref().ok().copied();

        // Probes on one interface say nothing about another.
        if selected != self.selected {
            self.selected = selected;
            self.probing = None;
        }
        found.map(drop)
    }

    fn find_link(&self, wanted: Network) -> io::Result<Assignment> {
        let mut interfaces = interfaces_for(wanted)?;
        // The address changes its interface only by a new election, which announces it again.
        interfaces.retain(|interface| self.added.is_none_or(|added| added.interface == *interface));

        let mut failure = io::Error::other("this host has no address in its network");
        for interface in interfaces {
            match Assignment::new(wanted.address, interface) {
                Ok(found) => return Ok(found),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn selected(&self) -> io::Result<Assignment> {
        self.selected.ok_or_else(|| io::Error::other("no interface is selected"))
    }

    pub(crate) fn send_probe(&mut self) -> io::Result<()> {
        if self.probing.is_none() {
            self.probing = self.selected()?.open_neighbour_socket()?;
        }

        match &mut self.probing {
            Some(socket) => socket.probe(),
            None => Ok(()),
        }
    }

    pub(crate) fn finish_probes(&mut self) -> io::Result<()> {
        let Some(socket) = self.probing.take() else { return Ok(()) };
        match socket.into_owner()? {
            Some(mac) => Err(io::Error::other(format!("another machine has it, with the MAC address {mac}"))),
            None => Ok(()),
        }
    }

    /// Adds the address, or renews its lifetime.
    pub(crate) fn add(&mut self) -> io::Result<()> {
        let assignment = self.selected()?;

        // A deprecated IPv6 address is not chosen as the source of this host's own connections, which would break when it moves.
        let preferred_s = if assignment.ip.is_ipv6() { 0 } else { ADDRESS_LIFETIME_S };
        let lifetimes = ifa_cacheinfo(preferred_s, ADDRESS_LIFETIME_S);
        let body = assignment.message(Attributes::default().bytes(libc::IFA_CACHEINFO, &lifetimes));
        rtnetlink_request(libc::RTM_NEWADDR, libc::NLM_F_CREATE | libc::NLM_F_REPLACE, &body)?;

        if self.added.replace(assignment).is_none() {
            tracing::info!("at the service address {}", assignment.ip);
        }
        Ok(())
    }

    pub(crate) fn announce(&self) -> io::Result<()> {
        match self.selected()?.open_neighbour_socket()? {
            Some(socket) => socket.announce(),
            None => Ok(()),
        }
    }

    /// Records the connections at the address, and resets those of its former holders.
    pub(crate) fn track_connections(&mut self, event_loop: &mut EventLoop) {
        let Some(Assignment { ip, .. }) = self.added else { return };
        let now = event_loop.mono();
        let mut host = HolderHost { ip, event_loop, failure: None };
        self.tickles.step(now, &mut host);

        if let Some(error) = host.failure
            && !std::mem::replace(&mut self.has_warned_of_tickles, true)
        {
            tracing::warn!(
                "cannot list or reset connections at {ip}, so clients may wait after a failover: {error}"
            );
        }
    }

    pub(crate) fn on_reply(&mut self, now: Mono, ticket: Ticket, reply: Option<&MetaReply>) {
        self.tickles.on_reply(now, ticket, reply);
    }

    pub(crate) fn remove(&mut self) {
        self.tickles = Tickles::default();
        self.has_warned_of_tickles = false;

        if let Some(added) = self.added.take() {
            // If this fails, the kernel removes the address when its lifetime ends.
            let _ = rtnetlink_request(libc::RTM_DELADDR, 0, &added.message(Attributes::default()));
            tracing::info!("no longer at the service address {}", added.ip);
        }
    }
}

impl Drop for ServiceAddress {
    fn drop(&mut self) {
        self.remove();
    }
}
