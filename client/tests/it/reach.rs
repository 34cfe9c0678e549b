//! What the client reports of nodes and leaders that it misses.

use crate::cluster::{IMAGE, PGS};
use crate::stalls::{opened, run_ms, submit_write};
use crate::world::{World, addr};
use client::{LeaderNote, Options};
use placement::stalls::MissTarget;
use wire::NodeId;
use wire::control::MetaRequest;

const FIRST: MissTarget = MissTarget::Node { node: NodeId(1) };

fn missed(world: &World) -> Vec<MissTarget> {
    let last = world.cluster.miss_reports.last();
    last.into_iter().flatten().map(|miss| miss.target.clone()).collect()
}

fn move_primaries(world: &mut World, node: usize) {
    let slice = world.cluster.nodes[node].slice;
    (0..PGS).for_each(|pg| world.cluster.set_primary(pg, Some(slice)));
    run_ms(world, 200);
}

#[test]
fn a_missed_node_is_reported_soon_and_returns_later_each_time() {
    let (mut world, image) = opened(Options::default());
    for probation_ms in [5_000, 10_000] {
        move_primaries(&mut world, 0);
        submit_write(&mut world, image);
        world.wait_io();

        world.silent = vec![addr(200)];
        submit_write(&mut world, image);
        run_ms(&mut world, 2_500);
        assert_eq!(missed(&world), [FIRST]);

        move_primaries(&mut world, 1);
        assert_eq!(world.client.poll().unwrap().result, Ok(()));
        run_ms(&mut world, 60_000);

        world.silent.clear();
        run_ms(&mut world, probation_ms - 500);
        assert_eq!(missed(&world), [FIRST]);
        run_ms(&mut world, 2_000);
        assert_eq!(missed(&world), []);
    }

    run_ms(&mut world, client::IDLE_CONNECTION_MS);
    assert!(world.conns_to(|to| to.port() >= 200).is_empty());
}

#[test]
fn a_client_that_misses_all_nodes_blames_none_even_after_the_repair() {
    let (mut world, image) = opened(Options::default());
    world.answering = false;
    submit_write(&mut world, image);
    run_ms(&mut world, 5_000);
    assert_eq!(missed(&world), [MissTarget::Cluster]);

    world.answering = true;
    run_ms(&mut world, 10_000);
    assert_eq!(missed(&world), []);
    assert!(world.cluster.miss_reports.iter().flatten().all(|miss| miss.target == MissTarget::Cluster));
}

/// Nothing listens at these ports, as behind a firewall that rejects.
#[test]
fn leaders_that_were_lost_by_moves_are_marked_and_remembered_for_a_while() {
    let (mut world, _) = opened(Options::default());
    let mut lead = |host, port, waited_ms, seconds| {
        for _ in 0..seconds {
            let note = LeaderNote { volume: IMAGE, leader: Some((host, addr(port))), waited_ms };
            world.client.note_leader(&mut world.env, note);
            run_ms(&mut world, 1_000);
        }
        Vec::from_iter(world.cluster.miss_reports.last().unwrap().iter().map(|miss| miss.is_after_move))
    };

    assert_eq!(lead("a", 301, 500, 5), [false]);
    assert_eq!(lead("b", 302, 0, 5), [false]);
    assert_eq!(lead("c", 303, 500, 5), [true, false]);
    assert_eq!(lead("d", 304, 500, 5), [true, false, true]);
    assert!(lead("b", 302, 0, 125).is_empty());
}

/// The leader has stopped with its lease, and its record cannot be deleted.
#[test]
fn a_leader_is_not_missed_for_the_loss_of_the_quorum() {
    let (mut world, _) = opened(Options::default());
    let wait_for_leader = |world: &mut World, seconds| {
        for _ in 0..seconds {
            let note = LeaderNote { volume: IMAGE, leader: Some(("a", addr(301))), waited_ms: 500 };
            world.client.note_leader(&mut world.env, note);
            world.client.meta(&mut world.env, MetaRequest::Voters);
            run_ms(world, 1_000);
        }
    };

    world.cluster.lacks_quorum = true;
    wait_for_leader(&mut world, 20);
    world.cluster.lacks_quorum = false;
    wait_for_leader(&mut world, 2);
    assert!(world.cluster.miss_reports.iter().all(Vec::is_empty), "{:?}", world.cluster.miss_reports);

    wait_for_leader(&mut world, 5);
    assert_eq!(missed(&world), [MissTarget::Leader { volume: IMAGE, host: "a".to_owned() }]);
}
