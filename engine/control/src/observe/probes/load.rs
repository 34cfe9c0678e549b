//! Whether this host's traffic may be what fills a queue.
//!
//! Nobody knows the capacity of a path, but it is at least what has passed lately. A saturated link continues carrying about that
//! much, while a faulty one that harms clients carries far less.

use crate::periods::CORE_REPORT_MS;
use engine::msg::HostTraffic;
use reactor::Mono;

/// Bytes per second that saturate no link.
const LOADED_BYTES_MIN: u64 = 2 << 20;
/// A node is loaded from this fraction of its peak on. It allows for reads, which cross a link once, and writes, which do so thrice.
const PEAK_DIVISOR: u64 = 4;
/// The peak falls by this fraction each interval, so it halves in three minutes.
const DECAY_DIVISOR: u64 = 256;

#[derive(Default)]
pub(super) struct LoadGauge {
    due: Mono,
    peak_bytes: u64,
    traffic: HostTraffic,
}

impl LoadGauge {
    pub(super) fn is_loaded(&self) -> bool {
        self.traffic.is_loaded
    }

    /// Takes the bytes of the last second. Returns the new state if it has changed.
    pub(super) fn update(&mut self, now: Mono, bytes: u64) -> Option<HostTraffic> {
        if now < self.due {
            return None;
        }
        self.due = now.plus_ms(CORE_REPORT_MS);
        self.peak_bytes = bytes.max(self.peak_bytes - self.peak_bytes / DECAY_DIVISOR);

        let traffic = HostTraffic {
            is_loaded: bytes >= LOADED_BYTES_MIN.max(self.peak_bytes / PEAK_DIVISOR),
            mib_per_second: u32::try_from(bytes >> 20).unwrap_or(u32::MAX),
        };
        (std::mem::replace(&mut self.traffic, traffic) != traffic).then_some(traffic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_that_is_small_or_has_collapsed_explains_no_queue() {
        let mut gauge = LoadGauge::default();
        let changes = [0, 1, 1_000, 400, 100].map(|mib| gauge.update(gauge.due, mib << 20));
        let states = changes.map(|change| change.map(|traffic| traffic.is_loaded));
        assert_eq!(states, [None, Some(false), Some(true), Some(true), Some(false)]);
    }
}
