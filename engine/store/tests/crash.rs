//! Power cuts: whatever a cut leaves, the slice opens, holds every acknowledged mutation, and a prefix of
//! those that were not.
use crate::common::model::{Shape, run};
use crate::common::*;
use engine_store::StoreOptions;

fn shape() -> Shape {
    Shape {
        objects: 30,
        steps: 400,
        kind: DiskKind::default(),
        options: StoreOptions { dirty_objects_max: 64, memory_bytes: 0, ..StoreOptions::default() },
        disk_bytes: 24 << 20,
        cuts: 6,
        closes: true,
        flush_one_in: 3,
        layers: 1,
        filled_percent: 0,
    }
}

fn seeds(from: u64, n: u64, shape: Shape) {
    let mut total = 0;
    for seed in from..from + n {
        match run(seed, shape) {
            Ok(acked) => total += acked,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(total > n * 100, "the runs must get something done: {total}");
}

#[test]
fn tearing_at_4096() {
    seeds(1, 30, shape());
}

#[test]
fn tearing_at_512_with_a_volatile_cache() {
    let kind = DiskKind { atomic: 512, write_through: false, ..DiskKind::default() };
    seeds(1000, 30, Shape { kind, ..shape() });
}

#[test]
fn in_order_completions() {
    let kind = DiskKind { reorder: false, ..DiskKind::default() };
    seeds(2000, 20, Shape { kind, ..shape() });
}

#[test]
fn few_objects_and_long_runs() {
    seeds(3000, 15, Shape { objects: 3, steps: 3000, cuts: 3, ..shape() });
}

#[test]
fn many_objects_on_a_small_cache() {
    seeds(4000, 4, Shape { objects: 1500, steps: 6000, cuts: 2, disk_bytes: 64 << 20, ..shape() });
}

#[test]
fn many_objects_with_all_maps_in_memory() {
    let options = StoreOptions { dirty_objects_max: 64, ..StoreOptions::default() };
    seeds(4500, 4, Shape { objects: 600, steps: 6000, cuts: 2, options, ..shape() });
}

#[test]
fn large_batches() {
    seeds(5000, 20, Shape { flush_one_in: 100, ..shape() });
}

#[test]
fn a_full_slice() {
    // 17 MiB of disk give the smallest slice; 200 objects of up to 128 KiB do not fit.
    seeds(6000, 8, Shape { objects: 200, steps: 8000, cuts: 3, disk_bytes: 17 << 20, ..shape() });
}

#[test]
fn slices_that_start_more_than_half_full() {
    let kind = DiskKind { atomic: 512, write_through: false, ..DiskKind::default() };
    let with_maps = StoreOptions { dirty_objects_max: 64, ..StoreOptions::default() };

    for filled_percent in [55, 80] {
        let shape = Shape { filled_percent, cuts: 4, ..shape() };
        seeds(6100, 2, shape);
        seeds(6200, 3, Shape { options: with_maps, kind, ..shape });
        seeds(6300, 2, Shape { options: with_maps, objects: 3, steps: 2000, ..shape });
    }
}

#[test]
fn stacks_with_whiteouts() {
    let kind = DiskKind { atomic: 512, write_through: false, ..DiskKind::default() };
    seeds(7000, 20, Shape { layers: 3, kind, ..shape() });
    seeds(7100, 5, Shape { layers: 4, objects: 4, steps: 3000, cuts: 3, ..shape() });
    seeds(7200, 2, Shape { layers: 5, objects: 400, steps: 8000, cuts: 3, disk_bytes: 17 << 20, ..shape() });
}

#[test]
fn cuts_while_the_feature_bits_are_written() {
    let kind = DiskKind { atomic: 512, write_through: false, ..DiskKind::default() };
    for seed in 8000..8060 {
        run(seed, Shape { layers: 2, objects: 4, steps: 4 + seed % 12, kind, ..shape() }).unwrap();
    }
}
