//! A clock that stands still with its loop.
//!
//! A process can be stopped, swapped out or starved. When it continues, all its timeouts have passed, while the answers lie unread.
//! It would then blame peers and disks that did nothing wrong. So whatever blames another measures time by this clock.
//!
//! A lease's holder never does: its time runs for the others whether or not the holder runs.

use crate::Mono;
use crate::env::NS_PER_MS;

/// A timer that is later than this has not met jitter: the loop was paused.
pub const PAUSE_MS: u64 = 250;

/// Whether the loop was paused, given a timer that was due at `due` and has come `now`.
pub fn was_paused(due: Mono, now: Mono) -> bool {
    now > due.plus_ms(PAUSE_MS)
}

/// Counts the time between two ticks, but no more than `TICK_MS` of it. Its owner ticks at least that often while it runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoopClock<const TICK_MS: u64> {
    /// On a scale of its own.
    now: Mono,
    /// By the core's clock.
    ticked_at: Mono,
}

/// The time since the last tick, in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoopStep {
    /// What the clock has counted.
    pub ran_ns: u64,
    /// The rest, if that was a pause. Otherwise 0.
    pub paused_ns: u64,
}

impl LoopStep {
    /// What the clock has counted, in milliseconds.
    pub fn ran_ms(self) -> u64 {
        self.ran_ns / NS_PER_MS
    }
}

impl<const TICK_MS: u64> LoopClock<TICK_MS> {
    /// A clock whose first tick counts from `now`. That of the default counts in full.
    pub fn new(now: Mono) -> Self {
        Self { now: Mono(0), ticked_at: now }
    }

    /// Advances the clock. `now` is the core's time.
    pub fn tick(&mut self, now: Mono) -> LoopStep {
        let due = self.due();
        let ran_ns = now.min(due).since(self.ticked_at);
        self.now = self.now.plus_ns(ran_ns);
        self.ticked_at = now;

        LoopStep { ran_ns, paused_ns: if was_paused(due, now) { now.since(due) } else { 0 } }
    }

    /// For how long the loop has run, as of the last tick. It can be compared only with other readings of this clock.
    pub fn now(&self) -> Mono {
        self.now
    }

    /// The same in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.now.0 / NS_PER_MS
    }

    /// The core's time at the last tick.
    pub fn ticked_at(&self) -> Mono {
        self.ticked_at
    }

    /// The core's time from which the next tick is late.
    pub fn due(&self) -> Mono {
        self.ticked_at.plus_ms(TICK_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_tick_counts_for_more_than_its_period_and_only_a_very_late_one_is_a_pause() {
        let mut clock = LoopClock::<50>::new(Mono(7));
        let mut tick_after = |ms| {
            let step = clock.tick(clock.ticked_at().plus_ms(ms));
            (step.ran_ms(), step.paused_ns / NS_PER_MS)
        };

        assert_eq!(tick_after(20), (20, 0));
        assert_eq!(tick_after(50 + PAUSE_MS), (50, 0));
        assert_eq!(tick_after(60_050), (50, 60_000));
        assert_eq!(clock.now_ms(), 120);
    }
}
