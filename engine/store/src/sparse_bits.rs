//! A set of numbers at one bit each, in which the next member is found quickly however far away it is.
//!
//! # Invariants
//!
//! - A bit of `summary` is set exactly when its word of `words` is not zero.

use crate::alloc::{WORD_BITS, ones};

pub(crate) struct SparseBits {
    words: Vec<u64>,
    summary: Vec<u64>,
}

/// Words in which the first `count` bits are set.
fn filled(count: u64) -> Vec<u64> {
    (0..count).step_by(WORD_BITS as usize).map(|first| ones(count - first)).collect()
}

/// The lowest set bit from `from` on that lies in the same word.
#[inline]
fn next_in_word(words: &[u64], from: u64) -> Option<u64> {
    let ahead = words.get((from / WORD_BITS) as usize)? >> (from % WORD_BITS);
    (ahead != 0).then(|| from + u64::from(ahead.trailing_zeros()))
}

impl SparseBits {
    /// All numbers below `end`, which are the only ones that it can hold.
    pub(crate) fn all_below(end: u64) -> Self {
        Self { words: filled(end), summary: filled(end.div_ceil(WORD_BITS)) }
    }

    pub(crate) fn bytes(&self) -> usize {
        (self.words.capacity() + self.summary.capacity()) * size_of::<u64>()
    }

    #[inline]
    pub(crate) fn contains(&self, number: u64) -> bool {
        self.words
            .get((number / WORD_BITS) as usize)
            .is_some_and(|bits| bits >> (number % WORD_BITS) & 1 == 1)
    }

    /// Adds a number, or removes it.
    pub(crate) fn toggle(&mut self, number: u64) {
        let index = number / WORD_BITS;
        let Some(word) = self.words.get_mut(index as usize) else { return };
        let was_empty = *word == 0;
        *word ^= 1 << (number % WORD_BITS);

        if was_empty != (*word == 0)
            && let Some(summary) = self.summary.get_mut((index / WORD_BITS) as usize)
        {
            *summary ^= 1 << (index % WORD_BITS);
        }
    }

    /// The lowest member from `from` on.
    pub(crate) fn next_from(&self, from: u64) -> Option<u64> {
        if let Some(found) = next_in_word(&self.words, from) {
            return Some(found);
        }

        let after = from / WORD_BITS + 1;
        let index = next_in_word(&self.summary, after).or_else(|| {
            let skipped = (after / WORD_BITS + 1) as usize;
            let found = skipped + self.summary.get(skipped..)?.iter().position(|bits| *bits != 0)?;
            next_in_word(&self.summary, found as u64 * WORD_BITS)
        })?;
        next_in_word(&self.words, index * WORD_BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::mix;
    use std::collections::BTreeSet;

    #[test]
    fn it_finds_what_an_ordered_set_finds() {
        for end in [1, 64, 4096, 4097, 30_000] {
            let mut bits = SparseBits::all_below(end);
            let mut model: BTreeSet<u64> = (0..end).collect();
            let mut numbers: Vec<u64> = (0..end).collect();
            numbers.sort_by_key(|number| mix(*number));

            // All go, in any order, and then some come back.
            for number in numbers.iter().chain(numbers.iter().take(20)) {
                bits.toggle(*number);
                if !model.remove(number) {
                    model.insert(*number);
                }
                for from in [0, *number, mix(!number) % (end + 70)] {
                    assert_eq!(bits.next_from(from), model.range(from..).next().copied());
                    assert_eq!(bits.contains(from), model.contains(&from));
                }
            }
        }
    }
}
