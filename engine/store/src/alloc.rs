//! Free space of a slice: one bit per 4 KiB block, in memory only, rebuilt on open.
//!
//! Two levels of counts over the bits let a search skip what is full: per 4096 blocks and per 4 Mi
//! blocks. Searches go round from a cursor (next fit), so that consecutive writes lie side by side.

use crate::trimmed::Trimmed;

/// Consecutive blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Run {
    pub(crate) start: u64,
    pub(crate) len: u64,
}

/// Blocks under one count of the lower level.
const GROUP_BLOCKS: u64 = 4096;
/// Blocks under one count of the upper level.
const SUPER_BLOCKS: u64 = GROUP_BLOCKS * 1024;
/// Words and free runs that a search passes before it takes the best run it has met: bounds a step on fragmented space to
/// a few microseconds.
const SCAN_STEPS_MAX: u32 = 1024;

pub(crate) struct Bitmap {
    /// 1 = used. Fresh memory is zero, so free space costs no resident memory.
    words: Vec<u64>,
    groups: Vec<u16>,
    supers: Vec<u32>,
    blocks: u64,
    free: u64,
    cursor: u64,
    /// What the drive knows of free space.
    trimmed: Trimmed,
}

impl Bitmap {
    /// `blocks` blocks of which the first `taken` are used.
    pub(crate) fn new(blocks: u64, taken: u64) -> Self {
        let words = blocks.div_ceil(64) as usize;
        let mut map = Self {
            words: vec![0; words],
            groups: vec![GROUP_BLOCKS as u16; blocks.div_ceil(GROUP_BLOCKS) as usize],
            supers: vec![SUPER_BLOCKS as u32; blocks.div_ceil(SUPER_BLOCKS) as usize],
            blocks,
            free: blocks,
            cursor: taken,
            trimmed: Trimmed::default(),
        };
        if let Some(last) = map.groups.last_mut() {
            *last = ((blocks - 1) % GROUP_BLOCKS + 1) as u16;
        }
        if let Some(last) = map.supers.last_mut() {
            *last = ((blocks - 1) % SUPER_BLOCKS + 1) as u32;
        }
        map.mark(Run { start: 0, len: taken.min(blocks) });
        map
    }

    pub(crate) fn free_blocks(&self) -> u64 {
        self.free
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        self.words.capacity() * 8
            + self.groups.capacity() * 2
            + self.supers.capacity() * 4
            + self.trimmed.bytes()
    }

    /// Marks a run used. `false`, changing nothing more, at the first block used already or outside.
    pub(crate) fn mark(&mut self, run: Run) -> bool {
        let Some(end) = run.start.checked_add(run.len).filter(|end| *end <= self.blocks) else {
            return false;
        };
        let mut at = run.start;
        while at < end {
            let bit = at % 64;
            let n = (64 - bit).min(end - at);
            let mask = ones(n) << bit;
            let Some(word) = self.words.get_mut((at / 64) as usize) else { return false };
            if *word & mask != 0 {
                return false;
            }
            *word |= mask;
            self.count(at, -(n as i64));
            at += n;
        }
        true
    }

    /// Marks a block free. `false` when it was free already or is outside.
    pub(crate) fn release(&mut self, at: u64) -> bool {
        self.release_run(Run { start: at, len: 1 })
    }

    /// Marks a run free.
    pub(crate) fn release_run(&mut self, run: Run) -> bool {
        let Some(end) = run.start.checked_add(run.len).filter(|end| *end <= self.blocks) else {
            return false;
        };
        let mut at = run.start;
        while at < end {
            let bit = at % 64;
            let n = (64 - bit).min(end - at);
            let mask = ones(n) << bit;
            let Some(word) = self.words.get_mut((at / 64) as usize) else { return false };
            if *word & mask != mask {
                return false;
            }
            *word &= !mask;
            self.count(at, n as i64);
            at += n;
        }
        true
    }

    fn count(&mut self, at: u64, change: i64) {
        self.free = self.free.wrapping_add_signed(change);
        if let Some(group) = self.groups.get_mut((at / GROUP_BLOCKS) as usize) {
            *group = group.wrapping_add_signed(change as i16);
        }
        if let Some(sup) = self.supers.get_mut((at / SUPER_BLOCKS) as usize) {
            *sup = sup.wrapping_add_signed(change as i32);
        }
    }

    pub(crate) fn is_used(&self, at: u64) -> bool {
        self.words.get((at / 64) as usize).is_none_or(|w| w >> (at % 64) & 1 == 1)
    }

    /// Takes a run of up to `want` blocks: the first long enough, else the longest met within the
    /// search's bound. `None` only when nothing is free.
    pub(crate) fn take(&mut self, want: u64) -> Option<Run> {
        if self.free == 0 || want == 0 {
            return None;
        }
        let first = self.cursor.min(self.blocks);
        let mut best = Run::default();
        let mut budget = SCAN_STEPS_MAX;
        if !self.scan(first, self.blocks, want, &mut best, &mut budget) {
            self.scan(0, first, want, &mut best, &mut budget);
        }
        if best.len == 0 || !self.mark(best) {
            return None;
        }
        self.cursor = best.start + best.len;
        self.trimmed.forget(best);
        Some(best)
    }

    /// From now on it is known which free space the drive has been told of; see `Trimmed`.
    pub(crate) fn begin_telling(&mut self, first: u64, unit: u64) {
        self.trimmed = Trimmed::new(self.blocks, first, unit);
    }

    /// The drive is told of nothing any more.
    pub(crate) fn end_telling(&mut self) {
        self.trimmed = Trimmed::default();
    }

    /// The drive has been told of a run that `next_untrimmed` has found.
    pub(crate) fn mark_trimmed(&mut self, run: Run) {
        self.trimmed.mark(run);
    }

    /// The next free run from `from` on that the drive has not been told of: whole units, and at most `max` blocks.
    /// Empty when none was found in `steps` looks. Also where to go on; 0 when that was the end.
    pub(crate) fn next_untrimmed(&self, from: u64, max: u64, steps: u32) -> (Run, u64) {
        let unit = self.trimmed.unit();
        let mut run = Run::default();
        let mut at = self.trimmed.align(from);
        for _ in 0..steps {
            if at + unit > self.blocks {
                return (run, 0);
            }
            let known = self.trimmed.known(at);
            let free = known == 0 && self.is_free(Run { start: at, len: unit });
            if run.len > 0 && (!free || run.len + unit > max) {
                break;
            }
            if free && unit <= max {
                run = Run { start: at - run.len, len: run.len + unit };
                at += unit;
                continue;
            }
            let full = self.groups.get((at / GROUP_BLOCKS) as usize) == Some(&0);
            let skipped = if full { (at / GROUP_BLOCKS + 1) * GROUP_BLOCKS } else { 0 };
            at = self.trimmed.align(skipped).max(at + known.max(1) * unit);
        }
        (run, at)
    }

    fn is_free(&self, run: Run) -> bool {
        let (mut at, end) = (run.start, run.start + run.len);
        while at < end {
            let bit = at % 64;
            let n = (64 - bit).min(end - at);
            if self.words.get((at / 64) as usize).is_none_or(|word| word & (ones(n) << bit) != 0) {
                return false;
            }
            at += n;
        }
        true
    }

    /// Lets the next search begin at `at`.
    pub(crate) fn set_cursor(&mut self, at: u64) {
        self.cursor = at;
    }

    /// Takes the run that starts exactly at `start`, which must be used by the caller already or free:
    /// used to grow a run that is held. Returns how many of up to `want` blocks were free and are taken.
    pub(crate) fn take_at(&mut self, start: u64, want: u64) -> u64 {
        let mut n = 0;
        while n < want && start + n < self.blocks && !self.is_used(start + n) {
            n += 1;
        }
        if n > 0 && !self.mark(Run { start, len: n }) {
            return 0;
        }
        n
    }

    /// Whether the search is over.
    fn scan(&self, from: u64, to: u64, want: u64, best: &mut Run, budget: &mut u32) -> bool {
        let mut at = from;
        let mut run = Run { start: from, len: 0 };
        while at < to {
            if self.supers.get((at / SUPER_BLOCKS) as usize) == Some(&0) {
                at = (at / SUPER_BLOCKS + 1) * SUPER_BLOCKS;
                run = Run { start: at, len: 0 };
                continue;
            }
            if self.groups.get((at / GROUP_BLOCKS) as usize) == Some(&0) {
                at = (at / GROUP_BLOCKS + 1) * GROUP_BLOCKS;
                run = Run { start: at, len: 0 };
                continue;
            }
            let bit = at % 64;
            let left = (64 - bit).min(to - at);
            let Some(word) = self.words.get((at / 64) as usize) else { return true };
            let used = word >> bit;
            let n = u64::from(used.trailing_zeros()).min(left);
            run.len += n;
            if run.len > best.len {
                *best = Run { start: run.start, len: run.len.min(want) };
            }
            if best.len >= want {
                return true;
            }
            at += n;
            if n < left {
                // On to the word's first run that beats the best one, else to its end.
                let free = (!used & ones(left)) >> n;
                let starts = run_starts(free, best.len + 1);
                let (step, len) = match starts {
                    0 => (left - n, u64::from((free << (64 - (left - n))).leading_ones())),
                    _ => (u64::from(starts.trailing_zeros()), 0),
                };
                let passed = free & ones(step);
                *budget = budget.saturating_sub((passed & !(passed << 1)).count_ones());
                at += step;
                run = Run { start: at - len, len };
            }
            *budget = budget.saturating_sub(1);
            if *budget == 0 && best.len > 0 {
                return true;
            }
        }
        false
    }
}

/// The bits at which `len` set bits in a row begin.
fn run_starts(mut bits: u64, len: u64) -> u64 {
    let mut covered = 1;
    while covered < len.min(64) {
        let step = covered.min(len - covered);
        bits &= bits >> step;
        covered += step;
    }
    if len > 64 { 0 } else { bits }
}

/// `n` low bits.
pub(crate) fn ones(n: u64) -> u64 {
    if n >= 64 { u64::MAX } else { (1 << n) - 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_everything_once_and_counts_agree() {
        for blocks in [64, 100, 4096, 4097, 70_000] {
            let mut map = Bitmap::new(blocks, 2);
            let mut seen = vec![false; blocks as usize];
            let mut total = 0;
            while let Some(run) = map.take(37) {
                for b in run.start..run.start + run.len {
                    assert!(!seen[b as usize] && b >= 2);
                    seen[b as usize] = true;
                }
                total += run.len;
            }
            assert_eq!(total, blocks - 2);
            assert_eq!(map.free_blocks(), 0);
            for b in (2..blocks).step_by(2) {
                assert!(map.release(b));
                assert!(!map.release(b));
            }
            assert_eq!(map.take(5).map(|r| r.len), Some(1));
        }
    }

    #[test]
    fn finds_a_long_run_behind_short_ones() {
        let mut map = Bitmap::new(1 << 20, 0);
        while map.take(1 << 20).is_some() {}
        for b in (0..1_600).step_by(2) {
            map.release(b);
        }
        map.release_run(Run { start: 20_000, len: 300 });
        assert_eq!(map.take(256), Some(Run { start: 20_000, len: 256 }));
        assert_eq!(map.take_at(20_256, 100), 44);
    }

    #[test]
    fn takes_what_a_search_block_by_block_would() {
        for seed in 0..3000 {
            let draw = |what: u64| crate::index::mix(seed << 16 | what);
            let (blocks, want, used_one_in) =
                (100 + draw(1000) % 700, 1 + draw(1001) % 90, 2 + draw(1002) % 40);
            let (mut map, cursor) = (Bitmap::new(blocks, 2), draw(1003) % blocks);
            for start in (2..blocks).filter(|block| draw(*block) % used_one_in == 0) {
                map.mark(Run { start, len: 1 });
            }
            let run_at = |start: u64| {
                let end = if start < cursor { cursor } else { blocks };
                Run {
                    start,
                    len: (start..end.min(start + want)).take_while(|block| !map.is_used(*block)).count()
                        as u64,
                }
            };
            let first_longest = (cursor..blocks).chain(0..cursor).rev().map(run_at).max_by_key(|run| run.len);
            map.set_cursor(cursor);
            assert_eq!(map.take(want), first_longest, "seed {seed}");
        }
    }

    /// Everything that the drive has yet to be told of.
    fn untrimmed(map: &Bitmap, max: u64) -> Vec<(u64, u64)> {
        let (mut found, mut at) = (Vec::new(), 0);
        loop {
            let (run, next) = map.next_untrimmed(at, max, 10_000);
            found.extend((run.len > 0).then_some((run.start, run.len)));
            if next == 0 {
                return found;
            }
            at = next;
        }
    }

    #[test]
    fn the_drive_is_told_of_whole_free_units_once_until_they_are_used_again() {
        let mut map = Bitmap::new(100_000, 2);
        assert!(map.mark(Run { start: 2, len: 99_998 }));
        map.begin_telling(8, 16);
        assert_eq!(untrimmed(&map, 64), []);
        // 16 free blocks that are no unit, a unit, and five units beside each other.
        for run in [(40_016, 16), (50_008, 16), (70_000, 100)] {
            assert!(map.release_run(Run { start: run.0, len: run.1 }));
        }
        assert_eq!(untrimmed(&map, 64), [(50_008, 16), (70_008, 64), (70_072, 16)]);
        assert_eq!(untrimmed(&map, 15), []);
        map.mark_trimmed(Run { start: 50_008, len: 16 });
        map.mark_trimmed(Run { start: 70_008, len: 64 });
        assert_eq!(untrimmed(&map, 64), [(70_072, 16)]);
        map.set_cursor(70_030);
        let taken = map.take(3).unwrap();
        assert_eq!(untrimmed(&map, 64), [(70_072, 16)]);
        assert!(map.release_run(taken));
        assert_eq!(untrimmed(&map, 64), [(70_024, 16), (70_072, 16)]);
    }

    #[test]
    fn a_map_past_two_to_the_32_blocks_works() {
        let blocks = (1u64 << 32) + 12_345;
        let mut map = Bitmap::new(blocks, 2);
        // Everything below 2^32 used, word by word would be slow: mark in large runs.
        assert!(map.mark(Run { start: 2, len: (1 << 32) - 2 }));
        let run = map.take(100).unwrap();
        assert!(run.start >= 1 << 32);
        assert_eq!(map.free_blocks(), 12_345 - 100);
        assert!(!map.mark(Run { start: u64::MAX - 1, len: 5 }));
        assert!(!map.release(blocks));
    }
}
