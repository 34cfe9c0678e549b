//! Reads in coded pools: who is asked for what, and when the primary is asked instead.

use crate::allocations::allocations_of;
use crate::cluster::{IMAGE, Misdeed};
use crate::world::{World, addr, empty, filled, tags};
use client::{ImageHandle, IoError, Op, Options};
use reactor::{Frame, IoBuf};
use std::ptr::NonNull;
use wire::shard::{Code, Position};
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, ImageId, SliceId, Status};

/// A read as the cluster has performed it: slice (0 for the primary), first block, blocks.
type Asked = (u64, u32, u16);
const WHOLE_FROM_PRIMARY: Asked = (0, 0, 32);
const WHOLE_FROM_SHARDS: [Asked; 4] = [(100, 0, 8), (101, 8, 8), (102, 16, 8), (103, 24, 8)];

/// A 4+2 pool in which block b of the first object says b, and a client that is connected to all nodes.
fn coded(options: Options) -> (World, ImageHandle) {
    let mut world = World::new(1, options, 64 << 20);
    world.cluster.set_code(Code::new(4, 2).unwrap());
    let ticket = world.client.open(&mut world.env, "disk", client::OpenMode::ReadWrite);
    let image = world.wait_open(ticket).unwrap();
    (0..32).for_each(|block| set(&mut world, IMAGE, block, block));
    // Only the primary is waited for, but all data members are dialled.
    assert_eq!(read(&mut world, image, 0, 32).1, [WHOLE_FROM_PRIMARY]);
    settle(&mut world);
    (world, image)
}

fn settle(world: &mut World) {
    (0..40).for_each(|_| world.step());
}

fn set(world: &mut World, image: ImageId, block: u64, tag: u64) {
    world.cluster.blocks.insert((image, block), filled(1, tag).as_slice().to_vec());
}

fn asked(world: &mut World) -> Vec<Asked> {
    // A change always goes to the primary, and carries its generation in place of a slice.
    let slice_of = |header: &wire::Header| if header.kind == FrameKind::Write { 0 } else { header.slice.0 };

    let mut asked: Vec<_> =
        world.cluster.performed.drain(..).map(|h| (slice_of(&h), h.block, h.blocks)).collect();
    asked.sort();
    asked
}

/// Into the caller's own memory.
fn read(world: &mut World, image: ImageHandle, first: u64, blocks: usize) -> (Vec<u64>, Vec<Asked>) {
    let mut memory = vec![0xffu8; blocks * BLOCK_BYTES];
    // SAFETY: the memory outlives the read.
    let buf = unsafe { IoBuf::foreign(NonNull::from(&mut memory[..]).cast(), memory.len()) };
    assert_eq!(world.perform(image, Op::Read { offset: first * BLOCK_BYTES as u64, buf }).result, Ok(()));
    (tags(&memory), asked(world))
}

#[test]
fn each_member_is_asked_for_its_run_and_payloads_land_in_place() {
    let (mut world, image) = coded(Options::default());
    assert_eq!(read(&mut world, image, 0, 32), ((0..32).collect(), WHOLE_FROM_SHARDS.into()));
    assert_eq!(read(&mut world, image, 15, 3), (vec![15, 16, 17], vec![(101, 15, 1), (102, 16, 2)]));
    assert_eq!(read(&mut world, image, 3, 2), (vec![3, 4], vec![(100, 3, 2)]));
    assert_eq!(world.client.counters().copied, 0);
    let sector =
        world.perform(image, Op::Read { offset: 9 * 4096 + 512, buf: IoBuf::copy_of(&[0; 512]).unwrap() });
    assert_eq!((tags(sector.buf.unwrap().as_slice()), asked(&mut world)), (vec![9], vec![(101, 9, 1)]));
    for op in [
        Op::Write { offset: 0, buf: filled(32, 1) },
        Op::Written { offset: 0, buf: IoBuf::copy_of(&[0; 32]).unwrap() },
    ] {
        assert_eq!(world.perform(image, op).result, Ok(()));
        assert!(matches!(asked(&mut world)[..], [(0, ..)]));
    }
}

#[test]
fn after_a_refusal_or_damage_the_primary_reads_it_all_and_members_are_soon_asked_again() {
    let (mut world, image) = coded(Options::default());
    for (misdeed, blocks) in
        [Misdeed::Refuse(Status::NotPrimary), Misdeed::FlipBit].into_iter().flat_map(|m| [(m, 32), (m, 1)])
    {
        world.cluster.misdeeds.push(misdeed);
        let (found, asked) = read(&mut world, image, 0, blocks);
        assert_eq!((found, asked[0]), ((0..blocks as u64).collect(), (0, 0, blocks as u16)), "{misdeed:?}");
        world.sleep_ms(2);
        assert_eq!(read(&mut world, image, 0, 32).1, WHOLE_FROM_SHARDS, "{misdeed:?}");
    }
}

#[test]
fn a_position_is_read_from_whoever_is_in_sync_for_it() {
    let (mut world, image) = coded(Options::default());
    world.cluster.change_records(|record| {
        record.in_sync.retain(|slice| slice.0 != 101);
        record.positions.insert(SliceId(108), Position(1));
        record.acting.push(SliceId(108));
    });
    settle(&mut world);
    assert_eq!(read(&mut world, image, 0, 32).1, [WHOLE_FROM_PRIMARY]);
    assert_eq!(read(&mut world, image, 8, 1).1, [(0, 8, 1)]);
    assert_eq!(read(&mut world, image, 16, 16).1, WHOLE_FROM_SHARDS[2..]);
    world.cluster.change_records(|record| record.in_sync.extend([SliceId(108)]));
    settle(&mut world);
    assert_eq!(read(&mut world, image, 8, 1), (vec![8], vec![(108, 8, 1)]));
}

/// Another client overwrites the object when one shard has been read.
fn read_across_a_write(options: Options) -> Vec<u64> {
    let (mut world, image) = coded(options);
    world.submit(image, Op::Read { offset: 0, buf: empty(32) }, 0).unwrap();
    while world.cluster.performed.is_empty() {
        world.step();
    }
    (0..32).for_each(|block| set(&mut world, IMAGE, block, 77));
    world.cluster.versions.insert(0, 1);
    tags(world.wait_io().buf.unwrap().as_slice())
}

#[test]
fn shards_of_different_versions_are_not_put_together() {
    assert_eq!(read_across_a_write(Options::default()), [77; 32]);
    #[cfg(feature = "planted")]
    {
        let bug = Some(client::planted::Bug::ShardVersionsIgnored);
        assert_ne!(read_across_a_write(Options { bug, ..Options::default() }), [77; 32]);
    }
}

#[test]
fn what_a_clone_inherits_is_read_from_the_parents_shards() {
    let (mut world, image) = coded(Options::default());
    let (parent, inherited) = (ImageId(9), [2, 3, 24, 25, 26, 27, 28, 29, 30, 31]);
    world.cluster.parent = Some(parent);
    (0..32).for_each(|block| set(&mut world, parent, block, 100 + block));
    world.cluster.blocks.retain(|(image, block), _| *image == parent || !inherited.contains(block));
    let expected: Vec<_> = (0..32).map(|block| block + 100 * u64::from(inherited.contains(&block))).collect();
    let mut shards = [&WHOLE_FROM_SHARDS[..], &[(100, 0, 8), (103, 24, 8)]].concat();
    shards.sort();
    assert_eq!(read(&mut world, image, 0, 32), (expected.clone(), shards));
    // A member of the parent refuses: its primary is asked, and the clone's own blocks stay.
    world.submit(image, Op::Read { offset: 0, buf: empty(32) }, 0).unwrap();
    while world.cluster.performed.len() < 4 {
        world.step();
    }
    world.cluster.misdeeds.push(Misdeed::Refuse(Status::NotPrimary));
    assert_eq!(tags(world.wait_io().buf.unwrap().as_slice()), expected);
    let last = world.cluster.performed.last().unwrap();
    assert_eq!((last.slice.0, last.object.image, last.wanted_blocks()), (0, parent, 0xff00_000c));
}

#[test]
fn a_member_that_dies_costs_no_pause() {
    let (mut world, image) = coded(Options::default());
    let node = if world.cluster.record(first_pg()).primary == Some(SliceId(101)) { 2 } else { 1 };
    let began = world.now_ms();
    world.submit(image, Op::Read { offset: 0, buf: empty(32) }, 0).unwrap();
    world.conns_to(|to| to == addr(200 + node as u16)).iter().for_each(|conn| world.cut(*conn));
    world.cluster.nodes[node].up = false;
    assert_eq!(tags(world.wait_io().buf.unwrap().as_slice()), Vec::from_iter(0..32));
    assert_eq!(asked(&mut world)[0], WHOLE_FROM_PRIMARY);
    // The map still calls it live.
    world.sleep_ms(5);
    assert_eq!(read(&mut world, image, 0, 32).1, [WHOLE_FROM_PRIMARY]);
    assert!(world.now_ms() - began < 10);
}

fn first_pg() -> u32 {
    let object = wire::ObjectId { pool: crate::cluster::POOL, image: IMAGE, index: 0 };
    placement::pg_of(object, crate::cluster::PGS).index
}

#[test]
fn a_read_that_is_given_up_ends_only_when_all_its_connections_have() {
    let (mut world, image) = coded(Options { io_timeout_ms: Some(300), ..Options::default() });
    let used = world.conns_to(|to| to.port() >= 200);
    assert!(used.len() > 1);
    world.answering = false;
    assert_eq!(world.perform(image, Op::Read { offset: 0, buf: empty(32) }).result, Err(IoError::TimedOut));
    assert!(used.iter().all(|conn| !world.conns_to(|_| true).contains(conn)) && !world.client.is_busy());
}

#[test]
fn a_spread_read_allocates_nothing_in_steady_state() {
    let (mut world, image) = coded(Options::default());
    let counts = [(); 3].map(|()| {
        let op = Op::Read { offset: 0, buf: empty(32) };
        let mut count = allocations_of(|| assert!(world.client.submit(&mut world.env, image, op, 0).is_ok()));
        let sent = world.intercept();
        assert_eq!(sent.len(), 4);
        for (conn, header) in sent {
            let (header, payload) = (header.reply(FrameKind::ReadReply, Status::Ok), filled(8, 1));
            let frame = Frame { header, crcs: BlockCrcs::of(payload.as_slice()), payload: Some(payload) };
            count += allocations_of(|| world.hand_over(conn, frame));
        }
        assert_eq!(world.client.poll().unwrap().result, Ok(()));
        count
    });
    assert_eq!(counts[1..], [0, 0]);
}
