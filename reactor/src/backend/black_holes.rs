//! Paths that carry small packets and silently drop large ones: MTU black holes.
//!
//! A connection that ends while the kernel retransmits a large packet proves nothing: the host may have died. But if a
//! later connection to that host is established, and soon sticks in the same way, the
//! host is there and the size is the cause.

use crate::env::Mono;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Bytes that pass every path: the payload of IPv6's smallest MTU.
const SMALL_BYTES: u64 = 1220;
/// Acknowledged bytes that clear a path at once: minutes of a leader's heartbeats, which pass a black hole.
const BUSY_BYTES: u64 = 1 << 20;
/// Those that clear it on a connection that has lasted: more than a jumbo frame, less than the large ping of nodes.
const IDLE_BYTES: u64 = 10 << 10;
/// How long it has to last, in milliseconds: between voters, one through a black hole ends after about ten seconds.
const LASTED_MS: u64 = 30_000;
/// Retransmission timeouts in a row after which a packet counts as stuck: 600 ms.
const STUCK_TIMEOUTS: u8 = 2;
/// How long a stall is remembered, in milliseconds: longer than a peer that is needed goes untried.
const REMEMBERED_MS: u64 = 600_000;
/// Hosts that are remembered: more than a cluster has.
const HOSTS_MAX: usize = 1024;

/// What has become of the bytes sent on a connection, as the kernel knows it.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// Bytes acknowledged.
    pub acked: u64,
    /// Bytes sent and not acknowledged.
    pub in_flight: u64,
    /// Retransmission timeouts since the last progress.
    pub timeouts: u8,
    /// The MTU that the path is believed to have.
    pub mtu: u32,
}

/// The last connection to a host that stuck.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    pub(super) peer: SocketAddr,
    pub(super) outgoing: bool,
    pub(super) mtu: u32,
    ended: Mono,
    confirmed: bool,
}

/// The hosts under suspicion.
#[derive(Default, Debug)]
pub(super) struct BlackHoles(BTreeMap<IpAddr, Stall>);

impl BlackHoles {
    /// A connection that was established at `since` has ended.
    pub(super) fn ended(&mut self, peer: SocketAddr, outgoing: bool, since: Mono, now: Mono, sent: Delivery) {
        self.expire(now);
        self.observe(peer.ip(), since, now, || Some(sent));

        let before = self.0.get(&peer.ip());
        let is_stuck = sent.timeouts >= STUCK_TIMEOUTS && sent.in_flight > SMALL_BYTES;
        let may_record = match before {
            // Only a connection that was established after the last stall proves that the host is alive.
            Some(stall) => since >= stall.ended,
            None => self.0.len() < HOSTS_MAX,
        };
        if is_stuck && may_record {
            let stall = Stall { peer, outgoing, mtu: sent.mtu, ended: now, confirmed: before.is_some() };
            self.0.insert(peer.ip(), stall);
        }
    }

    /// A connection that is younger than the stall and has carried enough clears its host.
    pub(super) fn observe(
        &mut self,
        host: IpAddr,
        since: Mono,
        now: Mono,
        sent: impl FnOnce() -> Option<Delivery>,
    ) {
        let younger = self.0.get(&host).is_some_and(|stall| since >= stall.ended);
        let enough = if now >= since.plus_ms(LASTED_MS) { IDLE_BYTES } else { BUSY_BYTES };
        if younger && sent().is_some_and(|sent| sent.acked >= enough) {
            self.clear(host);
        }
    }

    /// The size of packets is not what is wrong with this host.
    pub(super) fn clear(&mut self, host: IpAddr) {
        self.0.remove(&host);
    }

    fn expire(&mut self, now: Mono) {
        self.0.retain(|_, stall| now < stall.ended.plus_ms(REMEMBERED_MS));
    }

    /// One stall for each host behind a black hole.
    pub(super) fn confirmed(&mut self, now: Mono) -> impl Iterator<Item = &Stall> {
        self.expire(now);
        self.0.values().filter(|stall| stall.confirmed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STUCK: Delivery = Delivery { acked: 300, in_flight: 8948, timeouts: 2, mtu: 9000 };

    /// Whether a host is named after connections of ten milliseconds that began at these times.
    fn named(connections: &[(u64, Delivery)]) -> bool {
        let (mut holes, mut now) = (BlackHoles::default(), Mono(0));
        for (since_ms, sent) in connections {
            now = Mono(0).plus_ms(since_ms + 10);
            holes.ended(([10, 0, 0, 1], 7700).into(), true, Mono(0).plus_ms(*since_ms), now, *sent);
        }
        holes.confirmed(now).count() == 1
    }

    #[test]
    fn only_a_second_connection_that_soon_sticks_names_a_host() {
        let busy = Delivery { acked: 1 << 20, ..STUCK };
        assert!(named(&[(0, busy), (20, STUCK)]));
        assert!(named(&[(0, busy), (20, Delivery { acked: 40_000, ..STUCK })]), "heartbeats passed first");
        assert!(!named(&[(0, STUCK), (1, STUCK)]), "a host died with two connections");
        assert!(!named(&[(0, busy), (20, busy)]), "a cable was pulled twice");
        assert!(
            !named(&[(0, STUCK), (20, Delivery { in_flight: 104, ..STUCK })]),
            "small ones are lost, too"
        );
        assert!(!named(&[(0, STUCK), (20, Delivery { timeouts: 0, ..STUCK })]), "closed in full flow");
        assert!(!named(&[(0, STUCK), (20, STUCK), (40, Delivery { timeouts: 0, ..busy })]), "repaired");
        assert!(!named(&[(0, STUCK), (REMEMBERED_MS, STUCK)]), "too long ago");
    }
}
