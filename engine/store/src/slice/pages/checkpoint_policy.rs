//! When a checkpoint is made, and how much space is kept for it.
//!
//! An early checkpoint writes a page for few changes. A late one costs memory, space, and time at the next opening.

use reactor::Env;

use crate::commit::SHARD_RECORDS_MIN;
use crate::page::tree_shape;
use crate::slice::store::SliceStore;

/// Commits that make a checkpoint due, as a part of the slice (1/32), and its bounds: replay reads that many blocks.
const LOG_DIVISOR: u64 = 32;
const LOG_BLOCKS_MIN: u64 = 256;
const LOG_BLOCKS_MAX: u64 = 65_536;
/// Changed objects per page before a checkpoint is worth its page writes: with 5 random changes per page
/// about 0.2 pages are written per change.
const CHANGES_PER_PAGE: u64 = 5;
/// Fewer changed objects start no checkpoint, unless `StoreOptions::dirty_objects_max` says so.
const CHANGES_MIN: u64 = 4096;
/// The least value of that option.
const DIRTY_OBJECTS_MIN: u32 = 64;
/// Changed blocks per changed object, at most, before a checkpoint starts: full-object writes change 32.
const ENTRIES_PER_OBJECT: u64 = 4;
/// A checkpoint that is due waits until the log has this many blocks for each page that it would write. So pages add a quarter at most
/// to what random writes write, on a slice of any size, and replay reads at most four times as much as the pages have.
const LOGGED_PER_PAGE: u64 = 4;
/// That wait ends when the changes take this part of the slice's memory, at this many bytes for an object.
const CHANGES_DIVISOR: usize = 6;
const CHANGE_BYTES: usize = 78;
/// The wait also ends after this time: where writes are so few, their pages cost less than a long replay.
const WAIT_S_MAX: u32 = 600;
/// While a checkpoint runs, this many times as much may gather as starts one.
const OVERRUN: u64 = 2;
/// Pages that a store writes at most when it closes: a quarter of a gigabyte. With more it leaves them to the log.
const CLOSING_PAGES_MAX: u32 = 65_536;
/// Removals get an early checkpoint if it writes no more than a page for each of them, and one for this many blocks of the log. So a
/// guest's discards add a sixteenth at most to what its random writes write. Otherwise they wait for `WAIT_S_MAX` at most.
const LOGGED_PER_EARLY_PAGE: u64 = 16;
/// Where space is short, a checkpoint is made once it gives back this part of the reserve.
const RECLAIM_DIVISOR: u64 = 8;
/// The part of `checkpoint_need` that is there even with nothing to write, beside the parity.
const NEED_AT_REST: u64 = 2;

impl SliceStore {
    /// Blocks that the running checkpoint and the next one may take before they give any back.
    pub(crate) fn checkpoint_need(&self) -> u64 {
        let frozen = if self.pages.checkpoint.is_idle() {
            0
        } else {
            self.need_of(self.overlays.frozen().page_count())
        };
        self.need_with(self.overlays.active().page_count(), self.undecided.len())
            + frozen
            + self.parity_growth_max()
    }

    /// The part of `checkpoint_need` that ends with the checkpoints.
    pub(crate) fn passing_need(&self) -> u64 {
        self.checkpoint_need() - self.need_with(0, self.undecided.open()) - self.parity_growth_max()
    }

    /// The need of a checkpoint of this many pages.
    fn need_of(&self, pages: u32) -> u64 {
        let pages = u64::from(pages);
        let (maps, tops) = tree_shape(self.pages.table.len());
        pages + pages.min(maps as u64) + pages.min(tops as u64) + NEED_AT_REST
    }

    /// `need_of` with some tentative states. Each may change a page without asking for room, and be logged twice more.
    #[inline]
    fn need_with(&self, pages: u32, tentative: usize) -> u64 {
        if tentative == 0 {
            return self.need_of(pages);
        }

        let commits = tentative.div_ceil(SHARD_RECORDS_MIN) as u64 + 1;
        self.need_of((pages + tentative as u32).min(self.pages.table.len())) + commits
    }

    /// Changed objects that the memory has room for.
    fn changes_room(&self) -> u64 {
        (self.options.memory_bytes / CHANGES_DIVISOR / CHANGE_BYTES) as u64
    }

    /// Changed objects that make a checkpoint due.
    fn changes_limit(&self) -> u64 {
        (u64::from(self.pages.table.len()) * CHANGES_PER_PAGE)
            .min(self.changes_room())
            .max(CHANGES_MIN)
            .min(self.options.dirty_objects_max.max(DIRTY_OBJECTS_MIN).into())
    }

    fn log_limit(&self) -> u64 {
        (self.device.blocks() / LOG_DIVISOR).clamp(LOG_BLOCKS_MIN, LOG_BLOCKS_MAX)
    }

    /// Whether the active overlay has reached this many times its limits.
    fn has_grown(&self, times: u64) -> bool {
        let limit = times * self.changes_limit();
        self.overlays.active().objects() as u64 >= limit
            || self.overlays.active().entries() as u64 >= limit * ENTRIES_PER_OBJECT
            || self.overlays.active().log_blocks().len() as u64 >= times * self.log_limit()
    }

    /// Whether the active overlay may grow beyond its limits, to this many times what makes writing `pages` pages worth it.
    fn may_grow(&self, times: u64, pages: u32) -> bool {
        self.overlays.active().logged() < times * self.changes_room().min(u64::from(pages) * LOGGED_PER_PAGE)
    }

    /// Whether mutations must wait for a checkpoint that is in progress: memory and log are bounded.
    pub fn overlay_is_full(&self) -> bool {
        // A checkpoint of nothing but a superblock has no frozen overlay, and its end would make no room.
        !self.overlays.frozen().is_empty()
            && self.has_grown(OVERRUN)
            && !self.may_grow(OVERRUN, self.overlays.frozen().page_count())
    }

    /// Whether the frozen overlay has more memory than the next one is likely to need.
    pub(crate) fn frozen_is_oversized(&self) -> bool {
        self.overlays.frozen().objects() as u64 > OVERRUN * self.changes_limit()
    }

    /// Whether the store is closing, and leaves its changes in the log.
    #[inline]
    pub(crate) fn closes_without_checkpoint(&self) -> bool {
        let frozen =
            if self.pages.checkpoint.has_pages_to_write() { self.overlays.frozen().page_count() } else { 0 };
        self.lifecycle.is_closing() && self.overlays.active().page_count().max(frozen) > CLOSING_PAGES_MAX
    }

    /// Whether a store that closes has written what it is going to write.
    pub(crate) fn checkpoints_are_over(&self) -> bool {
        let is_complete = self.pages.checkpoint.is_idle() && self.overlays.active().is_empty();
        is_complete || self.pages.checkpoint.may_be_dropped() && self.closes_without_checkpoint()
    }

    /// Starts a checkpoint when there is reason to.
    pub(crate) fn maybe_start_checkpoint(&mut self, env: &mut dyn Env) {
        if self.closes_without_checkpoint() {
            self.superblock.request_anchor();
            return self.name_last_commit();
        }
        if !self.pages.checkpoint.is_idle() || self.overlays.active().is_empty() {
            return;
        }

        if self.checkpoint_is_due() || self.checkpoint_frees_needed_space() || self.lifecycle.is_closing() {
            self.start_checkpoint(env);
        } else if self.overlays.active().removals().is_generation_due() {
            self.raise_generation(env);
        }
    }

    fn checkpoint_is_due(&self) -> bool {
        let waits = self.may_grow(1, self.overlays.active().page_count())
            && self.overlays.active().age_s() < WAIT_S_MAX;
        self.has_grown(1) && !waits
            || self.removals_need_checkpoint()
            || self.overlays.active().has_bad_page()
            || self.overlays.exposure().needs_checkpoint()
            || self.log_fills_front()
    }

    fn removals_need_checkpoint(&self) -> bool {
        let removals = self.overlays.active().removals();
        if !removals.have_waited() {
            return false;
        }

        let affordable_pages = removals.count() + self.overlays.active().logged() / LOGGED_PER_EARLY_PAGE;
        u64::from(self.overlays.active().page_count()) <= affordable_pages || removals.age_s() >= WAIT_S_MAX
    }

    fn checkpoint_frees_needed_space(&self) -> bool {
        let freed = self.overlays.active().log_blocks().len() as u64 + self.overlays.active().unsettled();
        let is_worth_it =
            freed + u64::from(self.overlays.active().page_count()) >= self.reserve() / RECLAIM_DIVISOR;
        self.is_short_of_space() && is_worth_it || self.log.wants_space() && freed > 0
    }
}
