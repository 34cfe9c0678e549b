//! Block maps in memory: what they save, what they take, and what happens with too little.
use crate::common::*;
use engine_store::*;
use wire::*;

struct Large {
    env: TestEnv,
    geometry: SliceGeometry,
    store: SliceStore,
    objects: u64,
}

impl Large {
    /// This many objects of this many blocks of zeroes, on a slice that they would fill if they were whole.
    fn new(objects: u64, blocks: usize, options: StoreOptions) -> Self {
        let bytes = objects * OBJECT_BYTES as u64 / 20 * 21;
        let mut env = TestEnv::new(bytes, DiskKind { reorder: false, ..DiskKind::default() }, 1);
        env.drop_data = true;
        let geometry = prepare(&mut env);
        let store = try_open(&mut env, geometry, options).unwrap().0;
        let mut large = Self { env, geometry, store, objects };
        large.write(blocks, (0..objects).map(|index| (index, 0)));
        large
    }

    fn write(&mut self, blocks: usize, places: impl Iterator<Item = (u64, u32)>) {
        let (buf, crcs) = data(&mut self.env, &vec![0; blocks]);
        for (i, (index, block)) in places.enumerate() {
            let bufs = std::slice::from_ref(&buf);
            self.store.write(&mut self.env, 0, object(1, index), version(1), block, bufs, &crcs).unwrap();
            if i % 32 == 31 {
                settle(&mut self.env, &mut self.store);
            }
        }
        settle(&mut self.env, &mut self.store);
    }

    fn reopen(&mut self, options: StoreOptions) -> OpenReport {
        close(&mut self.env, &mut self.store);
        let report;
        (self.store, report) = try_open(&mut self.env, self.geometry, options).unwrap();
        report
    }

    /// Blocks read for each random read.
    fn read(&mut self, count: u64) -> f64 {
        let before = self.store.stats().read_bytes;
        for _ in 0..count {
            let o = object(1, self.env.below(self.objects));
            assert_eq!(read_now(&mut self.env, &mut self.store, o, 0, 1), Ok(vec![0]));
        }
        (self.store.stats().read_bytes - before) as f64 / (count * B as u64) as f64
    }

    /// Blocks written and read for each random write.
    fn overwrite(&mut self, count: u64) -> (f64, f64) {
        let before = self.store.stats();
        let places: Vec<_> = (0..count).map(|_| (self.env.below(self.objects), 0)).collect();
        self.write(1, places.into_iter());
        let (after, bytes) = (self.store.stats(), (count * B as u64) as f64);
        assert!(after.checkpoints >= before.checkpoints + 2, "checkpoints must be counted");
        (
            (after.written_bytes - before.written_bytes) as f64 / bytes,
            (after.read_bytes - before.read_bytes) as f64 / bytes,
        )
    }

    fn gb_per_tb(&self) -> f64 {
        let StoreStats { index_bytes, map_bytes, .. } = self.store.stats();
        (index_bytes + map_bytes) as f64 * 1e3 / (self.objects * OBJECT_BYTES as u64) as f64
    }
}

/// One block in each object stands for the whole.
fn at_random(gib: u64, options: StoreOptions) -> Large {
    let mut large = Large::new(gib * 8192, 1, options);
    large.reopen(options);
    let (reads, (writes, reads_of_writes)) = (large.read(20_000), large.overwrite(large.objects * 7 / 10));
    println!(
        "{gib} GiB: a read reads {reads:.3} blocks; a write writes {writes:.3} and reads {reads_of_writes:.3}"
    );
    assert!(reads <= 1.05 && writes <= 1.5 && reads_of_writes <= 0.1);
    large
}

#[test]
fn a_read_reads_one_block_and_a_write_none() {
    let mut large = at_random(10, StoreOptions { dirty_objects_max: 1300, ..StoreOptions::default() });
    // A checkpoint that is due does not wait for ever.
    large.reopen(StoreOptions { dirty_objects_max: 1300, ..StoreOptions::default() });
    large.write(1, (0..2_000).map(|page| (page * 12, 0)));
    for (seconds, checkpoints) in [(590, 0), (20, 1)] {
        (0..seconds).for_each(|_| large.store.tick());
        settle(&mut large.env, &mut large.store);
        assert_eq!(large.store.stats().checkpoints, checkpoints);
    }
}

#[test]
#[ignore = "takes a minute: make counts"]
fn with_500_gib_on_a_slice_a_read_reads_one_block_and_a_write_none() {
    let mut large = at_random(500, StoreOptions::default());
    // Closing would have to write a gigabyte of pages.
    let places: Vec<_> = (0..200_000).map(|_| (large.env.below(large.objects), 1)).collect();
    large.write(1, places.iter().copied());
    let written = large.env.bytes_written;
    let report = large.reopen(StoreOptions::default());
    assert!(report.records >= 200_000 && large.env.bytes_written - written < 1 << 20, "{report:?}");
    assert!(places.iter().all(|(index, _)| large.store.written_mask(object(1, *index)) == 3));
}

#[test]
fn memory_for_a_terabyte_in_order_and_overwritten() {
    const OBJECTS: u64 = 48_000;
    let mut large = Large::new(OBJECTS, 32, StoreOptions::default());
    large.reopen(StoreOptions::default());
    let ordered = large.gb_per_tb();
    large.write(1, (0..OBJECTS * 16).map(|i| (i % OBJECTS, (i / OBJECTS * 2) as u32)));
    let overwritten = large.gb_per_tb();
    println!("{ordered:.2} GB per TB in order, {overwritten:.2} overwritten");
    assert!(ordered <= 1.5 && overwritten <= 1.8 && overwritten > 1.15 * ordered);
}

#[test]
fn with_less_memory_reads_cost_more_by_degrees_and_memory_comes_back() {
    let mut large = Large::new(40_000, 32, StoreOptions::default());
    large.reopen(StoreOptions::default());
    let StoreStats { index_bytes, overlay_bytes, all_maps_bytes, .. } = large.store.stats();
    for share in [1.0, 0.75, 0.5, 0.25, 0.0, 1.0] {
        let allowed = (all_maps_bytes as f64 * share) as u64;
        large.store.set_memory((index_bytes + overlay_bytes + allowed) as usize);
        large.read(20_000);
        let (reads, taken) = (large.read(5_000), large.store.stats().map_bytes);
        println!("with {share} of the maps a read reads {reads:.2} blocks; they take {taken} of {allowed}");
        assert!((reads - (2.0 - share)).abs() <= 0.05 && taken <= allowed + (512 << 10));
    }
    large.reopen(StoreOptions { memory_bytes: 0, ..StoreOptions::default() });
    assert_eq!(large.store.stats().map_bytes, 0);
    large.overwrite(50_000);
    assert!(check_disk(&large.env).findings.is_empty());
}

#[test]
fn changes_keep_to_a_small_budget_and_give_their_memory_back() {
    const BUDGET: usize = 6 << 20;
    let mut large = Large::new(160_000, 1, StoreOptions { memory_bytes: BUDGET, ..StoreOptions::default() });
    large.overwrite(150_000);
    assert!(large.store.stats().overlay_bytes < BUDGET as u64 / 2, "{:?}", large.store.stats());
    large.store.delete(&mut large.env, 0, object(1, 0), version(2)).unwrap();
    // Among so many writes the deletion gets its checkpoint after ten minutes.
    for _ in 0..630 {
        large.store.tick();
        large.store.set_memory(BUDGET);
        settle(&mut large.env, &mut large.store);
    }
    assert_eq!(large.store.stats().overlay_bytes, 0);
}

#[test]
fn a_page_that_has_decayed_is_found_by_a_scrub_and_written_again() {
    let mut large = Large::new(600, 1, StoreOptions::default());
    large.reopen(StoreOptions::default());
    let Large { mut env, geometry, mut store, .. } = large;
    let mut bytes = vec![0; B];
    let is_page = |block: &u64| {
        env.read_bytes(block * B as u64, &mut bytes);
        bytes.starts_with(b"DRYO")
    };
    let pages: Vec<u64> = (0..env.size / B as u64).filter(is_page).collect();
    env.damage(pages[7] * B as u64 + 500);
    env.lose([pages[49]]);
    for index in 0..600 {
        store.scrub(&mut env, 0, object(1, index), 0xff).unwrap();
        settle(&mut env, &mut store);
    }
    env.power_cut();
    assert_eq!(open(&mut env, geometry).stats().objects, 600);
}
