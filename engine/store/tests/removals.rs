//! What deletions cost the writes beside them, and what follows them when.
use crate::common::*;
use engine_store::*;

const OBJECTS: u64 = 24_000;

/// A slice of 2,000 pages, with one block in each object and nothing in its log.
struct Filled {
    env: TestEnv,
    geometry: SliceGeometry,
    store: SliceStore,
    counter: u64,
}

impl Filled {
    fn new(options: StoreOptions) -> Self {
        let mut env = TestEnv::new(4 << 30, DiskKind { reorder: false, ..DiskKind::default() }, 1);
        env.drop_data = true;
        let geometry = prepare(&mut env);
        let store = open(&mut env, geometry);
        let mut filled = Self { env, geometry, store, counter: 0 };
        filled.write((0..OBJECTS).collect());

        close(&mut filled.env, &mut filled.store);
        filled.store = try_open(&mut filled.env, geometry, options).unwrap().0;
        filled
    }

    fn write(&mut self, indexes: Vec<u64>) {
        let (buf, crcs) = data(&mut self.env, &[0]);
        for batch in indexes.chunks(32) {
            for index in batch {
                self.counter += 1;
                let bufs = std::slice::from_ref(&buf);
                let next = version(self.counter);
                self.store.write(&mut self.env, 0, object(1, *index), next, 0, bufs, &crcs).unwrap();
            }
            settle(&mut self.env, &mut self.store);
        }
    }

    fn write_at_random(&mut self, count: u64) {
        let indexes = (0..count).map(|_| self.env.below(OBJECTS)).collect();
        self.write(indexes);
    }

    fn delete(&mut self, index: u64) {
        self.counter += 1;
        self.store.delete(&mut self.env, 0, object(1, index), version(self.counter)).unwrap();
    }

    fn rest(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.store.tick();
            settle(&mut self.env, &mut self.store);
        }
    }

    fn generation(&self) -> u64 {
        self.store.superblock().generation
    }

    fn last_checkpoint(&self) -> u64 {
        self.store.superblock().checkpoint
    }
}

#[test]
fn a_discard_every_second_adds_little_to_random_writes() {
    const WRITES_PER_S: u64 = 64;
    let mut filled = Filled::new(StoreOptions::default());
    let before = filled.store.stats();

    // It ends with a checkpoint, so that no write leaves its page unpaid.
    let checkpoint = filled.last_checkpoint();
    let mut writes = 0;
    while filled.last_checkpoint() == checkpoint {
        let index = filled.env.below(OBJECTS);
        filled.delete(index);
        filled.write_at_random(WRITES_PER_S);
        filled.rest(1);
        writes += WRITES_PER_S;
    }

    let each =
        (filled.store.stats().written_bytes - before.written_bytes) as f64 / (writes * B as u64) as f64;
    println!("{each:.3} blocks for each of {writes} writes");
    assert!(each <= 1.3, "{each:.3} blocks for a write");
}

#[test]
fn a_copy_from_before_a_deletion_is_known_as_older_after_half_a_minute_without_a_checkpoint() {
    let mut filled = Filled::new(StoreOptions::default());
    filled.write_at_random(500);
    let checkpoint = filled.last_checkpoint();

    for index in 0..2 {
        filled.rest(2);
        let mut copy = filled.env.copy();
        filled.delete(index);
        filled.rest(30);
        let found = open(&mut copy, filled.geometry).superblock().generation;
        assert!(generation::is_older(found, filled.generation()), "deletion {index}");
    }
    assert_eq!(filled.last_checkpoint(), checkpoint);

    let known = filled.generation();
    filled.rest(100);
    assert_eq!(filled.generation(), known, "nothing was removed since");

    // The slice itself continues from there. The deletions in its log do not take it further, or they would take a copy further too.
    filled.env.power_cut();
    filled.store = open(&mut filled.env, filled.geometry);
    let opened = filled.generation();
    assert!(!generation::is_older(opened, known));
    assert_eq!(filled.store.stats().tombstones, 2);
    filled.rest(100);
    assert_eq!(filled.generation(), opened);
}

#[test]
fn a_deletion_that_is_not_durable_when_the_generation_rises_gets_the_next_one() {
    let mut filled = Filled::new(StoreOptions::default());
    filled.write_at_random(500);
    filled.delete(0);
    filled.rest(29);
    filled.delete(1);
    let first = filled.generation();
    filled.rest(1);
    let second = filled.generation();
    filled.rest(30);
    assert!(generation::is_older(first, second) && generation::is_older(second, filled.generation()));
}

#[test]
fn writes_do_not_wait_while_the_generation_rises() {
    let mut filled = Filled::new(StoreOptions { dirty_objects_max: 64, ..StoreOptions::default() });
    filled.write_at_random(500);
    filled.delete(0);
    filled.rest(29);
    let before = filled.generation();

    filled.store.tick();
    filled.store.flush(&mut filled.env);
    assert!(!filled.store.overlay_is_full());
    filled.write_at_random(1);
    assert!(generation::is_older(before, filled.generation()));
}

#[test]
fn blocks_that_only_a_checkpoint_frees_come_back_in_half_a_minute_or_among_many_writes_in_ten() {
    // Without block maps in memory a deletion cannot free its blocks.
    let mut filled = Filled::new(StoreOptions { memory_bytes: 0, ..StoreOptions::default() });
    (0..100).for_each(|nth| filled.delete(nth * 100));
    filled.rest(29);
    assert_eq!(filled.store.stats().superseded_bytes, 100 * B as u64);
    filled.rest(1);
    assert_eq!(filled.store.stats().superseded_bytes, 0);

    filled.write_at_random(500);
    filled.delete(1);
    filled.rest(599);
    assert!(filled.store.stats().superseded_bytes > 0);
    filled.rest(1);
    assert_eq!(filled.store.stats().superseded_bytes, 0);
}
