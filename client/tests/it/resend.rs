//! Changes without a hold that get no answer: when they are repeated, and when their outcome stays unknown.

use crate::cluster::{IMAGE, Misdeed};
use crate::world::{World, filled};
use client::{ImageHandle, IoError, Op, Options};
use placement::{Writers, key};
use wire::resend::{Coverage, FLAG_INQUIRY};
use wire::{Epoch, FrameKind, SessionId, Status};

const LOST: Misdeed = Misdeed::Refuse(Status::Unknown);
const NOTHING: Coverage = Coverage { after_epoch: Epoch(u64::MAX), within_ns: 0 };

fn write(tag: u64) -> Op {
    Op::Write { offset: 0, buf: filled(1, tag) }
}

fn let_another_write(world: &mut World) {
    world.cluster.put(&key::writers(IMAGE), &Writers { sole: Some(SessionId(1)) });
    let until = world.now_ms() + 500;
    while world.now_ms() < until {
        world.step();
    }
}

/// The first block has the tag 1, and another writer has come since.
fn shared() -> (World, ImageHandle) {
    let (mut world, image) = World::opened(1, Options::default(), 1 << 20);
    assert_eq!(world.perform(image, write(1)).result, Ok(()));
    let_another_write(&mut world);
    world.cluster.performed.clear();
    (world, image)
}

fn inquires(world: &mut World, image: ImageHandle) -> bool {
    world.cluster.misdeeds = vec![LOST];
    assert_eq!(world.perform(image, write(2)).result, Ok(()));
    world.cluster.performed.last().unwrap().flags & FLAG_INQUIRY != 0
}

#[test]
fn a_writer_inquires_only_while_another_may_be_writing() {
    let (mut world, image) = World::opened(1, Options::default(), 1 << 20);
    let_another_write(&mut world);
    assert!(!inquires(&mut world, image), "a predecessor does not count");

    let_another_write(&mut world);
    assert!(inquires(&mut world, image));

    world.sleep_ms(61_000);
    assert!(!inquires(&mut world, image), "the other has gone");
}

#[test]
fn an_unrecognised_change_is_repeated_only_if_it_was_never_applied() {
    const UNKNOWN: Result<(), IoError> = Err(IoError::OUTCOME_UNKNOWN);
    for (coverage, op, result, performed) in [
        (Coverage { after_epoch: Epoch(0), ..NOTHING }, write(2), Ok(()), FrameKind::Write),
        (Coverage { within_ns: 60_000_000_000, ..NOTHING }, write(2), Ok(()), FrameKind::Write),
        (NOTHING, write(1), Ok(()), FrameKind::Read),
        (NOTHING, write(2), UNKNOWN, FrameKind::Read),
        (NOTHING, Op::WriteZeroes { offset: 4608, len: 512 }, Ok(()), FrameKind::Read),
        (NOTHING, Op::WriteZeroes { offset: 0, len: 8192 }, UNKNOWN, FrameKind::Read),
    ] {
        let (mut world, image) = shared();
        world.cluster.misdeeds = vec![Misdeed::Forget(coverage), LOST];
        assert_eq!(world.perform(image, op).result, result, "{coverage:?}");

        let [only] = world.cluster.performed[..] else { panic!("{:?}", world.cluster.performed) };
        assert_eq!((only.kind, only.flags & FLAG_INQUIRY), (performed, 0));
    }
}

#[test]
fn a_writer_goes_on_if_the_store_refuses_its_record() {
    for status in [Status::NoSpace, Status::DENIED] {
        let (mut world, image) = World::opened(1, Options::default(), 1 << 20);
        world.cluster.meta_misdeeds = vec![status];
        assert!(!inquires(&mut world, image));
        assert_eq!(world.cluster.performed.last().unwrap().writer_term(), None);
    }
}
