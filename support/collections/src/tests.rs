//! The standard collections are the model.

use crate::{SortedMap, SortedSet};
use fastrand::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Bound;

/// So large that leaves are as short as they can be.
type Value = [u64; 16];

/// Takes the items of both from random ends.
fn assert_same_items<T: PartialEq + Debug>(
    rng: &mut Rng,
    mut found: impl DoubleEndedIterator<Item = T>,
    mut expected: impl DoubleEndedIterator<Item = T>,
) {
    loop {
        assert_eq!(found.size_hint(), expected.size_hint());
        let items = if rng.bool() {
            [found.next(), expected.next()]
        } else {
            [found.next_back(), expected.next_back()]
        };

        assert_eq!(items[0], items[1]);
        if items[0].is_none() {
            return;
        }
    }
}

fn bound(rng: &mut Rng, key: u32) -> Bound<u32> {
    [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][rng.usize(..3)]
}

fn change(
    rng: &mut Rng,
    key: u32,
    is_growing: bool,
    map: &mut SortedMap<u32, Value>,
    model: &mut BTreeMap<u32, Value>,
) {
    let value = [rng.u64(..); 16];
    match rng.u32(..200) {
        0 => {
            let divisor = rng.u32(1..20);
            let keeps_most = rng.bool();
            map.retain(|key, _| key.is_multiple_of(divisor) != keeps_most);
            model.retain(|key, _| key.is_multiple_of(divisor) != keeps_most);
        }
        1..5 => {
            let mut upper = map.split_off(&key);
            upper.check_invariants();
            map.check_invariants();
            assert!(upper.iter().eq(model.range(key..)));
            map.append(&mut upper);
            assert!(upper.is_empty());
        }
        5..15 => assert_eq!(map.pop_first(), model.pop_first()),
        15..25 => assert_eq!(map.pop_last(), model.pop_last()),
        25..45 => assert_eq!(
            map.entry(key).and_modify(|old| old[0] ^= 1).or_insert(value),
            model.entry(key).and_modify(|old| old[0] ^= 1).or_insert(value)
        ),
        _ if is_growing => assert_eq!(map.insert(key, value), model.insert(key, value)),
        _ => assert_eq!(map.remove(&key), model.remove(&key)),
    }
}

#[test]
fn a_map_answers_as_the_standard_one_through_random_changes() {
    for seed in 0..24 {
        let rng = &mut Rng::with_seed(seed);
        let key_count = [4, 40, 200, 500][seed as usize % 4];
        let mut map = SortedMap::new();
        let mut model = BTreeMap::new();

        for step in 0..2_000 {
            let ascending = step % key_count;
            let key = [rng.u32(..key_count), ascending, key_count - ascending][seed as usize % 3];
            change(rng, key, step % 1_000 < 500, &mut map, &mut model);
            map.check_invariants();

            let key = rng.u32(..key_count);
            assert_eq!(map.get_key_value(&key), model.get_key_value(&key));
            assert_eq!(map.get_mut(&key), model.get_mut(&key));
            assert_eq!(map.first_key_value(), model.first_key_value());
            assert_eq!(map.last_key_value(), model.last_key_value());

            let end = key + rng.u32(1..60);
            let range = (bound(rng, key), bound(rng, end));
            assert_same_items(rng, map.range(range), model.range(range));
            assert_eq!(map.range(end..key).next(), None);

            if step.is_multiple_of(50) {
                assert_same_items(rng, map.iter(), model.iter());
                assert_same_items(rng, map.iter_mut(), model.iter_mut());
                assert_same_items(rng, map.clone().into_iter(), model.clone().into_iter());
                assert_eq!(map, model.clone().into_iter().rev().collect());
            }
        }
    }
}

#[test]
fn all_pairs_of_small_sets_combine_and_compare_as_standard_ones() {
    let members = |bits: u32| (0..5).filter(move |bit| bits >> bit & 1 == 1);
    for pair in 0..1 << 10 {
        let halves = [pair >> 5, pair];
        let [a, b] = halves.map(|bits| SortedSet::from_iter(members(bits)));
        let [model_a, model_b] = halves.map(|bits| BTreeSet::from_iter(members(bits)));

        assert!(a.union(&b).eq(model_a.union(&model_b)));
        assert!(a.intersection(&b).eq(model_a.intersection(&model_b)));
        assert!(a.difference(&b).eq(model_a.difference(&model_b)));
        assert!(a.symmetric_difference(&b).eq(model_a.symmetric_difference(&model_b)));
        assert_eq!(a.is_subset(&b), model_a.is_subset(&model_b));
        assert_eq!(a.is_disjoint(&b), model_a.is_disjoint(&model_b));
        assert_eq!(a.cmp(&b), model_a.cmp(&model_b));
        assert_eq!(a == b, model_a == model_b);
    }
}

#[test]
fn text_errors_and_schemas_are_those_of_the_standard_collections() {
    type Own = SortedMap<u32, SortedSet<String>>;
    type Standard = BTreeMap<u32, BTreeSet<String>>;

    for text in ["{}", r#"{"10":["b","a","b"],"9":["old"],"9":[]}"#, "[]", r#"{"1":{}}"#] {
        let own = serde_json::from_str::<Own>(text);
        let standard = serde_json::from_str::<Standard>(text);

        assert_eq!(format!("{own:?}"), format!("{standard:?}"));
        assert_eq!(serde_json::to_string(&own.ok()).unwrap(), serde_json::to_string(&standard.ok()).unwrap());
    }
    assert_eq!(schemars::schema_for!(Own), schemars::schema_for!(Standard));
}
