//! Holds of other hosts: whose signs of life are missing, and that overtake a successor.

use crate::cluster::IMAGE;
use crate::sharing::run_for;
use crate::world::{NODES, World, filled};
use client::{AdminError, IoError, Op, OpenMode, Options};
use placement::key;
use serde_json::json;
use wire::SessionId;

fn with_silent_holder(nodes_restarted: usize) -> World {
    let mut world = World::new(1, Options::default(), 1 << 20);
    let hold = json!({"number": 1, "session": SessionId(7), "host": "a", "pid": 1, "program": "qemu"});
    world.cluster.put(&key::hold(IMAGE), &hold);
    (0..nodes_restarted).for_each(|node| world.cluster.revive(node));
    world
}

#[test]
fn a_holder_keeps_its_image_through_a_restart_of_all_nodes() {
    for mode in [OpenMode::Exclusive, OpenMode::ReadWrite] {
        let mut world = with_silent_holder(NODES);
        let ticket = world.client.open(&mut world.env, "disk", mode);
        run_for(&mut world, 5_000);
        world.cluster.put(&key::holder_alive(IMAGE), &7);
        assert!(matches!(world.wait_open(ticket), Err(AdminError::Held { .. })));
    }
}

#[test]
fn a_dead_holder_is_waited_for_only_after_a_restart_of_all_nodes() {
    for (restarted, expected_ms) in [(NODES - 1, 0..1_000), (NODES, 6_000..8_000)] {
        let mut world = with_silent_holder(restarted);
        let start_ms = world.now_ms();
        let ticket = world.client.open(&mut world.env, "disk", OpenMode::Exclusive);
        world.wait_open(ticket).unwrap();
        assert!(expected_ms.contains(&(world.now_ms() - start_ms)));
    }
}

#[test]
fn a_successor_that_was_overtaken_stays_fenced_when_the_image_is_free() {
    let mut world = with_silent_holder(0);
    let ticket = world.client.open(&mut world.env, "disk", OpenMode::Successor);
    let image = world.wait_open(ticket).unwrap();

    let hold = json!({"number": 2, "tenure": 2, "free": true, "session": SessionId(8), "host": "b", "pid": 1, "program": "qemu"});
    for _ in 0..2 {
        world.cluster.put(&key::hold(IMAGE), &hold);
        run_for(&mut world, 1_000);
        world.submit(image, Op::Write { offset: 0, buf: filled(1, 7) }, 0).unwrap();
        assert_eq!(world.wait_io().result, Err(IoError::FENCED));
    }
    assert!(world.cluster.blocks.is_empty());
}
