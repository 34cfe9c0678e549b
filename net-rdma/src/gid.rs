//! GIDs: the addresses of an RDMA port, and which of them to use.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

/// A GID: 16 bytes, for RoCE an IPv6 (or mapped IPv4) address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gid(pub [u8; 16]);

impl Gid {
    /// The zero GID marks an empty entry of a port's table.
    pub(crate) fn is_zero(self) -> bool {
        self.0 == [0; 16]
    }

    /// As an IP address, IPv4 where it is a mapped one.
    pub fn ip(self) -> IpAddr {
        let v6 = Ipv6Addr::from(self.0);
        v6.to_ipv4_mapped().map_or(IpAddr::V6(v6), IpAddr::V4)
    }

    /// How much this one is to be preferred: routable RoCE v2 addresses over link-local ones over RoCE v1,
    /// IPv4 over IPv6. `None` for an empty entry of the table.
    pub fn preference(self, roce_v2: bool) -> Option<u8> {
        if self.is_zero() {
            return None;
        }
        Some(match (roce_v2, self.ip()) {
            (true, IpAddr::V4(_)) => 4,
            (true, IpAddr::V6(v6)) if !v6.is_unicast_link_local() => 3,
            (true, IpAddr::V6(_)) => 2,
            // RoCE v1.
            (false, _) => 1,
        })
    }
}

/// An entry of a port's GID table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GidEntry {
    /// Its place in the table.
    pub index: u8,
    /// The address.
    pub gid: Gid,
    /// Its packets travel in UDP.
    pub is_roce_v2: bool,
}

/// The addresses that a GID is chosen by.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SourceAddresses {
    /// The local address of the TCP connection: the kernel has chosen it by the route.
    pub(crate) routed: Option<IpAddr>,
    /// The address that the process is reached at.
    pub(crate) configured: Option<IpAddr>,
}

/// How well a GID suits a connection. The fields count in their order: a port that is down does not send traffic into another network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct GidRank {
    pub(crate) is_routed: bool,
    is_configured: bool,
    is_active: bool,
    preference: Option<u8>,
}

impl SourceAddresses {
    /// Those of a connection between these addresses.
    pub(crate) fn of(local: Option<IpAddr>, remote: Option<IpAddr>, configured: Option<IpAddr>) -> Self {
        // Within a host the kernel takes the peer's address as ours, which says less than a configured one.
        let routed = if local == remote { configured.or(local) } else { local };
        Self { routed, configured }
    }

    /// Ranks an entry of a port that is active, or not.
    pub(crate) fn rank(self, entry: GidEntry, is_active: bool) -> GidRank {
        let is = |ip: IpAddr| entry.is_roce_v2 && ip.to_canonical() == entry.gid.ip();
        GidRank {
            is_routed: self.routed.is_some_and(is),
            is_configured: self.configured.is_some_and(is),
            is_active,
            preference: entry.gid.preference(entry.is_roce_v2),
        }
    }
}

impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ip().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gid(text: &str) -> Gid {
        Gid(text.parse::<Ipv6Addr>().unwrap().octets())
    }

    #[test]
    fn the_route_comes_first_then_the_configured_address_then_what_works() {
        let source =
            SourceAddresses { routed: "::ffff:10.0.0.1".parse().ok(), configured: "10.0.1.1".parse().ok() };
        let rank = |text, is_roce_v2, is_active| {
            source.rank(GidEntry { index: 0, gid: gid(text), is_roce_v2 }, is_active)
        };
        let order = [
            rank("::ffff:10.0.0.1", true, true),
            rank("::ffff:10.0.0.1", true, false),
            rank("::ffff:10.0.1.1", true, true),
            rank("::ffff:10.0.1.1", true, false),
            rank("::ffff:10.0.2.1", true, true),
            rank("::ffff:10.0.0.1", false, true),
            rank("::ffff:10.0.2.1", true, false),
        ];
        assert!(order.windows(2).all(|w| w[0] > w[1]), "{order:?}");
    }

    #[test]
    fn routable_roce_v2_comes_first_and_empty_entries_never() {
        let v4 = gid("::ffff:10.0.0.1");
        assert_eq!(v4.to_string(), "10.0.0.1");
        let order = [
            v4.preference(true),
            gid("2001:db8::1").preference(true),
            gid("fe80::1").preference(true),
            v4.preference(false),
            gid("::").preference(true),
        ];
        assert!(order.windows(2).all(|w| w[0] > w[1]), "{order:?}");
    }
}
