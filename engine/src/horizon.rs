//! Since when a dedup log lacks nothing. Its entries have no times, so the clock is read once for many of them.
//!
//! # Invariants
//!
//! - The horizon is never earlier than the last gap, nor than the recording of any entry that the log has dropped for room.

use reactor::Mono;

/// Readings of the clock for each filling of the log.
const STAMPS: usize = 16;

/// At this time, this many entries had been recorded.
#[derive(Clone, Copy, Default)]
struct Stamp {
    recorded: u64,
    at: Mono,
}

/// The horizon of a log with room for `ENTRIES`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Horizon<const ENTRIES: usize> {
    recorded: u64,
    /// The value of `recorded` from which the next stamp is due.
    next_stamp: u64,
    last_gap: Mono,
    /// Oldest first.
    stamps: [Stamp; STAMPS],
}

impl<const ENTRIES: usize> Horizon<ENTRIES> {
    #[inline]
    pub(crate) fn count_entry(&mut self) {
        self.recorded += 1;
    }

    #[inline]
    pub(crate) fn stamp_if_due(&mut self, now: impl FnOnce() -> Mono) {
        if self.recorded >= self.next_stamp {
            self.stamp(now());
        }
    }

    #[cold]
    fn stamp(&mut self, at: Mono) {
        self.stamps.rotate_left(1);
        self.stamps[STAMPS - 1] = Stamp { recorded: self.recorded, at };
        self.next_stamp = self.recorded + (ENTRIES / STAMPS) as u64;
    }

    /// Records that the copy may have changes which the log never had.
    pub(crate) fn mark_gap(&mut self, now: Mono) {
        self.last_gap = now;
    }

    /// The log has every change of the copy that was first sent after this time.
    pub(crate) fn time(&self, now: Mono) -> Mono {
        let dropped = self.recorded.saturating_sub(ENTRIES as u64);
        if dropped == 0 {
            return self.last_gap;
        }

        let after_dropped = self.stamps.iter().find(|stamp| stamp.recorded >= dropped);
        after_dropped.map_or(now, |stamp| stamp.at).max(self.last_gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_horizon_follows_closely_behind_what_was_dropped() {
        let mut horizon = Horizon::<2048>::default();
        for now in 1..10_000u64 {
            horizon.count_entry();
            horizon.stamp_if_due(|| Mono(now));
            let dropped = now.saturating_sub(2048);
            assert!((dropped..=dropped + 128).contains(&horizon.time(Mono(now)).0), "{now}");
        }

        horizon.mark_gap(Mono(10_000));
        assert_eq!(horizon.time(Mono(10_001)), Mono(10_000));
    }
}
