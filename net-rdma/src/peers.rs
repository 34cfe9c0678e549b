//! Addresses to which RDMA failed to connect: they get TCP for a while.

use reactor::Mono;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// How long after the first failure RDMA is not tried, and at most after repeated ones, in milliseconds. A client that
/// has lost its link must go on within a second or two: it goes on over TCP and tries RDMA with a later connection.
const PAUSE_MIN_MS: u64 = 2_000;
const PAUSE_MAX_MS: u64 = 60_000;
/// How long a link must have lasted for a failure to count as the first one, in milliseconds: as long as the longest
/// pause. One that comes about and breaks at once, again and again, would otherwise be tried for ever.
const LASTING_MS: u64 = PAUSE_MAX_MS;
/// How long a peer that declined is not asked again, in milliseconds.
const DECLINED_MS: u64 = 60_000;
/// How long a peer is not asked again that had no room, at first and at most, in milliseconds.
const BUSY_MS: u64 = 1_000;
const BUSY_MAX_MS: u64 = 32_000;
/// Addresses remembered: more than a cluster has cores. Beyond, all are forgotten, and tried once more.
const PEERS_MAX: usize = 65_536;

struct Pause {
    until: Mono,
    ms: u64,
    /// The last pause for lack of room, if that was the last answer.
    busy_ms: u64,
    /// Since when there have been links again and none has failed.
    works: Option<Mono>,
}

/// What a core has learnt about its peers.
#[derive(Default)]
pub(crate) struct Peers(BTreeMap<SocketAddr, Pause>);

impl Peers {
    /// Whether to try RDMA with this peer now.
    pub(crate) fn may_try(&self, peer: SocketAddr, now: Mono) -> bool {
        self.0.get(&peer).is_none_or(|pause| pause.until <= now)
    }

    /// It came to nothing or broke. Returns for how many milliseconds it is not tried again.
    pub(crate) fn failed(&mut self, peer: SocketAddr, now: Mono) -> u64 {
        let is_recent = |pause: &&Pause| pause.works.is_none_or(|at| at.plus_ms(LASTING_MS) > now);
        let pause = self.0.get(&peer).filter(is_recent);
        let ms = pause.map_or(PAUSE_MIN_MS, |pause| (pause.ms * 2).min(PAUSE_MAX_MS));
        self.pause(peer, now.plus_ms(ms), ms);
        ms
    }

    /// The peer does not want it.
    pub(crate) fn declined(&mut self, peer: SocketAddr, now: Mono) {
        self.pause(peer, now.plus_ms(DECLINED_MS), DECLINED_MS);
    }

    /// The peer has no room just now, which says nothing about the path to it.
    pub(crate) fn busy(&mut self, peer: SocketAddr, now: Mono) {
        // Offers that were made together count once.
        if !self.may_try(peer, now) {
            return;
        }

        let busy_ms = self.0.get(&peer).map_or(0, |pause| pause.busy_ms * 2).clamp(BUSY_MS, BUSY_MAX_MS);
        // Half of the first pause: a failure doubles it.
        let ms = self.0.get(&peer).map_or(PAUSE_MIN_MS / 2, |pause| pause.ms);
        self.pause(peer, now.plus_ms(busy_ms), ms).busy_ms = busy_ms;
    }

    /// There is a link. Whether it lasts remains to be seen.
    pub(crate) fn works(&mut self, peer: SocketAddr, now: Mono) {
        if let Some(pause) = self.0.get_mut(&peer) {
            pause.works.get_or_insert(now);
            pause.busy_ms = 0;
        }
    }

    fn pause(&mut self, peer: SocketAddr, until: Mono, ms: u64) -> &mut Pause {
        if self.0.len() >= PEERS_MAX {
            self.0.clear();
        }
        self.0.remove(&peer);
        self.0.entry(peer).or_insert(Pause { until, ms, busy_ms: 0, works: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(!peers.may_try(peer, now) && peers.may_try(peer, now.plus_ms(BUSY_MS)));
        now = now.plus_ms(BUSY_MS);
        assert_eq!(pauses, [2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000, 60_000]);
        peers.works(peer, now);
        assert_eq!(peers.failed(peer, now.plus_ms(LASTING_MS)), PAUSE_MIN_MS);
    }
}
