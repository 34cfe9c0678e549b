//! Blocks that differ and have one checksum, on a device that does nothing wrong.
use crate::common::*;
use engine_store::*;
use reactor::IoBuf;
use wire::*;

fn submit(env: &mut TestEnv, store: &mut SliceStore, o: ObjectId, block: u32, fill: u8) {
    let data = [IoBuf::copy_of(&self_checked(fill)).unwrap()];
    store.write(env, 0, o, version(fill.into()), block, &data, &data[0].block_crcs()).unwrap();
    store.flush(env);
}

fn write(env: &mut TestEnv, store: &mut SliceStore, o: ObjectId, block: u32, fill: u8) {
    submit(env, store, o, block, fill);
    settle(env, store);
}

/// The fill of the first block that a read in progress returns.
fn await_read(env: &mut TestEnv, store: &mut SliceStore) -> u8 {
    let read = settle(env, store).into_iter().find_map(|event| match event {
        StoreEvent::Read { result, .. } => Some(result.unwrap()),
        _ => None,
    });
    let block = &read.as_ref().unwrap().data.as_slice()[..B];
    assert!(block == self_checked(block[0]), "a mix of two contents");
    block[0]
}

#[cfg(feature = "planted")]
fn slice_that_reuses_blocks_at_once() -> (TestEnv, SliceStore) {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 1);
    let geometry = prepare(&mut env);
    let options = StoreOptions { eager_reuse: true, ..StoreOptions::default() };
    let (store, _) = try_open(&mut env, geometry, options).unwrap();
    (env, store)
}

#[cfg(feature = "planted")]
#[test]
fn a_slow_read_does_not_return_what_another_image_has_put_in_its_place() {
    let (env, store) = &mut slice_that_reuses_blocks_at_once();
    write(env, store, object(1, 0), 0, 1);
    store.read(0, object(1, 0), 0, 1).unwrap();
    store.flush(env);

    env.delay_in_flight(|env| {
        write(env, store, object(1, 0), 0, 2);
        for block in 0..4 {
            write(env, store, object(2, 0), block, 99);
        }
    });
    assert_eq!(await_read(env, store), 2);
}

#[cfg(feature = "planted")]
#[test]
fn a_slow_move_does_not_undo_a_write_that_has_come_to_the_same_place() {
    for last in 2..7 {
        let (env, store) = &mut slice_that_reuses_blocks_at_once();
        for block in (0..32).rev() {
            write(env, store, object(1, 0), block, 1);
            write_between(env, store);
        }
        store.read(0, object(1, 0), 0, 32).unwrap();
        settle(env, store);

        store.move_next().unwrap();
        let writes = env.writes;
        while env.writes == writes {
            store.flush(env);
            let (token, result, op) = env.complete().unwrap();
            store.on_event(env, token, result, op);
        }
        env.delay_in_flight(|env| {
            for fill in 2..=last {
                write(env, store, object(1, 0), 0, fill);
            }
        });
        settle(env, store);

        store.read(0, object(1, 0), 0, 1).unwrap();
        assert_eq!(await_read(env, store), last);
        assert_eq!(store.stats().moved_bytes, 31 * B as u64);
    }
}

#[cfg(feature = "planted")]
#[test]
fn a_slow_scan_does_not_undo_a_write_that_is_about_to_come_to_the_same_place() {
    let mut was_kept = false;
    for last in 3..8 {
        let (env, store) = &mut slice_that_reuses_blocks_at_once();
        for block in (0..32).rev() {
            write(env, store, object(1, 0), block, 1);
            write_between(env, store);
        }
        store.read(0, object(1, 0), 0, 32).unwrap();
        store.flush(env);

        env.delay_in_flight(|env| (2..last).for_each(|fill| write(env, store, object(1, 0), 0, fill)));
        // This write has its place, and has not been submitted when the scan ends.
        let data = [IoBuf::copy_of(&self_checked(last)).unwrap()];
        store.write(env, 0, object(1, 0), version(last.into()), 0, &data, &data[0].block_crcs()).unwrap();
        while let Some((token, result, op)) = env.complete() {
            store.on_event(env, token, result, op);
        }
        was_kept |= store.has_scanned();
        store.rewrite_scanned(env, 1);
        settle(env, store);

        store.read(0, object(1, 0), 0, 1).unwrap();
        assert_eq!(await_read(env, store), last);
    }
    assert!(was_kept, "no scan has found the object scattered");
}

#[test]
fn a_power_cut_does_not_make_leftovers_pass_for_a_write() {
    let leftovers = self_checked(99).repeat(2048);
    let mut outcomes = std::collections::BTreeSet::new();

    for seed in 0..100 {
        let atomic = if seed % 4 == 0 { 512 } else { B };
        let env = &mut TestEnv::new(20 << 20, DiskKind { atomic, discard: 0, ..DiskKind::default() }, seed);
        env.write_bytes(1 << 20, &leftovers);
        let geometry = prepare(env);
        let store = &mut open(env, geometry);
        write(env, store, object(1, 0), 0, 1);

        // The second commit can restore the first one's block.
        submit(env, store, object(1, 0), 0, 2);
        submit(env, store, object(2, 0), 0, 3);
        env.power_cut();

        let mut offline = None;
        check::check_with(env, env.size, CheckOptions::default(), &mut |state| {
            if state.object == object(1, 0) {
                offline = Some(state.version);
            }
        });
        let store = &mut open(env, geometry);
        store.read(0, object(1, 0), 0, 1).unwrap();
        let fill = await_read(env, store);
        assert_eq!(offline, Some(version(fill.into())), "seed {seed}");
        outcomes.insert(fill);
    }
    assert_eq!(outcomes, [1, 2].into());
}
