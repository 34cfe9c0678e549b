//! Nodes that belong to another metadata group than the client.

use crate::cluster::PGS;
use crate::world::{NODES, World, filled};
use client::{AdminError, ImageHandle, IoError, Op, OpenMode, Options};
use wire::{GroupId, Status};

const OWN: Option<GroupId> = Some(GroupId(1));
const OTHER: Option<GroupId> = Some(GroupId(2));

fn set_group(world: &mut World, nodes: std::ops::Range<usize>, group: Option<GroupId>) {
    for node in &world.cluster.nodes[nodes] {
        world.cluster.groups.extend([(node.control, group), (node.core, group)]);
    }
}

/// A client with an open image, which has just lost all its connections.
fn disconnected(seed: u64) -> (World, ImageHandle) {
    let mut world = World::new(seed, Options::default(), 1 << 20);
    set_group(&mut world, 0..NODES, OWN);
    let ticket = world.client.open(&mut world.env, "disk", OpenMode::ReadWrite);
    let image = world.wait_open(ticket).unwrap();

    for conn in world.conns_to(|_| true) {
        world.cut(conn);
    }
    (world, image)
}

fn run_for(world: &mut World, ms: u64) {
    let end = world.now_ms() + ms;
    while world.now_ms() < end {
        world.step();
    }
}

fn write() -> Op {
    Op::Write { offset: 0, buf: filled(1, 1) }
}

#[test]
fn after_a_rebuild_requests_fail_soon_with_the_cause() {
    for seed in 0..8 {
        let (mut world, image) = disconnected(seed);
        set_group(&mut world, 0..NODES, OTHER);
        world.kill(seed as usize % NODES);

        let began = world.now_ms();
        assert_eq!(world.perform(image, write()).result, Err(IoError::Refused(Status::OtherGroup)));
        let ticket = world.client.open(&mut world.env, "disk", OpenMode::ReadOnly);
        assert!(matches!(
            world.wait_open(ticket),
            Err(AdminError::Refused { status: Status::OtherGroup, .. })
        ));
        assert!(world.now_ms() - began < 6_000);

        // The former metadata is put back.
        set_group(&mut world, 0..NODES, OWN);
        run_for(&mut world, 1_000);
        assert_eq!(world.client.rejection(), None);
    }
}

#[test]
fn a_rebuild_is_noticed_by_a_client_that_was_let_in_before_the_node_knew_its_group() {
    let (mut world, _) = disconnected(1);
    set_group(&mut world, 0..NODES, None);
    run_for(&mut world, 500);
    assert!(world.client.connected_to().is_some());

    set_group(&mut world, 0..NODES, OTHER);
    run_for(&mut world, 5_000);
    assert!(world.client.rejection().is_some());
}

#[test]
fn a_stray_node_fails_nothing_even_while_all_others_are_down() {
    for seed in 0..4 {
        let (mut world, image) = disconnected(seed);
        set_group(&mut world, 0..1, OTHER);
        for node in 1..NODES {
            world.kill(node);
        }

        world.submit(image, write(), 0).unwrap();
        run_for(&mut world, 60_000);
        assert!(!world.client.has_done() && world.client.rejection().is_none());

        world.cluster.revive(1);
        for pg in 0..PGS {
            world.cluster.set_primary(pg, Some(world.cluster.nodes[1].slice));
        }
        assert_eq!(world.wait_io().result, Ok(()));
    }
}

#[test]
fn one_node_of_the_successor_is_enough_to_end_the_wait() {
    let (mut world, image) = disconnected(1);
    world.cluster.predecessor = OWN;
    set_group(&mut world, 0..1, OTHER);
    for node in 1..NODES {
        world.kill(node);
    }
    assert_eq!(world.perform(image, write()).result, Err(IoError::Refused(Status::OtherGroup)));
}

#[test]
fn a_client_that_has_read_nothing_of_the_former_group_joins_its_successor() {
    let mut world = World::new(1, Options::default(), 1 << 20);
    set_group(&mut world, 0..NODES, OWN);
    run_for(&mut world, 500);
    assert!(world.client.connected_to().is_some());

    world.cluster.predecessor = OWN;
    set_group(&mut world, 0..NODES, OTHER);
    for conn in world.conns_to(|_| true) {
        world.cut(conn);
    }
    let ticket = world.client.open(&mut world.env, "disk", OpenMode::ReadWrite);
    let image = world.wait_open(ticket).unwrap();
    assert_eq!(world.perform(image, write()).result, Ok(()));
}

#[test]
fn a_client_follows_its_own_group_back_to_an_older_revision() {
    let (mut world, image) = disconnected(1);
    world.kill(0);
    for pg in 0..PGS {
        world.cluster.set_primary(pg, Some(world.cluster.nodes[1].slice));
    }
    world.cluster.revision = wire::Revision(1);

    let ticket = world.client.watch(&mut world.env, vec!["/".to_owned()]);
    run_for(&mut world, 5_000);
    let report = world.client.poll_admin();
    assert!(
        matches!(report, Some(client::AdminDone::Watch { ticket: of, .. }) if of == ticket),
        "{report:?}"
    );
    assert_eq!(world.perform(image, write()).result, Ok(()));
}
