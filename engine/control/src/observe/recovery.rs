//! How fast and how far this node's primaries recover, for `status`.

use crate::units::NS_PER_MS;
use crate::view::View;
use reactor::Mono;
use std::collections::VecDeque;

/// The rate is taken over this many samples, about a second apart.
const SAMPLES_MAX: usize = 30;
const MS_PER_MINUTE: u64 = 60_000;

/// Whether some PG has yet to fill a slice that is up.
pub(crate) fn is_recovering(view: &View) -> bool {
    view.pgs().values().map(|entry| &entry.record).any(|record| {
        record.target.iter().any(|slice| !record.in_sync.contains(slice) && view.serves(*slice))
    })
}

/// Measures how fast this node's primaries recover.
#[derive(Default)]
pub(crate) struct RecoveryMeter {
    /// Object copies since the cluster last had none to make.
    recovered: u64,
    /// That count at earlier moments of the present recovery, the oldest first.
    samples: VecDeque<(Mono, u64)>,
}

impl RecoveryMeter {
    pub(crate) fn add(&mut self, copies: u64) {
        self.recovered += copies;
    }

    pub(crate) fn recovered(&self) -> u64 {
        self.recovered
    }

    /// Takes a sample, and returns the copies of a minute. That is 0 if none is `missing`.
    pub(crate) fn sample(&mut self, now: Mono, missing: u64) -> u64 {
        // A pause, such as that of `norecover`, says nothing about the work after it.
        let has_stood_still = self.samples.front().is_some_and(|(_, count)| *count == self.recovered);
        if missing == 0 || has_stood_still {
            self.samples.clear();
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, self.recovered));

        let Some((since, before)) = self.samples.front() else { return 0 };
        let ms = now.since(*since) / NS_PER_MS;
        ((self.recovered - before) * MS_PER_MINUTE).checked_div(ms).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_forgets_pauses_and_earlier_recoveries() {
        let mut meter = RecoveryMeter::default();
        let mut now = Mono(0);
        let mut run = |seconds, copies, missing| {
            let mut rate = 0;
            for _ in 0..seconds {
                now = now.plus_ms(1_000);
                meter.add(copies);
                rate = meter.sample(now, missing);
            }
            rate
        };

        assert_eq!(run(100, 0, 5_000), 0);
        assert_eq!(run(2, 10, 5_000), 600);
        assert_eq!(run(SAMPLES_MAX, 20, 5_000), 1_200);
        assert_eq!(run(SAMPLES_MAX + 1, 0, 5_000), 0);
        assert_eq!(run(1, 900, 0), 0);
        assert_eq!(run(1, 1, 5_000), 60);
    }
}
