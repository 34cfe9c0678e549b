//! Several users on one client, and connections that nobody uses.

use crate::cluster::IMAGE;
use crate::world::{NODES, World, empty, filled, tags};
use client::{
    AdminError, IDLE_CONNECTION_MS, IN_FLIGHT_MAX, ImageHandle, MAX_IO_BYTES, Op, OpenMode, Options,
    PARTS_MAX, SubmitError,
};
use placement::{Hold, Image, Limits, key};
use reactor::IoBuf;
use wire::control::{MetaReply, MetaRequest};
use wire::{BLOCK_BYTES, ImageId, OBJECT_BYTES, Status};

const IMAGE_BYTES: u64 = 64 << 30;
const NEIGHBOUR: ImageId = ImageId(8);

fn open(world: &mut World, name: &str, mode: OpenMode) -> Result<ImageHandle, AdminError> {
    let ticket = world.client.open(&mut world.env, name, mode);
    world.wait_open(ticket)
}

fn open_private(world: &mut World, name: &str) -> Result<ImageHandle, AdminError> {
    let ticket = world.client.reopen_private(&mut world.env, name, OpenMode::Exclusive, None);
    world.wait_open(ticket)
}

/// A shared client with `disk` and its neighbour.
pub fn shared() -> (World, ImageHandle, ImageHandle) {
    let mut world = World::new(1, Options::default(), IMAGE_BYTES);
    world.client.enable_fair_sharing();
    let record = Image { id: NEIGHBOUR, name: "disk-too".into(), ..world.cluster.image.clone() };
    world.cluster.put(&key::image(NEIGHBOUR), &record);

    let disk = open_private(&mut world, "disk").unwrap();
    let neighbour = open_private(&mut world, "disk-too").unwrap();
    world.warm_up(disk);
    (world, disk, neighbour)
}

fn read() -> Op {
    Op::Read { offset: 0, buf: empty(1) }
}

fn discard(nth: u64) -> Op {
    Op::Discard { offset: nth * MAX_IO_BYTES, len: MAX_IO_BYTES }
}

/// Submits until the client is busy, and returns how many operations it took.
fn flood(world: &mut World, image: ImageHandle, op: fn(u64) -> Op) -> usize {
    (1..).take_while(|nth| world.submit(image, op(*nth), 0) != Err(SubmitError::Busy)).count()
}

pub fn run_for(world: &mut World, ms: u64) {
    let end = world.now_ms() + ms;
    while world.now_ms() < end {
        world.step();
    }
}

fn set_limits(world: &mut World, iops: u64, bytes_per_second: u64) {
    let limits = Limits { iops, bytes_per_second, burst_s: 0 };
    let record = Image { limits, ..world.cluster.image.clone() };
    world.cluster.put(&key::image(IMAGE), &record);
    run_for(world, 2_000);
}

#[test]
fn no_kind_of_flood_keeps_a_neighbours_read_from_being_sent() {
    let kinds: [fn(u64) -> Op; 5] = [
        |nth| Op::Read { offset: nth * OBJECT_BYTES as u64, buf: empty(1) },
        |nth| Op::Write { offset: nth * OBJECT_BYTES as u64, buf: filled(1, nth) },
        discard,
        |nth| Op::WriteZeroes { offset: nth * MAX_IO_BYTES, len: MAX_IO_BYTES },
        |nth| Op::Written {
            offset: nth * MAX_IO_BYTES,
            buf: IoBuf::heap(MAX_IO_BYTES as usize / BLOCK_BYTES).unwrap(),
        },
    ];
    for kind in kinds {
        let (mut world, disk, neighbour) = shared();
        let accepted = flood(&mut world, disk, kind);
        world.refuse_probes();
        let sent = world.pending_data();
        assert!((IN_FLIGHT_MAX..2 * IN_FLIGHT_MAX).contains(&sent), "an image that is alone has sent {sent}");

        world.submit(neighbour, read(), 0).unwrap();
        assert_eq!(world.pending_data(), sent + 1);
        for _ in 0..=accepted {
            assert_eq!(world.wait_io().result, Ok(()));
        }
    }
}

#[test]
fn discards_beside_a_neighbour_keep_the_connections_short_and_let_their_own_reads_pass() {
    let (mut world, disk, neighbour) = shared();
    world.submit(neighbour, read(), 0).unwrap();

    assert_eq!(flood(&mut world, disk, discard), (PARTS_MAX - 1) / 256);
    assert_eq!(world.pending_data(), 1 + 32);
    world.submit(disk, read(), 0).unwrap();
    assert_eq!(world.pending_data(), 2 + 32);
}

#[test]
fn a_discard_counts_as_a_small_write_for_each_object() {
    for (iops, bytes_per_second) in [(256, 0), (0, 1 << 20)] {
        let (mut world, disk, _) = shared();
        set_limits(&mut world, iops, bytes_per_second);

        // Each takes a second's allowance. The first has the burst, and the last is not waited for.
        let began_ms = world.now_ms();
        for nth in 0..6 {
            assert_eq!(world.perform(disk, discard(nth)).result, Ok(()));
        }
        assert_eq!((world.now_ms() - began_ms) / 1000, 4);
    }
}

#[test]
fn an_abandoned_handle_drops_what_waits_but_not_a_change_that_may_be_under_way() {
    let (mut world, disk, _) = shared();
    set_limits(&mut world, 1, 0);
    let doubtful = world.submit(disk, Op::Write { offset: 0, buf: filled(1, 7) }, 0).unwrap();
    world.submit(disk, discard(0), 0).unwrap();
    let waiting = flood(&mut world, disk, discard);
    for conn in world.conns_to(|to| to.port() >= 200) {
        world.cut(conn);
    }

    world.client.abandon(&mut world.env, disk);
    assert_eq!(
        std::iter::from_fn(|| world.client.poll()).filter(|done| done.result.is_err()).count(),
        waiting
    );
    let done = world.wait_io();
    assert_eq!((done.ticket, done.result), (doubtful, Ok(())));
}

#[test]
fn a_private_handle_meets_the_others_as_another_client_would() {
    let (mut world, disk, _) = shared();
    let is_held = |result| matches!(result, Err(AdminError::Held { .. }));
    assert!(is_held(open_private(&mut world, "disk")));
    assert!(is_held(open(&mut world, "disk", OpenMode::Exclusive)));
    assert!(is_held(open(&mut world, "disk", OpenMode::ReadWrite)));

    let taken = open(&mut world, "disk", OpenMode::TakeOver).unwrap();
    assert!(world.client.hold_of(taken) > world.client.hold_of(disk));
    let second = open(&mut world, "disk", OpenMode::Exclusive).unwrap();
    assert_eq!(world.client.hold_of(second), world.client.hold_of(taken));
    assert!(is_held(open_private(&mut world, "disk")));
}

#[test]
fn a_hold_that_could_not_be_given_back_does_not_live_on_a_neighbours_lease() {
    let is_free = |world: &mut World| {
        world.client.meta(&mut world.env, MetaRequest::Range { prefix: key::hold(IMAGE), limit: 1 });
        let client::AdminDone::Meta { result: Ok(MetaReply::Range { items, .. }), .. } = world.wait_admin()
        else {
            panic!("no answer");
        };
        serde_json::from_str::<Hold>(&items[0].value).unwrap().free
    };
    let (mut world, disk, _) = shared();
    run_for(&mut world, 1_000);

    world.cluster.meta_misdeeds.push(Status::Unknown);
    world.client.close(&mut world.env, disk);
    assert!(!is_free(&mut world));
    run_for(&mut world, 5_000);
    assert!(is_free(&mut world));
}

#[test]
fn idle_connections_end_and_come_back_unnoticed() {
    let (mut world, image) = World::opened(1, Options::default(), IMAGE_BYTES);
    let connections = |world: &World| world.conns_to(|to| to.port() >= 200).len();
    world.warm_up(image);

    run_for(&mut world, IDLE_CONNECTION_MS / 2);
    world.perform(image, Op::Write { offset: 0, buf: filled(1, 7) });
    assert_eq!(connections(&world), NODES);
    for left in [1, 0] {
        run_for(&mut world, IDLE_CONNECTION_MS / 2 + 2_000);
        assert_eq!(connections(&world), left);
    }

    assert_eq!(tags(world.perform(image, read()).buf.unwrap().as_slice()), [7]);
    world.warm_up(image);
    let counters = world.client.counters();
    assert_eq!((counters.retried, counters.disconnects), (0, 0));
}
