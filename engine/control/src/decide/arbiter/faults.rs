//! The faulty links of all reports, and when they have settled.
//!
//! The reports of one fault do not arrive together, and the first link alone does not show which end is to blame. So a link is judged
//! only when no further one has come for a while.

use super::choice::{Tolerance, ends};
use super::cover::Nodes;
use crate::view::View;
use placement::connectivity::{EVIDENCE_LINKS_MAX, Evidence, FaultyLink, LinkFault, PeerFault};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::NodeId;

/// How long a link waits to be judged.
#[derive(Clone, Copy)]
struct SettleTime {
    /// Since the last change among the links of its kind.
    quiet_ms: u64,
    /// At most, since it was reported.
    max_ms: u64,
}

/// Writes stand still meanwhile. A node tries its other links at full size only when the first has stuck, which takes 400 ms.
const CUT: SettleTime = SettleTime { quiet_ms: 500, max_ms: 800 };
/// Both ends notice a cut. If one alone reports the only silent link, it may just have lost some packets in a row.
const UNCONFIRMED_CUT: SettleTime = SettleTime { quiet_ms: 1_200, max_ms: 1_200 };
/// Loss and delay are statistics, which reach their thresholds seconds apart.
const SLOW: SettleTime = SettleTime { quiet_ms: 5_000, max_ms: 8_000 };
/// While packets are lost everywhere, any link may stall for a moment.
const CUT_AMID_LOSS: SettleTime = SettleTime { quiet_ms: 2_500, max_ms: 2_500 };
/// The links that recover last from a general slowness prove nothing about their ends.
const TOLERATED: SettleTime = SettleTime { quiet_ms: 30_000, max_ms: 60_000 };

struct TrackedLink {
    link: FaultyLink,
    faulty_since: Mono,
    /// It has a meaning only while the link is cut.
    cut_since: Mono,
}

#[derive(Default)]
pub(super) struct FaultyLinks {
    links: BTreeMap<[NodeId; 2], TrackedLink>,
    is_cut_unconfirmed: bool,
    cuts_changed_at: Mono,
    changed_at: Mono,
    // What `links` was computed from.
    generation: u64,
    live: Nodes,
}

/// The worse report of each link. That a node which is down does not answer says nothing about the network.
fn reported(view: &View) -> BTreeMap<[NodeId; 2], FaultyLink> {
    let mut links = BTreeMap::new();
    for (&reporter, report) in view.connectivity.reports() {
        for (&peer, &PeerFault { fault, path }) in &report.peers {
            let is_explained = !view.live().contains_key(&peer)
                && matches!(fault, LinkFault::Silent | LinkFault::Unresponsive);
            if is_explained || peer == reporter || !view.nodes().contains_key(&peer) {
                continue;
            }

            let link = FaultyLink { reporter, peer, fault, path };
            let worse = links.entry(ends(&link)).or_insert(link);
            if fault > worse.fault {
                *worse = link;
            }
        }
    }
    links
}

/// Whether the only cut is a silence of which the other end says nothing.
fn is_cut_unconfirmed<'a>(view: &View, links: impl Iterator<Item = &'a FaultyLink>) -> bool {
    let cuts: Vec<&FaultyLink> = links.filter(|link| link.fault.is_cut()).collect();
    let [link] = cuts[..] else { return false };

    let reverse =
        view.connectivity.reports().get(&link.peer).and_then(|report| report.peers.get(&link.reporter));
    link.fault == LinkFault::Silent && reverse.is_none_or(|entry| !entry.fault.is_cut())
}

/// Whether two faults mean the same for the choice.
fn is_alike(one: LinkFault, other: LinkFault) -> bool {
    Tolerance::least_for(one) == Tolerance::least_for(other)
}

pub(super) fn add_evidence(evidence: &mut Evidence, link: FaultyLink) {
    let at = evidence.links.partition_point(|other| other.fault >= link.fault);
    evidence.links.insert(at, link);
    evidence.links.truncate(EVIDENCE_LINKS_MAX);
    evidence.link_count += 1;
}

impl FaultyLinks {
    pub(super) fn follow(&mut self, view: &View, now: Mono) {
        if self.generation == view.connectivity.generation() && self.live.iter().eq(view.live().keys()) {
            return;
        }
        self.generation = view.connectivity.generation();
        self.live = view.live().keys().copied().collect();

        let mut before = std::mem::take(&mut self.links);
        for (ends, link) in reported(view) {
            let known = before.remove(&ends);
            if !known.as_ref().is_some_and(|known| is_alike(known.link.fault, link.fault)) {
                self.note_change(link.fault, now);
            }

            let faulty_since = known.as_ref().map_or(now, |known| known.faulty_since);
            let cut_since =
                known.filter(|known| known.link.fault.is_cut()).map_or(now, |known| known.cut_since);
            self.links.insert(ends, TrackedLink { link, faulty_since, cut_since });
        }

        for repaired in before.into_values() {
            self.note_change(repaired.link.fault, now);
        }
        self.is_cut_unconfirmed = is_cut_unconfirmed(view, self.all());
    }

    fn note_change(&mut self, fault: LinkFault, now: Mono) {
        self.changed_at = now;
        if fault.is_cut() {
            self.cuts_changed_at = now;
        }
    }

    /// When a link has last failed or recovered.
    pub(super) fn changed_at(&self) -> Mono {
        self.changed_at
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &FaultyLink> {
        self.links.values().map(|tracked| &tracked.link)
    }

    /// `widespread_at` is when the tolerated faults were last known to be widespread.
    pub(super) fn settled(
        &self,
        tolerance: Tolerance,
        widespread_at: Mono,
        now: Mono,
    ) -> impl Iterator<Item = &FaultyLink> {
        let has_settled = move |tracked: &&TrackedLink| {
            let fault = tracked.link.fault;
            let (time, changed_at, since) = if tolerance.includes(fault) {
                (TOLERATED, self.changed_at, tracked.faulty_since.max(widespread_at))
            } else if !fault.is_cut() {
                (SLOW, self.changed_at, tracked.faulty_since)
            } else if tolerance >= Tolerance::Loss {
                (CUT_AMID_LOSS, self.cuts_changed_at, tracked.cut_since)
            } else if self.is_cut_unconfirmed {
                (UNCONFIRMED_CUT, self.cuts_changed_at, tracked.cut_since)
            } else {
                (CUT, self.cuts_changed_at, tracked.cut_since)
            };
            now >= changed_at.plus_ms(time.quiet_ms) || now >= since.plus_ms(time.max_ms)
        };
        self.links.values().filter(has_settled).map(|tracked| &tracked.link)
    }
}
