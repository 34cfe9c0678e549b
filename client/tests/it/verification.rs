//! Large reads from a node on the client's host are verified by the client alone.

use crate::cluster::{Misdeed, PGS};
use crate::world::{World, empty, filled, tags};
use client::{FAULT_TRIES_MAX, Host, ImageHandle, IoError, Op, OpenMode, Options};
use reactor::IoBuf;
use std::ptr::NonNull;
use wire::frame::FLAG_UNVERIFIED;
use wire::{BLOCK_BYTES, SliceId};

const LARGE_BLOCKS: usize = 8;
const LOCAL: SliceId = SliceId(100);
const REMOTE: SliceId = SliceId(101);

/// A client on the host of `LOCAL`, and an image whose first blocks are written.
fn with_copies(primary: SliceId, members: &[SliceId]) -> (World, ImageHandle) {
    let mut world = World::new(1, Options::default(), 64 << 20);
    world.client.set_host(Host::named("host0"));
    (0..PGS).for_each(|pg| world.cluster.set_primary(pg, Some(primary)));
    world.cluster.change_records(|record| {
        record.acting = members.to_vec();
        record.in_sync = members.to_vec();
    });

    let ticket = world.client.open(&mut world.env, "disk", OpenMode::ReadWrite);
    let image = world.wait_open(ticket).unwrap();
    connect(&mut world, image);
    assert_eq!(world.perform(image, Op::Write { offset: 0, buf: filled(LARGE_BLOCKS, 5) }).result, Ok(()));
    (world, image)
}

/// No read waits for the connection to a member.
fn connect(world: &mut World, image: ImageHandle) {
    assert_eq!(world.perform(image, Op::Read { offset: 0, buf: empty(1) }).result, Ok(()));
    world.settle();
}

/// Reads, and returns for each request whether it has left the verification to the client.
fn tries(world: &mut World, image: ImageHandle, buf: IoBuf) -> Vec<bool> {
    world.cluster.performed.clear();
    let done = world.perform(image, Op::Read { offset: 0, buf });
    assert_eq!(done.result, Ok(()));

    let buf = done.buf.unwrap();
    assert_eq!(tags(buf.as_slice()), tags(filled(buf.len() / BLOCK_BYTES, 5).as_slice()));
    world.cluster.performed.iter().map(|read| read.flags & FLAG_UNVERIFIED != 0).collect()
}

fn foreign(memory: &mut [u8]) -> IoBuf {
    // SAFETY: each test's memory outlives its operations, and is not touched during them.
    unsafe { IoBuf::foreign(NonNull::new(memory.as_mut_ptr()).unwrap(), memory.len()) }
}

#[test]
fn a_node_still_verifies_small_reads_and_those_of_other_hosts() {
    let (mut world, image) = with_copies(LOCAL, &[LOCAL]);
    assert_eq!(tries(&mut world, image, empty(LARGE_BLOCKS)), [true]);
    assert_eq!(tries(&mut world, image, empty(LARGE_BLOCKS - 1)), [false]);

    let (mut world, image) = with_copies(REMOTE, &[REMOTE]);
    assert_eq!(tries(&mut world, image, empty(LARGE_BLOCKS)), [false]);
}

#[test]
fn no_unverified_block_lands_in_memory_that_a_guest_could_watch() {
    let (mut world, image) = with_copies(LOCAL, &[LOCAL]);
    let mut memory = vec![0; LARGE_BLOCKS * BLOCK_BYTES];
    assert_eq!(tries(&mut world, image, foreign(&mut memory)), [false]);

    world.client.declare_private_buffers();
    assert_eq!(tries(&mut world, image, foreign(&mut memory)), [true]);
}

#[test]
fn after_a_mismatch_the_same_copy_is_asked_to_verify_and_goes_on_doing_so_for_ten_minutes() {
    let (mut world, image) = with_copies(REMOTE, &[REMOTE, LOCAL]);
    world.cluster.misdeeds = vec![Misdeed::FlipBit];
    assert_eq!(tries(&mut world, image, empty(LARGE_BLOCKS)), [true, false]);
    assert!(world.cluster.performed.iter().all(|read| read.slice == LOCAL));

    for (minutes, is_unverified) in [(9, false), (2, true)] {
        world.sleep_ms(minutes * 60_000);
        connect(&mut world, image);
        assert_eq!(tries(&mut world, image, empty(LARGE_BLOCKS)), [is_unverified]);
    }
}

#[test]
fn a_read_that_fails_has_had_all_its_tries_and_leaves_no_unverified_block_behind() {
    let (mut world, image) = with_copies(LOCAL, &[LOCAL]);
    world.client.declare_private_buffers();
    world.cluster.misdeeds = vec![Misdeed::Refuse(wire::Status::Corrupt); FAULT_TRIES_MAX.into()];
    // The last one comes first.
    world.cluster.misdeeds.push(Misdeed::FlipBit);

    let mut memory = vec![1; LARGE_BLOCKS * BLOCK_BYTES];
    let done = world.perform(image, Op::Read { offset: 0, buf: foreign(&mut memory) });
    assert_eq!(done.result, Err(IoError::Corrupt));
    assert!(world.cluster.misdeeds.is_empty());
    assert!(memory.iter().all(|byte| *byte == 0));
}
