//! The choice of a node for the control connection.

use crate::world::{NODES, World};
use client::{AdminDone, Options};
use wire::control::MetaRequest;

/// One of the two nodes that the client is not connected to is out of reach.
fn with_unreachable_node(seed: u64) -> World {
    let (mut world, _) = World::opened(seed, Options::default(), 1 << 20);
    let all = world.cluster.nodes.iter().map(|node| node.control);
    let mut others = all.filter(|addr| Some(*addr) != world.client.connected_to());
    world.unreachable.extend(others.nth(seed as usize % (NODES - 1)));
    world
}

#[test]
fn a_renewal_finds_another_node_in_time_although_a_transaction_is_in_flight() {
    for seed in 0..10 {
        let mut world = with_unreachable_node(seed);
        world.cluster.deaf = world.client.connected_to();

        let start_ms = world.now_ms();
        world.client.meta(&mut world.env, MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() });
        let renewal = world.client.meta(&mut world.env, MetaRequest::LeaseKeep { lease: 1, ttl_ms: 2_000 });
        while !matches!(world.wait_admin(), AdminDone::Meta { ticket, result: Ok(_) } if ticket == renewal) {}
        assert!(world.now_ms() - start_ms < 1_200, "seed {seed}: {} ms", world.now_ms() - start_ms);
    }
}

/// Renews a lease as a service does.
fn renew_for(world: &mut World, ms: u64) {
    let end_ms = world.now_ms() + ms;
    while world.now_ms() < end_ms {
        world.client.meta(&mut world.env, MetaRequest::LeaseKeep { lease: 1, ttl_ms: 2_000 });

        let due_ms = world.now_ms() + 300;
        while world.now_ms() < due_ms {
            world.step();
        }
    }
}

#[test]
fn a_lease_runs_out_while_only_its_renewals_pass() {
    for seed in 0..10 {
        let (mut world, _) = World::opened(seed, Options::default(), 1 << 20);
        let first = world.client.connected_to().unwrap();
        world.cluster.loses_snapshots = true;
        world.cut(world.conns_to(|addr| addr == first)[0]);

        renew_for(&mut world, 2_000);
        let before_lapse = world.cluster.renewals;
        assert!(before_lapse > 0, "seed {seed}");

        renew_for(&mut world, 30_000);
        assert_eq!(world.cluster.renewals, before_lapse, "seed {seed}");

        world.cluster.loses_snapshots = false;
        renew_for(&mut world, 8_000);
        assert!(world.cluster.renewals > before_lapse, "seed {seed}");
    }
}

#[test]
fn an_unreachable_host_costs_a_quarter_of_a_second() {
    for seed in 0..10 {
        let mut world = with_unreachable_node(seed);
        let first = world.client.connected_to().unwrap();
        world.cut(world.conns_to(|addr| addr == first)[0]);

        let start_ms = world.now_ms();
        while world.client.connected_to().is_none_or(|addr| addr == first) {
            world.step();
            assert!(world.now_ms() - start_ms < 350, "seed {seed}");
        }
    }
}
