//! The storage of a map: its entries in order, cut into short vectors, so that an insertion moves only a few.
//!
//! Invariants:
//! - No leaf has more than `LEAF_LEN_MAX` entries.
//! - Two neighbours together have more than half of that, which bounds the unused memory.
//! - Only a sole leaf may be empty. It is kept, so that a map which is filled and emptied all the time does not allocate.
//!
//! All of this is compiled for each type of map. So it has plain loops where closures and adapters would each add functions,
//! and the larger functions are not inlined.

use std::borrow::Borrow;
use std::cmp::Ordering;

/// What an insertion or a removal moves at most, unless the entries are large.
const LEAF_BYTES: usize = 2048;
/// The entries that a leaf has room for, however large they are.
const LEAF_LEN_MIN: usize = 16;

/// The place of an entry, or of the gap before it. A search gives one past the end of a leaf only in the last leaf.
#[derive(Clone, Copy)]
pub(super) struct Position {
    pub leaf: usize,
    pub index: usize,
}

impl Position {
    pub const FIRST: Self = Self { leaf: 0, index: 0 };
}

#[derive(Clone)]
pub(super) struct Leaves<K, V> {
    pub all: Vec<Vec<(K, V)>>,
    /// The number of entries.
    pub len: usize,
}

impl<K, V> Leaves<K, V> {
    const LEAF_LEN_MAX: usize = match LEAF_BYTES.checked_div(size_of::<(K, V)>()) {
        Some(len) if len > LEAF_LEN_MIN => len,
        _ => LEAF_LEN_MIN,
    };

    pub const fn new() -> Self {
        Self { all: Vec::new(), len: 0 }
    }

    /// Finds the key, or else the position at which it belongs.
    pub fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let leaves = self.all.as_slice();
        if leaves.is_empty() {
            return Err(Position::FIRST);
        }

        let mut leaf = 0;
        let mut last_leaf = leaves.len() - 1;
        while leaf < last_leaf {
            let middle = (leaf + last_leaf) / 2;
            match leaves[middle].as_slice() {
                [.., (greatest, _)] if greatest.borrow().cmp(key).is_lt() => leaf = middle + 1,
                _ => last_leaf = middle,
            }
        }

        let entries = leaves[leaf].as_slice();
        let mut index = 0;
        let mut end = entries.len();
        while index < end {
            let middle = (index + end) / 2;
            match entries[middle].0.borrow().cmp(key) {
                Ordering::Less => index = middle + 1,
                Ordering::Equal => return Ok(Position { leaf, index: middle }),
                Ordering::Greater => end = middle,
            }
        }
        Err(Position { leaf, index })
    }

    /// The position past the last entry.
    pub fn end(&self) -> Position {
        match self.all.as_slice() {
            [] => Position::FIRST,
            [others @ .., last] => Position { leaf: others.len(), index: last.len() },
        }
    }

    pub fn last(&self) -> Option<Position> {
        let end = self.end();
        Some(Position { leaf: end.leaf, index: end.index.checked_sub(1)? })
    }

    pub fn at(&self, position: Position) -> &(K, V) {
        &self.all.as_slice()[position.leaf].as_slice()[position.index]
    }

    pub fn at_mut(&mut self, position: Position) -> &mut (K, V) {
        &mut self.all.as_mut_slice()[position.leaf].as_mut_slice()[position.index]
    }

    /// Returns where the entry has come to lie.
    #[inline(never)]
    pub fn insert(&mut self, mut position: Position, entry: (K, V)) -> Position {
        if self.all.is_empty() || self.all.as_slice()[position.leaf].len() == Self::LEAF_LEN_MAX {
            position = self.add_leaf(position);
        }

        self.all.as_mut_slice()[position.leaf].insert(position.index, entry);
        self.len += 1;
        position
    }

    /// Makes room at a position, and returns what that position has become.
    #[cold]
    #[inline(never)]
    fn add_leaf(&mut self, position: Position) -> Position {
        // Ascending keys are common, and should leave full leaves behind.
        if self.all.is_empty() || position.index == Self::LEAF_LEN_MAX {
            let leaf = self.all.len();
            let capacity = if leaf == 0 { 0 } else { Self::LEAF_LEN_MAX };
            self.all.insert(leaf, Vec::with_capacity(capacity));
            return Position { leaf, index: 0 };
        }

        let half = Self::LEAF_LEN_MAX / 2;
        let upper = self.all.as_mut_slice()[position.leaf].split_off(half);
        self.all.insert(position.leaf + 1, upper);

        if position.index < half {
            position
        } else {
            Position { leaf: position.leaf + 1, index: position.index - half }
        }
    }

    #[inline(never)]
    pub fn remove(&mut self, position: Position) -> (K, V) {
        let entry = self.all.as_mut_slice()[position.leaf].remove(position.index);
        self.len -= 1;

        if self.all.len() > 1 {
            self.merge_around(position.leaf);
        }
        entry
    }

    /// Restores the invariants after this leaf has shrunk.
    #[inline(never)]
    fn merge_around(&mut self, leaf: usize) {
        let mut lower = leaf.saturating_sub(1);
        while lower <= leaf && lower + 1 < self.all.len() {
            if self.merge(lower, lower + 1) {
                self.all.remove(lower + 1);
            } else {
                lower += 1;
            }
        }
    }

    /// Moves the entries of one leaf to the end of an earlier one, if the two may not be neighbours. Returns whether it did.
    #[inline(never)]
    fn merge(&mut self, lower: usize, upper: usize) -> bool {
        let leaves = self.all.as_mut_slice();
        let lower_len = leaves[lower].len();
        let upper_len = leaves[upper].len();
        if lower_len > 0 && upper_len > 0 && lower_len + upper_len > Self::LEAF_LEN_MAX / 2 {
            return false;
        }

        let mut moved = std::mem::take(&mut leaves[upper]);
        leaves[lower].append(&mut moved);
        true
    }

    /// The predicate is dynamic, so that this is compiled once and not for each caller.
    #[inline(never)]
    pub fn retain(&mut self, keeps: &mut dyn FnMut(&mut (K, V)) -> bool) {
        let mut last_kept = 0;
        for leaf in 0..self.all.len() {
            let entries = &mut self.all.as_mut_slice()[leaf];
            let len_before = entries.len();
            entries.retain_mut(&mut *keeps);
            self.len -= len_before - entries.len();

            if leaf > 0 && !self.merge(last_kept, leaf) {
                last_kept += 1;
                self.all.swap(last_kept, leaf);
            }
        }
        self.all.truncate(last_kept + 1);
    }

    /// Takes the entries from this position on.
    pub fn split_off(&mut self, position: Position) -> Self {
        if self.len == 0 {
            return Self::new();
        }

        let mut upper = Self { all: self.all.split_off(position.leaf + 1), len: 0 };
        upper.all.insert(0, self.all.as_mut_slice()[position.leaf].split_off(position.index));
        for leaf in &upper.all {
            upper.len += leaf.len();
        }
        self.len -= upper.len;

        self.merge_around(position.leaf);
        upper.merge_around(0);
        upper
    }

    #[cfg(test)]
    pub fn check_invariants(&self) {
        let lens: Vec<usize> = self.all.iter().map(Vec::len).collect();
        assert_eq!(self.len, lens.iter().sum::<usize>());
        assert!(lens.iter().all(|len| *len <= Self::LEAF_LEN_MAX), "{lens:?}");
        assert!(lens.windows(2).all(|pair| pair[0] + pair[1] > Self::LEAF_LEN_MAX / 2), "{lens:?}");
        assert!(lens.len() == 1 || !lens.contains(&0), "{lens:?}");
    }
}
