//! Commits of many pieces on a drive with a volatile cache.
use crate::common::*;
use engine_store::*;
use reactor::{DiskError, DiskOp};

const OBJECTS: u64 = 200;
const BATCH: u64 = 12;

/// A slice that is so full that overwrites go into the holes of their objects, each of which has one.
fn crowded(kind: DiskKind, options: StoreOptions, seed: u64) -> (TestEnv, SliceGeometry, SliceStore) {
    let mut env = TestEnv::new(32 << 20, kind, seed);
    let geometry = prepare(&mut env);
    let mut store = try_open(&mut env, geometry, options).unwrap().0;
    for index in 0..OBJECTS {
        write_now(&mut env, &mut store, object(1, index), 1, 0, &[1; 32]).unwrap();
    }
    for round in 0..6 {
        for index in 0..OBJECTS {
            write_now(&mut env, &mut store, object(1, index), 2, 1 + 5 * round, &[2]).unwrap();
        }
    }
    (env, geometry, store)
}

/// Submits one commit with a write to each of the first objects.
fn submit(env: &mut TestEnv, store: &mut SliceStore, objects: u64) {
    for index in 0..objects {
        let (buf, crcs) = data(env, &[3]);
        store.write(env, index, object(1, index), version(3), 9, &[buf], &crcs).unwrap();
    }
    store.flush(env);
}

/// Durable writes, other writes and flushes, up to the first acknowledgement.
fn operations_until_acknowledged(env: &mut TestEnv, store: &mut SliceStore) -> [u64; 3] {
    let mut counts = [0; 3];
    while store.poll().is_none() {
        let (token, result, op) = env.complete().unwrap();
        match op {
            DiskOp::Write { durable, .. } => counts[usize::from(!durable)] += 1,
            _ => counts[2] += 1,
        }
        store.on_event(env, token, result, op);
    }
    counts
}

fn with_cache() -> DiskKind {
    DiskKind { write_through: false, ..DiskKind::default() }
}

#[test]
fn many_pieces_share_one_flush_and_a_lone_write_needs_none() {
    let operations = |kind, objects| {
        let (mut env, _, mut store) = crowded(kind, StoreOptions::default(), 1);
        submit(&mut env, &mut store, objects);
        operations_until_acknowledged(&mut env, &mut store)
    };

    assert!(matches!(operations(with_cache(), BATCH), [0, (4..), 1]));
    assert!(matches!(operations(with_cache(), 1), [1..=2, 0, 0]));
    assert!(matches!(operations(DiskKind::default(), BATCH), [(4..), 0, 0]));
}

/// Whether all writes of such a commit are there, after a power cut at its acknowledgement.
pub fn survives_power_cuts(options: StoreOptions) -> bool {
    (1..=4).all(|seed| {
        let (mut env, geometry, mut store) = crowded(with_cache(), options, seed);
        submit(&mut env, &mut store, BATCH);
        operations_until_acknowledged(&mut env, &mut store);

        env.power_cut();
        let mut store = open(&mut env, geometry);
        (0..BATCH).all(|index| read_now(&mut env, &mut store, object(1, index), 9, 1) == Ok(vec![3]))
    })
}

#[test]
fn what_was_acknowledged_after_the_flush_survives_a_power_cut() {
    assert!(survives_power_cuts(StoreOptions::default()));
}

#[test]
fn a_flush_that_fails_fails_its_writes_and_the_store() {
    let (mut env, _, mut store) = crowded(with_cache(), StoreOptions::default(), 1);
    submit(&mut env, &mut store, BATCH);
    while let Some((token, result, op)) = env.complete() {
        let result = if matches!(op, DiskOp::Flush) { Err(DiskError::Io(5)) } else { result };
        store.on_event(&mut env, token, result, op);
    }

    let has_failed = |event: &StoreEvent| matches!(event, StoreEvent::Done { result: Err(_), .. });
    assert_eq!(std::iter::from_fn(|| store.poll()).filter(has_failed).count() as u64, BATCH);
    assert!(store.failure().is_some());
}
