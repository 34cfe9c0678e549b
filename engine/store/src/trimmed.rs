//! Which free space the drive has been told of, so that it is told once.
//!
//! One bit for each *unit* of neighbouring blocks, in memory only: after opening, nobody knows any more, and the drive
//! is told of everything that is free once more. A unit counts as told until something in it is handed out.

use crate::alloc::{Run, ones};

#[derive(Default)]
pub(crate) struct Trimmed {
    /// 1 = told. Empty: this drive is told of nothing.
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
        Self { bits: vec![0; units.div_ceil(64) as usize], first, unit: unit.max(1) }
    }

    pub(crate) fn is_on(&self) -> bool {
        !self.bits.is_empty()
    }

    pub(crate) fn unit(&self) -> u64 {
        self.unit
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        self.bits.capacity() * 8
    }

    /// Where the first unit begins that lies after `at`, or there.
    pub(crate) fn align(&self, at: u64) -> u64 {
        self.first + at.saturating_sub(self.first).div_ceil(self.unit) * self.unit
    }

    /// Units told of from the one at `at` on, in one look: none, or as many as are known at once.
    #[inline]
    pub(crate) fn known(&self, at: u64) -> u64 {
        let unit = (at - self.first) / self.unit;
        let word = self.bits.get((unit / 64) as usize).copied().unwrap_or(0);
        u64::from((word >> (unit % 64)).trailing_ones())
    }

    /// The drive has been told of whole units.
    pub(crate) fn mark(&mut self, run: Run) {
        self.each_word(run, |word, mask| *word |= mask);
    }

    /// Blocks have been handed out.
    #[inline]
    pub(crate) fn forget(&mut self, run: Run) {
        if self.is_on() {
            self.each_word(run, |word, mask| *word &= !mask);
        }
    }

    fn each_word(&mut self, run: Run, change: impl Fn(&mut u64, u64)) {
        let end = run.start + run.len;
        if end <= self.first {
            return;
        }
        let mut unit = run.start.saturating_sub(self.first) / self.unit;
        let end = (end - self.first).div_ceil(self.unit);
        while unit < end {
            let bit = unit % 64;
            let n = (64 - bit).min(end - unit);
            if let Some(word) = self.bits.get_mut((unit / 64) as usize) {
                change(word, ones(n) << bit);
            }
            unit += n;
        }
    }
}
