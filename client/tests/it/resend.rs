//! Changes without a hold that get no answer: when they are repeated, and when their outcome stays unknown.

use crate::cluster::Misdeed;
use crate::world::{World, filled};
use client::{ImageHandle, IoError, Op, OpenMode, Options};
use wire::resend::{Coverage, FLAG_INQUIRY};
use wire::{Epoch, FrameKind, Status};

const LOST: Misdeed = Misdeed::Refuse(Status::Unknown);
const NOTHING: Coverage = Coverage { after_epoch: Epoch(u64::MAX), within_ns: 0 };

fn write(tag: u64) -> Op {
    Op::Write { offset: 0, buf: filled(1, tag) }
}

/// The first block has the tag 1.
fn at_most_once() -> (World, ImageHandle) {
    let mut world = World::new(1, Options::default(), 1 << 20);
    world.client.enable_at_most_once();
    let ticket = world.client.open(&mut world.env, "disk", OpenMode::ReadWrite);
    let image = world.wait_open(ticket).unwrap();

    assert_eq!(world.perform(image, write(1)).result, Ok(()));
    world.cluster.performed.clear();
    (world, image)
}

fn inquires(world: &mut World, image: ImageHandle) -> bool {
    world.cluster.misdeeds = vec![LOST];
    assert_eq!(world.perform(image, write(2)).result, Ok(()));
    world.cluster.performed.last().unwrap().flags & FLAG_INQUIRY != 0
}

#[test]
fn only_a_client_that_has_asked_for_it_inquires() {
    let (mut world, image) = World::opened(1, Options::default(), 1 << 20);
    assert!(!inquires(&mut world, image));

    let (mut world, image) = at_most_once();
    assert!(inquires(&mut world, image));
}

#[test]
fn an_unrecognised_change_is_repeated_only_if_it_was_never_applied() {
    const UNKNOWN: Result<(), IoError> = Err(IoError::OutcomeUnknown);
    for (coverage, op, result, performed) in [
        (Coverage { after_epoch: Epoch(0), ..NOTHING }, write(2), Ok(()), FrameKind::Write),
        (Coverage { within_ns: 60_000_000_000, ..NOTHING }, write(2), Ok(()), FrameKind::Write),
        (NOTHING, write(1), Ok(()), FrameKind::Read),
        (NOTHING, write(2), UNKNOWN, FrameKind::Read),
        (NOTHING, Op::WriteZeroes { offset: 4608, len: 512 }, Ok(()), FrameKind::Read),
        (NOTHING, Op::WriteZeroes { offset: 0, len: 8192 }, UNKNOWN, FrameKind::Read),
    ] {
        let (mut world, image) = at_most_once();
        world.cluster.misdeeds = vec![Misdeed::Forget(coverage), LOST];
        assert_eq!(world.perform(image, op).result, result, "{coverage:?}");

        let [only] = world.cluster.performed[..] else { panic!("{:?}", world.cluster.performed) };
        assert_eq!((only.kind, only.flags & FLAG_INQUIRY), (performed, 0));
    }
}
