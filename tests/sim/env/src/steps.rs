//! The steps of a run: the measure of its length that is the same on every machine.
//!
//! They are counted by thread, since a run stays in one thread and may build several universes.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    static TAKEN: StepCounter = StepCounter::default();
    static LIMIT: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// The steps of one thread's present run. Other threads may read it.
#[derive(Clone, Default)]
pub struct StepCounter(Arc<AtomicU64>);

impl StepCounter {
    /// The counter of the calling thread.
    pub fn of_this_thread() -> Self {
        TAKEN.with(Self::clone)
    }

    /// The steps since `begin_run`.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counts from zero. The step after `limit` panics, which ends the run in whichever loop it is.
pub fn begin_run(limit: u64) {
    TAKEN.with(|counter| counter.0.store(0, Ordering::Relaxed));
    LIMIT.set(limit);
}

pub(crate) fn count_step() {
    TAKEN.with(|counter| {
        let taken = counter.get();
        assert!(taken < LIMIT.get(), "the run is not done after {taken} steps");

        // Only this thread writes, so it needs no atomic addition.
        counter.0.store(taken + 1, Ordering::Relaxed);
    });
}
