//! Every planted bug is noticed by the crash model (`--features planted`).
#![cfg(feature = "planted")]
use crate::common::model::{Shape, run};
use crate::common::*;
use engine_store::{Bug, StoreOptions};

/// The rarest bug shows in about one run of some hundreds.
const SEEDS_MAX: u64 = 1000;
const CLEAN_SEEDS: u64 = 100;

fn shape(bug: Option<Bug>, seed: u64) -> Shape {
    Shape {
        objects: if seed.is_multiple_of(2) { 8 } else { 30 },
        steps: 500,
        kind: DiskKind { atomic: 512, write_through: false, ..DiskKind::default() },
        options: StoreOptions {
            dirty_objects_max: 64,
            memory_bytes: 0,
            planted: bug.into(),
            eager_reuse: true,
            ..StoreOptions::default()
        },
        disk_bytes: 24 << 20,
        cuts: 4,
        closes: false,
        flush_one_in: 3,
        layers: 1,
        filled_percent: 0,
    }
}

/// Runs seeds until one fails; what it said.
fn noticed(bug: Bug) -> Option<(u64, String)> {
    (1..=SEEDS_MAX).find_map(|seed| run(seed, shape(Some(bug), seed)).err().map(|why| (seed, why)))
}

#[test]
fn every_planted_bug_is_noticed() {
    let mut missed = Vec::new();
    for bug in Bug::all() {
        // A read without its checksum shows only on a damaged disk, and a leak only where a page is not in memory: see
        // below.
        if matches!(bug, Bug::SkipReadChecksum | Bug::MoveTrustsBytes | Bug::LeakSuperseded) {
            continue;
        }
        match noticed(*bug) {
            Some((seed, why)) => {
                println!("{}: seed {seed}: {why:.120}", bug.name());
                assert!(run(seed, shape(None, seed)).is_ok(), "seed {seed} also fails without the bug");
            }
            None => missed.push(bug.name()),
        }
    }
    assert!(missed.is_empty(), "not noticed: {missed:?}");
}

#[test]
fn without_a_bug_the_same_runs_pass() {
    for seed in 1..=CLEAN_SEEDS {
        if let Err(why) = run(seed, shape(None, seed)) {
            panic!("{why}");
        }
    }
}

#[test]
fn a_leak_shows_when_the_slice_is_opened_again() {
    for (planted, leaked_blocks) in [(None, 0), (Some(Bug::LeakSuperseded), 1)] {
        let mut env = TestEnv::new(64 << 20, DiskKind::default(), 1);
        let geometry = prepare(&mut env);
        let options = StoreOptions { planted: planted.into(), memory_bytes: 0, ..StoreOptions::default() };
        let mut used = Vec::new();
        for value in 1..=3 {
            // Nobody has read the object since: only its page on the disk knows where the block is.
            let (mut store, _) = try_open(&mut env, geometry, options).unwrap();
            used.push(store.stats().used_bytes);
            if value < 3 {
                write_now(&mut env, &mut store, object(1, 1), value, 0, &[value]).unwrap();
            }
            store.close(&mut env);
            settle(&mut env, &mut store);
            used.push(store.stats().used_bytes);
        }
        let [.., closed, opened, _] = used[..] else { panic!("{used:?}") };
        assert_eq!(closed - opened, leaked_blocks * B as u64, "{used:?}");
    }
}

#[test]
fn a_skipped_checksum_returns_damage() {
    for (planted, returned) in [(None, false), (Some(Bug::SkipReadChecksum), true)] {
        let mut env = TestEnv::new(64 << 20, DiskKind::default(), 1);
        let geometry = prepare(&mut env);
        let options = StoreOptions { planted: planted.into(), ..StoreOptions::default() };
        let (mut store, _) = try_open(&mut env, geometry, options).unwrap();
        write_now(&mut env, &mut store, object(1, 1), 1, 0, &[5]).unwrap();
        env.damage((1 << 20) + 3 * B as u64 + 100);
        store.read(1, object(1, 1), 0, 1).unwrap();
        let read = settle(&mut env, &mut store)
            .into_iter()
            .any(|e| matches!(e, engine_store::StoreEvent::Read { result: Ok(_), .. }));
        assert_eq!(read, returned);
    }
}

#[test]
fn a_move_that_trusts_its_bytes_hides_damage() {
    let options = StoreOptions { planted: Some(Bug::MoveTrustsBytes).into(), ..StoreOptions::default() };
    assert_eq!(crate::order::after_moving_a_bad_block(options), Ok(()));
}

#[test]
fn a_commit_without_its_flush_loses_writes() {
    let options = StoreOptions { planted: Some(Bug::CommitFlushOmitted).into(), ..StoreOptions::default() };
    assert!(!crate::flushes::survives_power_cuts(options));
}

#[test]
fn every_planted_bug_of_shards_is_noticed() {
    let shape = |planted: Option<Bug>| {
        let shape = crate::shards::shape();
        Shape {
            options: StoreOptions { planted: planted.into(), eager_reuse: true, ..shape.options },
            closes: false,
            ..shape
        }
    };
    let noticed = |bug, seeds| {
        (1..=seeds).find_map(|seed| coded::run(seed, shape(bug), &mut coded::Seen::default()).err())
    };
    assert_eq!(noticed(None, 20), None);
    for bug in Bug::of_shards().iter().filter(|bug| **bug != Bug::TentativeIsSoonFree) {
        let why = noticed(Some(*bug), SEEDS_MAX).unwrap_or_else(|| panic!("not noticed: {}", bug.name()));
        println!("{}: {why:.150}", bug.name());
    }
}

#[test]
fn a_slice_that_counts_on_tentative_states_is_busy_for_ever() {
    let options = StoreOptions { planted: Some(Bug::TentativeIsSoonFree).into(), ..StoreOptions::default() };
    assert_eq!(crate::shards::Slice::new(17 << 20, options).fill().2, engine_store::StoreError::Busy);
}
