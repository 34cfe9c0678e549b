//! What the drive is told of free space, and when.
use crate::common::*;
use engine_store::{SliceStore, StoreEvent, StoreOptions};

const OBJECTS: u64 = 400;
const OBJECT: u64 = 32 * B as u64;

/// This many seconds as a node's core spends them on a slice with nothing to do.
fn rest(env: &mut TestEnv, store: &mut SliceStore, seconds: u32) {
    for _ in 0..seconds {
        store.tick();
        store.discard(env);
        settle(env, store);
    }
}

fn fill_objects(env: &mut TestEnv, store: &mut SliceStore, image: u64, blocks: usize) {
    for index in 0..OBJECTS {
        let values: Vec<u64> = (1..=blocks as u64).map(|n| index * 100 + n).collect();
        write_now(env, store, object(image, index), index + 1, 0, &values).unwrap();
    }
}

fn delete(env: &mut TestEnv, store: &mut SliceStore, image: u64) {
    for index in 0..OBJECTS {
        store.delete(env, index, object(image, index), version(1 << 20)).unwrap();
        settle(env, store);
    }
}

#[test]
fn a_drive_is_told_once_of_what_was_deleted() {
    let mut env = TestEnv::new(256 << 20, DiskKind::default(), 1);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    // Two images, object by object, so that one's objects lie between those of the other.
    for index in 0..OBJECTS {
        for image in [1, 2] {
            let values: Vec<u64> = (1..=32).map(|n| index * 100 + n).collect();
            write_now(&mut env, &mut store, object(image, index), index + 1, 0, &values).unwrap();
        }
    }
    rest(&mut env, &mut store, 100);
    let free = env.discarded;
    assert!(free + 2 * OBJECTS * OBJECT > 240 << 20, "free from the beginning: {free}");
    rest(&mut env, &mut store, 100);
    assert_eq!(env.discarded, free, "the drive knows that already");

    delete(&mut env, &mut store, 1);
    rest(&mut env, &mut store, 100);
    let told = env.discarded - free;
    // Of each object at least one unit of 64 KiB.
    assert!(told >= OBJECTS * OBJECT / 2, "of {} bytes deleted the drive knows {told}", OBJECTS * OBJECT);
    assert_eq!(store.stats().discarded_bytes, env.discarded);
    for index in 0..OBJECTS {
        let values = read_now(&mut env, &mut store, object(2, index), 0, 32).unwrap();
        assert_eq!(values[31], index * 100 + 32);
    }
    delete(&mut env, &mut store, 2);
    rest(&mut env, &mut store, 100);
    assert!(env.discarded - free >= 2 * OBJECTS * OBJECT * 9 / 10, "{}", env.discarded - free);
}

#[test]
fn small_writes_leave_their_log_between_the_data_and_it_goes_too() {
    // Large enough that the log alone is no reason for a checkpoint.
    let mut env = TestEnv::new(512 << 20, DiskKind::default(), 1);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    rest(&mut env, &mut store, 100);
    let before = env.discarded;
    // A commit block beside every block.
    fill_objects(&mut env, &mut store, 1, 1);
    delete(&mut env, &mut store, 1);
    rest(&mut env, &mut store, 100);
    let told = env.discarded - before;
    assert!(told >= OBJECTS * 2 * B as u64 * 9 / 10, "{told}");
}

#[test]
fn a_few_log_blocks_do_not_hold_the_space_of_what_lay_between_them() {
    let mut env = TestEnv::new(256 << 20, DiskKind::default(), 1);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    rest(&mut env, &mut store, 100);
    let before = env.discarded;
    const FEW: u64 = 200;
    for index in 0..FEW {
        write_now(&mut env, &mut store, object(1, index), index + 1, 0, &[index + 1; 32]).unwrap();
    }
    for index in 0..FEW {
        store.delete(&mut env, index, object(1, index), version(1 << 20)).unwrap();
    }
    settle(&mut env, &mut store);
    rest(&mut env, &mut store, 100);
    let told = env.discarded - before;
    assert!(told >= FEW * OBJECT * 9 / 10, "{told} of {}", FEW * OBJECT);
}

#[test]
fn drives_that_refuse_or_do_not_care_are_left_alone() {
    let whole = DiskKind::default();
    for (kind, refuses, wanted, asked) in [
        (whole, true, true, 1),
        (whole, false, false, 0),
        (DiskKind { discard: 0, ..whole }, false, true, 0),
        (DiskKind { discard: 64 << 20, ..whole }, false, true, 0),
    ] {
        let mut env = TestEnv::new(64 << 20, kind, 1);
        env.fail_discards = refuses;
        let geometry = prepare(&mut env);
        let options = StoreOptions { discard: wanted, ..StoreOptions::default() };
        let (mut store, _) = try_open(&mut env, geometry, options).unwrap();
        rest(&mut env, &mut store, 10);
        assert_eq!((env.discards, env.discarded), (asked, 0), "{kind:?}");
        write_now(&mut env, &mut store, object(1, 1), 1, 0, &[5]).unwrap();
        close(&mut env, &mut store);
    }
}

#[test]
fn pieces_lie_as_the_drive_wants_them() {
    for piece in [4096, 128 << 10, 3 << 20] {
        let mut env = TestEnv::new(512 << 20, DiskKind { discard: piece, ..DiskKind::default() }, 1);
        let geometry = prepare(&mut env);
        let mut store = open(&mut env, geometry);
        // The environment refuses other pieces.
        rest(&mut env, &mut store, 100);
        assert!(env.discarded > 480 << 20, "{piece}: {}", env.discarded);
    }
}

#[test]
fn a_store_is_closed_only_when_the_drive_has_done_its_work() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 1);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    store.discard(&mut env);
    assert_eq!((env.in_flight(), store.oldest_operation()), (1, None));
    store.close(&mut env);
    // The next process may write to those blocks at once.
    assert!(store.poll().is_none());
    let events = settle(&mut env, &mut store);
    assert!(matches!(events[..], [StoreEvent::Closed(Ok(()))]), "{events:?}");
}
