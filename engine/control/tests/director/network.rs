//! The arbiter and the director together, on the reports of nodes and clients.

use super::world::*;
use engine_control::Planted;
use engine_control::arbiter::Arbiter;
use engine_control::director::Director;
use engine_control::director::pg_record::PgRequest;
use engine_control::periods::{COMMON_OUTAGE_SETTLE_MS, EXCLUSION_PROBATION};
use engine_control::reconciler::Reconciler;
use engine_control::txn::votes::Roster;
use engine_control::view::PgEntry;
use placement::connectivity::*;
use placement::layout::{self, Level, Location};
use placement::stalls::client_stalls_key;
use placement::{DrainScope, Live, PgRecord, Settings, key};
use serde_json::json;
use wire::control::{MetaReply, MetaRequest};
use wire::{NodeId, SessionId, SliceId};

const SILENT: LinkFault = LinkFault::Silent;
const LOSSY: LinkFault = LinkFault::Lossy { percent: 10 };
const SLOW: LinkFault = LinkFault::Late { ms: 50, stalled_percent: Some(60) };
const NOBODY: [u64; 0] = [];
/// From the report of a cut to the last record.
const REACTION_MS: u64 = 700;
/// The same for a single link that only one of its ends reports.
const UNCONFIRMED_REACTION_MS: u64 = 1_400;

struct Network {
    world: World,
    arbiter: Arbiter,
    reconciler: Reconciler,
}

fn node_of(slice: &SliceId) -> NodeId {
    NodeId(slice.0 / 10)
}

fn between(some: &[u64], others: &[u64]) -> Vec<(u64, u64)> {
    some.iter().flat_map(|a| others.iter().map(|b| (*a, *b))).collect()
}

fn all_of_five() -> Vec<(u64, u64)> {
    (1..=5).flat_map(|a| (a + 1..=5).map(move |b| (a, b))).collect()
}

impl Network {
    fn new(world: World) -> Self {
        let mut network = Self { world, arbiter: Arbiter::default(), reconciler: Reconciler::default() };
        network.run(1_100);
        network
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            let world = &mut self.world;
            world.advance(50);
            while self.arbiter.is_due(world.now)
                && let Some(request) =
                    self.arbiter.plan(&world.view, &world.director, NodeId(1), &[], world.now)
            {
                let reply = match request {
                    MetaRequest::LeaseKeep { ttl_ms, .. } => MetaReply::Lease { ttl_ms },
                    _ => world.submit(&request),
                };
                self.arbiter.on_reply(&reply, world.now);
            }

            if self.reconciler.is_due(world.now) {
                let roster = Roster { voters: vec![NodeId(1)], joining: vec![], leaving: vec![] };
                for request in self.reconciler.plan(&world.view, &roster, true, world.now) {
                    world.submit(&request);
                    self.reconciler.on_reply();
                }
            }
            if world.view.pgs().values().any(|entry| entry.record.primary.is_none()) {
                world.consent();
            }
            self.recover();
        }
    }

    /// Members get in sync, but not across a cut.
    fn recover(&mut self) {
        let mut pgs = Vec::new();
        for (pg, PgEntry { record, .. }) in self.world.view.pgs() {
            if record.acting.len() > record.in_sync.len() && self.serves(record) {
                pgs.push((*pg, record.acting.len()));
            }
        }

        for (pg, members) in pgs {
            for member in 0..members {
                self.world.request(pg, member, PgRequest::InSync);
            }
        }
    }

    /// Replaces all reports. The first node of a pair reports the second.
    fn report(&mut self, links: &[(u64, u64)], fault: LinkFault) {
        for node in Vec::from_iter(self.world.view.nodes().keys().copied()) {
            let own = links.iter().filter(|(reporter, _)| *reporter == node.0);
            let peers = own.map(|(_, peer)| (NodeId(*peer), PeerFault { fault, path: LinkPath::Public }));
            self.world
                .put(&link_report_key(node), &LinkReport { peers: peers.collect(), ..LinkReport::default() });
        }
    }

    /// Each of these nodes is missed by another hypervisor.
    fn miss(&mut self, nodes: &[u64]) {
        let miss = |node: &u64| {
            let reporter =
                json!({"address": format!("192.0.2.{node}"), "host": node.to_string(), "program": "qemu"});
            json!({"reporter": reporter, "miss": {"target": {"kind": "node", "node": NodeId(*node)}, "fault": SILENT}})
        };
        let misses = Vec::from_iter(nodes.iter().map(miss));
        self.world.put(&client_stalls_key(NodeId(1)), &json!({"stalls": [], "misses": misses}));
    }

    /// The nodes are without a lease for two seconds of five.
    fn flap(&mut self, nodes: &[u64]) {
        self.lose_leases(nodes, 2_000);
        self.run(3_000);
    }

    /// The nodes' processes are without a lease for this long, and have just registered again.
    fn lose_leases(&mut self, nodes: &[u64], ms: u64) {
        let before = self.world.view.live().clone();
        for node in nodes {
            self.world.expire(*node);
        }
        self.run(ms);

        for node in nodes {
            self.world.dead.remove(node);
            self.world.sessions += 1;
            let old = before[&NodeId(*node)].clone();
            let live =
                Live { session: SessionId(self.world.sessions), first_session: Some(old.process()), ..old };
            self.world.put(&key::live(NodeId(*node)), &live);
        }
    }

    fn change_leader(&mut self) {
        self.arbiter = Arbiter::default();
        self.world.director = Director::new(Planted::none());
        self.world.director.lead(&self.world.view, self.world.now);
    }

    fn verdict(&self) -> &NetworkVerdict {
        self.world.view.connectivity.verdict()
    }

    fn excluded(&self) -> Vec<u64> {
        self.verdict().excluded.keys().map(|node| node.0).collect()
    }

    fn records(&self) -> impl Iterator<Item = &PgRecord> {
        self.world.view.pgs().values().map(|entry| &entry.record)
    }

    fn acts(&self, node: u64) -> bool {
        self.records().flat_map(|record| &record.acting).any(|slice| node_of(slice).0 == node)
    }

    fn reached(&self, from: &SliceId, members: &[SliceId]) -> usize {
        let fault = |member| self.world.view.connectivity.fault_between(node_of(from), node_of(member));
        members.iter().filter(|member| fault(member) != Some(SILENT)).count()
    }

    fn serves(&self, record: &PgRecord) -> bool {
        record.primary.is_some_and(|primary| self.reached(&primary, &record.acting) == record.acting.len())
    }

    fn is_clean(&self) -> bool {
        let is_clean = |pg: &PgRecord| pg.is_whole(pg.target.len() as u8) && pg.primary == Some(pg.target[0]);
        self.excluded().is_empty() && self.records().all(is_clean)
    }
}

fn serves_wherever_it_can(world: fn() -> World) {
    for bits in 1..1024 {
        let cuts = Vec::from_iter((0..10).filter(|at| bits >> at & 1 == 1).map(|at| all_of_five()[at]));
        let mut network = Network::new(world());
        let minimum = usize::from(network.world.view.pools()[&POOL].min_copies);
        network.report(&cuts, SILENT);
        network.run(if cuts.len() == 1 { UNCONFIRMED_REACTION_MS } else { REACTION_MS });

        let mut partitioned = 0;
        for record in network.records() {
            let can_serve =
                record.target.iter().any(|slice| network.reached(slice, &record.target) >= minimum);
            assert_eq!(network.serves(record), can_serve, "{cuts:?}: {record:?}");
            assert!(record.in_sync.len() >= minimum, "{cuts:?}: {record:?}");
            partitioned += u32::from(!can_serve);
        }

        let records = network.world.records();
        network.run(3_000);
        assert_eq!(network.world.records(), records, "{cuts:?}");
        assert_eq!(network.verdict().partitioned_pgs, partitioned, "{cuts:?}");
    }
}

#[test]
fn under_every_set_of_cuts_each_replicated_pg_serves_that_can_and_then_rests() {
    serves_wherever_it_can(|| World::new(5, 3, 2));
}

#[test]
fn under_every_set_of_cuts_each_coded_pg_serves_that_can_and_then_rests() {
    serves_wherever_it_can(|| World::coded(5, 2, 2));
}

#[test]
fn one_room_goes_on_is_not_marked_out_and_the_order_of_recovery_blames_nobody() {
    let mut network = Network::new(World::new(5, 5, 2));
    network.world.put(key::SETTINGS, &Settings { out_after_s: 5, ..Settings::default() });
    for (node, room) in (1..).zip(["a", "b", "a", "b", "a"]) {
        network.world.put(&layout::node_key(NodeId(node)), &Location::from([(Level::Room, room.into())]));
    }

    let cuts = between(&[1, 3, 5], &[2, 4]);
    for known in [2, 4, 6] {
        network.report(&cuts[..known], SILENT);
        network.run(200);
        assert_eq!(network.excluded(), NOBODY);
    }
    network.run(10_000);
    assert_eq!(network.verdict().domain, Some(ExcludedDomain { level: Level::Room, label: "b".into() }));
    assert!(network.records().all(|record| network.serves(record)) && !network.acts(2) && !network.acts(4));
    assert!(network.world.view.out().is_empty());

    network.report(&cuts[..2], SILENT);
    network.run(5_000);
    assert_eq!(network.excluded(), [2, 4]);
    network.report(&[], SILENT);
    network.run(EXCLUSION_PROBATION.term.min_ms + 3_000);
    assert!(network.is_clean());
}

#[test]
fn the_stale_side_stays_excluded_when_the_other_loses_a_host() {
    let mut network = Network::new(World::new(4, 4, 2));
    network.report(&between(&[3, 4], &[1, 2]), SILENT);
    network.run(REACTION_MS);
    assert_eq!(network.excluded(), [3, 4]);

    network.world.expire(2);
    network.run(30_000);
    assert_eq!(network.excluded(), [3, 4]);
}

#[test]
fn a_drained_side_goes_although_it_is_larger() {
    let mut network = Network::new(World::new(5, 5, 2));
    for node in 1..=3 {
        network.world.drain(node, Some(DrainScope::Primaries));
    }

    network.report(&between(&[1, 2, 3], &[4, 5]), SILENT);
    network.run(REACTION_MS);
    assert_eq!(network.excluded(), [1, 2, 3]);
}

#[test]
fn probation_doubles_across_leaders_until_it_is_forgotten() {
    let mut network = Network::new(World::new(3, 3, 2));
    for round in 0..6 {
        network.report(&between(&[1, 3], &[2]), SILENT);
        network.run(REACTION_MS);
        network.change_leader();
        network.run(2_000);

        network.report(&[], SILENT);
        network.run(EXCLUSION_PROBATION.term.pause_ms(round) - 100);
        assert!(!network.acts(2) && network.verdict().excluded[&NodeId(2)].is_on_probation);
        network.run(3_000);
        assert!(network.is_clean(), "round {round}");
    }

    network.run(EXCLUSION_PROBATION.forgiven_after_ms);
    assert!(!network.world.kv.contains_key(NETWORK_VERDICT));
}

#[test]
fn the_wrong_end_of_a_first_link_returns_at_once() {
    let mut network = Network::new(World::new(5, 3, 2));
    network.report(&[(2, 5)], SILENT);
    network.run(UNCONFIRMED_REACTION_MS);
    assert_eq!(network.excluded(), [5]);

    network.report(&between(&[2], &[1, 3, 4, 5]), SILENT);
    network.run(2 * REACTION_MS);
    assert_eq!(network.excluded(), [2]);
    assert!(network.verdict().returned.is_empty() && network.records().all(|record| network.serves(record)));
}

#[test]
fn a_lossy_or_slow_node_acts_only_while_the_redundancy_of_new_writes_needs_it() {
    for fault in [LOSSY, SLOW] {
        for min_copies in [2, 1] {
            let mut network = Network::new(World::new(3, 3, min_copies));
            network.report(&between(&[1, 3], &[2]), fault);
            network.run(6_000);
            assert!(!network.acts(2));

            network.world.expire(3);
            network.run(1_500);
            assert_eq!(network.world.primaries_of(1), PGS as usize);
            assert_eq!(network.verdict().needed, [NodeId(2)].into());
            assert!(network.records().all(|record| record.in_sync.len() == 2));

            network.world.register(3);
            network.run(1_500);
            assert!(!network.acts(2) && network.records().all(|record| network.serves(record)));
        }
    }
}

#[test]
fn a_lossy_or_slow_node_keeps_the_only_parity_and_leads_nothing_so_that_another_host_may_die() {
    for fault in [LOSSY, SLOW] {
        let mut network = Network::new(World::coded(3, 2, 1));
        network.report(&between(&[1, 3], &[2]), fault);
        network.run(8_000);
        assert_eq!(network.excluded(), [2]);
        assert_eq!(network.verdict().needed, [NodeId(2)].into());
        assert_eq!(network.world.primaries_of(2), 0);
        assert!(network.records().all(|record| record.is_whole(3)));

        network.world.expire(3);
        network.run(1_500);
        assert_eq!(network.world.primaries_of(1), PGS as usize);
    }
}

#[test]
fn a_lossy_node_is_left_out_of_a_code_that_has_another_parity() {
    let mut network = Network::new(World::coded(4, 2, 2));
    network.report(&between(&[1, 3, 4], &[2]), LOSSY);
    network.run(6_000);
    assert!(!network.acts(2) && network.records().all(|record| network.serves(record)));
}

#[cfg(feature = "planted")]
#[test]
fn the_planted_preference_for_speed_leaves_new_writes_without_parity() {
    let mut world = World::coded(3, 2, 1);
    world.director = Director::new(Planted::with(engine_control::planted::Bug::SpeedBeforeRedundancy));
    world.director.lead(&world.view, world.now);

    let mut network = Network::new(world);
    network.report(&between(&[1, 3], &[2]), LOSSY);
    network.run(8_000);
    assert!(!network.acts(2));
}

#[test]
fn the_host_that_is_reported_as_slow_goes_and_not_its_reporter_and_it_returns_when_the_report_ends() {
    for (reporter, slow) in [(3, 1), (1, 3)] {
        let mut network = Network::new(World::new(3, 3, 2));
        network.report(&[(reporter, slow)], SLOW);
        network.run(6_000);
        assert_eq!(network.excluded(), [slow]);

        network.report(&[], SLOW);
        network.run(EXCLUSION_PROBATION.term.min_ms + 5_000);
        assert!(network.is_clean());
    }
}

#[test]
fn no_host_is_excluded_while_the_links_come_back_one_by_one_after_a_common_outage() {
    let mut network = Network::new(World::new(5, 3, 2));
    network.lose_leases(&[1, 2, 3, 4, 5], 30_000);

    let links = all_of_five();
    for left in [10, 7, 4, 2, 0] {
        network.report(&links[..left], SILENT);
        for _ in 0..10 {
            network.run(100);
            assert_eq!(network.excluded(), NOBODY, "{left} links are left");
        }
    }
    network.run(10_000);
    assert!(network.is_clean() && network.verdict().returned.is_empty());
}

#[test]
fn a_cut_that_outlasts_a_common_outage_is_judged_and_the_outage_of_a_minority_delays_nothing() {
    for (away, wait_ms) in [(&[1, 2, 3, 4, 5][..], COMMON_OUTAGE_SETTLE_MS), (&[3, 4], 0)] {
        let mut network = Network::new(World::new(5, 3, 2));
        network.lose_leases(away, 2_000);
        network.report(&between(&[1, 2, 3, 4], &[5]), SILENT);
        network.run(wait_ms + REACTION_MS);
        assert_eq!(network.excluded(), [5], "{away:?}");
    }
}

#[test]
fn when_most_hosts_are_excluded_they_return_without_probation() {
    let mut network = Network::new(World::new(5, 3, 2));
    network.report(&all_of_five(), SILENT);
    network.run(REACTION_MS);
    assert_eq!(network.excluded().len(), 4);

    network.report(&[], SILENT);
    network.run(REACTION_MS);
    assert_eq!(network.excluded(), NOBODY);
}

#[test]
fn nobody_goes_while_everybody_is_slow_nor_while_that_ends() {
    let mut network = Network::new(World::new(5, 3, 2));
    let links = all_of_five();
    network.report(&links, LOSSY);
    network.run(100_000);
    assert_eq!(network.verdict().widespread.as_ref().unwrap().link_count, 10);

    for left in (0..links.len()).rev() {
        network.report(&links[..left], LOSSY);
        network.run(6_000);
        assert!(network.is_clean(), "{left}");
    }
    assert_eq!(*network.verdict(), NetworkVerdict::default());
}

#[test]
fn where_all_links_are_late_a_cut_is_judged_and_forgiven_as_ever() {
    let late = LinkFault::Late { ms: 30, stalled_percent: None };
    let mut network = Network::new(World::new(5, 3, 2));
    network.report(&all_of_five(), late);
    network.run(10_000);

    let cut = PeerFault { fault: SILENT, path: LinkPath::Public };
    let peers = (1..=4).map(|peer| (NodeId(peer), cut)).collect();
    network.world.put(&link_report_key(NodeId(5)), &LinkReport { peers, ..LinkReport::default() });
    network.run(REACTION_MS);
    assert_eq!(network.excluded(), [5]);

    network.report(&all_of_five(), late);
    network.run(EXCLUSION_PROBATION.term.min_ms + 3_000);
    assert!(network.is_clean());
}

#[test]
fn a_flapping_node_stays_out_unless_most_flap() {
    for (flapping, excluded) in [(&[5][..], &[5][..]), (&[3, 4, 5], &[])] {
        let mut network = Network::new(World::new(5, 3, 2));
        for round in 1..=8 {
            network.flap(flapping);
            assert_eq!(network.excluded(), if round < 3 { &[] } else { excluded });
            assert_eq!(network.acts(5), network.excluded().is_empty());
        }
        network.run(12_000);
        assert!(network.is_clean());
    }
}

#[test]
fn a_leader_that_is_paused_itself_blames_nobody_for_lost_leases() {
    for (pause_ms, excluded) in [(100, &[5][..]), (700, &[])] {
        let mut network = Network::new(World::new(5, 3, 2));
        for _ in 0..4 {
            let due = network.world.now;
            network.world.advance(pause_ms);
            network.arbiter.on_tick(due, network.world.now);
            network.flap(&[5]);
        }
        assert_eq!(network.excluded(), excluded);
    }
}

#[test]
fn a_dead_node_is_not_excluded_and_a_restarted_one_starts_clean() {
    let mut network = Network::new(World::new(3, 3, 2));
    network.world.expire(2);
    network.report(&between(&[1, 3], &[2]), SILENT);
    network.run(2_000);
    assert_eq!(network.excluded(), NOBODY);

    network.world.register(2);
    network.run(REACTION_MS);
    assert_eq!(network.excluded(), [2]);

    network.world.expire(2);
    network.world.register(2);
    network.report(&[], SILENT);
    network.run(200);
    assert!(network.acts(2));
}

#[test]
fn the_copies_of_a_node_that_stays_excluded_are_made_elsewhere() {
    let mut network = Network::new(World::new(4, 3, 2));
    network.world.put(key::SETTINGS, &Settings { out_after_s: 5, ..Settings::default() });
    network.report(&between(&[1, 2, 3], &[4]), SILENT);
    network.run(8_000);
    assert!(network.records().all(|record| record.is_whole(3)) && !network.acts(4));

    network.report(&[], SILENT);
    network.run(EXCLUSION_PROBATION.term.min_ms + 5_000);
    assert!(network.is_clean() && network.acts(4));
}

#[test]
fn an_excluded_host_does_not_keep_a_dead_one_from_being_marked_out() {
    let mut network = Network::new(World::new(4, 3, 2));
    network.world.put(key::SETTINGS, &Settings { out_after_s: 5, ..Settings::default() });
    network.world.expire(2);
    network.report(&[(3, 4)], SILENT);
    network.run(8_000);
    assert!(network.excluded().len() == 1 && network.world.view.out().contains(&NodeId(2)));
}

#[test]
fn primaries_leave_a_node_that_a_client_misses_unless_another_client_would_lose() {
    for world in [World::new(3, 3, 2), World::coded(3, 2, 1)] {
        let mut network = Network::new(world);
        let before = network.world.records();
        network.miss(&[1, 2, 3]);
        network.run(3_000);
        assert_eq!(network.world.records(), before);

        network.miss(&[1, 2]);
        for ms in [100, 5_000] {
            network.run(ms);
            assert_eq!(network.world.primaries_of(3), PGS as usize);
            assert!(network.excluded().is_empty() && network.records().all(|record| record.is_whole(3)));
        }

        network.world.drain(3, Some(DrainScope::Primaries));
        network.run(1_000);
        assert_eq!(network.world.primaries_of(3), 0);

        network.world.drain(3, None);
        network.miss(&[]);
        network.run(3_000);
        assert!(network.is_clean());
    }
}

#[test]
fn a_short_silence_of_one_link_excludes_a_node_only_if_both_ends_report_it() {
    for (links, excluded) in [(&[(4, 5)][..], 0), (&[(4, 5), (5, 4)], 1)] {
        let mut network = Network::new(World::new(5, 3, 2));
        network.report(links, SILENT);
        network.run(REACTION_MS);
        assert_eq!(network.excluded().len(), excluded, "{links:?}");
    }
}
