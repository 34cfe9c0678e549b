//! Paths that carry small packets and silently drop large ones: MTU black holes.
//!
//! A connection that ends while the kernel retransmits a large packet proves nothing: the host may have died, or its link may flap.
//! The size is the cause if several new connections in a row are established, and each sticks at its very first large packet.

use crate::env::{Delivery, Mono};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Bytes that pass every path: the payload of IPv6's smallest MTU.
const SMALL_BYTES: u64 = 1220;
/// Acknowledged bytes that clear a path: more than the heartbeats that pass a black hole while a stall is remembered.
const CLEARING_BYTES: u64 = 128 << 10;
/// Connections in a row that have to stick. On a lossy path two may do so by chance.
const STALLS_MIN: u32 = 3;
/// How long a stall is remembered, in milliseconds: several times as long as a client takes to try again.
const REMEMBERED_MS: u64 = 30_000;
/// Hosts that are remembered: more than a cluster has.
const HOSTS_MAX: usize = 1024;

/// The last connection to a host that stuck.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    pub(crate) peer: SocketAddr,
    pub(crate) outgoing: bool,
    pub(crate) mtu: u32,
    ended: Mono,
    count: u32,
}

/// The hosts under suspicion.
#[derive(Default, Debug)]
pub(crate) struct BlackHoles(BTreeMap<IpAddr, Stall>);

impl BlackHoles {
    /// A connection that was established at `since` has ended.
    pub(crate) fn ended(&mut self, peer: SocketAddr, outgoing: bool, since: Mono, now: Mono, sent: Delivery) {
        self.0.retain(|_, stall| now < stall.ended.plus_ms(REMEMBERED_MS));
        self.observe(peer.ip(), since, || Some(sent));

        let before = self.0.get(&peer.ip());
        let is_stuck = sent.timeouts > 0 && sent.in_flight > SMALL_BYTES && sent.acked <= SMALL_BYTES;
        let may_record = match before {
            // Only a connection that was established after the last stall proves that the host is alive.
            Some(stall) => since >= stall.ended,
            None => self.0.len() < HOSTS_MAX,
        };
        if is_stuck && may_record {
            let count = before.map_or(1, |stall| stall.count.saturating_add(1));
            self.0.insert(peer.ip(), Stall { peer, outgoing, mtu: sent.mtu, ended: now, count });
        }
    }

    /// A connection that is younger than the stall and has carried enough clears its host. A mere suspicion ends sooner.
    pub(crate) fn observe(&mut self, host: IpAddr, since: Mono, sent: impl FnOnce() -> Option<Delivery>) {
        let Some(stall) = self.0.get(&host).filter(|stall| since >= stall.ended) else { return };
        let enough = if stall.count >= STALLS_MIN { CLEARING_BYTES } else { u64::from(stall.mtu) };
        if sent().is_some_and(|sent| sent.acked >= enough) {
            self.clear(host);
        }
    }

    /// The size of packets is not what is wrong with this host.
    pub(crate) fn clear(&mut self, host: IpAddr) {
        self.0.remove(&host);
    }

    /// One stall for each host behind a black hole.
    pub(crate) fn confirmed(&self, now: Mono) -> impl Iterator<Item = &Stall> {
        self.0
            .values()
            .filter(move |stall| stall.count >= STALLS_MIN && now < stall.ended.plus_ms(REMEMBERED_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a host is named after connections of ten milliseconds that began at this interval.
    fn named(interval_ms: u64, connections: &[Delivery]) -> bool {
        let mut holes = BlackHoles::default();
        let mut since = Mono(0);
        for sent in connections {
            since = since.plus_ms(interval_ms);
            holes.ended(([10, 0, 0, 1], 7700).into(), true, since, since.plus_ms(10), *sent);
        }
        holes.confirmed(since).count() == 1
    }

    #[test]
    fn only_connections_that_stick_at_their_first_large_packet_name_a_host() {
        let stuck = Delivery { acked: 300, in_flight: 8948, timeouts: 1, mtu: 9000, ..Delivery::default() };
        let used = Delivery { acked: 13_000, ..stuck };
        let busy = Delivery { acked: 1 << 20, ..stuck };

        assert!(named(20, &[busy, stuck, stuck, stuck]));
        assert!(named(20, &[stuck, stuck, stuck, used]), "heartbeats pass");
        assert!(!named(1, &[stuck; 5]), "a host died with several connections");
        assert!(!named(20, &[used; 5]), "a link flaps");
        assert!(!named(20, &[stuck, stuck, used, stuck]), "packets are lost at random");
        assert!(!named(20, &[Delivery { in_flight: 104, ..stuck }; 5]), "small ones are lost, too");
        assert!(!named(20, &[Delivery { timeouts: 0, ..stuck }; 5]), "closed in full flow");
        assert!(!named(20, &[stuck, stuck, stuck, busy]), "repaired");
        assert!(!named(REMEMBERED_MS, &[stuck; 5]), "too long ago");
    }
}
