//! The durable memory: cuts, torn writes, rot, compaction, snapshots, foreign regions.

use super::medium::Medium;
use super::world::{Options, World, put};
use crate::bounds::{LOOKAHEAD_BLOCKS, REGION_BYTES_DEFAULT};
use crate::journal::blocks::Geometry;
use crate::{MetaError, MetaNode};
use wire::control::MetaReply;
use wire::{BLOCK_BYTES, NodeId};

const RING_START: u64 = 256 + 2 + 2 * 512;

fn one(seed: u64) -> World {
    World::new(seed, Options { voters: 1, ..Options::default() })
}

/// Ring blocks that were written, by number on the disk.
fn ring(w: &World, node: usize) -> Vec<u64> {
    w.slots[node].disk.written_blocks().into_iter().filter(|block| *block >= RING_START).collect()
}

#[test]
fn a_cut_at_any_moment_loses_nothing_acknowledged() {
    for seed in 0..300 {
        let mut w = one(seed);
        w.elect();
        let mut tickets = Vec::new();
        for i in 0..40u64 {
            let value = format!("\"{}\"", "x".repeat((seed * 37 + i * 211) as usize % 9_000));
            tickets.push((i, value.clone(), w.submit(0, put(&format!("/k{i}"), &value))));
            let pause = w.random.below(3);
            w.run_ms(pause);
        }
        let wait = w.random.below(4);
        w.run_ms(wait);
        w.crash(0);
        w.start(0);
        w.elect();
        let held = w.held(0);
        for (i, value, ticket) in tickets {
            if w.replies.contains_key(&ticket) {
                let key = format!("/k{i}");
                assert!(held.iter().any(|item| item.key == key && item.value == value), "seed {seed}: {key}");
            }
        }
        w.put(0, "/after", "1");
        w.crash(0);
        w.start(0);
        w.elect();
        assert_eq!(w.range(0, "/after").len(), 1);
    }
}

#[test]
fn rot_in_the_middle_stops_the_node_instead_of_forgetting() {
    let mut probe = one(1);
    probe.elect();
    for i in 0..10 {
        probe.put(0, &format!("/k{i}"), "1");
    }
    probe.run_ms(200); // the seal
    let blocks = ring(&probe, 0);
    assert!(blocks.len() > 8);
    let last = *blocks.last().unwrap();
    for block in blocks {
        for bit in [0u64, 5 * 8, 30 * 8 + 3, 100 * 8 + 1, 4095 * 8 + 7] {
            let mut w = one(1);
            w.elect();
            for i in 0..10 {
                w.put(0, &format!("/k{i}"), "1");
            }
            w.run_ms(200);
            w.crash(0);
            w.slots[0].disk.edit(block, |bytes| bytes[bit as usize / 8] ^= 1 << (bit % 8));
            w.start(0);
            let over = |w: &World| !w.failures().is_empty() || w.leader().is_some();
            assert!(w.run_until(2_000, over));
            if block == last {
                // The seal itself: it holds nothing that is needed.
                assert_eq!(w.range(0, "/k").len(), 10);
            } else {
                let failures = w.failures();
                assert!(matches!(failures[0].1, MetaError::LogDamaged { .. }), "{block} {bit}: {failures:?}");
                assert_eq!(w.call(0, put("/a", "1")), MetaReply::failed(wire::Status::NotActive));
            }
        }
    }
}

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Writes about this many log blocks, and returns the last value.
fn write_blocks(w: &mut World, blocks: u64) -> String {
    const VALUE_BYTES: u64 = 25 * BLOCK;
    let mut value = String::new();
    for number in 0..blocks * BLOCK / VALUE_BYTES {
        value = format!("\"{number}{}\"", "v".repeat(VALUE_BYTES as usize));
        w.put(0, "/k", &value);
    }
    value
}

#[test]
fn a_start_reads_the_log_of_a_large_region_and_not_its_ring() {
    let mut w = World::new(3, Options { voters: 1, region: REGION_BYTES_DEFAULT / 4, ..Options::default() });
    let ring_blocks = Geometry::of_region(w.options.region).ring_blocks;
    w.elect();
    assert!(w.slots[0].read_bytes / BLOCK < LOOKAHEAD_BLOCKS + 10);

    // The log goes round the ring, and the starts find it at many places.
    for _ in 0..12 {
        let value = write_blocks(&mut w, ring_blocks / 10);
        w.run_ms(100);
        let log_blocks = w.node(0).status().log_blocks.used;

        w.crash(0);
        w.slots[0].read_bytes = 0;
        w.start(0);
        w.elect();
        assert!(w.range(0, "/k")[0].value == value);
        assert!(w.slots[0].read_bytes / BLOCK < log_blocks + LOOKAHEAD_BLOCKS + 200);
    }
}

#[test]
fn a_gap_in_the_log_of_a_large_region_is_damage_whatever_the_anchor_says() {
    #[derive(Clone, Copy, Debug)]
    enum Anchor {
        Current,
        Behind,
        Lost,
    }

    let geometry = Geometry::of_region(REGION_BYTES_DEFAULT);
    let long = LOOKAHEAD_BLOCKS + 200;
    for (anchor, gap) in
        [(Anchor::Current, long), (Anchor::Lost, long), (Anchor::Behind, LOOKAHEAD_BLOCKS - 1)]
    {
        let mut w = World::new(3, Options { voters: 1, region: REGION_BYTES_DEFAULT, ..Options::default() });
        let region = w.config(0).region_offset;
        let anchor_block = (region + geometry.anchor_offset()) / BLOCK;
        w.elect();
        let early_anchor = w.slots[0].disk.block(anchor_block);
        write_blocks(&mut w, LOOKAHEAD_BLOCKS + 1_000);
        w.run_ms(200);
        w.crash(0);

        let disk = &mut w.slots[0].disk;
        disk.write(region + geometry.ring_offset(500), &vec![0; (gap * BLOCK) as usize]);
        match anchor {
            Anchor::Current => {}
            Anchor::Behind => disk.write(region + geometry.anchor_offset(), &early_anchor),
            Anchor::Lost => disk.write(region + geometry.anchor_offset(), &[0; BLOCK_BYTES]),
        }

        w.start(0);
        assert!(w.run_until(2_000, |w| !w.failures().is_empty()), "{anchor:?}");
        assert!(matches!(w.failures()[0].1, MetaError::LogDamaged { .. }), "{anchor:?}");
    }
}

#[test]
fn the_log_is_compacted_again_and_again_and_never_fills() {
    let mut w = World::new(5, Options { voters: 1, region: 4 << 20, disk_us: 50, ..Options::default() });
    w.elect();
    let value = format!("\"{}\"", "v".repeat(20_000));
    for i in 0..600 {
        w.put(0, &format!("/k{}", i % 10), &value);
        if i % 97 == 0 {
            w.crash(0);
            w.start(0);
            w.elect();
        }
    }
    let status = w.node(0).status();
    assert!(status.snapshot_index > 400, "{status:?}");
    assert!(status.log_blocks.used < status.log_blocks.capacity / 2, "{status:?}");
    w.crash(0);
    w.start(0);
    w.elect();
    assert_eq!(w.range(0, "/k").len(), 10);
}

#[test]
fn full_is_a_state_and_deleting_gets_out_of_it() {
    let mut w = World::new(6, Options { voters: 1, region: 4 << 20, disk_us: 50, ..Options::default() });
    w.elect();
    let value = format!("\"{}\"", "v".repeat(60_000));
    let mut stored = 0;
    let full = loop {
        match w.call(0, put(&format!("/k{stored}"), &value)) {
            MetaReply::Applied { .. } => stored += 1,
            other => break other,
        }
    };
    assert_eq!(full, MetaReply::failed(wire::Status::NoSpace));
    assert!(stored > 8, "{stored}");
    w.put(0, "/k0", &value); // overwriting does not grow
    w.crash(0);
    w.start(0);
    w.elect();
    let delete = wire::control::Write::Delete { key: "/k1".into() };
    let txn = wire::control::MetaRequest::Txn { compares: vec![], writes: vec![delete] };
    assert!(matches!(w.call(0, txn), MetaReply::Applied { .. }));
    w.put(0, "/new", &value);
}

#[test]
fn keys_that_are_there_may_grow_when_there_is_no_room_for_new_ones() {
    let mut w = World::new(7, Options { voters: 1, region: 4 << 20, disk_us: 50, ..Options::default() });
    w.elect();
    // Records of a cluster that has lost a node: each grows when the node returns.
    let records = |len: usize| {
        let value = format!("\"{}\"", "r".repeat(len));
        let put =
            |i| wire::control::Write::Put { key: format!("/pg/{i}"), value: value.clone(), lease: None };
        wire::control::MetaRequest::Txn { compares: vec![], writes: (0..64).map(put).collect() }
    };
    assert!(matches!(w.call(0, records(200)), MetaReply::Applied { .. }));
    let mut stored = 0;
    for len in [60_000, 3_000, 1] {
        let value = format!("\"{}\"", "v".repeat(len));
        while let MetaReply::Applied { .. } = w.call(0, put(&format!("/image/{stored}"), &value)) {
            stored += 1;
        }
    }
    assert!(stored > 8, "{stored}");
    assert!(matches!(w.call(0, records(400)), MetaReply::Applied { .. }));
    assert_eq!(w.call(0, put("/image/new", "1")), MetaReply::failed(wire::Status::NoSpace));
}

#[test]
fn a_late_voter_catches_up_by_snapshot_and_its_watcher_misses_nothing() {
    let options = Options { region: 4 << 20, disk_us: 50, loss: 20, doubled: 20, ..Options::default() };
    for seed in 0..6 {
        let mut w = World::new(seed, options.clone());
        let leader = w.elect();
        let late = (leader + 1) % 3;
        w.put(leader, "/gone", "1");
        w.converge();
        w.isolate(late);
        let value = format!("\"{}\"", "v".repeat(15_000));
        for i in 0..400 {
            w.put(leader, &format!("/k{}", i % 40), &value);
        }
        let delete = wire::control::Write::Delete { key: "/gone".into() };
        let txn = wire::control::MetaRequest::Txn { compares: vec![], writes: vec![delete] };
        assert!(matches!(w.call(leader, txn), MetaReply::Applied { .. }));
        let behind = w.node(late).status().applied_index;
        assert!(w.node(leader).status().snapshot_index > behind);
        w.heal();
        w.converge();
        let jump = &w.slots[late].watch.log;
        assert!(jump.iter().any(|(_, _, changes)| changes.len() >= 40), "no snapshot was installed");
        assert_eq!(w.held(late), w.held(leader));
        // And it remembers what it was sent.
        w.crash(late);
        w.start(late);
        w.converge();
        assert_eq!(w.held(late), w.held(leader));
    }
}

#[test]
fn a_cut_while_a_snapshot_is_received_or_saved_is_survived() {
    let options = Options { region: 4 << 20, disk_us: 2_000, ..Options::default() };
    for seed in 0..25 {
        let mut w = World::new(900 + seed, options.clone());
        let leader = w.elect();
        let late = (leader + 1) % 3;
        w.put(leader, "/first", "1");
        w.isolate(late);
        let value = format!("\"{}\"", "v".repeat(30_000));
        let tickets: Vec<u64> =
            (0..200).map(|i| w.submit(leader, put(&format!("/k{}", i % 20), &value))).collect();
        assert!(w.run_until(20_000, |w| tickets.iter().all(|t| w.replies.contains_key(t))));
        w.heal();
        for _ in 0..4 {
            let wait = w.random.below(400);
            w.run_ms(wait);
            w.crash(late);
            w.start(late);
        }
        w.converge();
        assert_eq!(w.held(late).len(), 21);
    }
}

#[test]
fn a_rotten_snapshot_is_named() {
    let mut w = World::new(8, Options { voters: 1, region: 4 << 20, disk_us: 50, ..Options::default() });
    w.elect();
    let value = format!("\"{}\"", "v".repeat(20_000));
    for i in 0..100 {
        w.put(0, &format!("/k{}", i % 20), &value);
        if w.node(0).status().snapshot_index > 1 {
            break;
        }
    }
    assert!(w.node(0).status().snapshot_index > 1);
    w.run_ms(500);
    w.crash(0);
    // The first state is in area A, so the first snapshot goes to area B.
    w.slots[0].disk.edit(256 + 2 + 256 + 3, |bytes| bytes[99] ^= 4);
    w.start(0);
    assert!(w.run_until(2_000, |w| !w.failures().is_empty()));
    assert!(matches!(w.failures()[0].1, MetaError::SnapshotDamaged { .. }), "{:?}", w.failures());
}

#[test]
fn foreign_damaged_and_misused_regions_are_named() {
    let mut w = one(9);
    w.elect();
    w.put(0, "/a", "1");
    w.crash(0);
    let reopen = |w: &mut World, change: &dyn Fn(&mut crate::MetaConfig)| {
        let mut config = crate::MetaConfig {
            node: NodeId(1),
            voters: vec![NodeId(1)],
            remembered: Vec::new(),
            seen: None,
            committed: wire::Revision(0),
            addresses: Vec::new(),
            cluster: super::world::CLUSTER,
            disk: reactor::DiskIndex(0),
            region_offset: 1 << 20,
            region_len: 8 << 20,
            tokens: 0,
            planted: crate::planted::Planted::none(),
        };
        change(&mut config);
        w.slots[0].failed = None;
        w.open_with(0, config);
        assert!(w.run_until(1_000, |w| !w.failures().is_empty()), "{}", w.describe());
        w.crash(0);
        w.failures().remove(0).1
    };
    let other = wire::ClusterId(7);
    assert_eq!(reopen(&mut w, &|c| c.cluster = other), MetaError::OtherCluster(super::world::CLUSTER));
    let moved = reopen(&mut w, &|c| {
        c.node = NodeId(2);
        c.voters = vec![NodeId(2)];
    });
    assert_eq!(moved, MetaError::OtherNode(NodeId(1)));
    assert_eq!(reopen(&mut w, &|c| c.region_len = 6 << 20), MetaError::OtherSize);
    assert!(matches!(reopen(&mut w, &|c| c.region_len = 1 << 20), MetaError::Config(_)));
    assert!(matches!(reopen(&mut w, &|c| c.region_len = 1 << 40), MetaError::Config(_)));
    assert!(matches!(reopen(&mut w, &|c| c.disk = reactor::DiskIndex(3)), MetaError::Config(_)));
    assert!(matches!(reopen(&mut w, &|c| c.voters.push(NodeId(2))), MetaError::Config(_)));
    // The last is the anchor.
    for block in [256, 257, 256 + 513] {
        w.slots[0].disk.edit(block, |bytes| bytes.fill(0));
    }
    assert_eq!(reopen(&mut w, &|_| {}), MetaError::SuperblockDamaged);
}

#[test]
fn one_damaged_superblock_of_two_is_survived() {
    for block in [256, 257] {
        let mut w = one(10);
        w.elect();
        w.put(0, "/a", "1");
        w.crash(0);
        w.slots[0].disk.edit(block, |bytes| bytes[50] ^= 1);
        w.start(0);
        w.elect();
        assert_eq!(w.range(0, "/a").len(), 1);
    }
}

#[test]
fn a_disk_queue_of_one_is_enough() {
    let mut w = one(12);
    w.slots[0].env.disks[0].depth = 1;
    w.elect();
    for i in 0..20 {
        w.put(0, &format!("/k{i}"), &format!("\"{}\"", "v".repeat(30_000)));
    }
    assert_eq!(w.range(0, "/k").len(), 20);
    assert!(w.slots[0].node.as_ref().is_some_and(MetaNode::is_ready));
}

/// A leader's message to `to`: large entries after `last` (index and term), and what is committed.
fn append(w: &mut World, from: usize, to: usize, term: u64, last: (u64, u64), entries: u64, commit: u64) {
    use crate::codec::{Body, Command, EntryMsg, Op, Packet, RaftMsg, RequestId, TxnDecision};
    let writes = vec![wire::control::Write::Delete { key: "x".repeat(100_000) }];
    let id = RequestId { session: 1, seq: term, floor: 1 };
    let data = Command { id, op: Op::Txn { verdict: TxnDecision::Apply, writes, stripped: false } }.encode();
    let message = RaftMsg {
        kind: 3,
        term,
        log_term: last.1,
        index: last.0,
        commit,
        commit_term: 0,
        reject: false,
        reject_hint: 0,
        context: vec![],
        entries: (1..=entries).map(|i| EntryMsg { term, index: last.0 + i, data: data.clone() }).collect(),
    };
    let from = World::id(from);
    let packet = Packet { cluster: super::world::CLUSTER, from, body: Body::Raft(message) };
    w.with(to, |meta, env| meta.on_message(env, from, &packet.encode()));
}

/// A voter whose leaders are gone, these, and how far it was.
fn forsaken(seed: u64, disk_us: u64) -> (World, usize, [usize; 2], crate::MetaStatus) {
    let mut w = World::new(seed, Options { region: 4 << 20, disk_us, ..Options::default() });
    let leader = w.elect();
    let alone = (leader + 1) % 3;
    w.put(leader, "/a", "1");
    w.converge();
    let (others, base) = ([leader, (leader + 2) % 3], w.node(alone).status());
    others.iter().for_each(|node| w.crash(*node));
    (w, alone, others, base)
}

#[test]
fn a_log_full_of_what_never_committed_is_rewritten() {
    let (mut w, alone, others, base) = forsaken(13, 50);
    // One leader after another puts entries into this voter's log, and none lives to commit them.
    let mut taken = 0;
    for round in 0..120 {
        let term = base.term + 1 + round;
        let from = others[round as usize % 2];
        append(&mut w, from, alone, term, (base.last_index, base.term), 1, base.commit_index);
        w.run_ms(20);
        let before = w.node(alone).status();
        taken += u64::from(before.term == term);
        if round % 7 == 0 {
            // Of two snapshots of the same state the later one says where the log begins.
            w.crash(alone);
            w.start(alone);
            w.run_ms(200);
            assert!(w.failures().is_empty(), "round {round}: {:?}", w.failures());
            let after = w.node(alone).status();
            assert_eq!((after.term, after.last_index), (before.term, before.last_index), "round {round}");
        }
    }
    assert!(w.failures().is_empty(), "{:?}", w.failures());
    assert!(taken > 110, "{taken} of 120 were taken");
    others.iter().for_each(|node| w.start(*node));
    w.converge();
    assert_eq!(w.range(alone, "/a").len(), 1);
}

#[test]
fn what_a_later_leader_has_replaced_does_not_come_back_from_before_a_snapshot() {
    let (mut w, voter, others, base) = forsaken(14, 50);
    let last = (base.last_index, base.term);
    append(&mut w, others[0], voter, base.term + 1, last, 6, base.commit_index);
    w.run_ms(20);
    append(&mut w, others[1], voter, base.term + 2, last, 4, base.last_index + 4);
    w.run_ms(20);
    let before = w.node(voter).status();
    assert_eq!((before.last_index, before.snapshot_index), (last.0 + 4, last.0 + 4));
    w.crash(voter);
    w.start(voter);
    w.run_ms(200);
    assert_eq!(w.node(voter).status().last_index, before.last_index);
}

#[test]
fn a_cut_while_the_log_is_rewritten_loses_nothing_acknowledged() {
    for seed in 0..8 {
        let (mut w, alone, others, base) = forsaken(seed, 5_000);
        let last = (base.last_index, base.term);
        let mut written = 0;
        for term in 1..=3 {
            w.run_ms(300);
            written = w.slots[alone].disk.counters.writes;
            append(&mut w, others[0], alone, base.term + term, last, 4, base.commit_index);
        }
        // Two writes bring the entries. By now the log is half full: they are written again, and that is cut.
        assert!(w.run_until(1_000, |w| w.slots[alone].disk.counters.writes == written + 3));
        w.crash(alone);
        w.start(alone);
        w.run_ms(200);
        assert!(w.failures().is_empty(), "{:?}", w.failures());
        assert_eq!(w.node(alone).status().last_index, last.0 + 4, "seed {seed}");
    }
}
