//! Measures this node's links to the others. The faulty ones make up its report, on which the leader decides.
//!
//! Each node probes one data core of each other node that has disks, at the address that data takes, whether or not a PG uses the
//! link. So a verdict needs one round of reports, and an excluded node is tried without clients' requests. The data cores add the
//! peers that only they miss (`engine::reach`). The probes' times also show which hosts are slow (`slowness::hosts`).
//!
//! # Invariants
//!
//! - The report is empty while all links are sound and the node has descriptors, and has no peer that is simply down.
//! - Silence counts only within one session of each end. Other faults count within one process of the peer.
//! - The report does not change for a changed figure alone, unless that of a loss was far off.

mod delay;
mod load;

use crate::identity::NodeIdentity;
use crate::observe::slowness::hosts::{ProbeSample, SlowHosts};
use crate::units::NS_PER_MS;
use crate::view::View;
use delay::AddedDelay;
use engine::ToData;
use engine::msg::{CoreLinks, HostTraffic};
use load::LoadGauge;
use placement::Node;
use placement::connectivity::{LinkFault, LinkPath, LinkReport, PeerFault};
use reactor::probe::{PathFault, PathProber, ProbeOptions};
use reactor::session::Identity;
use reactor::{CloseReason, ConnId, Env, Frame, Mono};
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::net::SocketAddr;
use wire::control::Role;
use wire::{CoreId, FrameKind, NodeId, SessionId, Status};

/// How many peers with sound links get a probe in each round, at most. So a node's work does not grow with the cluster.
const PROBES_PER_ROUND: u32 = 12;
/// How many of those have full size, on average: 100 KB/s.
const FULL_SIZE_PER_ROUND: u32 = 2;
/// A loss is reported again when it differs by more than this fraction.
const LOSS_TOLERANCE_DIVISOR: u8 = 3;

/// Another node.
struct ProbedNode {
    prober: PathProber,
    delay: AddedDelay,
    path: LinkPath,
    /// This node has no disks. A firewall may keep it from the data ports by design, so the link has to have worked.
    is_from_witness: bool,
    /// `None` while it is down.
    session: Option<SessionId>,
    process: Option<SessionId>,
}

impl ProbedNode {
    fn link_fault(&self) -> Option<LinkFault> {
        self.prober.fault().and_then(link_fault).or(self.delay.fault())
    }

    /// `stalled_percent` is that of a slow host.
    fn fault(&self, is_missed_by_a_core: bool, stalled_percent: Option<u8>) -> Option<LinkFault> {
        let ms = (self.prober.last_answer_ns() / NS_PER_MS) as u32;
        let slowness = stalled_percent.map(|_| LinkFault::Late { ms, stalled_percent });

        match self.link_fault().or(slowness) {
            _ if self.is_from_witness && self.prober.answered_at().is_none() => None,
            Some(LinkFault::Silent | LinkFault::Unresponsive) if self.session.is_none() => None,
            Some(fault) if fault.is_cut() => Some(fault),
            _ if is_missed_by_a_core => Some(LinkFault::Silent),
            fault => fault,
        }
    }

    /// To be called when the prober has taken an answer.
    fn sample_delay(&mut self, env: &mut dyn Env, conn: ConnId, is_loaded: bool) {
        let Some(sent) = env.delivery(conn) else { return };
        self.delay.sample(self.prober.round_trip_ns(), sent, is_loaded);
        if self.delay.needs_new_connection() {
            self.prober.close(env);
        }
    }
}

#[derive(Default)]
pub(crate) struct Probes {
    peers: BTreeMap<NodeId, ProbedNode>,
    /// The last report of each data core.
    cores: BTreeMap<CoreId, CoreLinks>,
    load: LoadGauge,
    port_bytes_per_second: u64,
    slow_hosts: SlowHosts,
    report: LinkReport,
    /// How many entries all nodes' reports had at the last tick.
    reported_links: usize,
}

impl Probes {
    pub(crate) fn report(&self) -> &LinkReport {
        &self.report
    }

    pub(crate) fn slowest_round_trip_ns(&self) -> u64 {
        let live = self.peers.values().filter(|peer| peer.session.is_some());
        live.map(|peer| peer.prober.round_trip_ns()).max().unwrap_or_default()
    }

    pub(crate) fn set_port_traffic(&mut self, bytes_per_second: u64) {
        self.port_bytes_per_second = bytes_per_second;
    }

    /// Looks for slow hosts. The next tick reports them.
    pub(crate) fn judge_hosts(&mut self, view: &View, now: Mono) {
        self.slow_hosts.poll(|node| view.live().contains_key(&node), now);
    }

    /// Returns the host's traffic, if that has changed.
    pub(crate) fn on_tick(&mut self, env: &mut dyn Env, view: &View, own: NodeId) -> Option<HostTraffic> {
        self.follow_view(env, view, own);

        // What goes by RDMA is not counted on the interface.
        let own_bytes: u64 = self.cores.values().map(|core| core.traffic_bytes).sum();
        let new_load = self.load.update(env.now(), own_bytes.max(self.port_bytes_per_second));

        let peers = self.peers.len() as u32;
        let stretch = peers.div_ceil(PROBES_PER_ROUND).max(1);
        let full_size_every = peers.div_ceil(FULL_SIZE_PER_ROUND * stretch);
        let calm = ProbeOptions { stretch, full_size_every, is_loaded: self.load.is_loaded() };
        let reported_links = view.connectivity.reports().values().map(|report| report.peers.len()).sum();
        let mut has_new_suspicion = reported_links > self.reported_links;
        self.reported_links = reported_links;

        for (id, peer) in &mut self.peers {
            // The process is gone. Its successor will register.
            if peer.session.is_none() && peer.prober.is_refused() {
                continue;
            }
            let was_overdue = peer.prober.is_overdue();
            let is_excluded = view.connectivity.is_excluded(*id) || view.connectivity.is_excluded(own);
            let is_in_doubt = is_excluded || self.report.peers.contains_key(id);
            peer.prober.poll(env, if is_in_doubt { ProbeOptions { stretch: 1, ..calm } } else { calm });
            has_new_suspicion |= peer.prober.is_overdue() && !was_overdue;
        }

        // The links that one fault has hit should reach the leader together.
        if has_new_suspicion {
            self.expedite(env);
        }
        self.report.lacks_descriptors = env.lacks_descriptors();
        self.update_report(env.now());
        new_load
    }

    /// Probes all peers at once.
    fn expedite(&mut self, env: &mut dyn Env) {
        for peer in self.peers.values_mut() {
            peer.prober.expedite(env);
        }
    }

    fn follow_view(&mut self, env: &mut dyn Env, view: &View, own: NodeId) {
        let Some(own) = view.nodes().get(&own) else { return };
        let mut former_delays = BTreeMap::new();
        self.peers.retain(|id, peer| {
            let addr = view.nodes().get(id).and_then(|node| probed_address(own, node));
            let has_restarted = view.live().get(id).is_some_and(|live| Some(live.process()) != peer.process);
            let stays = addr == Some(peer.prober.addr()) && !has_restarted;
            if !stays {
                former_delays.insert((*id, peer.prober.addr().ip()), peer.delay.after_restart());
                peer.prober.close(env);
                self.slow_hosts.forget(*id);
            }
            stays
        });

        for node in view.nodes().values() {
            let Some(addr) = probed_address(own, node) else { continue };
            let live = view.live().get(&node.id);
            let peer = self.peers.entry(node.id).or_insert_with(|| ProbedNode {
                prober: PathProber::new(node.id, addr),
                delay: former_delays.remove(&(node.id, addr.ip())).unwrap_or_default(),
                path: if node.cores.contains(&addr) { LinkPath::Public } else { LinkPath::Cluster },
                is_from_witness: false,
                session: None,
                process: live.map(|live| live.process()),
            });

            let session = live.map(|live| live.session);
            if session.is_some() && session != peer.session {
                peer.prober.restart_wait(env);
            }
            peer.session = session;
            peer.is_from_witness = own.disks.is_empty();
        }
    }

    fn update_report(&mut self, now: Mono) {
        self.report.peers.retain(|node, _| self.peers.contains_key(node));

        for (node, peer) in &self.peers {
            let is_missed = peer.session.is_some()
                && self.cores.values().any(|core| core.silent.contains(&(*node, peer.session)));
            let fault = peer.fault(is_missed, self.slow_hosts.suspected_percent(*node, now));
            if is_same_report(fault, self.report.peers.get(node).map(|entry| entry.fault)) {
                continue;
            }

            if let Some(fault) = fault {
                tracing::warn!(peer = %node, addr = %peer.prober.addr(), "the link {fault}");
                self.report.peers.insert(*node, PeerFault { fault, path: peer.path });
            } else {
                tracing::info!(target: reactor::OUTAGE_LOG, peer = %node, "the link is no longer reported");
                self.report.peers.remove(node);
            }
        }
    }

    /// Takes a data core's report. Returns the messages that tell it which of its silent peers have gone or come back since.
    pub(crate) fn on_core_links(&mut self, view: &View, core: CoreId, links: CoreLinks) -> Vec<ToData> {
        let mut news = Vec::new();
        for &(node, known) in &links.silent {
            let session = view.live().get(&node).map(|live| live.session);
            if session.is_none() || session != known {
                news.push(ToData::PeerSession { node, session });
            }
        }

        self.cores.insert(core, links);
        news
    }

    /// This node may have been cut off until now, which is not a fault of its peers.
    pub(crate) fn on_registered(&mut self, env: &mut dyn Env) {
        self.cores.clear();
        for peer in self.peers.values_mut() {
            peer.prober.restart_wait(env);
        }
        self.update_report(env.now());
    }

    fn peer_of(&mut self, conn: ConnId) -> Option<&mut ProbedNode> {
        self.peers.values_mut().find(|peer| peer.prober.owns(conn))
    }

    pub(crate) fn on_connected(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId) {
        if let Some(peer) = self.peer_of(conn) {
            peer.prober.on_connected(env, &data_identity(me));
            peer.delay.on_connected();
        }
    }

    /// Returns whether the frame has come on a connection of the probes.
    pub(crate) fn on_frame(
        &mut self,
        env: &mut dyn Env,
        me: &NodeIdentity,
        conn: ConnId,
        frame: &Frame,
    ) -> bool {
        let is_loaded = self.load.is_loaded() || frame.header.status == Status::Busy;
        let Some((node, peer)) = self.peers.iter_mut().find(|(_, peer)| peer.prober.owns(conn)) else {
            return false;
        };

        peer.prober.on_frame(env, &data_identity(me), frame);
        if frame.header.kind != FrameKind::Pong {
            return true;
        }
        peer.sample_delay(env, conn, is_loaded);

        // A fault of the link explains late answers, and its end is seen sooner.
        let answer_ns = if peer.link_fault().is_some() { 0 } else { peer.prober.last_answer_ns() };
        let bytes_per_second = u64::from(frame.header.traffic_mib()) << 20;
        self.slow_hosts.record(
            *node,
            ProbeSample { added_ns: peer.delay.added_ns(answer_ns), bytes_per_second },
            env.now(),
        );
        true
    }

    pub(crate) fn on_closed(&mut self, now: Mono, conn: ConnId, reason: CloseReason) {
        if let Some(peer) = self.peer_of(conn) {
            peer.prober.on_closed(now, reason);
        }
    }
}

fn is_same_report(one: Option<LinkFault>, other: Option<LinkFault>) -> bool {
    match one.zip(other) {
        Some((LinkFault::Lossy { percent }, LinkFault::Lossy { percent: other })) => {
            percent.abs_diff(other) <= percent.min(other) / LOSS_TOLERANCE_DIVISOR
        }
        Some((one, other)) => {
            discriminant(&one) == discriminant(&other) && one.blames_peer() == other.blames_peer()
        }
        None => one == other,
    }
}

/// Probes greet as a data core does, so any data core answers them.
fn data_identity(me: &NodeIdentity) -> Identity<'static> {
    Identity { key: me.key, ..Identity::new(Some(me.cluster), Role::Node(me.node), me.session) }
}

/// Where `own` probes `peer`. Different nodes take different cores.
fn probed_address(own: &Node, peer: &Node) -> Option<SocketAddr> {
    if own.id == peer.id || peer.disks.is_empty() {
        return None;
    }
    let cores = peer.cores_for(own);
    cores.get((own.id.0 as usize).checked_rem(cores.len())?).copied()
}

fn link_fault(fault: PathFault) -> Option<LinkFault> {
    Some(match fault {
        PathFault::Silent => LinkFault::Silent,
        PathFault::Unresponsive => LinkFault::Unresponsive,
        PathFault::LargePacketsLost { mtu } => LinkFault::NoLargePackets { mtu },
        PathFault::Flapping => LinkFault::Flapping,
        PathFault::Lossy { per_mille } => LinkFault::Lossy { percent: ((per_mille + 5) / 10).max(1) as u8 },
        // It may be mere distance, which `delay` tells apart.
        PathFault::Late { .. } => return None,
    })
}

#[cfg(test)]
mod tests;
