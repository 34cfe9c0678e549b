//! Slices on hard disks, alone and behind an SSD: holes are filled again, and power cuts change nothing.
use crate::common::model::{self, Shape};
use crate::common::*;
use engine_store::*;

const MEDIA: [Medium; 2] = [Medium::HardDisk, Medium::Pair];

fn kind(medium: Medium) -> DiskKind {
    DiskKind { atomic: 512, write_through: false, medium, ..DiskKind::default() }
}

fn shape(medium: Medium) -> Shape {
    Shape { kind: kind(medium), objects: 30, steps: 400, ..crate::shards::shape() }
}

fn slice(mib: u64, medium: Medium, options: StoreOptions) -> (TestEnv, SliceGeometry, SliceStore) {
    let mut env = TestEnv::new(mib << 20, kind(medium), mib);
    let geometry = prepare(&mut env);
    let store = try_open(&mut env, geometry, options).unwrap().0;
    (env, geometry, store)
}

fn pieces(env: &TestEnv) -> u64 {
    let report = check_disk(env);
    assert!(report.severity() <= Some(Severity::Note), "{:?}", report.findings);
    report.slices[0].pieces
}

#[test]
fn overwritten_blocks_return_to_their_holes_also_after_a_cut_and_without_maps() {
    for (medium, memory_bytes) in MEDIA.into_iter().flat_map(|medium| [(medium, 0), (medium, 1 << 30)]) {
        let options = StoreOptions { memory_bytes, ..StoreOptions::default() };
        let (mut env, geometry, mut store) = slice(64, medium, options);
        let mut values = [[1; 32]; 20];
        (0..20).for_each(|o| write_now(&mut env, &mut store, object(1, o), 1, 0, &[1; 32]).unwrap());
        write_back_all(&mut env, &mut store);
        let fresh = pieces(&env);
        for cuts in [false, true] {
            close(&mut env, &mut store);
            store = try_open(&mut env, geometry, options).unwrap().0;
            for value in 2..60 {
                let (o, block) = (env.below(20), env.below(32));
                values[o as usize][block as usize] = value;
                write_now(&mut env, &mut store, object(1, o), value, block as u32, &[value]).unwrap();
            }
            assert!(pieces(&env) > fresh + 50);
            let filled = store.stats();
            assert!((50 * B as u64..filled.front_bytes).contains(&filled.front_used_bytes), "{filled:?}");
            if cuts {
                env.power_cut();
                store = try_open(&mut env, geometry, options).unwrap().0;
            }
            write_back_all(&mut env, &mut store);
            assert_eq!((pieces(&env), store.stats().front_objects), (fresh, 0), "{medium:?} {memory_bytes}");
        }
        for (o, values) in (0..).zip(values) {
            assert_eq!(read_now(&mut env, &mut store, object(1, o), 0, 32).unwrap(), values);
        }
    }
}

/// Device reads for the first objects of an image, read in one turn.
fn device_reads(env: &mut TestEnv, store: &mut SliceStore, objects: u64) -> u64 {
    let before = env.reads;
    (0..objects).for_each(|o| store.read(o, object(1, o), 0, 32).unwrap());
    assert!(settle(env, store).iter().all(|event| matches!(event, StoreEvent::Read { result: Ok(_), .. })));
    env.reads - before
}

#[test]
fn a_scrub_has_a_row_that_was_filled_at_random_written_in_order() {
    for medium in MEDIA {
        let (mut env, _, mut store) = slice(64, medium, StoreOptions::default());
        for o in (0..32).map(|nth| nth * 13 % 32) {
            for image in [1, 2] {
                write_now(&mut env, &mut store, object(image, o), 1, 0, &[7; 32]).unwrap();
            }
            write_back_all(&mut env, &mut store);
        }
        assert_eq!(device_reads(&mut env, &mut store, 32), 32);
        for moved in [1024, 0] {
            (0..32).for_each(|o| store.scrub(&mut env, o, object(1, o), u32::MAX).unwrap());
            settle(&mut env, &mut store);
            assert_eq!(write_back_all(&mut env, &mut store), moved);
            assert_eq!(device_reads(&mut env, &mut store, 32), 4);
        }
    }
}

#[test]
fn the_model_holds_over_power_cuts() {
    for medium in MEDIA {
        let warm = StoreOptions { dirty_objects_max: 64, ..StoreOptions::default() };
        let full = Shape { objects: 400, steps: 8000, cuts: 2, disk_bytes: 17 << 20, ..shape(medium) };
        let shapes = [
            (8, shape(medium)),
            (4, Shape { layers: 3, options: warm, ..shape(medium) }),
            (2, Shape { objects: 3, steps: 2000, cuts: 3, ..shape(medium) }),
            (3, Shape { flush_one_in: 100, ..shape(medium) }),
            (1, full),
        ];
        for (seeds, shape) in shapes {
            let acked: u64 = (0..seeds).map(|seed| model::run(seed, shape).unwrap()).sum();
            assert!(acked > seeds * 100, "{acked} of {shape:?}");
        }
    }
}

#[test]
fn shards_keep_both_states_over_power_cuts() {
    for medium in MEDIA {
        let mut seen = coded::Seen::default();
        let large = Shape { objects: 700, steps: 8000, cuts: 1, disk_bytes: 17 << 20, ..shape(medium) };
        for (seed, shape) in (0..).zip([shape(medium), Shape { layers: 4, ..shape(medium) }].repeat(4)) {
            coded::run(seed, shape, &mut seen).unwrap();
        }
        coded::run(9, large, &mut seen).unwrap();
        assert!(seen.moved_bytes > 0 && seen.tentative_after_cuts > 0, "{seen:?}");
    }
}

/// Cuts the power after each device operation of a write-back, during which a block is overwritten and another trimmed.
fn cut_at_every_point(medium: Medium, options: StoreOptions) -> Result<(), String> {
    (0..12).try_for_each(|seed| cut_at_every_point_once(seed, medium, options))
}

fn cut_at_every_point_once(seed: u64, medium: Medium, options: StoreOptions) -> Result<(), String> {
    for steps in 0.. {
        let (mut env, geometry, mut store) = slice(24 + seed + steps, medium, options);
        let o = object(1, 1);
        write_now(&mut env, &mut store, o, 1, 0, &[1; 32]).unwrap();
        write_back_all(&mut env, &mut store);
        let mut values = vec![1; 32];
        for block in [3, 9, 17, 18, 30] {
            write_now(&mut env, &mut store, o, 2, block, &[2]).unwrap();
            values[block as usize] = 2;
        }
        store.tick();
        settle(&mut env, &mut store);
        store.move_next().unwrap();
        let (buf, crcs) = data(&mut env, &[3]);
        store.write(&mut env, 3, o, version(3), 9, &[buf], &crcs).unwrap();
        store.trim(&mut env, 4, o, version(4), 1 << 17).unwrap();
        let is_over = (0..steps).any(|_| {
            store.flush(&mut env);
            env.complete().map(|(token, result, op)| store.on_event(&mut env, token, result, op)).is_none()
        });
        store.flush(&mut env);
        let acked = std::iter::from_fn(|| store.poll()).count() as u64;
        env.power_cut();
        let mut store = try_open(&mut env, geometry, options).map_err(|error| error.to_string())?.0;
        let counter = store.lookup(o).version().unwrap().counter;
        values[9] = if counter >= 3 { 3 } else { 2 };
        values[17] = if counter == 4 { 0 } else { 2 };
        let found = read_now(&mut env, &mut store, o, 0, 32);
        if counter < 2 + acked || found != Ok(values) {
            return Err(format!("cut after {steps}: version {counter}, {found:?}"));
        }
        if is_over {
            assert!(steps > 6 && acked == 2);
            break;
        }
    }
    Ok(())
}

#[test]
fn a_cut_at_every_point_of_a_write_back_loses_nothing() {
    MEDIA.into_iter().for_each(|medium| cut_at_every_point(medium, StoreOptions::default()).unwrap());
}

/// What a block that decays in the front reads as after write-back.
fn after_writing_back_a_bad_block(medium: Medium, options: StoreOptions) -> Result<(), StoreError> {
    let (mut env, _, mut store) = slice(64, medium, options);
    write_now(&mut env, &mut store, object(1, 1), 1, 0, &[5]).unwrap();
    env.damage(env.first_byte() + 3 * B as u64 + 100);
    write_back_all(&mut env, &mut store);
    store.read(1, object(1, 1), 0, 1).unwrap();
    let Some(StoreEvent::Read { result, .. }) = settle(&mut env, &mut store).pop() else {
        panic!("no answer")
    };
    result.map(drop)
}

#[test]
fn a_bad_block_stays_bad() {
    for medium in MEDIA {
        assert_eq!(after_writing_back_a_bad_block(medium, StoreOptions::default()), Err(StoreError::Corrupt));
    }
}

/// Commits that lie on the hard disk of a pair after more was written than its front holds, faster than it can be written back.
fn commits_behind_a_full_front(options: StoreOptions) -> u64 {
    let (mut env, _, mut store) = slice(128, Medium::Pair, options);
    let (buf, crcs) = data(&mut env, &[1; 32]);
    for o in 0..200 {
        store.write(&mut env, o, object(1, o), version(1), 0, std::slice::from_ref(&buf), &crcs).unwrap();
    }
    assert_eq!(settle(&mut env, &mut store).len(), 200);
    write_back_all(&mut env, &mut store);
    assert_eq!(store.stats().front_objects, 0);
    env.commits_on_disk
}

#[test]
fn a_full_front_keeps_room_for_the_log() {
    assert_eq!(commits_behind_a_full_front(StoreOptions::default()), 0);
}

#[test]
fn a_front_too_small_for_its_pages_spills_and_the_slice_fills_to_the_last_block() {
    let filled = [Medium::Flash, Medium::HardDisk].map(|medium| {
        let (mut env, geometry, mut store) = slice(48, medium, StoreOptions::default());
        let (buf, crcs) = data(&mut env, &[1]);
        let mut objects = 0;
        loop {
            match store.write(
                &mut env,
                0,
                object(1, objects),
                version(1),
                0,
                std::slice::from_ref(&buf),
                &crcs,
            ) {
                Ok(()) if objects % 64 != 0 => objects += 1,
                Err(StoreError::NoSpace) => break,
                result => {
                    objects += u64::from(result.is_ok());
                    settle(&mut env, &mut store);
                }
            }
        }
        let (used, _) = store.space();
        assert!(used.abs_diff(store.usable_bytes()) < 64 * B as u64, "{used} of {}", store.usable_bytes());
        write_now(&mut env, &mut store, object(1, 5), 2, 0, &[2]).unwrap();
        close(&mut env, &mut store);
        assert!(try_open(&mut env, geometry, StoreOptions::default()).unwrap().1.pages > 512);
        pieces(&env);
        objects
    });
    assert!(filled[0].abs_diff(filled[1]) < 64, "{filled:?}");
}

#[cfg(feature = "planted")]
#[test]
fn the_planted_bugs_of_write_back_are_noticed() {
    let with = |bug| StoreOptions { planted: Some(bug).into(), ..StoreOptions::default() };
    for medium in MEDIA {
        for bug in
            [Bug::MoveLoggedTooEarly, Bug::MoveIgnoresChanges, Bug::HoleFilledTooEarly, Bug::ReuseTooEarly]
        {
            let shape = Shape { objects: 8, closes: false, options: with(bug), ..shape(medium) };
            let why = (0..200).find_map(|seed| model::run(seed, shape).err());
            let why = why.unwrap_or_else(|| panic!("not noticed: {} on {medium:?}", bug.name()));
            println!("{} on {medium:?}: {why:.100}", bug.name());
        }
        assert_eq!(after_writing_back_a_bad_block(medium, with(Bug::MoveTrustsBytes)), Ok(()));
    }
    assert!(commits_behind_a_full_front(with(Bug::FrontKeepsNoReserve)) > 0);
}
