//! Addresses to which RDMA failed to connect, and hosts to which it is lossy, late or flapping: they get TCP for a while.

use reactor::{Backoff, Mono, Probation, ProbationRule, Retry};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// How long RDMA is not tried after a failure. A client that
/// has lost its link must continue within a second or two: it continues over TCP and tries RDMA with a later connection.
const PAUSE: Backoff = Backoff { min_ms: 2_000, max_ms: 60_000 };
/// How long a link must have lasted for a failure to count as the first one, in milliseconds: as long as the longest
/// pause. One that comes about and breaks at once, again and again, would otherwise be tried for ever.
const LASTING_MS: u64 = PAUSE.max_ms;
/// How long a peer that declined is not asked again, in milliseconds.
const DECLINED_MS: u64 = 60_000;
/// How long a peer is not asked again that had no room.
const BUSY_PAUSE: Backoff = Backoff { min_ms: 1_000, max_ms: 32_000 };
/// Addresses remembered: more than a cluster has cores. Beyond, all are forgotten, and tried once more.
const PEERS_MAX: usize = 65_536;

/// Stalls after which a host is avoided. One outage causes up to three.
const STALLS_MAX: u32 = 4;
/// Stalls within this time count once, as one event hits many connections.
const SAME_STALL_MS: u64 = 500;
/// The time without a stall after which they are forgotten.
const STALLS_FORGOTTEN_MS: u64 = 15_000;
/// How long such a host is avoided. Each new trial delays a few requests.
const AVOIDANCE: ProbationRule =
    ProbationRule { term: Backoff { min_ms: 60_000, max_ms: 960_000 }, forgiven_after_ms: 960_000 };

/// The recent waits for a host's acknowledgements.
#[derive(Default)]
struct HostStalls {
    count: u32,
    last: Mono,
    avoidance: Probation,
}

#[derive(Default)]
struct Pause {
    /// Counts the failures of the path.
    path: Retry,
    /// Counts the refusals in a row for lack of room.
    busy: Retry,
    /// Since when there have been links again and none has failed.
    works: Option<Mono>,
}

/// What a core has learnt about its peers.
#[derive(Default)]
pub(crate) struct Peers {
    addresses: BTreeMap<SocketAddr, Pause>,
    hosts: BTreeMap<IpAddr, HostStalls>,
}

impl Peers {
    /// Whether to try RDMA with this peer now.
    pub(crate) fn may_try(&self, peer: SocketAddr, now: Mono) -> bool {
        self.addresses.get(&peer).is_none_or(|pause| pause.path.is_due(now) && pause.busy.is_due(now))
            && self.hosts.get(&peer.ip()).is_none_or(|host| !host.avoidance.is_in_force(now))
    }

    /// A connection has had to wait for an acknowledgement. Returns whether its host is avoided.
    pub(crate) fn stalled(&mut self, host: IpAddr, now: Mono) -> bool {
        self.hosts.retain(|_, stalls| now < AVOIDANCE.forgiven_at(stalls.last.max(stalls.avoidance.end())));
        let stalls = self.hosts.entry(host).or_default();

        if !stalls.avoidance.is_in_force(now) && now >= stalls.last.plus_ms(SAME_STALL_MS) {
            let is_recent = now < stalls.last.plus_ms(STALLS_FORGOTTEN_MS);
            stalls.count = if is_recent { stalls.count + 1 } else { 1 };
            stalls.last = now;
            if stalls.count >= STALLS_MAX {
                stalls.avoidance.begin(now, AVOIDANCE);
            }
        }
        stalls.avoidance.is_in_force(now)
    }

    /// It came to nothing or broke. Returns for how many milliseconds it is not tried again.
    pub(crate) fn failed(&mut self, peer: SocketAddr, now: Mono) -> u64 {
        let pause = self.entry(peer);
        if pause.works.take().is_some_and(|since| since.plus_ms(LASTING_MS) <= now) {
            pause.path.succeeded();
        }

        pause.busy = Retry::default();
        pause.path.failed(now, PAUSE)
    }

    /// The peer does not want it.
    pub(crate) fn declined(&mut self, peer: SocketAddr, now: Mono) {
        let pause = self.entry(peer);
        pause.works = None;
        pause.path.failed(now, Backoff::constant(DECLINED_MS));
    }

    /// The peer has no room just now, which says nothing about the path to it.
    pub(crate) fn busy(&mut self, peer: SocketAddr, now: Mono) {
        // Offers that were made together count once.
        if !self.may_try(peer, now) {
            return;
        }

        let pause = self.entry(peer);
        pause.works = None;
        pause.busy.failed(now, BUSY_PAUSE);
    }

    /// There is a link. Whether it lasts remains to be seen.
    pub(crate) fn works(&mut self, peer: SocketAddr, now: Mono) {
        if let Some(pause) = self.addresses.get_mut(&peer) {
            pause.works.get_or_insert(now);
            pause.busy.succeeded();
        }
    }

    fn entry(&mut self, peer: SocketAddr) -> &mut Pause {
        if self.addresses.len() >= PEERS_MAX {
            self.addresses.clear();
        }
        self.addresses.entry(peer).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_avoided_after_repeated_stalls_and_not_after_a_burst_or_rare_ones() {
        let peer: SocketAddr = "10.0.0.1:7700".parse().unwrap();
        for (interval_ms, expected) in [(1_000, Some(4)), (10, None), (STALLS_FORGOTTEN_MS, None)] {
            let mut peers = Peers::default();
            let avoided =
                (1..100).find(|stall| peers.stalled(peer.ip(), Mono(0).plus_ms(stall * interval_ms)));
            assert_eq!(avoided, expected);
            assert_eq!(peers.may_try(peer, Mono(0).plus_ms(63_000)), expected.is_none());
            assert!(peers.may_try(peer, Mono(0).plus_ms(64_000)));
        }
    }

    #[test]
    fn a_peer_that_stays_full_is_asked_twice_a_minute() {
        let mut peers = Peers::default();
        let peer = "10.0.0.1:7700".parse().unwrap();
        let mut asked = Vec::new();
        for second in 0..100 {
            let now = Mono(0).plus_ms(second * 1000);
            if peers.may_try(peer, now) {
                asked.push(second);
            }
            peers.busy(peer, now);
        }
        assert_eq!(asked, [0, 1, 3, 7, 15, 31, 63, 95]);
    }

    #[test]
    fn a_peer_that_fails_is_tried_ever_more_rarely_until_its_link_lasts() {
        let (mut peers, peer) = (Peers::default(), "10.0.0.1:7700".parse().unwrap());
        let mut now = Mono(0);
        let mut pauses = Vec::new();
        for round in 0..8 {
            assert!(peers.may_try(peer, now));
            // It makes no difference that some of the links come about.
            if round % 2 == 1 {
                peers.works(peer, now);
                now = now.plus_ms(LASTING_MS - 1);
            }
            let ms = peers.failed(peer, now);
            assert!(!peers.may_try(peer, now.plus_ms(ms - 1)));
            now = now.plus_ms(ms);
            pauses.push(ms);
        }
        peers.busy(peer, now);
        assert!(!peers.may_try(peer, now) && peers.may_try(peer, now.plus_ms(BUSY_PAUSE.min_ms)));
        now = now.plus_ms(BUSY_PAUSE.min_ms);
        assert_eq!(pauses, [2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000, 60_000]);
        peers.works(peer, now);
        assert_eq!(peers.failed(peer, now.plus_ms(LASTING_MS)), PAUSE.min_ms);
    }
}
