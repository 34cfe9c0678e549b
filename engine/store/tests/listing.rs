//! The ordered listing of a group, against a walk of all slots.
use crate::common::*;
use engine_store::{ListEntry, *};
use wire::*;

const POOL: PoolId = PoolId(1);
const GROUPS: u32 = 2;

fn group_of(object: ObjectId, count: u32) -> u32 {
    ((object.index / 32 + object.image.base().0) % u64::from(count)) as u32
}

/// Full rows and many sparse ones, in three layers, at both ends of an image, and in pools on either side.
fn some_object(env: &mut TestEnv) -> ObjectId {
    let index = match env.below(4) {
        0 => env.below(70),
        1 => u64::MAX - env.below(40),
        _ => env.below(150) * 32 + env.below(2),
    };
    let pool = if env.below(10) == 0 { PoolId(env.below(3) as u32) } else { POOL };
    ObjectId { pool, image: ImageId(env.below(3)).in_layer(Layer(env.below(3) as u32)), index }
}

fn walk(store: &SliceStore, filter: impl FnMut(&ObjectId) -> bool) -> Vec<ListEntry> {
    let mut all = Vec::new();
    store.list(ListCursor::default(), u32::MAX, filter, &mut all);
    all.sort_by_key(|entry| entry.object);
    all
}

fn mutate(env: &mut TestEnv, store: &mut SliceStore, object: ObjectId, counter: u64) {
    let version = Version { epoch: Epoch(1), counter };
    loop {
        let done = match store.lookup(object) {
            Presence::Tombstone(version) => store.purge(env, counter, object, version),
            Presence::Live(_) => store.delete(env, counter, object, version),
            Presence::Absent => store.replace(env, counter, object, version, 0, &[], &BlockCrcs::default()),
        };
        if done != Err(StoreError::Busy) {
            return done.unwrap();
        }
        settle(env, store);
    }
}

fn assert_listed(env: &mut TestEnv, store: &SliceStore) {
    for group in 0..GROUPS {
        let all = walk(store, |object| object.pool == POOL && group_of(*object, GROUPS) == group);
        for start in [ObjectId::default(), some_object(env), some_object(env)] {
            let expected: Vec<ListEntry> =
                all.iter().copied().filter(|entry| entry.object >= start).collect();
            let mut listed = Vec::new();
            let mut next = Some(start);
            while let Some(from) = next {
                let max = env.below(50) as usize;
                let before = listed.len();
                next = store.list_group(POOL, group, from, max, &mut listed);
                assert_eq!(listed.len(), (before + max.max(1)).min(expected.len()));
                assert_eq!(next, expected.get(listed.len()).map(|entry| entry.object));
            }
            assert_eq!(listed, expected);

            let start = ObjectId { pool: POOL, ..start };
            let is_wanted =
                |entry: &&ListEntry| entry.object >= start && entry.object.image.base() == start.image.base();
            listed.clear();
            assert_eq!(store.list_image(group, start, usize::MAX, &mut listed), None);
            assert_eq!(listed, Vec::from_iter(all.iter().filter(is_wanted).copied()));
        }
    }

    let all = walk(store, |_| true);
    let live = all.iter().filter(|entry| entry.object.pool == POOL && !entry.tombstone);
    for from in (0..4).map(ImageId) {
        let expected = live.clone().map(|entry| entry.object.image.base()).find(|image| *image >= from);
        assert_eq!(store.next_image(POOL, from), expected);
    }
    assert_eq!(store.is_all_in_groups(), all.iter().all(|entry| entry.object.pool == POOL));
}

#[test]
fn a_group_is_listed_as_a_walk_of_all_slots_finds_it() {
    for seed in 0..3 {
        let mut env = TestEnv::new(256 << 20, DiskKind::default(), seed);
        let geometry = prepare(&mut env);
        let mut store = open(&mut env, geometry);
        let mut counter = 0;
        for round in 0..4 {
            // The pass runs beside mutations.
            store.track(POOL, GROUPS, group_of);
            for step in 0..1_500 {
                counter += 1;
                let object = some_object(&mut env);
                mutate(&mut env, &mut store, object, counter);
                if store.track_step(8) && step % 250 == 0 {
                    assert_listed(&mut env, &store);
                }
            }
            while !store.track_step(100) {}
            assert_listed(&mut env, &store);

            // An image goes, so that whole chunks of the order empty and the ids of rows are used again.
            for _ in 0..2 {
                for entry in walk(&store, |object| object.image.base().0 == round % 3) {
                    if store.lookup(entry.object) != Presence::Absent {
                        counter += 1;
                        mutate(&mut env, &mut store, entry.object, counter);
                    }
                }
                settle(&mut env, &mut store);
                assert_listed(&mut env, &store);
            }

            if round % 2 == 1 {
                drop(store);
                store = open(&mut env, geometry);
            }
        }
    }
}
