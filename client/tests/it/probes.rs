//! Discards and block status of ranges that are mostly empty.

use crate::cluster::Misdeed;
use crate::sharing::run_for;
use crate::world::{World, empty, filled, tags};
use client::{ImageHandle, IoError, MAX_IO_BYTES, Op, Options};
use reactor::IoBuf;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, OBJECT_BYTES, Status};

const OBJECT: u64 = OBJECT_BYTES as u64;
const OBJECTS: u64 = MAX_IO_BYTES / OBJECT;
const STRIPES: u64 = OBJECTS / placement::PG_STRIPE_OBJECTS;
const DISCARD: Op = Op::Discard { offset: 0, len: MAX_IO_BYTES };

fn warmed_up(seed: u64, options: Options) -> (World, ImageHandle) {
    let (mut world, image) = World::opened(seed, options, 1 << 30);
    world.warm_up(image);
    (world, image)
}

fn write(index: u64, tag: u64) -> Op {
    Op::Write { offset: index * OBJECT, buf: filled(1, tag) }
}

fn tag_at(world: &mut World, image: ImageHandle, index: u64) -> u64 {
    tags(world.perform(image, Op::Read { offset: index * OBJECT, buf: empty(1) }).buf.unwrap().as_slice())[0]
}

/// Performs an operation, and returns its requests and its buffer.
fn requests_of(world: &mut World, image: ImageHandle, op: Op) -> (u64, Option<IoBuf>) {
    let before = world.client.counters().sent;
    let done = world.perform(image, op);
    assert_eq!(done.result, Ok(()));
    (world.client.counters().sent - before, done.buf)
}

#[test]
fn a_range_costs_a_request_for_each_stripe_and_for_each_object_with_data() {
    let (mut world, image) = warmed_up(1, Options::default());
    for index in [0, 77] {
        world.perform(image, write(index, 7));
    }

    let buf = IoBuf::copy_of(&vec![9; MAX_IO_BYTES as usize / BLOCK_BYTES]).unwrap();
    let (requests, map) = requests_of(&mut world, image, Op::Written { offset: 0, buf });
    let map = map.unwrap();
    let written = Vec::from_iter((0..map.len()).filter(|block| map.as_slice()[*block] != 0));
    assert_eq!((requests, written), (STRIPES + 2, vec![0, 77 * OBJECT_BLOCKS]));

    assert_eq!(requests_of(&mut world, image, DISCARD).0, STRIPES + 2);
    assert_eq!(requests_of(&mut world, image, DISCARD).0, STRIPES);
    assert!(world.cluster.blocks.is_empty());
}

#[test]
fn a_refused_probe_costs_a_request_for_each_object() {
    let (mut world, image) = warmed_up(1, Options::default());
    world.cluster.misdeeds.push(Misdeed::Refuse(Status::Invalid));
    assert_eq!(requests_of(&mut world, image, DISCARD).0, STRIPES + placement::PG_STRIPE_OBJECTS);
}

#[test]
fn a_discard_follows_an_earlier_write_to_an_empty_object_and_precedes_a_later_one() {
    let (mut world, image) = warmed_up(1, Options::default());

    // The first write has to be repeated, so the probe finds its object empty.
    world.cluster.misdeeds.push(Misdeed::Refuse(Status::Busy));
    for op in [write(3, 7), Op::Discard { offset: 0, len: 8 * OBJECT }, write(4, 8)] {
        world.submit(image, op, 0).unwrap();
    }
    for _ in 0..3 {
        assert_eq!(world.wait_io().result, Ok(()));
    }

    assert_eq!([3, 4].map(|index| tag_at(&mut world, image, index)), [0, 8]);
}

#[test]
fn an_operation_ends_once_when_it_times_out_while_its_parts_wait_for_probes() {
    let (mut world, image) = warmed_up(1, Options { io_timeout_ms: Some(500), ..Options::default() });
    world.answering = false;

    assert_eq!(
        world.perform(image, Op::Discard { offset: 0, len: MAX_IO_BYTES }).result,
        Err(IoError::TimedOut)
    );
    run_for(&mut world, 1_000);
    assert!(!world.client.is_busy() && world.client.poll().is_none());
}
