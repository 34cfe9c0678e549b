//! Where small writes go: to their object's home on a slice that is half full, and else to the slice's first part.
use crate::common::aging::Aging;
use crate::common::*;
use crate::order::device_reads;
use engine_store::*;

/// Lengths in blocks: 60 % of 4 KiB, 30 % of 16 KiB and 10 % of 64 KiB.
const MIXED: [usize; 10] = [1, 1, 1, 1, 1, 1, 4, 4, 4, 16];

fn aged(percent: u64, lengths: &[usize], times: u64) -> Aging {
    let mut slice = Aging::new();
    slice.fill(percent);
    slice.overwrite_in(lengths, times);
    slice
}

#[test]
fn from_half_full_on_a_first_scan_takes_few_reads_and_moves_little() {
    for percent in [55, 70, 80] {
        let mut slice = aged(percent, &[1], 4);
        let map_bytes = slice.store.stats().all_maps_bytes / slice.objects;
        let reads = slice.read();
        let moved = slice.move_all();

        println!(
            "{percent} % full: {reads:.1} device reads for each MiB, {moved:.3} moved, {map_bytes} bytes of map for an object"
        );
        assert!(reads <= 24.0 && moved <= 0.05 && map_bytes <= 195);
    }
}

#[test]
fn an_object_that_is_filled_by_small_writes_on_a_crowded_slice_lies_in_one_piece() {
    let mut slice = Aging::new();
    slice.fill(60);

    let blocks = (0..32).map(|block| (slice.objects, block)).collect();
    slice.write(1, 32, blocks);
    assert_eq!(device_reads(&mut slice.env, &mut slice.store, object(1, slice.objects), &[0; 32]), 1);
}

#[test]
fn overwrites_leave_the_unused_part_of_a_drive_alone() {
    for (percent, lengths, times, most) in
        [(9, &[1][..], 20, 25.0), (9, &[4], 20, 25.0), (9, &MIXED, 20, 35.0), (55, &[1], 4, 70.0)]
    {
        let touched = aged(percent, lengths, times).touched_percent();
        assert!(touched <= most, "{percent} % full, writes of {lengths:?}: {touched:.1} %");
    }
}

#[test]
fn the_log_keeps_its_lanes_apart_while_it_goes_round() {
    const MIB_BLOCKS: u64 = 256;

    for percent in [9, 45, 55, 80] {
        let mut slice = aged(percent, &MIXED, 3);
        for _ in 0..20 {
            let places =
                (0..300).map(|_| (slice.env.below(slice.objects), slice.env.below(32) as u32)).collect();
            slice.write(1, 3, places);

            for pair in in_use(&slice.env, b"DRYC").windows(2) {
                assert!(pair[0].abs_diff(pair[1]) >= MIB_BLOCKS, "{percent} % full: commits at {pair:?}");
            }
        }
    }
}

/// A small slice whose blocks all have the same checksum, so that an older one in a hole might pass for a newer one.
fn filled(percent: u64, kind: DiskKind) -> (TestEnv, SliceGeometry) {
    let mut env = TestEnv::new(21 << 20, kind, percent);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);

    let data = [reactor::IoBuf::copy_of(&self_checked(1).repeat(32)).unwrap()];
    for index in 0..160 * percent / 100 {
        store.write(&mut env, 0, object(1, index), version(1), 0, &data, &data[0].block_crcs()).unwrap();
        settle(&mut env, &mut store);
    }
    close(&mut env, &mut store);
    (env, geometry)
}

/// Overwrites a few blocks of one object until this many device operations have ended, cuts the power, and judges what is left.
fn cut_after(
    mut env: TestEnv,
    geometry: SliceGeometry,
    options: StoreOptions,
    operations: u64,
) -> Result<(), String> {
    const HOT_BLOCKS: u64 = 3;

    let hot = object(1, 7);
    let mut store = try_open(&mut env, geometry, options).unwrap().0;
    // The block that each fill went to, and each block's last acknowledged fill. All have the first one.
    let mut blocks = vec![0; 2];
    let mut acknowledged = [1; 32];

    let mut ended = 0;
    while ended < operations {
        if env.in_flight() == 0 || env.below(3) == 0 {
            let fill = blocks.len() as u64;
            let block = env.below(HOT_BLOCKS) as usize;
            let data = [reactor::IoBuf::copy_of(&self_checked(fill as u8)).unwrap()];
            store
                .write(&mut env, fill, hot, version(fill), block as u32, &data, &data[0].block_crcs())
                .unwrap();
            blocks.push(block);
        } else if let Some((token, result, op)) = env.complete() {
            store.on_event(&mut env, token, result, op);
            ended += 1;
        }

        store.flush(&mut env);
        while let Some(event) = store.poll() {
            let StoreEvent::Done { ticket, result: Ok(()) } = event else { panic!("{event:?}") };
            acknowledged[blocks[ticket as usize]] = ticket as usize;
        }
    }
    env.power_cut();

    let mut store = try_open(&mut env, geometry, options).map_err(|error| error.to_string())?.0;
    store.read(0, hot, 0, 32).unwrap();
    let read = settle(&mut env, &mut store).into_iter().find_map(|event| match event {
        StoreEvent::Read { result, .. } => Some(result),
        _ => None,
    });

    let read = read.unwrap().map_err(|error| error.to_string())?;
    for (block, bytes) in read.data.as_slice().chunks(B).enumerate() {
        let fill = usize::from(bytes[0]);
        let was_written = bytes == self_checked(bytes[0]) && (fill == 1 || blocks.get(fill) == Some(&block));
        if !was_written || fill < acknowledged[block] {
            return Err(format!(
                "block {block} has fill {fill}, and {} was acknowledged",
                acknowledged[block]
            ));
        }
    }
    Ok(())
}

/// Cuts the power after each device operation of some runs, and returns the first fault.
fn cut_everywhere(percent: u64, options: StoreOptions) -> Result<(), String> {
    const RUNS: u64 = 6;
    const OPERATIONS: u64 = 80;

    for (atomic, write_through) in [(4096, true), (512, false)] {
        let (base, geometry) = filled(percent, DiskKind { atomic, write_through, ..DiskKind::default() });
        for (run, operations) in (0..RUNS).flat_map(|run| (1..=OPERATIONS).map(move |count| (run, count))) {
            let mut env = base.copy();
            env.reseed(run);
            cut_after(env, geometry, options, operations).map_err(|why| {
                format!("{percent} % full, atoms of {atomic}, run {run}, after {operations}: {why}")
            })?;
        }
    }
    Ok(())
}

#[test]
fn a_hot_object_survives_a_power_cut_after_every_write() {
    for percent in [55, 80] {
        assert_eq!(cut_everywhere(percent, StoreOptions::default()), Ok(()));
    }
}

#[cfg(feature = "planted")]
#[test]
fn a_hole_that_is_reused_before_its_commit_is_named_loses_data() {
    for bug in [Bug::ReuseTooEarly, Bug::ReuseWhenDurable] {
        for percent in [55, 80] {
            let options = StoreOptions { planted: Some(bug).into(), ..StoreOptions::default() };
            println!("{}: {}", bug.name(), cut_everywhere(percent, options).unwrap_err());
        }
    }
}

#[test]
fn all_data_is_where_the_pages_say_after_checkpoints_have_built_them_from_homes() {
    const OBJECTS: u64 = 170;

    let options = StoreOptions { dirty_objects_max: 64, ..StoreOptions::default() };
    let (mut env, geometry, mut store) = crate::order::slice(32, options);
    let mut model: Vec<Vec<u64>> =
        (0..OBJECTS).map(|index| (1..=32).map(|block| index * 32 + block).collect()).collect();
    for (index, values) in (0..).zip(&model) {
        write_now(&mut env, &mut store, object(1, index), 1, 0, values).unwrap();
    }

    for counter in 2..12_000 {
        let index = env.below(OBJECTS);
        let len = if counter % 50 == 0 { MIXED[env.below(10) as usize] } else { 1 };
        let first = env.below(33 - len as u64) as usize;
        let values = &mut model[index as usize][first..first + len];
        values.iter_mut().zip(counter << 16..).for_each(|(value, new)| *value = new);
        write_now(&mut env, &mut store, object(1, index), counter, first as u32, values).unwrap();
    }
    assert!(store.stats().checkpoints >= 20);
    close(&mut env, &mut store);

    assert_eq!(check_disk(&env).findings, []);
    let mut store = open(&mut env, geometry);
    for (index, values) in (0..).zip(model) {
        assert_eq!(read_now(&mut env, &mut store, object(1, index), 0, 32), Ok(values));
    }
}
