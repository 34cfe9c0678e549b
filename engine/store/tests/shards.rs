//! Shards of coded objects, tentative and stable.
use crate::common::coded::*;
use crate::common::model::Shape;
use crate::common::*;
use engine_store::*;
use wire::shard::{Base, Shard, ShardNote};
use wire::*;

pub fn shape() -> Shape {
    Shape {
        objects: 20,
        steps: 500,
        kind: DiskKind { atomic: 512, write_through: false, ..DiskKind::default() },
        options: StoreOptions { dirty_objects_max: 64, memory_bytes: 0, ..StoreOptions::default() },
        disk_bytes: 24 << 20,
        cuts: 5,
        closes: true,
        flush_one_in: 3,
        layers: 1,
        filled_percent: 0,
    }
}

fn seeds(seeds: std::ops::Range<u64>, shape: Shape) -> Seen {
    let mut seen = Seen::default();
    seeds.for_each(|seed| run(seed, shape, &mut seen).unwrap());
    println!("{seen:?}");
    assert!(seen.undone > 0 && seen.checkpoints > 0 && seen.tentative_after_cuts > 0, "{seen:?}");
    seen
}

#[test]
fn cuts_leave_both_states_of_what_was_acknowledged() {
    seeds(0..25, shape());
    seeds(100..110, Shape { objects: 3, steps: 2000, cuts: 3, ..shape() });
    seeds(200..210, Shape { flush_one_in: 100, ..shape() });
    seeds(300..315, Shape { layers: 4, ..shape() });
}

#[test]
fn many_shards_with_and_without_their_maps() {
    let shape = Shape { objects: 900, steps: 6000, cuts: 2, disk_bytes: 64 << 20, ..shape() };
    seeds(400..402, shape);
    seeds(500..502, Shape { options: StoreOptions::default(), ..shape });
}

#[test]
fn shards_on_a_full_slice() {
    let seen =
        seeds(600..603, Shape { objects: 1000, steps: 10_000, cuts: 3, disk_bytes: 17 << 20, ..shape() });
    assert!(seen.no_space > 100);
}

#[test]
fn a_cut_after_every_step() {
    let mut seen = Seen::default();
    for (seed, steps) in (700..702).flat_map(|seed| (1..300).map(move |steps| (seed, steps))) {
        run(seed, Shape { objects: 4, steps, cuts: 1, closes: false, ..shape() }, &mut seen).unwrap();
    }
    assert!(seen.checkpoints > 600, "{seen:?}");
}

/// A slice, and shards of 2+1 that begin at block 16.
pub struct Slice {
    env: TestEnv,
    geometry: SliceGeometry,
    store: SliceStore,
    shard: Shard,
}

const RUN: u32 = 0xffff_0000;

fn changes(counter: u64) -> Base {
    Base::Changes(if counter == 0 { Version::default() } else { version(counter) })
}

impl Slice {
    pub fn new(bytes: u64, options: StoreOptions) -> Self {
        let mut env = TestEnv::new(bytes, DiskKind::default(), 1);
        let geometry = prepare(&mut env);
        let mut store = try_open(&mut env, geometry, options).unwrap().0;
        store.enable_shards(&mut env);
        settle(&mut env, &mut store);
        Self { env, geometry, store, shard: shard(2, 1, 1) }
    }

    fn small() -> Self {
        Self::new(17 << 20, StoreOptions::default())
    }

    fn note(&self, base: Base, data: u32, changed: u32) -> ShardNote {
        ShardNote { shard: self.shard, base, marks: marks(data), changed, is_stable: false }
    }

    /// Makes a change durable. `Busy` only if that does not pass.
    fn apply(&mut self, index: u64, counter: u64, note: ShardNote, mask: u32) -> Result<(), StoreError> {
        for _ in 0..20 {
            let result = change(&mut self.env, &mut self.store, object(1, index), counter, note, mask);
            self.settle();
            if result != Err(StoreError::Busy) {
                return result;
            }
        }
        Err(StoreError::Busy)
    }

    /// Writes some blocks of an object that is whole afterwards.
    fn write(&mut self, index: u64, [base, counter]: [u64; 2], mask: u32) -> Result<(), StoreError> {
        self.apply(index, counter, self.note(changes(base), u32::MAX, mask), mask & RUN)
    }

    fn make_stable(&mut self, index: u64, counter: u64) {
        self.store.make_stable(&mut self.env, object(1, index), version(counter));
    }

    fn settle(&mut self) {
        settle(&mut self.env, &mut self.store);
    }

    fn cut(&mut self) {
        self.env.power_cut();
        self.store = open(&mut self.env, self.geometry);
    }

    fn reopen(&mut self) {
        close(&mut self.env, &mut self.store);
        self.cut();
    }

    fn first_value(&mut self, index: u64, counter: u64) -> Result<u64, StoreError> {
        let read =
            read_shard_now(&mut self.env, &mut self.store, object(1, index), self.shard, version(counter));
        read.map(|(_, values)| values[0])
    }

    /// Fills it with stable shards of version 1, and overwrites them tentatively with version 2 until that is refused. Returns
    /// how many there are of each, and the refusal.
    pub fn fill(&mut self) -> (u64, u64, StoreError) {
        let mut objects = 0;
        while self.write(objects, [0, 1], u32::MAX).is_ok() {
            self.make_stable(objects, 1);
            objects += 1;
        }
        (0..objects)
            .find_map(|index| Some((objects, index, self.write(index, [1, 2], u32::MAX).err()?)))
            .unwrap()
    }
}

#[test]
fn the_first_shard_sets_a_bit_that_earlier_releases_refuse() {
    let mut env = TestEnv::new(17 << 20, DiskKind::default(), 1);
    let geometry = prepare(&mut env);
    let store = open(&mut env, geometry);
    let mut slice = Slice { env, geometry, store, shard: shard(2, 1, 1) };
    assert_eq!(features(&slice.env), [0; 2]);
    slice.write(0, [0, 1], u32::MAX).unwrap();
    assert_eq!(features(&slice.env), [4; 2], "they know 1 and 2");
    write_now(&mut slice.env, &mut slice.store, object(2, 0).in_layer(Layer(1)), 2, 0, &[7]).unwrap();
    assert_eq!(features(&slice.env), [7; 2]);
}

#[test]
fn what_makes_no_shard_is_refused() {
    let mut slice = Slice::small();
    slice.apply(0, 1, slice.note(changes(0), 1 << 16, 1 << 16), 1 << 16).unwrap();
    let states = slice.store.shard_states(object(1, 0));
    for (base, data, mask) in [
        (changes(1), 3 << 16, 0),
        (changes(1), 1 << 16, 3 << 16),
        (changes(1), 1 << 16 | 1, 1),
        (Base::Keeps(version(1)), 1 << 16, 0),
    ] {
        assert_eq!(slice.apply(0, 2, slice.note(base, data, mask), mask), Err(StoreError::Invalid));
    }
    let Slice { env, store, .. } = &mut slice;
    assert_eq!(write_now(env, store, object(1, 0), 2, 16, &[5]), Err(StoreError::Invalid));
    write_now(env, store, object(1, 1), 2, 16, &[5]).unwrap();
    assert_eq!(slice.apply(1, 3, slice.note(Base::Keeps(version(2)), 0, 0), 0), Err(StoreError::Invalid));
    let (note, (buf, _)) = (slice.note(changes(1), 1 << 16, 1 << 16), data(&mut slice.env, &[5]));
    let bad = ShardChange {
        object: object(1, 0),
        version: version(2),
        note,
        mask: 1 << 16,
        data: &[buf],
        crcs: &[1],
    };
    assert_eq!(slice.store.change_shard(&mut slice.env, 2, bad), Err(StoreError::Corrupt));
    assert_eq!(slice.store.shard_states(object(1, 0)), states);
}

#[test]
fn the_whole_shard_may_come_at_the_same_or_a_lower_version() {
    let mut slice = Slice::small();
    slice.write(0, [0, 5], u32::MAX).unwrap();
    slice.make_stable(0, 5);
    let former = slice.store.shard_states(object(1, 0)).stable;
    slice.shard = shard(2, 1, 2);
    for (counter, is_stable) in [(5, false), (3, false), (5, false), (2, true)] {
        let note = ShardNote { is_stable, ..slice.note(Base::Keeps(version(1)), u32::MAX, 0) };
        slice.apply(0, counter, note, 0xffff).unwrap();
        slice.cut();
        assert_eq!(slice.first_value(0, counter), Ok(value(counter, 0)));
        let states = slice.store.shard_states(object(1, 0));
        assert_eq!((states.stable == former, states.tentative.is_none()), (!is_stable, is_stable));
    }
    assert_eq!(slice.store.stats().data_blocks, 16);
}

#[test]
fn making_stable_writes_nothing_until_a_commit_or_a_rest() {
    let mut slice = Slice::small();
    for index in 0..2 {
        slice.write(index, [0, 1], u32::MAX).unwrap();
        slice.write(index, [1, 2], u32::MAX).unwrap();
    }
    let (writes, used) = (slice.env.writes, slice.store.space().0);
    slice.make_stable(0, 2);
    slice.settle();
    assert_eq!((slice.env.writes, slice.store.space().0), (writes, used - 16 * B as u64));
    slice.write(1, [2, 3], 1).unwrap();
    assert_eq!(slice.env.writes, writes + 1, "a change without blocks and the record are one commit block");
    slice.cut();
    assert_eq!(slice.store.tentative().collect::<Vec<_>>(), [(object(1, 1), version(3))]);
    slice.make_stable(1, 3);
    slice.store.tick();
    slice.settle();
    slice.cut();
    assert_eq!(slice.store.tentative().count(), 0);
}

#[test]
fn a_full_slice_says_so_and_can_undo_and_goes_on_once_states_are_stable() {
    let mut slice = Slice::small();
    let (objects, tentative, refusal) = slice.fill();
    assert!(refusal == StoreError::NoSpace && tentative > 10, "{refusal:?} after {tentative}");
    // The stamp of a roll-back, where the change is and where it was refused.
    for index in [0, tentative] {
        slice.write(index, [1, 3], 0).unwrap();
        assert_eq!(slice.first_value(index, 3), Ok(value(1, 16)));
    }
    (1..tentative).for_each(|index| slice.make_stable(index, 2));
    for index in tentative + 1..objects {
        slice.write(index, [1, 2], u32::MAX).unwrap();
        slice.make_stable(index, 2);
    }
    assert_eq!(slice.write(objects, [0, 1], u32::MAX), Err(StoreError::NoSpace));
    slice.apply(objects, 1, slice.note(changes(0), 0, 0), 0).unwrap();
    slice.apply(objects + 1, 1, slice.note(Base::Keeps(version(9)), u32::MAX, 0), RUN).unwrap();
}

#[test]
fn the_table_has_a_bound_and_outlasts_checkpoints_when_it_is_full() {
    const MAX: u64 = TENTATIVE_MAX as u64;
    let mut slice = Slice::new(256 << 20, StoreOptions::default());
    let note = slice.note(changes(0), 1, 1);
    for index in 0..MAX {
        if change(&mut slice.env, &mut slice.store, object(1, index), 1, note, 0).is_err() {
            slice.apply(index, 1, note, 0).unwrap();
        }
    }
    assert_eq!(slice.apply(MAX, 1, note, 0), Err(StoreError::Busy));
    slice.apply(0, 2, slice.note(changes(1), 1, 1), 0).unwrap();
    slice.reopen();
    assert_eq!(slice.store.tentative().count(), TENTATIVE_MAX);
    slice.make_stable(7, 1);
    slice.apply(MAX, 1, note, 0).unwrap();
}

#[test]
fn opening_and_closing_with_tentative_states_is_no_change() {
    let mut slice = Slice::small();
    slice.write(0, [0, 1], u32::MAX).unwrap();
    slice.cut();
    let count = slice.store.superblock().generation >> 32;
    for _ in 0..4 {
        slice.reopen();
        assert_eq!(slice.store.superblock().generation >> 32, count, "an older copy would catch up");
    }
    assert_eq!((slice.store.stats().log_blocks, slice.first_value(0, 1)), (1, Ok(value(1, 16))));
}

#[test]
fn a_block_that_decays_after_its_record_was_repeated_does_not_cut_the_log() {
    let mut slice = Slice::small();
    slice.write(0, [0, 1], u32::MAX).unwrap();
    slice.write(1, [0, 2], u32::MAX).unwrap();
    close(&mut slice.env, &mut slice.store);
    let mut offsets = Vec::new();
    check::check_with(&slice.env, slice.env.size, CheckOptions::default(), &mut |state| {
        offsets.push(state.slice_offset + state.blocks[16].addr * B as u64);
    });
    slice.env.damage(offsets[0]);
    let findings = check_disk(&slice.env).findings;
    assert!(matches!(findings[..], [Finding::Data { index: 16, .. }]), "{findings:?}");
    slice.cut();
    assert_eq!(
        (slice.first_value(0, 1), slice.first_value(1, 2)),
        (Err(StoreError::Corrupt), Ok(value(2, 16)))
    );
}

#[test]
fn changes_are_noted_in_blocks_of_the_whole_object_until_one_is_undone() {
    let mut slice = Slice::small();
    slice.store.track(PoolId(1), 1, |_, _| 0);
    while !slice.store.track_step(100) {}
    slice.write(0, [0, 1], u32::MAX).unwrap();
    slice.store.note_changes(PoolId(1), 0, true);
    let (id, left_at) = (object(1, 0), digest_of(object(1, 0), Presence::Live(version(1))));
    slice.write(0, [1, 2], 1 << 3).unwrap();
    slice.write(0, [2, 3], 1 << 20).unwrap();
    assert_eq!(slice.store.changed_since(id, left_at), Some(1 << 3 | 1 << 20));
    assert_eq!(slice.store.history(PoolId(1), 0), [id]);
    slice.write(0, [2, 4], 0).unwrap();
    assert_eq!(slice.store.changed_since(id, left_at), None);
}

#[test]
fn a_scattered_shard_is_put_in_order_but_not_beside_a_tentative_state() {
    let mut slice = Slice::new(64 << 20, StoreOptions::default());
    slice.write(0, [0, 1], u32::MAX).unwrap();
    for counter in 1..9 {
        slice.write(0, [counter, counter + 1], 1 << (15 + 2 * counter)).unwrap();
        write_between(&mut slice.env, &mut slice.store);
    }
    let scan = |slice: &mut Slice| read_now(&mut slice.env, &mut slice.store, object(1, 0), 16, 16).unwrap();
    let values = scan(&mut slice);
    assert_eq!(move_all(&mut slice.env, &mut slice.store), 0);
    // A change that comes while the move is in flight ends it.
    for (counter, moved) in [(9, 0), (10, 16)] {
        slice.make_stable(0, counter);
        slice.store.tick();
        scan(&mut slice);
        slice.store.move_next().unwrap();
        assert_eq!(slice.store.moves_in_flight(), 1);
        if moved == 0 {
            slice.write(0, [9, 10], 1).unwrap();
        }
        slice.settle();
        assert_eq!(slice.store.stats().moved_bytes, moved * B as u64);
    }
    let states = slice.store.shard_states(object(1, 0));
    slice.cut();
    assert_eq!((slice.store.shard_states(object(1, 0)), scan(&mut slice)), (states, values));
    let between = 16;
    assert_eq!(check_disk(&slice.env).slices[0].pieces, 1 + between);
}

#[test]
fn memory_for_a_terabyte_of_shards() {
    const OBJECTS: u64 = 200_000;
    let mut slice = Slice::new(OBJECTS * 8 * B as u64 / 20 * 21, StoreOptions::default());
    (slice.env.drop_data, slice.shard) = (true, shard(4, 2, 5));
    let note = ShardNote { is_stable: true, ..slice.note(changes(0), u32::MAX, u32::MAX) };
    let (buf, crcs) = data(&mut slice.env, &[0; 8]);
    for index in 0..OBJECTS {
        let (object, data, crcs) = (object(1, index), std::slice::from_ref(&buf), crcs.as_slice());
        let change = ShardChange { object, version: version(1), note, mask: 0xff, data, crcs };
        slice.store.change_shard(&mut slice.env, 0, change).unwrap();
        if index % 64 == 0 {
            slice.settle();
        }
    }
    slice.reopen();
    let StoreStats { index_bytes, map_bytes, data_blocks, .. } = slice.store.stats();
    let [index, maps] = [index_bytes, map_bytes].map(|bytes| bytes * 1_000_000 / (data_blocks * B as u64));
    println!("4+2: the index takes {index} MB per TB, block maps {maps}");
    assert!(index <= 700 && maps <= 1_600);
}
