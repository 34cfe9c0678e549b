//! A set of numbers at one bit each, in which the next member is found in a few steps however far away it is.
//!
//! # Invariants
//!
//! - The summary holds the indexes of exactly those words that are not zero. A set of one word has none.

use crate::alloc::{WORD_BITS, ones};

pub(crate) struct SparseBits {
    words: Vec<u64>,
    summary: Option<Box<SparseBits>>,
}

impl SparseBits {
    /// All numbers below `end`, which are the only ones that it can hold.
    pub(crate) fn all_below(end: u64) -> Self {
        let words = Vec::from_iter((0..end).step_by(WORD_BITS as usize).map(|first| ones(end - first)));
        let summary = (words.len() > 1).then(|| Box::new(Self::all_below(words.len() as u64)));
        Self { words, summary }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.words.capacity() * size_of::<u64>() + self.summary.as_ref().map_or(0, |summary| summary.bytes())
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
            && let Some(summary) = &mut self.summary
        {
            summary.toggle(index);
        }
    }

    /// The lowest member from `from` on.
    pub(crate) fn next_from(&self, from: u64) -> Option<u64> {
        let ahead = self.words.get((from / WORD_BITS) as usize)? >> (from % WORD_BITS);
        if ahead != 0 {
            return Some(from + u64::from(ahead.trailing_zeros()));
        }

        let index = self.summary.as_ref()?.next_from(from / WORD_BITS + 1)?;
        Some(index * WORD_BITS + u64::from(self.words.get(index as usize)?.trailing_zeros()))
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
