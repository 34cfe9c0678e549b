//! Order on the device: reads that are joined, objects that are written again, free space that stays in long runs.
use crate::common::aging::Aging;
use crate::common::*;
use engine_store::*;
use wire::*;

pub fn slice(mib: u64, options: StoreOptions) -> (TestEnv, SliceGeometry, SliceStore) {
    let mut env = TestEnv::new(mib << 20, DiskKind::default(), mib);
    let geometry = prepare(&mut env);
    let store = try_open(&mut env, geometry, options).unwrap().0;
    (env, geometry, store)
}

/// Writes an object block by block, from its end, so that no two blocks follow each other, or lie close.
pub fn scatter(env: &mut TestEnv, store: &mut SliceStore, o: ObjectId) -> Vec<u64> {
    for block in (0..32).rev() {
        write_now(env, store, o, 1, block, &[100 + u64::from(block)]).unwrap();
        for _lane in 0..2 {
            write_now(env, store, object(9, o.index), 1, 0, &[1, 2]).unwrap();
        }
    }
    (100..132).collect()
}

pub fn device_reads(env: &mut TestEnv, store: &mut SliceStore, o: ObjectId, expected: &[u64]) -> u64 {
    let before = env.reads;
    assert_eq!(read_now(env, store, o, 0, 32).as_deref(), Ok(expected));
    env.reads - before
}

#[test]
fn what_is_read_in_order_and_found_scattered_is_written_again_and_nothing_else() {
    let (mut env, geometry, mut store) = slice(64, StoreOptions::default());
    let [whole, small, random, unread] = [1, 2, 3, 4].map(|index| object(1, index));
    let [values, ..] = [whole, small, random, unread].map(|o| scatter(&mut env, &mut store, o));
    assert_eq!(move_all(&mut env, &mut store), 0, "writes alone move nothing");
    assert_eq!(device_reads(&mut env, &mut store, whole, &values), 32);
    for block in 0..32 {
        // As reads of half a block do.
        (0..2).for_each(|_| drop(read_now(&mut env, &mut store, small, block, 1).unwrap()));
        read_now(&mut env, &mut store, random, block * 7 % 32, 1).unwrap();
    }
    let pieces = check_disk(&env).slices[0].pieces;
    assert_eq!(move_all(&mut env, &mut store), 64);
    assert_eq!(check_disk(&env).slices[0].pieces, pieces - 62);
    env.power_cut();
    store = open(&mut env, geometry);
    let found = [whole, small, random, unread].map(|o| device_reads(&mut env, &mut store, o, &values));
    assert_eq!((found, store.lookup(whole)), ([1, 1, 32, 32], Presence::Live(version(1))));
}

/// Lets seconds pass, and returns the blocks that were moved.
fn idle(env: &mut TestEnv, store: &mut SliceStore, seconds: u32) -> u64 {
    let second = |_| {
        store.tick();
        settle(env, store);
        move_all(env, store)
    };
    (0..seconds).map(second).sum()
}

#[test]
fn quiet_objects_are_put_in_order_while_the_slice_is_idle_also_after_a_restart() {
    let options =
        StoreOptions { defrag: DefragOptions { after_s: 2, daily_percent: 100 }, ..StoreOptions::default() };
    let (mut env, geometry, mut store) = slice(64, options);
    let [quiet, hot] = [1, 2].map(|index| object(1, index));
    let [values, _] = [quiet, hot].map(|o| scatter(&mut env, &mut store, o));

    for (reads, moved) in [(1000, 0), (0, 32)] {
        let second = |_| {
            write_now(&mut env, &mut store, hot, 1, 0, &[100]).unwrap();
            (0..reads).for_each(|_| drop(read_now(&mut env, &mut store, hot, 0, 1).unwrap()));
            idle(&mut env, &mut store, 1)
        };
        assert_eq!((0..6).map(second).sum::<u64>(), moved, "beside {reads} reads a second");
    }
    assert_eq!(device_reads(&mut env, &mut store, quiet, &values), 1);

    env.power_cut();
    store = try_open(&mut env, geometry, options).unwrap().0;
    assert_eq!(idle(&mut env, &mut store, 6), 32);
    assert_eq!(device_reads(&mut env, &mut store, hot, &values), 1);
}

#[test]
fn putting_quiet_objects_in_order_keeps_to_its_daily_budget() {
    let options =
        StoreOptions { defrag: DefragOptions { after_s: 1, daily_percent: 4 }, ..StoreOptions::default() };
    let (mut env, _, mut store) = slice(64, options);
    (0..100).for_each(|index| drop(scatter(&mut env, &mut store, object(1, index))));
    let daily = (64 << 20) / BLOCK_BYTES as u64 * 4 / 100;
    let in_flight = 32 * MOVES_MAX as u64;

    let at_once = idle(&mut env, &mut store, 10);
    assert!((daily * 9 / 10..=daily + in_flight).contains(&at_once), "{at_once} of {daily}");
    let after_a_day = at_once + idle(&mut env, &mut store, 86_400);
    assert!((daily * 18 / 10..=2 * daily + in_flight).contains(&after_a_day), "{after_a_day}");
}

#[test]
fn a_layer_that_has_every_other_block_is_put_in_order() {
    let (mut env, _, mut store) = slice(64, StoreOptions::default());
    let o = object(1, 1).in_layer(Layer(1));
    for half in (0..16).rev() {
        write_now(&mut env, &mut store, o, 1, 2 * half, &[7]).unwrap();
        write_between(&mut env, &mut store);
    }
    (0..16).for_each(|half| assert_eq!(read_now(&mut env, &mut store, o, 2 * half, 1), Ok(vec![7])));
    assert_eq!(move_all(&mut env, &mut store), 16);
}

/// A full base layer under eight others, each with one block of its own and one that the next layer hides. Returns the layer and
/// the value of each block as the highest layer sees them.
pub fn stack_of_nine(env: &mut TestEnv, store: &mut SliceStore) -> [(Layer, u64); 32] {
    let mut view = [(Layer::BASE, 5); 32];
    write_now(env, store, object(1, 1), 1, 0, &[5; 32]).unwrap();
    for layer in (1..=8).map(Layer) {
        for block in [3 * layer.0, 31] {
            let value = u64::from(100 * layer.0 + block);
            write_now(env, store, object(1, 1).in_layer(layer), 1, block, &[value]).unwrap();
            write_now(env, store, object(9, layer.0.into()), 1, 0, &[1; 8]).unwrap();
            view[block as usize] = (layer, value);
        }
    }
    view
}

/// The device reads of a scan that asks each layer for its blocks in one turn.
fn scan_stack(env: &mut TestEnv, store: &mut SliceStore, view: &[(Layer, u64); 32]) -> u64 {
    let before = env.reads;
    for (block, (layer, _)) in (0..).zip(view) {
        store.read(block.into(), object(1, 1).in_layer(*layer), block, 1).unwrap();
    }

    let is_right = |event: &&StoreEvent| matches!(event, StoreEvent::Read { ticket, result: Ok(read) } if values_of(&read.data) == [view[*ticket as usize].1]);
    assert_eq!(settle(env, store).iter().filter(is_right).count(), 32);
    env.reads - before
}

#[test]
fn a_stack_is_put_in_order_once_as_its_highest_layer_sees_it() {
    let options =
        StoreOptions { defrag: DefragOptions { after_s: 1, daily_percent: 100 }, ..StoreOptions::default() };
    let (mut env, geometry, mut store) = slice(64, options);
    let view = stack_of_nine(&mut env, &mut store);

    assert_eq!(idle(&mut env, &mut store, 10), 32);
    assert_eq!(scan_stack(&mut env, &mut store, &view), 1);

    env.power_cut();
    store = try_open(&mut env, geometry, options).unwrap().0;
    assert_eq!(scan_stack(&mut env, &mut store, &view), 1);
    assert_eq!(idle(&mut env, &mut store, 10), 0, "neither the scan nor the start finds a layer scattered");
    assert_eq!(read_now(&mut env, &mut store, object(1, 1), 0, 32), Ok(vec![5; 32]));
    assert_eq!(read_now(&mut env, &mut store, object(1, 1).in_layer(Layer(2)), 31, 1), Ok(vec![231]));
}

#[test]
fn a_scan_has_its_stack_put_in_order_and_a_write_meanwhile_stays() {
    let (mut env, _, mut store) = slice(64, StoreOptions::default());
    let mut view = stack_of_nine(&mut env, &mut store);
    assert!(scan_stack(&mut env, &mut store, &view) >= 9);

    while store.moves_in_flight() == 0 {
        store.move_next().unwrap();
    }
    write_now(&mut env, &mut store, object(1, 1).in_layer(Layer(8)), 2, 31, &[7]).unwrap();
    view[31].1 = 7;
    move_all(&mut env, &mut store);
    assert!(scan_stack(&mut env, &mut store, &view) <= 2);
}

#[test]
fn only_more_than_four_device_reads_are_a_reason_to_write_an_object_again() {
    let (mut env, _, mut store) = slice(64, StoreOptions::default());
    write_now(&mut env, &mut store, object(1, 1), 1, 0, &[5; 32]).unwrap();
    for (block, reads, moved) in [(7, 2, 0), (20, 3, 0), (12, 4, 0), (28, 5, 32)] {
        write_between(&mut env, &mut store);
        write_now(&mut env, &mut store, object(1, 1), 2, block, &[5]).unwrap();
        assert_eq!(device_reads(&mut env, &mut store, object(1, 1), &[5; 32]), reads);
        assert_eq!(move_all(&mut env, &mut store), moved);
    }
}

#[test]
fn reads_are_joined_over_commit_blocks_and_a_bad_sector_fails_only_its_own() {
    let (mut env, geometry, mut store) = slice(64, StoreOptions::default());
    let values: Vec<u64> = (1..=32).collect();
    for (block, value) in values.iter().enumerate() {
        write_now(&mut env, &mut store, object(1, 1), 1, block as u32, &[*value]).unwrap();
    }
    assert_eq!(device_reads(&mut env, &mut store, object(1, 1), &values), 2, "one for each lane of the log");
    // In the first lane: the second commit block, then the third block of data.
    for (bad, failures) in [(None, 0), (Some(4), 0), (Some(7), 1)] {
        env.lose(bad.map(|block| geometry.offset / B as u64 + block));
        let before = env.reads;
        (0..8).for_each(|block| store.read(block.into(), object(1, 1), block, 1).unwrap());
        let is_right = |event: &&StoreEvent| matches!(event, StoreEvent::Read { ticket, result: Ok(read) } if values_of(&read.data) == [ticket + 1]);
        assert_eq!(settle(&mut env, &mut store).iter().filter(is_right).count(), 8 - failures);
        assert_eq!(env.reads - before, if bad.is_some() { 2 + 4 } else { 2 });
    }
}

/// What a block that decays before it is moved reads as afterwards.
pub fn after_moving_a_bad_block(options: StoreOptions) -> Result<(), StoreError> {
    let (mut env, geometry, mut store) = slice(64, options);
    let values = scatter(&mut env, &mut store, object(1, 1));
    device_reads(&mut env, &mut store, object(1, 1), &values);
    env.damage(geometry.offset + 3 * B as u64 + 100);
    store.move_next();
    let told = settle(&mut env, &mut store);
    let is_told = matches!(told[..], [StoreEvent::BadBlock { error: StoreError::Corrupt, .. }]);
    assert_eq!(is_told, store.stats().moved_bytes == 0);
    store.read(1, object(1, 1), 31, 1).unwrap();
    let Some(StoreEvent::Read { result, .. }) = settle(&mut env, &mut store).pop() else {
        panic!("no answer")
    };
    result.map(drop)
}

#[test]
fn a_bad_block_stays_bad() {
    assert_eq!(after_moving_a_bad_block(StoreOptions::default()), Err(StoreError::Corrupt));
}

#[test]
fn a_move_that_finds_the_file_system_full_is_given_up() {
    let (mut env, _, mut store) = slice(64, StoreOptions::default());
    let values = scatter(&mut env, &mut store, object(1, 1));
    device_reads(&mut env, &mut store, object(1, 1), &values);
    let used = store.stats().used_bytes;
    env.writes_left = Some((0, reactor::DiskError::NoSpace));
    assert_eq!((move_all(&mut env, &mut store), store.state(), store.stats().used_bytes), (0, Ok(()), used));
    assert_eq!(device_reads(&mut env, &mut store, object(1, 1), &values), 32);
}

#[test]
fn large_writes_stay_whole_on_a_full_slice_that_is_overwritten_at_random() {
    let mut slice = Aging::new();
    slice.fill(85);
    for round in 0..9 {
        let small = slice.overwrite_at_random(2);
        let (reads, large) = (slice.read(), slice.overwrite_in_order());
        println!(
            "round {round}: device operations for each MiB: {small:.0} small writes, {reads:.0} reads, {large:.0} large writes"
        );
        assert!(reads <= 30.0 && large <= 10.0);
    }
}

#[test]
fn a_slice_that_has_aged_while_it_filled_is_cleared_when_it_is_idle_and_not_by_a_scan() {
    let defrag = DefragOptions { after_s: 1, daily_percent: 1000 };
    let mut slice = Aging::with(StoreOptions { defrag, ..StoreOptions::default() });
    for percent in [25, 45, 65, 85] {
        slice.fill(percent);
        println!(
            "{percent} % full: {:.0} device writes for each MiB of small ones",
            slice.overwrite_at_random(3)
        );
    }
    let first = slice.read();
    assert!(slice.move_all() <= 0.1);

    let moved = idle(&mut slice.env, &mut slice.store, 5) as f64 / (slice.objects * 32) as f64;
    let (second, large) = (slice.read(), slice.overwrite_in_order());
    println!(
        "device reads for each MiB: {first:.0}, then {second:.0}; moved {moved:.1} times; {large:.0} large writes"
    );
    assert!(first > 100.0 && second <= 16.0 && large <= 16.0 && moved <= 4.0);
    assert!(check_disk(&slice.env).findings.is_empty());
}

#[test]
fn clearing_that_is_in_vain_pauses() {
    let mut slice = Aging::new();
    slice.fill(96);
    // Every object keeps its home, and no two holes join.
    for index in 0..slice.objects {
        slice.store.trim(&mut slice.env, 0, object(1, index), version(1), 0x0110_0110).unwrap();
        settle(&mut slice.env, &mut slice.store);
    }
    let steps = |slice: &mut Aging| {
        slice.objects += 1;
        slice.write(32, 1, vec![(slice.objects, 0)]);
        std::iter::from_fn(|| slice.store.move_next().map(|_| settle(&mut slice.env, &mut slice.store)))
            .count()
    };
    let all: Vec<usize> = (0..100).map(|_| steps(&mut slice)).collect();
    assert!(all.iter().any(|steps| *steps > 10) && all[90..] == [1; 10], "{all:?}");
}
