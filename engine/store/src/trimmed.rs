//! Which free space was discarded, so that it is discarded once.
//!
//! One bit for each *unit* of neighbouring blocks, in memory only: after an opening all that is free is discarded once more. A unit
//! counts as discarded until something in it is handed out.

use crate::alloc::{Extent, WORD_BITS, ones};

#[derive(Default)]
pub(crate) struct Trimmed {
    /// 1 = discarded. Empty if this drive takes no discards.
    bits: Vec<u64>,
    /// Where the first unit begins: as the drive counts, not the slice.
    first: u64,
    /// Blocks of a unit.
    unit: u64,
}

impl Trimmed {
    /// For `blocks` blocks, in units of `unit` of which one begins at `first`.
    pub(crate) fn new(blocks: u64, first: u64, unit: u64) -> Self {
        let units = blocks.saturating_sub(first) / unit.max(1);
        Self { bits: vec![0; units.div_ceil(WORD_BITS) as usize], first, unit: unit.max(1) }
    }

    pub(crate) fn is_on(&self) -> bool {
        !self.bits.is_empty()
    }

    pub(crate) fn unit(&self) -> u64 {
        self.unit
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        self.bits.capacity() * size_of::<u64>()
    }

    /// Where the first unit begins that lies after `at`, or there.
    pub(crate) fn align(&self, at: u64) -> u64 {
        self.first + at.saturating_sub(self.first).div_ceil(self.unit) * self.unit
    }

    /// Discarded units in a row from the one at `at` on, as far as one word has them.
    #[inline]
    pub(crate) fn known(&self, at: u64) -> u64 {
        let unit = (at - self.first) / self.unit;
        let word = self.bits.get((unit / WORD_BITS) as usize).copied().unwrap_or(0);
        u64::from((word >> (unit % WORD_BITS)).trailing_ones())
    }

    /// Whole units were discarded.
    pub(crate) fn mark(&mut self, run: Extent) {
        self.each_word(run, |word, mask| *word |= mask);
    }

    /// Blocks have been handed out.
    #[inline]
    pub(crate) fn forget(&mut self, run: Extent) {
        if self.is_on() {
            self.each_word(run, |word, mask| *word &= !mask);
        }
    }

    fn each_word(&mut self, run: Extent, change: impl Fn(&mut u64, u64)) {
        let end = run.end();
        if end <= self.first {
            return;
        }

        let mut unit = run.start.saturating_sub(self.first) / self.unit;
        let end = (end - self.first).div_ceil(self.unit);
        while unit < end {
            let bit = unit % WORD_BITS;
            let n = (WORD_BITS - bit).min(end - unit);
            if let Some(word) = self.bits.get_mut((unit / WORD_BITS) as usize) {
                change(word, ones(n) << bit);
            }
            unit += n;
        }
    }
}
