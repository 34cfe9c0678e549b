//! Blocks that differ and have one checksum, because they end with their own CRC-32.

use super::cluster::{Cluster, object, slice};
use super::layers::{register, settle, snapshot, tell_layers};
use super::scrub::scrub;
use crate::msg::{LayerChange, Record};
use crate::planted::Planted;
use crate::{PgState, ToData};
use placement::{ScrubDepth, Settings};
use reactor::ConnId;
use wire::{BLOCK_BYTES, FrameKind, Header, Layer, Status, block_crc};

fn self_checked(fill: u8) -> Vec<u8> {
    let mut block = vec![fill; BLOCK_BYTES - 4];
    block.extend(block_crc(&block).to_le_bytes());
    block
}

fn plain(fill: u8) -> Vec<u8> {
    vec![fill; BLOCK_BYTES]
}

fn put(c: &mut Cluster, conn: ConnId, block: u32, bytes: Vec<u8>) {
    let header = Header { object: object(0), block, blocks: 1, ..Header::new(FrameKind::Write, 0) };
    let write = c.request(conn, header, Some(bytes));
    assert_eq!(c.status(write), Status::Ok);
}

/// The first byte of a block.
fn get(c: &mut Cluster, conn: ConnId, block: u32) -> Result<u8, Status> {
    let read = c.read(conn, 0, block);
    match c.status(read) {
        Status::Ok => Ok(c.replies[&read].payload.as_ref().unwrap().as_slice()[0]),
        status => Err(status),
    }
}

fn replace_on_disk(c: &mut Cluster, node: usize, old: &[u8], new: Vec<u8>) {
    c.disk(node, |disk| *disk.blocks.values_mut().find(|block| block[..] == *old).unwrap() = new.into());
}

/// One object whose blocks are filled with their numbers.
fn filled(seed: u64) -> (Cluster, ConnId) {
    let mut c = Cluster::new(seed);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    for block in 1..32 {
        put(&mut c, conn, block.into(), self_checked(block));
    }
    (c, conn)
}

fn lead(c: &mut Cluster, node: usize, members: &[usize]) -> ConnId {
    c.decide(node, members, members);
    c.dial(node, 2)
}

#[test]
fn a_deep_scrub_repairs_copies_that_are_each_wrong_in_other_blocks() {
    for seed in 0..4 {
        let (mut c, _) = filled(seed);
        assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);
        for (node, block) in [(1, 1), (0, 9), (2, 10), (1, 11), (0, 31)] {
            replace_on_disk(&mut c, node, &self_checked(block), self_checked(99));
        }

        assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 1);
        c.pass(100);
        c.wait("no longer reported", |c| !c.reported_as(0, "active+clean+inconsistent"));
        assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);

        for node in 0..3 {
            let conn = lead(&mut c, node, &[0, 1, 2]);
            for block in 1..32 {
                assert_eq!(get(&mut c, conn, block.into()), Ok(block), "node {node}");
            }
        }
    }
}

#[test]
fn a_tie_is_reported_and_overwrites_no_copy() {
    let (mut c, _) = filled(5);
    replace_on_disk(&mut c, 0, &self_checked(7), self_checked(98));
    replace_on_disk(&mut c, 1, &self_checked(7), self_checked(99));
    for _ in 0..2 {
        assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 1);
        c.pass(100);
    }
    let conn = lead(&mut c, 2, &[0, 1, 2]);
    assert_eq!(get(&mut c, conn, 7), Ok(7));

    let conn = lead(&mut c, 0, &[0, 1, 2]);
    c.wait_state(0, PgState::Clean);
    scrub(&mut c, ScrubDepth::Deep);
    c.wait("reported", |c| c.reported_as(0, "active+clean+inconsistent"));

    put(&mut c, conn, 7, self_checked(7));
    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);
}

/// Node 1 returns with an outdated object, and block 0 is bad on the primary. Returns what that block then reads as.
fn read_with_outdated_member(
    c: &mut Cluster,
    conn: ConnId,
    in_sync: &[usize],
    bad: &[u8],
) -> Result<u8, Status> {
    c.tell(0, ToData::Settings(Settings { norecover: true, ..Settings::default() }));
    replace_on_disk(c, 0, bad, plain(0xee));
    c.decide(0, &[in_sync, &[1]].concat(), in_sync);
    c.pass(100);

    // The first read starts the repair.
    get(c, conn, 0).or_else(|_| {
        c.pass(200);
        get(c, conn, 0)
    })
}

#[test]
fn an_outdated_copy_does_not_pass_for_the_new_block() {
    let mut c = Cluster::new(6);
    c.min_copies = 1;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    put(&mut c, conn, 0, self_checked(1));
    c.decide(0, &[0], &[0]);
    put(&mut c, conn, 0, self_checked(2));

    assert_eq!(read_with_outdated_member(&mut c, conn, &[0], &self_checked(2)), Err(Status::Corrupt));
}

#[test]
fn an_outdated_shard_helps_only_in_rows_whose_checksums_prove_something() {
    // Blocks 0 and 16 are one row, and 17 is in the next.
    for (old, changed, expected) in [(plain(1), 17, Ok(0x50)), (self_checked(1), 16, Err(Status::Corrupt))] {
        let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
        put(&mut c, conn, 0, plain(0x50));
        put(&mut c, conn, 16, old);
        c.decide(0, &[0, 2], &[0, 2]);
        put(&mut c, conn, changed, self_checked(2));

        assert_eq!(read_with_outdated_member(&mut c, conn, &[0, 2], &plain(0x50)), expected);
    }
}

fn has_on_disk(c: &mut Cluster, node: usize, bytes: &[u8]) -> bool {
    let mut is_there = false;
    c.disk(node, |disk| is_there = disk.blocks.values().any(|block| block[..] == *bytes));
    is_there
}

/// Node 2 misses a write of block 0, which the primary's drive may then misplace, and is recovered.
fn recovered(is_misplaced: bool) -> (Cluster, ConnId) {
    let (mut c, conn) = filled(7);
    c.decide(0, &[0, 1], &[0, 1]);
    put(&mut c, conn, 0, self_checked(50));
    if is_misplaced {
        replace_on_disk(&mut c, 0, &self_checked(50), self_checked(99));
    }

    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.pass(3_000);
    c.obey_in_sync();
    c.pass(1_000);
    assert!(c.equal(&[0, 1, 2]));
    (c, conn)
}

#[test]
fn recovery_copies_a_block_that_the_other_copy_confirms() {
    let (mut c, _) = recovered(false);
    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);
    c.assert_idle(0);
}

#[test]
fn recovery_gives_no_majority_to_a_misplaced_block() {
    let (mut c, conn) = recovered(true);
    assert!(!has_on_disk(&mut c, 2, &self_checked(99)));
    c.wait("reported", |c| c.reported_as(0, "active+clean+inconsistent"));

    for _ in 0..2 {
        assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 1);
        c.pass(1_000);
    }
    assert!(!has_on_disk(&mut c, 1, &self_checked(99)));

    put(&mut c, conn, 0, self_checked(50));
    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);
}

#[test]
fn recovery_repairs_a_primary_that_is_outvoted() {
    let (mut c, conn) = filled(8);
    replace_on_disk(&mut c, 0, &self_checked(7), self_checked(99));
    c.positions = vec![0; 4];
    c.prepare(3);
    c.start(3);
    c.decide(0, &[0, 1, 2, 3], &[0, 1, 2]);
    c.pass(3_000);

    assert!(c.equal(&[0, 1, 2, 3]));
    assert!(has_on_disk(&mut c, 3, &self_checked(7)));
    assert_eq!(get(&mut c, conn, 7), Ok(7));
}

#[test]
fn a_repair_takes_no_block_on_which_the_other_copies_differ() {
    let (mut c, conn) = filled(9);
    replace_on_disk(&mut c, 0, &self_checked(6), plain(0xee));
    assert_eq!(get(&mut c, conn, 6), Ok(6));

    replace_on_disk(&mut c, 0, &self_checked(7), plain(0xee));
    replace_on_disk(&mut c, 1, &self_checked(7), self_checked(99));
    assert!(get(&mut c, conn, 7).is_err());

    let conn = lead(&mut c, 2, &[0, 1, 2]);
    assert_eq!(get(&mut c, conn, 7), Ok(7));
}

#[test]
fn compaction_moves_no_misplaced_block() {
    let mut replicated = Cluster::new(10);
    let conn = lead(&mut replicated, 0, &[0, 1, 2]);

    for (mut c, conn) in [(replicated, conn), Cluster::coded(2, 2, Planted::none())] {
        register(&mut c);
        for block in 0..4 {
            put(&mut c, conn, block, plain(1));
        }
        tell_layers(&mut c, 20, &snapshot());
        settle(&mut c, 20);
        put(&mut c, conn, 0, self_checked(2));
        replace_on_disk(&mut c, 0, &self_checked(2), self_checked(99));

        tell_layers(&mut c, 21, &[LayerChange::Snapshot(Layer::BASE, Record::Gone)]);
        settle(&mut c, 21);
        c.pass(5_000);

        let store = c.nodes[&0].core.shared.store_ref(0).unwrap();
        assert_eq!(store.stack(object(0).in_layer(Layer::MAX)).count(), 1);
        assert_eq!(get(&mut c, conn, 0), Ok(2));
    }
}

#[test]
fn no_shard_is_recovered_from_a_misplaced_block() {
    let (mut c, conn) = Cluster::coded(2, 3, Planted::none());
    c.decide(0, &[0, 2, 3, 4], &[0, 2, 3, 4]);
    put(&mut c, conn, 0, self_checked(1));
    put(&mut c, conn, 16, plain(2));
    replace_on_disk(&mut c, 0, &self_checked(1), self_checked(99));

    c.decide(0, &[0, 1, 2, 3, 4], &[0, 2, 3, 4]);
    c.recover(0);
    assert!(has_on_disk(&mut c, 1, &plain(2)));

    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 1);
    c.pass(1_000);
    assert_eq!(get(&mut c, conn, 0), Ok(1));
}

#[test]
fn a_single_parity_is_not_made_to_fit_a_misplaced_block() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    put(&mut c, conn, 0, self_checked(1));
    put(&mut c, conn, 16, plain(2));
    replace_on_disk(&mut c, 0, &self_checked(1), self_checked(99));

    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 1);
    c.wait("reported", |c| c.reported_as(0, "active+clean+unfound"));
    c.pass(2_000);
    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 1);
    c.pass(2_000);
    assert_eq!(get(&mut c, conn, 16), Ok(2));

    put(&mut c, conn, 0, self_checked(1));
    c.wait("no longer reported", |c| c.reported_as(0, "active+clean"));
    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);
}

#[test]
fn an_untrusted_copy_is_neither_read_nor_in_sync_before_all_of_it_is_recovered() {
    for has_missed_write in [false, true] {
        let mut replicated = Cluster::new(11);
        let conn = lead(&mut replicated, 0, &[0, 1, 2]);

        for (mut c, conn) in [(replicated, conn), Cluster::coded(2, 1, Planted::none())] {
            put(&mut c, conn, 16, self_checked(1));
            c.decide(0, &[0, 2], &[0, 2]);
            if has_missed_write {
                put(&mut c, conn, 17, plain(2));
            }
            c.pass(100);
            replace_on_disk(&mut c, 1, &self_checked(1), self_checked(99));

            c.tell(0, ToData::Settings(Settings { norecover: true, ..Settings::default() }));
            c.record = c.next_record(0, &[0, 1, 2], &[0, 2]);
            c.record.untrusted.push(slice(1));
            c.announce();
            c.pass(100);
            c.obey_in_sync();
            assert_eq!(c.record.in_sync.len(), 2);
            assert_eq!(get(&mut c, conn, 16), Ok(1));

            c.tell(0, ToData::Settings(Settings::default()));
            c.wait("in sync", |c| {
                c.obey_in_sync();
                c.record.in_sync.len() == 3
            });
            let conn = lead(&mut c, 1, &[0, 1, 2]);
            assert_eq!(get(&mut c, conn, 16), Ok(1));
        }
    }
}
