//! Scattered objects that have gone quiet are put in order while the slice is idle, so that the first scan finds them so.
//!
//! Time passes in *periods*. An object is quiet when it was written neither in this period nor in the one before. All moves of the
//! slice count against a budget of drive writes, and this work stops when that is spent. Nothing here is stored: after a start,
//! every object is examined once.

use crate::slice::store::SliceStore;
use crate::slot_set::SlotSet;

/// A slice is idle after a second with fewer reads and writes than this, about a hundredth of what its core can do.
const IDLE_OPS_MAX: u64 = 1_000;
const DAY_S: u64 = 86_400;

/// When quiet objects are put in order, and how many.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DefragOptions {
    /// The length of a period, in seconds.
    pub after_s: u32,
    /// The budget of a day, in percent of the slice's size. No more than that is saved up.
    pub daily_percent: u32,
}

impl Default for DefragOptions {
    fn default() -> Self {
        Self { after_s: 600, daily_percent: 10 }
    }
}

#[derive(Default)]
pub(crate) struct Defrag {
    /// Written in this period, and in the one before.
    hot: SlotSet,
    warm: SlotSet,
    /// Written earlier, and not examined since.
    candidates: SlotSet,
    seconds: u64,
    /// Reads and writes in this second.
    ops: u64,
    /// The count of moved blocks up to which the budget reaches, in units of which a block has `DAY_S`.
    allowance: u128,
    /// There are candidates, the slice is idle, and the budget is not spent.
    is_active: bool,
}

impl Defrag {
    #[inline]
    pub(crate) fn note_read(&mut self) {
        self.ops += 1;
    }

    #[inline]
    pub(crate) fn note_write(&mut self, slot: u32) {
        self.ops += 1;
        self.hot.insert(slot);
    }

    pub(crate) fn check_budget(&mut self, moved_blocks: u64) {
        self.is_active &= u128::from(moved_blocks) * u128::from(DAY_S) < self.allowance;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.hot.bytes() + self.warm.bytes() + self.candidates.bytes()
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Gives a candidate back, for when there is a place for it.
    pub(crate) fn postpone(&mut self, slot: u32) {
        self.candidates.insert(slot);
    }

    /// Stops until the next second.
    pub(crate) fn pause(&mut self) {
        self.is_active = false;
    }

    /// Adds the budget of one second. That of a whole day is there from the start.
    fn refill(&mut self, daily_blocks: u128, moved_blocks: u64) {
        let most = (u128::from(moved_blocks) + daily_blocks) * u128::from(DAY_S);
        self.allowance = if self.seconds == 0 { most } else { most.min(self.allowance + daily_blocks) };
    }

    /// A second has passed, on a slice with this many slots.
    fn tick(&mut self, period_s: u32, slots: u32) {
        if self.seconds == 0 {
            self.warm = SlotSet::all_below(slots);
        }

        self.seconds += 1;
        if self.seconds.is_multiple_of(period_s.into()) {
            self.candidates.append(&mut self.warm);
            self.warm.append(&mut self.hot);
        }

        self.is_active = std::mem::take(&mut self.ops) < IDLE_OPS_MAX && self.candidates.len() > 0;
    }

    /// Takes a candidate. `None` also if it was written again.
    fn take_candidate(&mut self) -> Option<u32> {
        let slot = if self.is_active { self.candidates.take() } else { None };
        self.is_active = slot.is_some() && self.ops < IDLE_OPS_MAX;

        slot.filter(|slot| self.is_quiet(*slot))
    }

    fn is_quiet(&self, slot: u32) -> bool {
        !self.hot.contains(slot) && !self.warm.contains(slot)
    }
}

impl SliceStore {
    /// To be called once a second.
    pub(crate) fn tick_defrag(&mut self) {
        let DefragOptions { after_s, daily_percent } = self.options.defrag;
        // A hard disk keeps its order by writing back, and by its scrubs.
        if daily_percent == 0 || self.is_on_hard_disk() || !self.lifecycle.is_running() {
            return;
        }

        let daily_blocks = u128::from(self.device.blocks()) * u128::from(daily_percent) / 100;
        self.moves.defrag.refill(daily_blocks, self.moves.moved_blocks());
        self.moves.defrag.tick(after_s, self.objects.index().slots());
        self.moves.defrag.check_budget(self.moves.moved_blocks());
    }

    /// Takes a quiet object. `None` also if its map would have to be read, or a higher layer is still being written.
    pub(crate) fn next_quiet(&mut self) -> Option<u32> {
        let slot = self.moves.defrag.take_candidate()?;
        let top = self.top_slot(self.objects.index().object(slot)?)?;
        (self.moves.defrag.is_quiet(top) && self.blocks_of(slot).is_some()).then_some(slot)
    }
}
