//! Finds the nodes and leaders that this client misses, for its reports (`stalls`). The cluster then moves their work elsewhere.
//!
//! Requests that wait only raise a suspicion, as a slow disk or a busy CPU delays them too. A prober then measures the path, by the
//! rules that nodes apply to each other. While a path is in doubt, some other nodes are probed as *references*. If those fail too, the
//! fault is on this side: the client is *isolated*, and blames nobody. While requests are answered promptly, nothing is probed.
//!
//! # Invariants
//!
//! - A miss begins only while a reference is sound, and has been for longer than the fault takes to show or to clear.
//! - A missed node is probed until its miss ends, although no request goes there any more.
//! - No leader is missed while the metadata store is silent.
//! - All times are those of a `LoopClock`, which stands still while the client is not polled.

mod baselines;
mod misses;
mod path;

use crate::context::ClientContext;
use crate::identity::Plane;
use crate::map::{ClusterMap, Endpoint};
use crate::peer::{OVERDUE_MS, PeerWait, SLOW_MS};
use crate::subscriptions::{Subscriber, Subscription, node_keys};
use baselines::Baselines;
use misses::Misses;
use path::ProbedPath;
use placement::connectivity::LinkFault;
use placement::stalls::{Miss, MissTarget};
use reactor::{Env, Event, LoopClock};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use wire::{FrameKind, ImageId, NodeId};

/// The client's tick while it probes.
pub(crate) const PROBE_TICK_MS: u64 = 100;
/// The most that one tick advances the clock.
const STEP_MS_MAX: u64 = 500;
/// How often slow requests have to be seen before their path is probed, and the longest time between two sightings.
const SIGHTINGS_MIN: u32 = 4;
const SIGHTING_GAP_MS: u64 = 10_000;
/// One sighting of a request this old is enough. It may have waited for a retransmission, and a quiet client has few of those.
/// RDMA retransmits after 67 ms, and TCP after 200.
const RETRANSMISSION_MS: u64 = 50;
/// The silence after which a core is probed in place of another core of its node, which answers.
const OTHER_CORE_MS: u64 = 1_000;
/// How many references are wanted, and after how many faulty nodes the search for them ends.
const REFERENCES: usize = 2;
const DOUBTFUL_NODES_MAX: usize = 16;
/// How long the signs of isolation have to last. A client that was cut off from everything is not isolated when it comes back.
const ISOLATION_MS: u64 = 1_500;
/// A leader that is missed this soon after its move has been lost by that move.
const AFTER_MOVE_MS: u64 = 60_000;
/// How long a gateway's note counts.
const LEADER_NOTE_TTL_MS: u64 = 30_000;

/// What a gateway knows of a volume's leader.
#[derive(Clone, Copy, Debug)]
pub struct LeaderNote<'a> {
    /// The volume, which need not be open.
    pub volume: ImageId,
    /// The host and the address in the leader's record, if there is one.
    pub leader: Option<(&'a str, SocketAddr)>,
    /// How long the oldest call has waited for it.
    pub waited_ms: u64,
}

/// The present or last leader of a volume.
#[derive(Default)]
struct KnownLeader {
    host: String,
    address: Option<SocketAddr>,
    noted_ms: u64,
    /// When it took over, if this client was served before the moves began.
    moved_ms: Option<u64>,
}

#[derive(Default)]
struct Sightings {
    count: u32,
    last_ms: u64,
}

#[derive(Default)]
pub(crate) struct Reach {
    clock: LoopClock<STEP_MS_MAX>,
    sightings: BTreeMap<MissTarget, Sightings>,
    /// At most one for each live node and each known leader.
    paths: BTreeMap<MissTarget, ProbedPath>,
    leaders: BTreeMap<ImageId, KnownLeader>,
    pub baselines: Baselines,
    misses: Misses,
    isolated_since_ms: Option<u64>,
    isolation: Option<LinkFault>,
    /// The owner wants to know of isolation without having requests.
    pub checks_isolation: bool,
}

impl Reach {
    #[inline]
    pub(crate) fn is_probing(&self) -> bool {
        !self.paths.is_empty()
    }

    pub(crate) fn isolation(&self) -> Option<LinkFault> {
        self.isolation
    }

    /// What to report, the most urgent first.
    pub(crate) fn report(&self) -> Vec<Miss> {
        if let Some(fault) = self.isolation {
            return vec![Miss { target: MissTarget::Cluster, fault, is_after_move: false }];
        }

        let mut misses: Vec<Miss> = self.misses.active().cloned().collect();
        misses.sort_by_key(|miss| !self.paths.contains_key(&miss.target));
        misses
    }

    pub(crate) fn note_leader(&mut self, LeaderNote { volume, leader, waited_ms }: LeaderNote) {
        let known = self.leaders.entry(volume).or_default();
        known.noted_ms = self.clock.now_ms();
        known.address = leader.map(|(_, address)| address);
        let Some((host, address)) = leader else { return };

        if known.host != host {
            let former = std::mem::replace(&mut known.host, host.to_owned());
            let was_served = !former.is_empty()
                && self
                    .misses
                    .get(&MissTarget::Leader { volume, host: former })
                    .is_none_or(|miss| miss.is_after_move);
            known.moved_ms = was_served.then_some(self.clock.now_ms());
        }

        // A leader that returns to a missed host is probed at once.
        let target = MissTarget::Leader { volume, host: host.to_owned() };
        let is_overdue = waited_ms >= OVERDUE_MS || self.misses.has(&target);
        if is_overdue || (waited_ms >= SLOW_MS && self.count_sighting(&target, waited_ms)) {
            let path = self
                .paths
                .entry(target)
                .or_insert_with(|| ProbedPath::to_leader(address, self.clock.now_ms()));
            path.keep(self.clock.now_ms(), is_overdue);
        }
    }

    /// Returns whether slow requests have been seen often enough.
    fn count_sighting(&mut self, target: &MissTarget, waited_ms: u64) -> bool {
        let sightings = self.sightings.entry(target.clone()).or_default();
        sightings.count = sightings.count.saturating_add(1);
        sightings.last_ms = self.clock.now_ms();
        sightings.count >= SIGHTINGS_MIN || waited_ms >= RETRANSMISSION_MS
    }

    /// Takes an event if it belongs to a prober. Returns whether it did.
    #[inline(never)]
    pub(crate) fn intercept(&mut self, env: &mut dyn Env, event: &Event, cx: &ClientContext) -> bool {
        let (Event::Connected { conn } | Event::Frame { conn, .. } | Event::Closed { conn, .. }) = event
        else {
            return false;
        };
        // Answers to requests are spared the search.
        if matches!(event, Event::Frame { frame, .. } if matches!(frame.header.kind, FrameKind::ReadReply | FrameKind::WriteReply))
        {
            return false;
        }
        let Some((target, path)) = self.paths.iter_mut().find(|(_, path)| path.owns(*conn)) else {
            return false;
        };

        // A reference may have had no other connection.
        if matches!(event, Event::Connected { .. }) && target.node().is_some() {
            self.baselines.on_connected(env, *conn, path.addr().ip());
        }

        let plane = if target.node().is_some() { Plane::Data } else { Plane::Control };
        path.on_event(env, event, &cx.identity.of_probers(plane), self.clock.now_ms());
        true
    }

    /// Returns whether it was due. The client also ticks for each retry.
    pub(crate) fn tick(&mut self, env: &mut dyn Env, cx: &mut ClientContext) -> bool {
        if env.now() < self.clock.ticked_at().plus_ms(PROBE_TICK_MS / 2) {
            return false;
        }
        let step_ms = self.clock.tick(env.now()).ran_ms();

        for wait in cx.io.sample_waits(step_ms) {
            self.suspect_node(env, &cx.map, &wait);
        }
        if self.checks_isolation || self.paths.values().any(|path| path.is_in_doubt(self.clock.now_ms())) {
            self.keep_references(env, cx);
        }
        if cx.control.is_store_silent() {
            self.forget_leaders();
        }
        self.drop_unneeded(env, &cx.map);

        for path in self.paths.values_mut() {
            path.poll(env, self.baselines.round_trip_ns(path.addr().ip()), self.clock.now_ms());
        }
        self.update_isolation(cx);
        self.update_misses(&cx.map);
        self.avoid_faulty_nodes(env, cx);
        true
    }

    fn suspect_node(&mut self, env: &mut dyn Env, map: &ClusterMap, wait: &PeerWait) {
        let target = MissTarget::Node { node: wait.endpoint.node };
        let is_overdue = wait.silent_ms >= OVERDUE_MS;
        if !is_overdue && !self.count_sighting(&target, wait.waited_ms) {
            return;
        }

        // A firewall may block the port of one core.
        if let Some(path) = self.paths.get_mut(&target)
            && path.addr() != wait.endpoint.addr
            && wait.silent_ms >= OTHER_CORE_MS
            && path.has_just_answered(self.clock.now_ms())
        {
            path.close(env);
            self.paths.remove(&target);
        }
        self.probe_node(map, wait.endpoint, is_overdue);
    }

    fn probe_node(&mut self, map: &ClusterMap, endpoint: Endpoint, is_urgent: bool) {
        let Some(session) = map.session_of(endpoint.node) else { return };
        let path = self.paths.entry(MissTarget::Node { node: endpoint.node });
        path.or_insert_with(|| ProbedPath::to_node(endpoint, session, self.clock.now_ms()))
            .keep(self.clock.now_ms(), is_urgent);
    }

    fn keep_references(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        // A gateway may have no image open, and then it does not know the nodes.
        if !self.leaders.is_empty() && cx.subscriptions.prefixes_of(Subscriber::Reach).is_none() {
            cx.subscriptions.insert(Subscriber::Reach, Subscription::to_prefixes(node_keys().into()));
            cx.publish_subscriptions(env);
        }

        // Each client has its own order, which spreads the probes over nodes and racks.
        let mut candidates = cx.map.references();
        let seed = cx.identity.session().0;
        candidates.sort_by_cached_key(|it| wire::block_crc(&seed.wrapping_mul(it.node.0).to_le_bytes()));
        candidates.truncate(DOUBTFUL_NODES_MAX + REFERENCES);
        candidates
            .retain(|it| self.path_to(it.node).is_none_or(|path| !path.is_in_doubt(self.clock.now_ms())));

        for endpoint in candidates.into_iter().take(REFERENCES) {
            self.probe_node(&cx.map, endpoint, true);
        }
    }

    fn path_to(&self, node: NodeId) -> Option<&ProbedPath> {
        self.paths.get(&MissTarget::Node { node })
    }

    fn reference_paths(&self, map: &ClusterMap) -> Vec<&ProbedPath> {
        if !self.is_probing() {
            return Vec::new();
        }
        map.references().iter().filter_map(|endpoint| self.path_to(endpoint.node)).collect()
    }

    /// Without a quorum all leaders lose their leases and stop, while their records stay. That is not a fault of the way to their hosts.
    fn forget_leaders(&mut self) {
        self.leaders.clear();
        self.misses.forget_leaders();
    }

    fn drop_unneeded(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        let now_ms = self.clock.now_ms();
        self.sightings.retain(|_, sightings| now_ms - sightings.last_ms < SIGHTING_GAP_MS);
        self.leaders.retain(|_, known| now_ms - known.noted_ms < LEADER_NOTE_TTL_MS);

        // Requests need the last sockets more, and a failure to connect would prove nothing.
        let lacks_sockets = self.is_probing() && env.shortage().is_some();
        self.paths.retain(|target, path| {
            let is_current = match target {
                MissTarget::Node { node } => {
                    map.session_of(*node) == path.session() && !map.is_excluded(*node)
                }
                MissTarget::Leader { volume, .. } => {
                    self.leaders.get(volume).is_some_and(|known| known.address == Some(path.addr()))
                }
                MissTarget::Cluster => false,
            };

            let stays = is_current && !lacks_sockets && (path.is_wanted(now_ms) || self.misses.has(target));
            if !stays {
                path.close(env);
            }
            stays
        });
    }

    /// A client that misses most nodes is isolated too: serving it would put all primaries on the few that are left.
    fn update_isolation(&mut self, cx: &ClientContext) {
        let references = self.reference_paths(&cx.map);
        let faults: Vec<LinkFault> = references.iter().filter_map(|path| path.fault()).collect();
        let reaches_none = references.iter().all(|path| path.sound_for_ms(self.clock.now_ms()).is_none());
        let is_isolated =
            faults.len() >= REFERENCES && (reaches_none || 2 * faults.len() > cx.map.serving_nodes().count());

        if !is_isolated {
            self.isolated_since_ms = None;
            self.isolation = None;
        } else if !cx.control.is_up() {
            self.isolated_since_ms = None;
        } else if self.clock.now_ms() - *self.isolated_since_ms.get_or_insert(self.clock.now_ms())
            >= ISOLATION_MS
        {
            self.isolation = self.isolation.or(faults.into_iter().max());
        }
    }

    fn update_misses(&mut self, map: &ClusterMap) {
        let now_ms = self.clock.now_ms();
        if self.isolation.is_some() {
            self.misses = Misses::default();
            return;
        }

        let sound_for_ms =
            self.reference_paths(map).iter().filter_map(|path| path.sound_for_ms(now_ms)).max();
        let reference_ms = sound_for_ms.filter(|_| self.isolated_since_ms.is_none());
        for (target, path) in &self.paths {
            let Some(fault) = reference_ms.and_then(|ms| path.proven_fault(now_ms, ms)) else { continue };
            let moved_ms = target.volume().and_then(|volume| self.leaders.get(&volume)?.moved_ms);
            let is_after_move = moved_ms.is_some_and(|moved_ms| now_ms - moved_ms < AFTER_MOVE_MS);
            self.misses.begin(Miss { target: target.clone(), fault, is_after_move }, now_ms);
        }

        self.misses.expire(now_ms, |target| self.paths.get(target));
    }

    fn avoid_faulty_nodes(&self, env: &mut dyn Env, cx: &mut ClientContext) {
        let missed = self.misses.active().filter_map(|miss| miss.target.node());
        let avoided: BTreeSet<NodeId> = missed.chain(cx.map.excluded()).collect();

        cx.control.set_avoided(avoided.iter().filter_map(|node| cx.map.control_addr(*node)));
        cx.io.avoid(env, &cx.map, &avoided);
    }
}
