//! Free space of a slice: one bit per 4 KiB block, in memory only, rebuilt on open.
//!
//! Two levels of counts over the bits let a search skip what is full: per 4096 blocks and per 4 Mi
//! blocks. Searches go round from a cursor (next fit), so that consecutive writes lie side by side. Long runs and the log's short ones
//! are sought in the *zone* at the slice's beginning (`placing`). Beyond it the lowest long run is taken, so that the end stays unwritten.
//!
//! One more bit for each word says whether a *long* run begins there: one that holds an object. So those are found at once, however
//! few they are, and a search for a short run can leave them alone.
//!
//! On a hard disk the map has a front and a back (`front`). `take` prefers the front. The back gives out long runs while it has any, so
//! that holes stay free for the blocks that have left them.
//!
//! # Invariants
//!
//! - All counts and the bits of long runs follow from the words. Only `account` and `count_free` change them.
//! - The bits past the last block are set, so no run reaches beyond the slice.

use std::ops::Range;

use crate::sparse_bits::SparseBits;
use crate::trimmed::Trimmed;

/// Consecutive blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Extent {
    pub(crate) start: u64,
    pub(crate) len: u64,
}

impl Extent {
    /// One block.
    #[inline]
    pub(crate) fn block(start: u64) -> Self {
        Self { start, len: 1 }
    }

    #[inline]
    pub(crate) fn end(self) -> u64 {
        self.start + self.len
    }

    pub(crate) fn blocks(self) -> Range<u64> {
        self.start..self.end()
    }

    #[inline]
    pub(crate) fn bytes(self) -> usize {
        self.len as usize * wire::BLOCK_BYTES
    }

    /// Splits up to `want` blocks off its beginning.
    #[inline]
    pub(crate) fn take_first(&mut self, want: u64) -> Self {
        let first = Self { start: self.start, len: self.len.min(want) };
        self.start += first.len;
        self.len -= first.len;
        first
    }
}

/// Bits in a word of the map.
pub(crate) const WORD_BITS: u64 = u64::BITS as u64;
/// Blocks of a long run.
pub(crate) const LONG_BLOCKS: u64 = wire::OBJECT_BLOCKS as u64;
/// Blocks under one count of the lower level.
const GROUP_BLOCKS: u64 = 4096;
/// Blocks under one count of the upper level.
const SUPER_BLOCKS: u64 = GROUP_BLOCKS * 1024;
/// Words and free runs that a search passes before it takes the best run it has met: bounds a step on fragmented space to
/// a few microseconds.
const SCAN_STEPS_MAX: u32 = 1024;
/// The run that the back looks for when its last one is used up, 16 MiB, and how many long runs it looks at.
const BACK_RUN_BLOCKS: u64 = 4096;
const BACK_RUNS_MAX: u32 = 256;

pub(crate) struct Bitmap {
    /// 1 = used. Fresh memory is zero, so free space costs no resident memory.
    words: Vec<u64>,
    groups: Vec<u16>,
    supers: Vec<u32>,
    /// Bit per word in which `LONG_BLOCKS` free blocks begin, and how many are set.
    long: SparseBits,
    long_words: u64,
    blocks: u64,
    free: u64,
    /// Where the zone ends.
    zone_end: u64,
    /// Where the next search for a long run begins, and for a short one.
    cursor: u64,
    short_cursor: u64,
    /// The end of the last blocks that were placed away from their home (`placing`).
    away_cursor: u64,
    /// Short runs are taken here only when there is nothing else.
    keep_clear: Range<u64>,
    /// What the drive knows of free space.
    trimmed: Trimmed,
    /// Where the back begins, a multiple of 64; 0 without a front. Then the front's part of `free` and of `long_words`.
    front: u64,
    front_free: u64,
    front_long_words: u64,
    /// Where the back continues.
    back_cursor: u64,
    /// The blocks of the front below this one are preferred for the index, and avoided by all else. 0 without such an area.
    index_end: u64,
    index_cursor: u64,
    /// While the device lacks space: the bits of `words` that are set for free blocks (`slice::room`).
    withheld: Option<Vec<u64>>,
}

impl Bitmap {
    /// `blocks` blocks of which the first `taken` are used.
    pub(crate) fn new(blocks: u64, taken: u64) -> Self {
        let words = blocks.div_ceil(WORD_BITS) as usize;
        let mut map = Self {
            words: vec![0; words],
            groups: vec![GROUP_BLOCKS as u16; blocks.div_ceil(GROUP_BLOCKS) as usize],
            supers: vec![SUPER_BLOCKS as u32; blocks.div_ceil(SUPER_BLOCKS) as usize],
            long: SparseBits::all_below(words as u64),
            long_words: words as u64,
            blocks,
            free: blocks,
            zone_end: blocks,
            cursor: taken,
            short_cursor: taken,
            away_cursor: 0,
            keep_clear: 0..0,
            trimmed: Trimmed::default(),
            front: 0,
            front_free: 0,
            front_long_words: 0,
            back_cursor: 0,
            index_end: 0,
            index_cursor: 0,
            withheld: None,
        };

        if let Some(last) = map.groups.last_mut() {
            *last = ((blocks - 1) % GROUP_BLOCKS + 1) as u16;
        }

        if let Some(last) = map.supers.last_mut() {
            *last = ((blocks - 1) % SUPER_BLOCKS + 1) as u32;
        }

        if let Some(last) = map.words.last_mut() {
            *last = !ones((blocks - 1) % WORD_BITS + 1);
            map.account(blocks - 1, 0);
        }

        map.mark(Extent { start: 0, len: taken.min(blocks) });
        map
    }

    pub(crate) fn free_blocks(&self) -> u64 {
        self.free
    }

    /// About this many free blocks are in long runs: up to twice too many where those are just long enough.
    #[inline]
    pub(crate) fn long_blocks(&self) -> u64 {
        self.long_words * WORD_BITS
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        self.words.capacity() * size_of::<u64>()
            + self.long.bytes()
            + self.groups.capacity() * size_of::<u16>()
            + self.supers.capacity() * size_of::<u32>()
            + self.trimmed.bytes()
    }

    /// Marks a run used. `false`, changing nothing more, at the first block used already or outside.
    pub(crate) fn mark(&mut self, run: Extent) -> bool {
        self.flip::<true>(run)
    }

    /// Marks a block free. `false` when it was free already or is outside.
    pub(crate) fn release(&mut self, at: u64) -> bool {
        let bit = at % WORD_BITS;
        let word = self.words.get_mut((at / WORD_BITS) as usize);
        let Some(word) = word.filter(|word| at < self.blocks && **word >> bit & 1 == 1) else { return false };
        *word ^= 1 << bit;

        // Each overwrite comes here, and mostly leaves a short hole within one word. Both counts include the block, and are 64 if the
        // hole reaches the word's edge.
        let above = u64::from((*word >> bit).trailing_zeros());
        let below = u64::from((*word << (WORD_BITS - 1 - bit)).leading_zeros());
        if above + below > LONG_BLOCKS {
            self.account(at, 1);
        } else {
            self.count_free(at, 1);
        }
        true
    }

    /// Marks a run free.
    pub(crate) fn release_run(&mut self, run: Extent) -> bool {
        self.flip::<false>(run)
    }

    /// Makes a free run used, or a used one free. Stops with `false` at the first word that has a block in the new state.
    fn flip<const USED: bool>(&mut self, run: Extent) -> bool {
        let Some(end) = run.start.checked_add(run.len).filter(|end| *end <= self.blocks) else {
            return false;
        };

        let mut at = run.start;
        while at < end {
            let bit = at % WORD_BITS;
            let n = (WORD_BITS - bit).min(end - at);
            let mask = ones(n) << bit;
            let Some(word) = self.words.get_mut((at / WORD_BITS) as usize) else { return false };
            if *word & mask != if USED { 0 } else { mask } {
                return false;
            }

            *word ^= mask;
            self.account(at, if USED { -(n as i64) } else { n as i64 });
            at += n;
        }
        true
    }

    /// The word of block `at` has this many free blocks more.
    fn account(&mut self, at: u64, change: i64) {
        for word in (at / WORD_BITS).saturating_sub(1)..at / WORD_BITS + 1 {
            // Taking makes no long run, and freeing ends none.
            let was_long = self.begins_long(word);
            if was_long == (change <= 0) && was_long != (self.long_starts(word) != 0) {
                self.long.toggle(word);
                self.long_words = if was_long { self.long_words - 1 } else { self.long_words + 1 };
                if word * WORD_BITS < self.front {
                    self.front_long_words =
                        self.front_long_words.wrapping_add_signed(if was_long { -1 } else { 1 });
                }
            }
        }

        self.count_free(at, change);
    }

    /// As `account`, where no long run begins or ends.
    #[inline]
    fn count_free(&mut self, at: u64, change: i64) {
        if at < self.front {
            self.front_free = self.front_free.wrapping_add_signed(change);
        }

        self.free = self.free.wrapping_add_signed(change);
        if let Some(group) = self.groups.get_mut((at / GROUP_BLOCKS) as usize) {
            *group = group.wrapping_add_signed(change as i16);
        }

        if let Some(count) = self.supers.get_mut((at / SUPER_BLOCKS) as usize) {
            *count = count.wrapping_add_signed(change as i32);
        }
    }

    #[inline]
    fn begins_long(&self, word: u64) -> bool {
        self.long.contains(word)
    }

    /// The blocks from `at` on that are free, 64 of them; none past the end.
    #[inline]
    fn free_from(&self, at: u64) -> u64 {
        (self.two_words(at / WORD_BITS) >> (at % WORD_BITS)) as u64
    }

    /// The free blocks of a word and the next.
    #[inline]
    fn two_words(&self, word: u64) -> u128 {
        let free = |word: u64| u128::from(self.words.get(word as usize).map_or(0, |used| !used));
        free(word) | free(word + 1) << WORD_BITS
    }

    /// The blocks of a word at which a long run begins.
    fn long_starts(&self, word: u64) -> u64 {
        (0..LONG_BLOCKS.ilog2()).fold(self.two_words(word), |free, step| free & free >> (1 << step)) as u64
    }

    /// Takes up to `want` blocks: of the next long run, else of the best one that a search meets. `None` only when nothing is free.
    pub(crate) fn take(&mut self, want: u64) -> Option<Extent> {
        if self.front != 0 {
            return self.take_front(want).or_else(|| self.take_back(want));
        }
        self.take_long(want).or_else(|| self.take_best(want, SearchScope::Anywhere))
    }

    /// Makes the first `blocks` the zone.
    pub(crate) fn set_zone(&mut self, blocks: u64) {
        self.zone_end = blocks.min(self.blocks);
    }

    pub(crate) fn keep_clear(&mut self, stretch: Range<u64>) {
        self.keep_clear = stretch;
    }

    pub(crate) fn is_kept_clear(&self, block: u64) -> bool {
        self.keep_clear.contains(&block)
    }

    /// Makes the blocks below `end` the area of the index.
    pub(crate) fn set_index_zone(&mut self, end: u64) {
        self.index_end = end;
    }

    /// Makes the blocks below `end` the front.
    pub(crate) fn set_front(&mut self, end: u64) {
        let words = 0..end / WORD_BITS;
        self.front = words.end * WORD_BITS;
        self.back_cursor = words.end * WORD_BITS;
        self.front_free =
            words.clone().map(|word| u64::from(self.free_from(word * WORD_BITS).count_ones())).sum();
        self.front_long_words = words.filter(|word| self.begins_long(*word)).count() as u64;
    }

    #[inline]
    pub(crate) fn front(&self) -> u64 {
        self.front
    }

    pub(crate) fn front_free(&self) -> u64 {
        self.front_free
    }

    pub(crate) fn back_free(&self) -> u64 {
        self.free - self.front_free
    }

    /// Takes up to `want` blocks for pages or nodes: of the next hole in their area, else as near to it as possible.
    pub(crate) fn take_for_index(&mut self, want: u64) -> Option<Extent> {
        if self.index_end == 0 || self.front_free == 0 {
            return self.take(want);
        }

        let start = self.best_in([self.index_cursor..self.index_end, 0..self.front], 1).start;
        let run = Extent { start, len: self.free_run(start, want.min(self.front - start)) };
        self.index_cursor = run.end();
        self.claim(run)
    }

    fn take_front(&mut self, want: u64) -> Option<Extent> {
        let from = self.cursor.clamp(self.index_end, self.front);
        let end = self.front;
        let firsts = [from, self.index_end, 0];
        let long =
            (self.front_long_words > 0).then(|| firsts.iter().find_map(|first| self.long_in(*first..end)));
        let run = match long.flatten() {
            Some(start) => Extent { start, len: self.free_run(start, want.min(end - start)) },
            None if self.front_free == 0 => return None,
            None => self.best_in([from..end, 0..from], want),
        };

        self.cursor = run.end();
        self.claim(run)
    }

    /// Takes up to `want` blocks of the back: after the last ones, else of a long run. Holes come last.
    pub(crate) fn take_back(&mut self, want: u64) -> Option<Extent> {
        if self.back_free() == 0 {
            return None;
        }

        let from = self.back_cursor;
        let run = if self.free_run(from, want) == want || self.aim_back(BACK_RUN_BLOCKS) > 0 {
            Extent { start: self.back_cursor, len: self.free_run(self.back_cursor, want) }
        } else {
            self.best_in([from..self.blocks, self.front..from], want)
        };

        self.back_cursor = run.end().max(self.front);
        self.claim(run)
    }

    /// Lets the back continue at the next run of `want` blocks, else at the longest long run that it meets. Returns how many it has.
    pub(crate) fn aim_back(&mut self, want: u64) -> u64 {
        if self.long_words <= self.front_long_words {
            return 0;
        }

        let mut at = self.back_cursor;
        let mut longest = 0;
        let mut has_wrapped = false;
        for _ in 0..BACK_RUNS_MAX {
            let Some(start) = self.long_in(at..self.blocks) else {
                if has_wrapped {
                    break;
                }
                has_wrapped = true;
                at = self.front;
                continue;
            };

            let len = self.free_run(start, want.max(LONG_BLOCKS));
            if len > longest {
                longest = len;
                self.back_cursor = start;
            }

            if len >= want {
                break;
            }
            at = start + len;
        }
        longest
    }

    /// The first block of a range at which a long run begins.
    fn long_in(&self, range: Range<u64>) -> Option<u64> {
        let mut at = range.start;
        while at < range.end {
            let word = at / WORD_BITS;
            let starts = self.long_starts(word) >> (at % WORD_BITS);
            if starts != 0 {
                return Some(at + u64::from(starts.trailing_zeros())).filter(|start| *start < range.end);
            }

            at = self.long.next_from(word + 1)? * WORD_BITS;
        }
        None
    }

    /// The first run of `want` blocks in these ranges, else the longest met within the search's bound.
    fn best_in(&self, [first, second]: [Range<u64>; 2], want: u64) -> Extent {
        let mut search =
            RunSearch { want, scope: SearchScope::Anywhere, best: Extent::default(), budget: SCAN_STEPS_MAX };
        if self.scan(first, &mut search).is_none() {
            self.scan(second, &mut search);
        }
        search.best
    }

    /// As `take`, but it leaves long runs and `keep_clear` alone if it meets anything else.
    pub(crate) fn take_short(&mut self, want: u64) -> Option<Extent> {
        self.take_best(want, SearchScope::Holes).or_else(|| self.take(want))
    }

    /// Takes the zone's next short run that has `least` blocks, or else the longest one that a search meets.
    pub(crate) fn take_short_in_zone(&mut self, least: u64) -> Option<Extent> {
        let mut run = self.take_best_below(self.zone_end, least, SearchScope::Holes)?;
        run.len += self.take_at(run.end(), LONG_BLOCKS.saturating_sub(run.len));

        self.short_cursor = run.end();
        Some(run)
    }

    /// Takes up to `want` blocks of a long run, if there is one: the zone's next, or else the lowest.
    pub(crate) fn take_long(&mut self, want: u64) -> Option<Extent> {
        self.take_long_in_zone(want).or_else(|| self.take_long_from(self.zone_end, want))
    }

    /// Takes up to `want` blocks of the next long run that begins in the zone.
    pub(crate) fn take_long_in_zone(&mut self, want: u64) -> Option<Extent> {
        let from = self.cursor - self.cursor % WORD_BITS;
        let start = self.long_in(from..self.zone_end).or_else(|| self.long_in(0..from.min(self.zone_end)))?;
        let in_zone = (self.zone_end - start).max(LONG_BLOCKS);
        let run = self.claim(Extent { start, len: self.free_run(start, want.min(in_zone)) })?;

        self.cursor = run.end();
        Some(run)
    }

    /// Takes up to `want` blocks of the lowest long run from block `first` on.
    pub(crate) fn take_long_from(&mut self, first: u64, want: u64) -> Option<Extent> {
        let start = self.long_in(first..self.blocks)?;
        self.claim(Extent { start, len: self.free_run(start, want) })
    }

    /// Takes the first run of `want` blocks, else the longest met within the search's bound.
    fn take_best(&mut self, want: u64, scope: SearchScope) -> Option<Extent> {
        self.take_best_below(self.blocks, want, scope)
    }

    fn take_best_below(&mut self, limit: u64, want: u64, scope: SearchScope) -> Option<Extent> {
        if self.free == 0 || want == 0 {
            return None;
        }
        let first = self.short_cursor.min(limit);
        let mut search = RunSearch { want, scope, best: Extent::default(), budget: SCAN_STEPS_MAX };
        let end = self.scan(first..limit, &mut search).or_else(|| self.scan(0..first, &mut search));
        let RunSearch { best, .. } = search;
        self.short_cursor = if best.len > 0 { best.end() } else { end.unwrap_or(first) };
        self.claim(best)
    }

    /// Where log and index are to end: with the front, while that has room.
    fn preferred_end(&self) -> u64 {
        if self.front_free > 0 { self.front } else { self.blocks }
    }

    /// Takes up to `want` blocks for the log that do not lie in `avoided`.
    pub(crate) fn take_outside(&mut self, avoided: Range<u64>, want: u64) -> Option<Extent> {
        let end = self.preferred_end();
        self.claim(self.best_in([avoided.end..end, 0..avoided.start.min(end)], want))
    }

    /// Takes up to `want` blocks of a range.
    pub(crate) fn take_within(&mut self, range: Range<u64>, want: u64) -> Option<Extent> {
        self.claim(self.best_in([range, 0..0], want))
    }

    /// Takes a block that is congruent to `like` modulo `modulus`: the next one from `from` on, once round the front and then in the back.
    /// `None` if a bounded search meets none.
    pub(crate) fn take_congruent(&mut self, like: u64, modulus: u64, from: u64) -> Option<u64> {
        let end = self.preferred_end();
        let from = from.max(self.index_end).min(end);
        let align = |at: u64| at + (like + modulus - at % modulus) % modulus;
        let step = |at: &u64| match self.groups.get((at / GROUP_BLOCKS) as usize) {
            Some(0) => Some(align((at + 1).next_multiple_of(GROUP_BLOCKS))),
            _ => Some(at + modulus),
        };

        let block = [from..end, 0..from, end..self.blocks].into_iter().find_map(|range| {
            let candidates =
                std::iter::successors(Some(align(range.start)), step).take(SCAN_STEPS_MAX as usize);
            candidates.take_while(|at| *at < range.end).find(|at| self.free_from(*at) & 1 == 1)
        })?;
        self.claim(Extent::block(block)).map(|run| run.start)
    }

    /// Free blocks among the first 64 of a range.
    pub(crate) fn free_in(&self, range: Range<u64>) -> u64 {
        (self.free_from(range.start) & ones(range.end - range.start)).count_ones().into()
    }

    /// Takes exactly `len` blocks in a row, among the first 64 of a range.
    pub(crate) fn take_in(&mut self, range: Range<u64>, len: u64) -> Option<Extent> {
        let starts = run_starts(self.free_from(range.start) & ones(range.end - range.start), len);
        let start = (starts != 0).then(|| range.start + u64::from(starts.trailing_zeros()))?;
        self.claim(Extent { start, len })
    }

    /// Takes a place for blocks whose home has no hole: beside the last ones of that kind, and not in another object's home.
    pub(crate) fn take_away(&mut self, len: u64) -> Option<Extent> {
        let beside = self.take_in(self.away_cursor..self.away_cursor + len, len);
        let run = beside.or_else(|| self.take_long(len))?;

        self.away_cursor = run.end();
        Some(run)
    }

    /// Hands out a run that a search has found.
    fn claim(&mut self, run: Extent) -> Option<Extent> {
        if run.len == 0 || !self.mark(run) {
            return None;
        }

        self.trimmed.forget(run);
        Some(run)
    }

    /// How many blocks in a row are free from `start` on, up to `max`.
    fn free_run(&self, start: u64, max: u64) -> u64 {
        let mut len = 0;
        while len < max && len.is_multiple_of(WORD_BITS) && self.free_from(start + len) & 1 == 1 {
            len += u64::from(self.free_from(start + len).trailing_ones());
        }
        len.min(max)
    }

    /// Begins to remember which free space was discarded; see `Trimmed`.
    pub(crate) fn enable_trimming(&mut self, first: u64, unit: u64) {
        self.trimmed = Trimmed::new(self.blocks, first, unit);
    }

    /// Nothing is discarded any more.
    pub(crate) fn disable_trimming(&mut self) {
        self.trimmed = Trimmed::default();
    }

    /// A run that `next_untrimmed` has found was discarded.
    pub(crate) fn mark_trimmed(&mut self, run: Extent) {
        self.trimmed.mark(run);
    }

    /// The next free run from `from` on that was not discarded: whole units, and at most `max` blocks.
    /// Empty when none was found in `steps` steps. Also where to continue; 0 when that was the end.
    pub(crate) fn next_untrimmed(&self, from: u64, max: u64, steps: u32) -> (Extent, u64) {
        let unit = self.trimmed.unit();
        let mut run = Extent::default();
        let mut at = self.trimmed.align(from);
        for _ in 0..steps {
            if at + unit > self.blocks {
                return (run, 0);
            }

            let known = self.trimmed.known(at);
            let free = known == 0 && self.free_run(at, unit) == unit;
            if run.len > 0 && (!free || run.len + unit > max) {
                break;
            }

            if free && unit <= max {
                run = Extent { start: at - run.len, len: run.len + unit };
                at += unit;
                continue;
            }

            let full = self.groups.get((at / GROUP_BLOCKS) as usize) == Some(&0);
            let skipped = if full { (at / GROUP_BLOCKS + 1) * GROUP_BLOCKS } else { 0 };
            at = self.trimmed.align(skipped).max(at + known.max(1) * unit);
        }
        (run, at)
    }

    /// Lets the next search begin at `at`.
    pub(crate) fn set_cursor(&mut self, at: u64) {
        self.cursor = at;
        self.short_cursor = at;
    }

    /// Takes up to `want` blocks that begin exactly at `start`, to lengthen a run that is held. Returns how many were free.
    pub(crate) fn take_at(&mut self, start: u64, want: u64) -> u64 {
        self.claim(Extent { start, len: self.free_run(start, want) }).map_or(0, |run| run.len)
    }

    /// Continues a search through a range. Returns where it has ended, if it is over.
    fn scan(&self, Range { start: from, end: to }: Range<u64>, search: &mut RunSearch) -> Option<u64> {
        let RunSearch { want, scope, ref mut best, ref mut budget } = *search;
        let mut at = from;
        let mut run = Extent { start: from, len: 0 };
        while at < to {
            if self.supers.get((at / SUPER_BLOCKS) as usize) == Some(&0) {
                at = (at / SUPER_BLOCKS + 1) * SUPER_BLOCKS;
                run = Extent { start: at, len: 0 };
                continue;
            }

            if self.groups.get((at / GROUP_BLOCKS) as usize) == Some(&0) {
                at = (at / GROUP_BLOCKS + 1) * GROUP_BLOCKS;
                run = Extent { start: at, len: 0 };
                continue;
            }

            let bit = at % WORD_BITS;
            let left = (WORD_BITS - bit).min(to - at);
            let spared = scope == SearchScope::Holes
                && (self.begins_long(at / WORD_BITS)
                    || self.begins_long((at / WORD_BITS).saturating_sub(1))
                    || self.keep_clear.contains(&at));
            let used = if spared { u64::MAX } else { self.words.get((at / WORD_BITS) as usize)? >> bit };
            let n = u64::from(used.trailing_zeros()).min(left);
            run.len += n;
            if run.len > best.len {
                *best = Extent { start: run.start, len: run.len.min(want) };
            }

            if best.len >= want {
                return Some(at);
            }

            at += n;
            if n < left {
                // On to the word's first run that beats the best one, else to its end.
                let free = (!used & ones(left)) >> n;
                let starts = run_starts(free, best.len + 1);
                let (step, len) = match starts {
                    0 => (left - n, u64::from((free << (WORD_BITS - (left - n))).leading_ones())),
                    _ => (u64::from(starts.trailing_zeros()), 0),
                };
                let passed = free & ones(step);
                *budget = budget.saturating_sub((passed & !(passed << 1)).count_ones());
                at += step;
                run = Extent { start: at - len, len };
            }

            *budget = budget.saturating_sub(1);
            if *budget == 0 && (best.len > 0 || scope == SearchScope::Holes) {
                return Some(at);
            }
        }
        None
    }
}

/// Where a search may take blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchScope {
    Anywhere,
    /// Not of long runs, nor of `keep_clear`.
    Holes,
}

/// A search for a run.
struct RunSearch {
    want: u64,
    scope: SearchScope,
    best: Extent,
    budget: u32,
}

/// The bits at which `len` set bits in a row begin.
fn run_starts(mut bits: u64, len: u64) -> u64 {
    let mut covered = 1;
    while covered < len.min(WORD_BITS) {
        let step = covered.min(len - covered);
        bits &= bits >> step;
        covered += step;
    }
    if len > WORD_BITS { 0 } else { bits }
}

/// `n` low bits.
pub(crate) fn ones(n: u64) -> u64 {
    if n >= WORD_BITS { u64::MAX } else { (1 << n) - 1 }
}

/// Free blocks that count as used for a while, because there may be no space behind them.
impl Bitmap {
    #[inline]
    pub(crate) fn withholds(&self) -> bool {
        self.withheld.is_some()
    }

    /// Withholds up to this many free blocks. It leaves the first ones, which are the likeliest to have been written before.
    pub(crate) fn withhold(&mut self, mut blocks: u64) {
        let mut withheld = vec![0; self.words.len()];
        for (index, taken) in withheld.iter_mut().enumerate().rev() {
            let Some(word) = self.words.get_mut(index) else { continue };
            let free = u64::from(word.count_zeros());
            let Some(left) = blocks.checked_sub(free) else { break };

            blocks = left;
            *taken = !std::mem::replace(word, u64::MAX);
            self.account(index as u64 * WORD_BITS, -(free as i64));
        }
        self.withheld = Some(withheld);
    }

    /// Frees a used run that has no space behind it any more, or withholds it with the others.
    pub(crate) fn release_discarded(&mut self, run: Extent) {
        let Some(withheld) = &mut self.withheld else {
            self.release_run(run);
            return;
        };

        for block in run.blocks() {
            if let Some(word) = withheld.get_mut((block / WORD_BITS) as usize) {
                *word |= 1 << (block % WORD_BITS);
            }
        }
    }

    /// Frees all that is withheld.
    pub(crate) fn release_withheld(&mut self) {
        let Some(withheld) = self.withheld.take() else { return };
        for (index, taken) in withheld.into_iter().enumerate().filter(|(_, taken)| *taken != 0) {
            let Some(word) = self.words.get_mut(index) else { continue };
            *word &= !taken;
            self.account(index as u64 * WORD_BITS, taken.count_ones().into());
        }
    }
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
                for b in run.blocks() {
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
        map.release_run(Extent { start: 20_000, len: 300 });
        assert_eq!(map.take(256), Some(Extent { start: 20_000, len: 256 }));
        assert_eq!(map.take_at(20_256, 100), 44);
    }

    #[test]
    fn takes_what_a_search_block_by_block_would() {
        for seed in 0..3000 {
            let draw = |what: u64| crate::mix::mix(seed << 16 | what);
            let (blocks, want, used_one_in) =
                (100 + draw(1000) % 700, 1 + draw(1001) % 90, 2 + draw(1002) % 40);
            let (mut map, cursor) = (Bitmap::new(blocks, 2), draw(1003) % blocks);
            for start in (2..blocks).filter(|block| draw(*block) % used_one_in == 0) {
                map.mark(Extent::block(start));
            }
            let run_at = |start: u64| {
                let end = if start < cursor { cursor } else { blocks };
                Extent {
                    start,
                    len: (start..end.min(start + want))
                        .take_while(|block| map.free_from(*block) & 1 == 1)
                        .count() as u64,
                }
            };
            let first_longest = (cursor..blocks).chain(0..cursor).rev().map(run_at).max_by_key(|run| run.len);
            map.set_cursor(cursor);
            assert_eq!(map.take_best(want, SearchScope::Anywhere), first_longest, "seed {seed}");
        }
    }

    #[test]
    fn long_runs_are_known_whatever_is_taken_and_freed_and_short_searches_spare_them() {
        for seed in 0..200 {
            let draw = |what: u64| crate::mix::mix(seed << 16 | what);
            let (blocks, mut held) = (200 + draw(5000) % 5000, Vec::new());
            let mut map = Bitmap::new(blocks, 2);
            for step in 0..300 {
                let want = 1 + draw(step) % 70;
                match draw(1000 + step) % 5 {
                    0 if !held.is_empty() => {
                        let run: Extent = held.swap_remove(want as usize % held.len());
                        assert!(run.blocks().all(|block| map.release(block)));
                    }
                    1 if !held.is_empty() => {
                        assert!(map.release_run(held.swap_remove(want as usize % held.len())))
                    }
                    2 => held.extend(map.take_long(want).inspect(|run| assert!(run.len >= want.min(32)))),
                    3 => {
                        let long = map.long_words;
                        held.extend(map.take_best(want, SearchScope::Holes));
                        assert_eq!(map.long_words, long, "seed {seed}");
                    }
                    _ => held.extend(map.take(want)),
                }
                let begins = |word: u64| (word * 64..word * 64 + 64).any(|at| map.free_run(at, 32) == 32);
                let words = 0..blocks.div_ceil(64);
                assert!(words.clone().all(|word| map.begins_long(word) == begins(word)), "seed {seed}");
                assert_eq!(map.long_words, words.filter(|word| begins(*word)).count() as u64);
            }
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
        assert!(map.mark(Extent { start: 2, len: 99_998 }));
        map.enable_trimming(8, 16);
        assert_eq!(untrimmed(&map, 64), []);
        // 16 free blocks that are not a unit, a unit, and five units beside each other.
        for run in [(40_016, 16), (50_008, 16), (70_000, 100)] {
            assert!(map.release_run(Extent { start: run.0, len: run.1 }));
        }
        assert_eq!(untrimmed(&map, 64), [(50_008, 16), (70_008, 64), (70_072, 16)]);
        assert_eq!(untrimmed(&map, 15), []);
        map.mark_trimmed(Extent { start: 50_008, len: 16 });
        map.mark_trimmed(Extent { start: 70_008, len: 64 });
        assert_eq!(untrimmed(&map, 64), [(70_072, 16)]);
        let taken = map.take_in(70_010..70_030, 3).unwrap();
        assert_eq!(untrimmed(&map, 64), [(70_072, 16)]);
        assert!(map.release_run(taken));
        assert_eq!(untrimmed(&map, 64), [(70_008, 16), (70_072, 16)]);
    }

    #[test]
    fn a_map_past_two_to_the_32_blocks_works() {
        let blocks = (1u64 << 32) + 12_345;
        let mut map = Bitmap::new(blocks, 2);
        // Everything below 2^32 used, word by word would be slow: mark in large runs.
        assert!(map.mark(Extent { start: 2, len: (1 << 32) - 2 }));
        let run = map.take(100).unwrap();
        assert!(run.start >= 1 << 32);
        assert_eq!(map.free_blocks(), 12_345 - 100);
        assert!(!map.mark(Extent { start: u64::MAX - 1, len: 5 }));
        assert!(!map.release(blocks));
    }
}
