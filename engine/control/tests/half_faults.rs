//! Leases and the route to the metadata under cut links, lost large packets and slow disks.

use crate::rig::*;
use engine::{ToControl, ToData};
use engine_control::Phase;
use placement::layers::{Seen, seen_key};
use wire::control::{ControlMsg, MetaReply, MetaRequest, Write};
use wire::{NodeId, Revision, SessionId};

/// A node's index in the rig is its number less one.
struct Cluster {
    rig: Rig,
    nodes: usize,
    leader: usize,
}

impl Cluster {
    fn new(voters: u64, nodes: usize) -> Self {
        let mut rig = Rig::new(&Vec::from_iter(1..=voters));
        for id in 1..=nodes {
            rig.start_node(id as u64);
        }
        rig.until(3_000, "registered", |rig| {
            (0..nodes).all(|node| rig.status(node).phase == Phase::Registered)
        });
        rig.run(1_000);

        let leader = (0..nodes).find(|node| rig.status(*node).leading).unwrap();
        assert_eq!(leader, 0);
        Self { rig, nodes, leader }
    }

    /// The sessions that the third voter takes for live.
    fn sessions(&self) -> Vec<SessionId> {
        self.rig.core(2).view().live().values().map(|live| live.session).collect()
    }

    fn client(&mut self, node: usize) -> Client {
        let mut client = self.rig.client();
        client.open(&mut self.rig, node as u64 + 1);
        client
    }

    fn put(&mut self, node: usize, key: &str, bytes: usize) -> Revision {
        match self.client(node).ask(&mut self.rig, put(key, bytes)) {
            MetaReply::Applied { revision } => revision,
            other => panic!("at node {node}: {other:?}"),
        }
    }

    fn assert_all_serve(&mut self) {
        let start_ms = self.rig.now_ms();
        for node in 0..self.nodes {
            self.put(node, "/test", 1);
        }
        assert!(self.rig.now_ms() - start_ms < 100);
    }
}

/// The value has no repetitions, so that it is as large in a compressed frame.
fn put(key: &str, bytes: usize) -> MetaRequest {
    let words = (0..).map(|number| format!("{:08x}", wire::block_crc(format!("{number}{key}").as_bytes())));
    let text: String = words.flat_map(String::into_bytes).map(char::from).take(bytes).collect();
    let write = Write::Put { key: key.into(), value: format!("\"{text}\""), lease: None };
    MetaRequest::Txn { compares: Vec::new(), writes: vec![write] }
}

fn is_live(rig: &Rig, node: usize) -> bool {
    rig.core(2).view().live().contains_key(&NodeId(node as u64 + 1))
}

#[test]
fn two_rooms_that_reach_the_witness_keep_their_leases_and_the_metadata() {
    for (voters, phase_ms) in [(3, 0), (3, 70), (3, 140), (5, 0), (5, 100)] {
        let mut cluster = Cluster::new(voters, 9);
        let sessions = cluster.sessions();
        cluster.rig.run(phase_ms);
        cluster.rig.part(&[0, 3, 5, 7], &[1, 4, 6, 8]);
        cluster.rig.run(2_000);
        cluster.assert_all_serve();

        // After the repair the second voter uses its own replica again, and needs no witness.
        cluster.rig.repair_links();
        cluster.rig.run(5_000);
        cluster.assert_all_serve();
        assert_eq!(cluster.sessions(), sessions);
        assert!(cluster.rig.status(cluster.leader).leading);

        cluster.rig.cut(2, true);
        cluster.put(1, "/test", 1);
    }
}

#[test]
fn a_voter_on_a_detour_still_elects() {
    let mut cluster = Cluster::new(3, 3);
    let sessions = cluster.sessions();
    cluster.rig.part(&[0], &[1]);
    cluster.rig.run(2_000);
    cluster.rig.kill(0);
    cluster.rig.run(2_000);
    cluster.put(1, "/test", 1);
    assert_eq!(cluster.sessions(), sessions[1..]);
}

#[test]
fn a_stalled_root_disk_costs_the_leadership_and_no_lease() {
    for stalled in 0..2 {
        let mut cluster = Cluster::new(3, 6);
        let sessions = cluster.sessions();
        cluster.rig.slow_disk(stalled, 9_000);
        cluster.put(2, "/test", 1);
        cluster.rig.until(800, "another leads", |rig| {
            (0..3).any(|node| node != stalled && rig.status(node).leading)
        });
        cluster.rig.run(1_500);
        cluster.assert_all_serve();

        cluster.rig.repair_links();
        cluster.rig.run(12_000);
        cluster.assert_all_serve();
        assert_eq!(cluster.sessions(), sessions);
    }
}

#[test]
fn slow_root_disks_everywhere_cost_neither() {
    for disk_ms in [200, 600, 1_000] {
        let mut cluster = Cluster::new(3, 5);
        let sessions = cluster.sessions();
        for voter in 0..3 {
            cluster.rig.slow_disk(voter, disk_ms + disk_ms * (2 - voter as u64) / 10);
        }

        let mut client = cluster.client(2);
        for ticket in 1..60 {
            client.tell(&mut cluster.rig, &ControlMsg::Meta { ticket, request: put("/test", 1) });
            cluster.rig.run(300);
            assert!(cluster.rig.status(cluster.leader).leading, "{disk_ms} ms");
            assert_eq!(cluster.sessions(), sessions, "{disk_ms} ms");
        }
    }
}

#[test]
fn a_node_without_large_packets_loses_its_lease_and_its_subscribers_until_the_repair() {
    for faulty in [0, 1, 4] {
        let mut cluster = Cluster::new(3, 6);
        let mut others = cluster.sessions();
        others.remove(faulty);
        let mut subscriber = cluster.client(faulty);
        subscriber.tell(&mut cluster.rig, &ControlMsg::Subscribe { prefixes: vec!["/none".into()] });

        cluster.rig.lose_large_frames(faulty);

        // An attempt gets stuck on each voter's link to a faulty leader, which thereby loses its majority.
        let start_ms = cluster.rig.now_ms();
        let mut client = cluster.client(2);
        loop {
            let reply = client.ask(&mut cluster.rig, put("/large", 4_000));
            let took_ms = cluster.rig.now_ms() - start_ms;
            assert!(took_ms < 3_000, "node {faulty}: {reply:?} after {took_ms} ms");
            if matches!(reply, MetaReply::Applied { .. }) {
                break;
            }
        }

        cluster.rig.until(3_000, "lease lost", |rig| !is_live(rig, faulty));
        assert!(subscriber.is_closed(&cluster.rig), "node {faulty}");
        for _ in 0..100 {
            cluster.rig.run(100);
            assert_eq!(cluster.sessions(), others, "node {faulty}");
        }

        cluster.rig.repair_links();
        cluster.rig.until(2_000, "back", |rig| is_live(rig, faulty));
    }
}

#[test]
fn a_map_that_takes_seconds_to_arrive_costs_no_lease() {
    let mut cluster = Cluster::new(3, 4);
    let sessions = cluster.sessions();
    cluster.rig.throttle(3, 500);
    for key in 0..14 {
        cluster.put(2, &format!("/large/{key}"), 100_000);
    }

    cluster.rig.run(8_000);
    cluster.assert_all_serve();
    assert_eq!(cluster.sessions(), sessions);
}

#[test]
fn a_node_whose_core_hangs_in_the_barrier_has_no_lease_until_it_answers() {
    let answer = |rig: &mut Rig, node| {
        let asked = rig.with_told(node, |(_, _, msg)| match msg {
            ToData::Layers { revision, .. } => Some(*revision),
            _ => None,
        });
        for core in 0..2 {
            rig.tell(
                node,
                core,
                ToControl::Seen(Seen { revision: *asked.last().unwrap(), ..Seen::default() }),
            );
        }
    };

    // One node's word makes all others ask their cores.
    let mut cluster = Cluster::new(3, 4);
    let sessions = cluster.sessions();
    let revision = cluster.put(2, "/test", 1);
    let value = serde_json::to_string(&Seen { revision, ..Seen::default() }).unwrap();
    let writes = vec![Write::Put { key: seen_key(NodeId(1)), value, lease: Some(sessions[0].0) }];
    cluster.client(2).ask(&mut cluster.rig, MetaRequest::Txn { compares: Vec::new(), writes });
    cluster.rig.run(10);
    (0..3).for_each(|node| answer(&mut cluster.rig, node));

    let took_ms = cluster.rig.until(12_000, "settled", |rig| rig.core(2).view().settled() >= revision);
    assert!(took_ms > 10_000);
    cluster.rig.run(2_000);
    assert_eq!(cluster.sessions(), sessions[..3]);

    answer(&mut cluster.rig, 3);
    cluster.rig.until(500, "back", |rig| is_live(rig, 3));
}
