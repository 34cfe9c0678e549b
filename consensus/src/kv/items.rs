//! Items in key order, in leaves that are copied on write. A clone costs a pointer for each leaf, and stays as it is while the
//! original continues. So a snapshot of one revision can be encoded over many steps.
//!
//! # Invariants
//!
//! - A leaf is sorted, and has between 1 and `LEAF_ITEMS_MAX` items.
//! - Its keys are at least its own bound, and below that of the next leaf.

use super::Item;
use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::rc::Rc;
use wire::control::KeyValue;

/// The items that the first write to a shared leaf has to copy.
const LEAF_ITEMS_MAX: usize = 256;
/// A leaf gives memory back when it uses less than one part in this many.
const SPARSE_LEAF_PARTS: usize = 4;

type Leaf = Rc<Vec<Item>>;

/// An ordered map of keys whose clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct Items {
    /// Each leaf under its lower bound.
    leaves: BTreeMap<String, Leaf>,
}

fn up_to(key: &str) -> (Bound<&str>, Bound<&str>) {
    (Unbounded, Included(key))
}

fn search(leaf: &[Item], key: &str) -> Result<usize, usize> {
    leaf.binary_search_by(|item| item.key.as_str().cmp(key))
}

impl Items {
    /// The leaf in which a key belongs.
    fn leaf(&self, key: &str) -> Option<&[Item]> {
        self.leaves.range::<str, _>(up_to(key)).next_back().map(|(_, leaf)| leaf.as_slice())
    }

    /// One key.
    pub fn get(&self, key: &str) -> Option<&Item> {
        let leaf = self.leaf(key)?;
        leaf.get(search(leaf, key).ok()?)
    }

    /// The items from this key on.
    pub fn starting_at<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a Item> + use<'a> {
        let leaf = self.leaf(key).unwrap_or_default();
        let (Ok(first) | Err(first)) = search(leaf, key);

        let later = self.leaves.range::<str, _>((Excluded(key), Unbounded));
        leaf.iter().skip(first).chain(later.flat_map(|(_, leaf)| leaf.iter()))
    }

    /// The records with a prefix, as they are now. Taking them costs a pointer for each of their leaves.
    pub fn snapshot(&self, prefix: &str) -> impl Iterator<Item = Rc<KeyValue>> + use<> {
        let first = self.leaves.range::<str, _>(up_to(prefix)).next_back();
        let later = self.leaves.range::<str, _>((Excluded(prefix), Unbounded));
        let leaves = first.into_iter().chain(later.take_while(|(bound, _)| bound.starts_with(prefix)));
        let leaves = Vec::from_iter(leaves.map(|(_, leaf)| {
            let (Ok(start) | Err(start)) = search(leaf, prefix);
            (start, Rc::clone(leaf))
        }));

        let records = leaves.into_iter().flat_map(|(start, leaf): (usize, Leaf)| {
            (start..).map_while(move |position| Some(Rc::clone(&leaf.get(position)?.record)))
        });
        let prefix = prefix.to_owned();
        records.take_while(move |record| record.key.starts_with(&prefix))
    }

    /// All records, in order. Each leaf is released when its turn comes, so the cost of that is spread, too.
    pub fn into_records(self) -> impl Iterator<Item = Rc<KeyValue>> {
        self.leaves.into_values().flat_map(Rc::unwrap_or_clone).map(|item| item.record)
    }

    /// Returns the item that it replaces.
    pub fn insert(&mut self, item: Item) -> Option<Item> {
        let Some((_, leaf)) = self.leaves.range_mut::<str, _>(up_to(&item.key)).next_back() else {
            self.leaves.insert(String::new(), Rc::new(vec![item]));
            return None;
        };

        let leaf = Rc::make_mut(leaf);
        match search(leaf, &item.key) {
            Ok(position) => return leaf.get_mut(position).map(|old| std::mem::replace(old, item)),
            Err(position) => leaf.insert(position, item),
        }

        if leaf.len() == LEAF_ITEMS_MAX {
            let upper = leaf.split_off(LEAF_ITEMS_MAX / 2);
            leaf.shrink_to_fit();
            self.leaves.insert(upper.first()?.key.clone(), Rc::new(upper));
        }
        None
    }

    /// Returns the item that it removes.
    pub fn remove(&mut self, key: &str) -> Option<Item> {
        let (bound, leaf) = self.leaves.range_mut::<str, _>(up_to(key)).next_back()?;
        let position = search(leaf, key).ok()?;
        let leaf = Rc::make_mut(leaf);
        let item = leaf.remove(position);

        if leaf.is_empty() {
            let bound = bound.clone();
            self.leaves.remove(&bound);
        } else if leaf.len() < leaf.capacity() / SPARSE_LEAF_PARTS {
            leaf.shrink_to_fit();
        }
        Some(item)
    }
}

/// Where the leaves are cut depends on the order of the writes, and does not count.
impl PartialEq for Items {
    fn eq(&self, other: &Self) -> bool {
        self.starting_at("").eq(other.starting_at(""))
    }
}

impl Eq for Items {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::world::Random;
    use wire::Revision;

    const KEYS: u64 = 3_000;

    fn assert_same(items: &Items, model: &BTreeMap<String, Item>) {
        for number in (0..KEYS).step_by(97) {
            let key = format!("/{number:04}");
            assert_eq!(items.get(&key), model.get(&key));
            assert!(items.starting_at(&key).eq(model.range(key.clone()..).map(|(_, item)| item)), "{key}");
        }
        for prefix in ["/", "/0", "/1", "/25", "/0007", "/9"] {
            let below = model.values().filter(|item| item.key.starts_with(prefix));
            assert!(items.snapshot(prefix).eq(below.map(|item| item.record.clone())), "{prefix}");
        }
        assert!(items.leaves.values().all(|leaf| (1..=LEAF_ITEMS_MAX).contains(&leaf.len())));
    }

    #[test]
    fn items_are_an_ordered_map_whose_clones_stay_as_they_were() {
        let mut random = Random(1);
        let mut items = Items::default();
        let mut model = BTreeMap::new();
        let mut clones = Vec::new();

        // Runs of neighbouring keys fill and empty whole leaves.
        for round in 0..200 {
            let first = random.below(KEYS).saturating_sub(200);
            let inserts = random.chance(550);
            for number in first..first + random.below(600) {
                let key = format!("/{number:04}");
                if inserts {
                    let item = Item::durable(key.clone(), "0".into(), Revision(round));
                    assert_eq!(items.insert(item.clone()), model.insert(key, item));
                } else {
                    assert_eq!(items.remove(&key), model.remove(&key));
                }
            }
            clones.push((items.clone(), model.clone()));
        }

        for (items, model) in &clones {
            assert_same(items, model);
        }
    }
}
