//! What a slice says of its groups, against a count from scratch.
use crate::common::*;
use engine_store::*;
use reactor::IoBuf;
use std::collections::{BTreeMap, BTreeSet};
use wire::*;

const POOL: PoolId = PoolId(1);
const GROUPS: u32 = 5;
/// Neighbours that are always in one group.
const ROW: u64 = 32;

fn group_of(object: ObjectId, count: u32) -> u32 {
    (object.index / ROW % u64::from(count)) as u32
}

fn track_all(store: &mut SliceStore, count: u32, step: u32) {
    assert!(store.track(POOL, count, group_of));
    while !store.track_step(step) {
        assert!(store.group(POOL, 0).is_none(), "nothing is said before everything is counted");
    }
}

/// Digests, objects and tombstones of every group, from the list of everything.
fn counted(store: &SliceStore) -> BTreeMap<u32, (Digests, u64, BTreeSet<ObjectId>)> {
    let mut found = Vec::new();
    store.list(ListCursor::default(), u32::MAX, |object| object.pool == POOL, &mut found);
    let mut groups: BTreeMap<_, _> =
        (0..GROUPS).map(|group| (group, ([0; DIGEST_BUCKETS], 0, BTreeSet::new()))).collect();
    for entry in found {
        let (digests, objects, tombstones) = groups.get_mut(&group_of(entry.object, GROUPS)).unwrap();
        digests[bucket_of(entry.object)] ^= digest_of(entry.object, store.lookup(entry.object));
        *objects += u64::from(!entry.tombstone);
        if entry.tombstone {
            tombstones.insert(entry.object);
        }
    }
    groups
}

fn assert_counted(store: &SliceStore) {
    for (group, (digests, objects, tombstones)) in counted(store) {
        let said = store.group(POOL, group).unwrap();
        assert_eq!((said.digests, said.objects, &said.tombstones), (digests, objects, &tombstones));
        let mut found = Vec::new();
        store.list(
            ListCursor::default(),
            u32::MAX,
            |object| object.pool == POOL && group_of(*object, GROUPS) == group,
            &mut found,
        );
        assert_eq!(
            said.blocks,
            found.iter().map(|entry| u64::from(store.written_mask(entry.object).count_ones())).sum::<u64>()
        );
    }
}

/// A write, a deletion, a replacement or the purge of a tombstone of one of 200 objects.
fn mutate(env: &mut TestEnv, store: &mut SliceStore, counter: u64) {
    let object = ObjectId { pool: POOL, image: ImageId(env.below(3)), index: env.below(70) * 9 };
    let version = Version { epoch: Epoch(1 + counter / 100), counter };
    let ticket = counter;
    let done = match (env.below(6), store.lookup(object)) {
        (_, Presence::Tombstone(version)) => store.purge(env, ticket, object, version),
        (0, _) => store.delete(env, ticket, object, version),
        (1, _) => store.replace(env, ticket, object, version, 0, &[], &BlockCrcs::default()),
        (_, _) => store.zero(env, ticket, object, version, 3, 1),
    };
    done.unwrap();
    settle(env, store);
}

#[test]
fn digests_counts_and_tombstones_follow_every_mutation() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 7);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    track_all(&mut store, GROUPS, 100);
    for counter in 1..2_000 {
        mutate(&mut env, &mut store, counter);
        if counter % 50 == 0 {
            assert_counted(&store);
        }
    }
    let before = counted(&store);
    assert!(before.values().any(|(_, _, tombstones)| !tombstones.is_empty()));
    drop(store);
    // What was lost with the process is counted again, log and pages together.
    let mut store = open(&mut env, geometry);
    track_all(&mut store, GROUPS, 7);
    assert_counted(&store);
    assert_eq!(counted(&store), before);
}

#[test]
fn mutations_beside_the_pass_are_counted_once() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 8);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    (1..500).for_each(|counter| mutate(&mut env, &mut store, counter));
    assert!(store.track(POOL, GROUPS, group_of));
    let mut counter = 500;
    while !store.track_step(1) {
        for _ in 0..5 {
            mutate(&mut env, &mut store, counter);
            counter += 1;
        }
    }
    assert!(counter > 600, "there was something beside it");
    assert_counted(&store);
    assert!(!store.track(POOL, GROUPS, group_of), "once is enough");
}

#[test]
fn the_pass_gives_each_layer_of_a_row_its_own_whiteouts() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 12);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    let mut expected = [0; GROUPS as usize];
    for counter in 1..=300 {
        let layer = counter % 3;
        let index = counter / 3;
        let object = ObjectId { pool: POOL, image: ImageId(1), index }.in_layer(Layer(layer as u32 + 1));

        // Blocks of zeroes above the base layer are whiteouts.
        let values = [1, env.below(2), env.below(2), env.below(2)];
        write_now(&mut env, &mut store, object, counter, 0, &values).unwrap();
        expected[group_of(object, GROUPS) as usize] += values.iter().sum::<u64>();
    }

    track_all(&mut store, GROUPS, 100);
    assert_eq!(std::array::from_fn(|group| store.group(POOL, group as u32).unwrap().blocks), expected);
}

#[test]
fn groups_that_are_prepared_beside_mutations_need_no_pass_and_keep_the_history() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 11);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    track_all(&mut store, 1, 100);
    (1..300).for_each(|counter| mutate(&mut env, &mut store, counter));

    store.prepare_groups(|_| Some(3));
    store.prepare_step(10);
    store.prepare_groups(|_| None);
    assert!(!store.is_preparing(), "the split was called off");

    store.prepare_groups(|_| Some(GROUPS));
    for counter in 300..900 {
        assert!(counter > 340 || store.is_preparing());
        store.prepare_step(1);
        mutate(&mut env, &mut store, counter);
        assert!(store.track_step(1) && store.group(POOL, 0).is_some() && store.group(POOL, 1).is_none());
    }
    assert!(!store.is_preparing());

    let history = store.history(POOL, 0);
    let visited = store.stats().visited_slots;
    store.untrack(POOL);
    assert!(store.group(POOL, 0).is_none());
    assert!(store.track(POOL, GROUPS, group_of) && store.track_step(1));
    assert_eq!(store.stats().visited_slots, visited);

    assert_counted(&store);
    for (group, (_, objects, tombstones)) in counted(&store) {
        let own = history.iter().copied().filter(|object| group_of(*object, GROUPS) == group);
        assert_eq!(store.history(POOL, group), Vec::from_iter(own));

        let mut listed = Vec::new();
        store.list_group(POOL, group, ObjectId::default(), usize::MAX, &mut listed);
        assert_eq!(listed.len(), objects as usize + tombstones.len());
    }
}

#[test]
fn history_names_what_changed_last_first_and_each_once() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 9);
    let geometry = prepare(&mut env);
    let options = StoreOptions { history_changes: 8, ..StoreOptions::default() };
    let (mut store, _) = try_open(&mut env, geometry, options).unwrap();
    track_all(&mut store, 2, 100);
    let object = |row: u64| ObjectId { pool: POOL, image: ImageId(1), index: row * ROW };
    let mut write = |store: &mut SliceStore, index: u64, counter: u64| {
        let version = Version { epoch: Epoch(1), counter };
        store.zero(&mut env, counter, object(index), version, 0, 1).unwrap();
        settle(&mut env, store);
    };
    for (at, index) in [0, 2, 4, 2, 1, 2, 2].into_iter().enumerate() {
        write(&mut store, index, at as u64 + 1);
    }
    assert_eq!(store.history(POOL, 0), [object(2), object(4), object(0)]);
    assert_eq!(store.history(POOL, 1), [object(1)]);
    // The bound: eight changes later the rest is forgotten.
    for at in 0..8 {
        write(&mut store, 11 + 2 * at, 100 + at);
    }
    assert_eq!(store.history(POOL, 0), []);
    drop(store);
    // A process that has just opened the slice knows what the log says.
    let mut store = open(&mut env, geometry);
    track_all(&mut store, 2, 2);
    let all: BTreeSet<ObjectId> = [0, 2, 4].into_iter().map(object).collect();
    assert_eq!(store.history(POOL, 0).into_iter().collect::<BTreeSet<_>>(), all);
}

#[test]
fn after_a_power_cut_the_history_has_the_last_changes_of_the_log_in_their_order() {
    const OTHER: PoolId = PoolId(2);
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 9);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    let own = |image: u64| ObjectId { pool: POOL, image: ImageId(image), index: 0 };
    let other = |image: u64| ObjectId { pool: OTHER, ..own(image) };
    let track_by_image = |store: &mut SliceStore, count: u32| {
        assert!(store.track(POOL, count, |object, count| object.image.0 as u32 % count));
        while !store.track_step(3) {}
    };
    // The objects that changed last had been the first to change, too.
    let last = [own(4), other(1), own(0), own(1), other(0), own(2)];
    for (counter, object) in (1..).zip((0..40).flat_map(|image| [own(image), other(image)]).chain(last)) {
        store.zero(&mut env, counter, object, version(counter), 0, 1).unwrap();
        settle(&mut env, &mut store);
    }

    env.power_cut();
    let options = StoreOptions { history_changes: 8, ..StoreOptions::default() };
    let (mut store, _) = try_open(&mut env, geometry, options).unwrap();
    track_by_image(&mut store, 2);
    assert_eq!(store.history(POOL, 0), [own(2), own(0), own(4)]);
    assert_eq!(store.history(POOL, 1), [own(1), own(39)]);

    // A pool that is tracked later, beside changes, finds its part of the log and displaces nothing.
    assert!(store.track(OTHER, 1, group_of));
    store.track_step(3);
    store.zero(&mut env, 100, own(6), version(100), 0, 1).unwrap();
    while !store.track_step(3) {}
    assert_eq!(store.history(OTHER, 0), [other(0), other(1), other(39)]);
    assert_eq!(store.history(POOL, 0), [own(6), own(2), own(0), own(4)]);

    // A split keeps the order.
    track_by_image(&mut store, 4);
    assert_eq!(store.history(POOL, 0), [own(0), own(4)]);
    assert_eq!(store.history(POOL, 2), [own(6), own(2)]);
}

#[test]
fn pools_are_apart_and_forgotten_when_not_wanted() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 10);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    track_all(&mut store, GROUPS, 100);
    let foreign = ObjectId { pool: PoolId(2), image: ImageId(1), index: ROW };
    store.zero(&mut env, 1, foreign, Version { epoch: Epoch(1), counter: 1 }, 0, 1).unwrap();
    settle(&mut env, &mut store);
    assert_eq!(store.group(POOL, 1).unwrap().objects, 0);
    assert!(store.group(PoolId(2), 1).is_none());
    store.track_only(|pool| pool == PoolId(2));
    assert!(store.group(POOL, 1).is_none());
}

#[test]
fn what_changed_since_an_earlier_state_is_known_exactly_or_not_at_all() {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 8);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    track_all(&mut store, GROUPS, 100);
    let object = |row: u64| ObjectId { pool: POOL, image: ImageId(1), index: row * ROW };
    // States of each object since notes are taken, with the blocks changed since.
    let mut states: BTreeMap<u64, Vec<(u64, u32)>> = BTreeMap::new();
    let (mut known, mut unknown) = (0, 0);
    for counter in 1..3_000u64 {
        if counter % 1_000 == 500 {
            (0..GROUPS).for_each(|group| store.note_changes(POOL, group, true));
        }
        if counter % 1_000 == 999 {
            (0..GROUPS).for_each(|group| store.note_changes(POOL, group, false));
            states.clear();
        }
        let index = env.below(20);
        let before = digest_of(object(index), store.lookup(object(index)));
        let version = Version { epoch: Epoch(1 + counter / 40), counter };
        let block = env.below(32) as u32;
        let history = states.entry(index).or_default();
        if env.below(12) == 0 {
            store.delete(&mut env, counter, object(index), version).unwrap();
            history.clear();
        } else {
            let data = IoBuf::copy_of(&[counter as u8; BLOCK_BYTES]).unwrap();
            let crcs = BlockCrcs::of(data.as_slice());
            store
                .write_blocks(&mut env, counter, object(index), version, 1 << block, &[data], &crcs)
                .unwrap();
            history.push((before, 0));
            history.iter_mut().for_each(|(_, blocks)| *blocks |= 1 << block);
        }
        settle(&mut env, &mut store);
        for (state, blocks) in history {
            match store.changed_since(object(index), *state) {
                Some(said) => {
                    assert_eq!(said, *blocks, "at {counter}");
                    known += 1;
                }
                None => unknown += 1,
            }
        }
    }
    assert!(known > 1_000 && unknown > 0, "{known} known, {unknown} not");
    assert_eq!(store.changed_since(object(1), 0), None, "whoever has nothing needs everything");
}

#[test]
fn changes_of_seventy_thousand_objects_are_all_noted_in_under_eighteen_bytes_each() {
    const OBJECTS: u64 = 70_000;
    let mut env = TestEnv::new(256 << 20, DiskKind::default(), 11);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    track_all(&mut store, GROUPS, 100);
    let mut change_all = |store: &mut SliceStore, counter: u64| {
        for index in 0..OBJECTS {
            store.trim(&mut env, 0, object(1, index), version(counter), 1 << (index % 32)).unwrap();
            if index % 500 == 499 {
                settle(&mut env, store);
            }
        }
    };

    change_all(&mut store, 1);
    (0..GROUPS).for_each(|group| store.note_changes(POOL, group, true));
    change_all(&mut store, 2);
    let is_noted = |index: &u64| {
        let left_at = digest_of(object(1, *index), Presence::Live(version(1)));
        store.changed_since(object(1, *index), left_at) == Some(1 << (index % 32))
    };
    assert_eq!((0..OBJECTS).filter(is_noted).count() as u64, OBJECTS);

    let with_notes = store.stats().index_bytes;
    (0..GROUPS).for_each(|group| store.note_changes(POOL, group, false));
    let freed = with_notes - store.stats().index_bytes;
    assert!((16 * OBJECTS..18 * OBJECTS).contains(&freed), "{freed} bytes");
}
