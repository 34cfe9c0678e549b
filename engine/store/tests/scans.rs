//! Scans: one read for the layers of a stack, and writing back in order what a read has brought.
use crate::common::*;
use crate::order::{device_reads, scatter, slice, stack_of_nine};
use engine_store::*;
use wire::*;

const SCANNED: ObjectId = ObjectId { pool: PoolId(1), image: ImageId(1), index: 1 };

/// Lets the reads in progress end, and leaves out the flush after that. Returns what the last one has brought.
fn end_reads(env: &mut TestEnv, store: &mut SliceStore) -> Result<ReadData, StoreError> {
    store.flush(env);
    while let Some((token, result, op)) = env.complete() {
        store.on_event(env, token, result, op);
    }

    match std::iter::from_fn(|| store.poll()).last() {
        Some(StoreEvent::Read { result, .. }) => result,
        other => panic!("{other:?}"),
    }
}

/// The blocks that are moved from the buffers of reads, and the device reads which that takes.
fn rewrite(env: &mut TestEnv, store: &mut SliceStore) -> (u64, u64) {
    let moved_bytes = store.stats().moved_bytes;
    let reads = env.reads;
    store.rewrite_scanned(env, REWRITES_MAX);
    settle(env, store);
    ((store.stats().moved_bytes - moved_bytes) / B as u64, env.reads - reads)
}

fn read_view(store: &mut SliceStore, view: &[(Layer, u64); 32], mask: u32) {
    let parts = (0..).zip(view).map(|(block, (layer, _))| (*layer, 1 << block));
    store.read_layers(Verifier::Store, 0, SCANNED, mask, parts).unwrap();
}

#[test]
fn a_scattered_object_is_written_back_without_being_read_again() {
    let (mut env, geometry, mut store) = slice(64, StoreOptions::default());
    let mut values = scatter(&mut env, &mut store, SCANNED);
    store.trim(&mut env, 0, SCANNED, version(1), 0x0f00_0101).unwrap();
    settle(&mut env, &mut store);
    layers::blocks(0x0f00_0101).for_each(|block| values[block] = 0);

    store.read(0, SCANNED, 0, 32).unwrap();
    assert_eq!(values_of(&end_reads(&mut env, &mut store).unwrap().data), values);
    assert_eq!(rewrite(&mut env, &mut store), (26, 0));
    assert_eq!(store.stats().scattered_objects, 0);

    env.power_cut();
    store = open(&mut env, geometry);
    assert_eq!(device_reads(&mut env, &mut store, SCANNED, &values), 1);
}

#[test]
fn a_read_of_a_part_and_a_read_before_the_last_flush_leave_the_object_to_an_ordinary_move() {
    for (blocks, is_flushed) in [(24, false), (32, true)] {
        let (mut env, _, mut store) = slice(64, StoreOptions::default());
        scatter(&mut env, &mut store, SCANNED);

        store.read(0, SCANNED, 0, blocks).unwrap();
        end_reads(&mut env, &mut store).unwrap();
        if is_flushed {
            store.flush(&mut env);
        }
        assert_eq!(rewrite(&mut env, &mut store), (0, 0));
        assert_eq!(move_all(&mut env, &mut store), 32);
    }
}

#[test]
fn a_write_before_or_during_the_rewrite_stays() {
    for is_before in [true, false] {
        let (mut env, _, mut store) = slice(64, StoreOptions::default());
        let mut values = scatter(&mut env, &mut store, SCANNED);
        store.read(0, SCANNED, 0, 32).unwrap();
        end_reads(&mut env, &mut store).unwrap();

        if !is_before {
            store.rewrite_scanned(&mut env, 1);
        }
        let (buf, crcs) = data(&mut env, &[7]);
        store.write(&mut env, 0, SCANNED, version(2), 5, &[buf], &crcs).unwrap();
        values[5] = 7;

        let (moved, _) = rewrite(&mut env, &mut store);
        assert_eq!(moved, if is_before { 0 } else { 31 });
        assert_eq!(read_now(&mut env, &mut store, SCANNED, 0, 32), Ok(values));
    }
}

#[test]
fn bytes_that_the_store_has_not_verified_are_written_back_only_if_they_are_good() {
    for is_damaged in [false, true] {
        let (mut env, geometry, mut store) = slice(64, StoreOptions::default());
        let values = scatter(&mut env, &mut store, SCANNED);

        // The drive returns wrong bytes once, and still has the right ones.
        let flip = |env: &mut TestEnv| {
            if is_damaged {
                env.damage(geometry.offset + 3 * B as u64 + 100);
            }
        };
        flip(&mut env);
        store.read_for(Verifier::Reader, 0, SCANNED, 0, 32).unwrap();
        end_reads(&mut env, &mut store).unwrap();
        flip(&mut env);

        assert_eq!(rewrite(&mut env, &mut store), (if is_damaged { 0 } else { 32 }, 0));
        assert_eq!(read_now(&mut env, &mut store, SCANNED, 0, 32), Ok(values));
    }
}

#[test]
fn one_read_takes_each_block_from_its_layer_and_has_the_stack_written_back() {
    let (mut env, geometry, mut store) = slice(64, StoreOptions::default());
    let view = stack_of_nine(&mut env, &mut store);

    // Blocks that are not asked for are left out, and those that no layer is named for are zeroes.
    let parts = [(Layer(1), 1 << 3), (Layer::BASE, 1 << 4), (Layer(2), 1 << 31), (Layer::BASE, 1 << 5)];
    store.read_layers(Verifier::Store, 0, SCANNED, 1 << 31 | 0b1_1100, parts).unwrap();
    let read = end_reads(&mut env, &mut store).unwrap();
    assert_eq!(values_of(&read.data), [0, 103, 5, 231]);
    assert!(read.crcs.matches(read.data.as_slice()));

    read_view(&mut store, &view, u32::MAX);
    assert_eq!(values_of(&end_reads(&mut env, &mut store).unwrap().data), view.map(|(_, value)| value));
    assert_eq!(rewrite(&mut env, &mut store), (32, 0));

    // The maps have to be read first.
    env.power_cut();
    store =
        try_open(&mut env, geometry, StoreOptions { memory_bytes: 0, ..StoreOptions::default() }).unwrap().0;
    read_view(&mut store, &view, u32::MAX);
    let Some(StoreEvent::Read { result, .. }) = settle(&mut env, &mut store).pop() else {
        panic!("no answer")
    };
    assert_eq!(values_of(&result.unwrap().data), view.map(|(_, value)| value));
}

#[test]
fn the_scan_of_an_older_view_does_not_take_the_place_of_newer_blocks() {
    let (mut env, _, mut store) = slice(64, StoreOptions::default());
    let view = stack_of_nine(&mut env, &mut store);
    let mut older = view;
    older[31] = (Layer(7), 731);

    read_view(&mut store, &older, u32::MAX);
    end_reads(&mut env, &mut store).unwrap();
    assert_eq!(rewrite(&mut env, &mut store), (0, 0));
    assert_eq!(read_now(&mut env, &mut store, SCANNED.in_layer(Layer(8)), 31, 1), Ok(vec![831]));
}

#[test]
fn a_read_of_layers_waits_until_a_change_of_any_of_them_is_durable() {
    let (mut env, _, mut store) = slice(64, StoreOptions::default());
    let view = stack_of_nine(&mut env, &mut store);
    let (buf, crcs) = data(&mut env, &[7]);
    store.write(&mut env, 0, SCANNED.in_layer(Layer(2)), version(2), 6, &[buf], &crcs).unwrap();

    read_view(&mut store, &view, 0xff);
    let [StoreEvent::Done { .. }, StoreEvent::Read { result: Ok(read), .. }] =
        &settle(&mut env, &mut store)[..]
    else {
        panic!("the read has not waited");
    };
    assert_eq!((values_of(&read.data)[6], read.resolved), (7, ResolvedAt::Later));
}
