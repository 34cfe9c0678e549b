//! What the client tells the nodes of requests that wait.

use crate::cluster::{IMAGE, Misdeed, PGS, POOL};
use crate::world::{World, filled};
use client::{ImageHandle, OnNoSpace, Op, Options};
use placement::stalls::{Blocker, StalledRequests};
use placement::{Image, Limits, key};
use wire::{NodeId, Status};

const MIB: u64 = 1 << 20;

/// Node 1 is the primary of everything.
pub fn opened(options: Options) -> (World, ImageHandle) {
    let (mut world, image) = World::opened(1, options, MIB);
    let slice = world.cluster.nodes[0].slice;
    (0..PGS).for_each(|pg| world.cluster.set_primary(pg, Some(slice)));
    run_ms(&mut world, 1_000);
    (world, image)
}

pub fn run_ms(world: &mut World, ms: u64) {
    let end = world.now_ms() + ms;
    while world.now_ms() < end {
        world.step();
    }
}

pub fn submit_write(world: &mut World, image: ImageHandle) {
    world.submit(image, Op::Write { offset: 0, buf: filled(1, 1) }, 0).unwrap();
}

fn limit_iops(world: &mut World, iops: u64) {
    let record = Image { limits: Limits { iops, ..Limits::default() }, ..world.cluster.image.clone() };
    world.cluster.put(&key::image(IMAGE), &record);
    run_ms(world, 100);
}

/// The stall of requests that were submitted just now, which must be reported after 10 s and no earlier.
fn await_stall(world: &mut World) -> StalledRequests {
    run_ms(world, 9_800);
    assert_eq!(world.cluster.stall_reports, []);

    run_ms(world, 3_000);
    let [stall] = &world.cluster.stall_reports[0].stalls[..] else {
        panic!("{:?}", world.cluster.stall_reports)
    };
    stall.clone()
}

#[test]
fn a_stall_is_reported_with_all_behind_it_and_withdrawn_once() {
    let (mut world, image) = opened(Options::default());
    world.answering = false;
    submit_write(&mut world, image);
    submit_write(&mut world, image);
    world.submit(image, Op::Flush, 0).unwrap();

    let stall = await_stall(&mut world);
    assert_eq!(
        stall,
        StalledRequests::new(IMAGE, Blocker::UnreachableNode { node: NodeId(1) }, 3, stall.waited_ms)
    );

    world.answering = true;
    run_ms(&mut world, 2_000);
    assert_eq!(world.cluster.stall_reports.last().unwrap().stalls, []);

    world.cluster.stall_reports.clear();
    run_ms(&mut world, 60_000);
    assert_eq!(world.cluster.stall_reports, []);
}

#[test]
fn refusals_and_missing_primaries_are_told_apart() {
    for (refusal, blocker) in [
        (Some(Status::NotActive), Blocker::Node { node: NodeId(1), pool: POOL }),
        (Some(Status::NoSpace), Blocker::Space { pool: POOL }),
        (None, Blocker::NoPrimary { pool: POOL }),
    ] {
        let (mut world, image) = opened(Options { on_no_space: OnNoSpace::Wait, ..Options::default() });
        match refusal {
            Some(status) => world.cluster.misdeeds = vec![Misdeed::Refuse(status); 1_000],
            None => (0..PGS).for_each(|pg| world.cluster.set_primary(pg, None)),
        }
        run_ms(&mut world, 100);

        submit_write(&mut world, image);
        assert_eq!(await_stall(&mut world).blocker, blocker);
    }
}

#[test]
fn waiting_for_a_limit_is_no_stall_even_for_a_flush_or_when_it_is_lifted() {
    let (mut world, image) = opened(Options::default());
    limit_iops(&mut world, 1);
    (0..100).for_each(|_| submit_write(&mut world, image));
    world.submit(image, Op::Flush, 0).unwrap();
    run_ms(&mut world, 60_000);
    assert!(world.client.is_busy());

    world.answering = false;
    limit_iops(&mut world, 0);
    run_ms(&mut world, 3_000);
    world.answering = true;
    run_ms(&mut world, 3_000);

    assert!(!world.client.is_busy());
    assert_eq!(world.cluster.stall_reports, []);
}

#[test]
fn a_limit_hides_no_stall() {
    let (mut world, image) = opened(Options::default());
    limit_iops(&mut world, 1);
    world.answering = false;
    (0..100).for_each(|_| submit_write(&mut world, image));

    assert_eq!(await_stall(&mut world).blocker, Blocker::UnreachableNode { node: NodeId(1) });
}

#[test]
fn a_program_that_does_not_poll_has_no_stall() {
    let (mut world, image) = opened(Options::default());
    submit_write(&mut world, image);
    world.sleep_ms(60_000);
    world.sleep_ms(60_000);

    assert_eq!(world.wait_io().result, Ok(()));
    run_ms(&mut world, 5_000);
    assert_eq!(world.cluster.stall_reports, []);
}

#[test]
fn a_note_is_reported_until_it_is_no_longer_repeated() {
    let (mut world, image) = opened(Options::default());
    world.client.note_space_wait(image, 5, 9_000);
    run_ms(&mut world, 5_000);
    world.client.note_space_wait(image, 5, 14_000);
    run_ms(&mut world, 10_000);

    let reports: Vec<_> = world.cluster.stall_reports.iter().map(|report| report.stalls.clone()).collect();
    assert_eq!(
        reports,
        [vec![StalledRequests::new(IMAGE, Blocker::Space { pool: POOL }, 5, 14_000)], vec![]]
    );
}

#[test]
fn a_client_without_sockets_blames_no_node() {
    let (mut world, image) = opened(Options::default());
    world.answering = false;
    world.env.shortage = Some(reactor::Shortage::OpenFiles { limit: 1024 });
    submit_write(&mut world, image);

    assert_eq!(await_stall(&mut world).blocker, Blocker::OpenFiles { limit: 1024 });
}
