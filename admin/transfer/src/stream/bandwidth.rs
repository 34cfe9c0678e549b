//! A limit on the bytes that several transfers send together.

use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use support_os::deadline::Stopwatch;

/// A transfer sends at most this part of a second's bytes at once, so that it stays smooth and its watchdog sees progress.
const PIECES_PER_SECOND: u64 = 20;
/// How much unused time may be made up for.
const BURST: Duration = Duration::from_millis(100);

/// A rate in bytes per second. Clones share it.
#[derive(Clone, Debug)]
pub struct Bandwidth {
    bytes_per_second: NonZeroU64,
    clock: Stopwatch,
    /// The time on `clock` up to which the rate has been given out.
    used_until: Arc<Mutex<Duration>>,
}

impl Bandwidth {
    /// A rate of 0 counts as 1.
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: NonZeroU64::new(bytes_per_second).unwrap_or(NonZeroU64::MIN),
            clock: Stopwatch::start(),
            used_until: Arc::default(),
        }
    }

    /// The most bytes to send at once.
    pub(super) fn piece_bytes(&self) -> usize {
        usize::try_from(self.bytes_per_second.get().div_ceil(PIECES_PER_SECOND)).unwrap_or(usize::MAX)
    }

    /// Accounts for bytes that have been sent, and returns how long their sender has to pause.
    pub(super) fn charge(&self, bytes: usize) -> Duration {
        self.charge_at(self.clock.elapsed(), bytes)
    }

    fn charge_at(&self, now: Duration, bytes: usize) -> Duration {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.get() as f64);
        let mut used_until = self.used_until.lock().unwrap_or_else(PoisonError::into_inner);

        *used_until = now.saturating_sub(BURST).max(*used_until) + cost;
        used_until.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_the_rate_and_idle_time_earns_only_a_short_burst() {
        let one = Bandwidth::new(1000);
        let other = one.clone();
        let seconds = Duration::from_secs;

        assert_eq!(one.charge_at(seconds(0), 1000), seconds(1));
        assert_eq!(other.charge_at(seconds(0), 2000), seconds(3));
        assert_eq!(one.charge_at(seconds(60), 1000), seconds(1) - BURST);
    }
}
