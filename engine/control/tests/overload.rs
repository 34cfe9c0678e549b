//! Voters that are all slow. No route is better than another then, so none may be given up.

use crate::rig::*;
use wire::control::{ControlMsg, MetaReply, MetaRequest, Write};

const VOTERS: usize = 3;
const ROUNDS: u64 = 60;
const ROUND_MS: u64 = 1_000;

const IDLE: Overload = Overload { cpu_wait_ms: 0, time_slice_ms: 0, disk_wait_ms: 0, send_wait_ms: 0 };
const PAUSED_IN_TURNS: Overload = Overload { cpu_wait_ms: 1_500, time_slice_ms: 300, ..IDLE };
const SLOW_KERNEL: Overload = Overload { disk_wait_ms: 100, send_wait_ms: 250, ..IDLE };
const ALL_SLOW: Overload =
    Overload { cpu_wait_ms: 300, time_slice_ms: 100, disk_wait_ms: 300, send_wait_ms: 200 };

/// Returns a client of each voter too.
fn overloaded(overload: Overload) -> (Rig, [Client; VOTERS]) {
    let mut rig = Rig::new(&[1, 2, 3]);
    for id in 1..=VOTERS {
        rig.start_node(id as u64);
    }
    rig.run(3_000);

    let clients = std::array::from_fn(|node| {
        let mut client = rig.client();
        client.open(&mut rig, node as u64 + 1);
        rig.overload(node, overload);
        client
    });
    (rig, clients)
}

fn put() -> MetaRequest {
    let write = Write::Put { key: "/test".into(), value: "1".into(), lease: None };
    MetaRequest::Txn { compares: Vec::new(), writes: vec![write] }
}

#[test]
fn no_voter_takes_a_detour_where_all_are_slow() {
    for overload in [PAUSED_IN_TURNS, SLOW_KERNEL, ALL_SLOW] {
        let (mut rig, mut clients) = overloaded(overload);
        for ticket in 1..=ROUNDS {
            clients[ticket as usize % VOTERS].tell(&mut rig, &ControlMsg::Meta { ticket, request: put() });
            rig.run(ROUND_MS);
            assert!((0..VOTERS).all(|node| !rig.core(node).is_on_detour()), "{overload:?}, round {ticket}");
        }
    }
}

#[test]
fn reads_and_changes_that_take_longer_than_their_repetition_succeed() {
    let (mut rig, mut clients) = overloaded(SLOW_KERNEL);
    for round in 0..12 {
        let client = &mut clients[round % VOTERS];
        let changed = client.ask(&mut rig, put());
        let read = client.ask(&mut rig, MetaRequest::Range { prefix: "/test".into(), limit: 1 });

        let (MetaReply::Applied { revision }, MetaReply::Range { items, .. }) = (&changed, &read) else {
            panic!("round {round}: {changed:?}, {read:?}");
        };
        assert_eq!(items[0].mod_revision, *revision);
    }
}

#[test]
fn a_detour_around_a_cut_link_begins_and_ends_although_all_are_slow() {
    let (mut rig, _) = overloaded(Overload { send_wait_ms: 150, ..IDLE });
    assert!(rig.status(0).leading);

    rig.part(&[0], &[1]);
    rig.until(5_000, "detour", |rig| rig.core(1).is_on_detour());
    rig.run(5_000);
    assert!(rig.core(1).is_on_detour());

    rig.repair_links();
    rig.until(30_000, "return", |rig| !rig.core(1).is_on_detour());
}

#[test]
fn a_plain_node_keeps_its_voter_while_a_change_waits_for_all_disks() {
    let (mut rig, _) = overloaded(IDLE);
    rig.start_node(4);
    rig.run(3_000);
    let mut client = rig.client();
    client.open(&mut rig, 4);

    for voter in 0..VOTERS {
        rig.slow_disk(voter, 2_000);
    }
    let reply = client.ask(&mut rig, put());
    assert!(matches!(reply, MetaReply::Applied { .. }), "{reply:?}");
}
