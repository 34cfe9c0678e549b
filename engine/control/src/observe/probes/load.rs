//! Whether this node's own traffic may be what fills a queue.
//!
//! Nobody knows the capacity of a path, but it is at least what has passed lately. A saturated link goes on carrying about that
//! much, while a faulty one that harms clients carries far less.

use crate::periods::CORE_REPORT_MS;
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
    is_loaded: bool,
}

impl LoadGauge {
    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Takes the bytes of the last second. Returns the new state if it has changed.
    pub(super) fn update(&mut self, now: Mono, bytes: u64) -> Option<bool> {
        if now < self.due {
            return None;
        }
        self.due = now.plus_ms(CORE_REPORT_MS);
        self.peak_bytes = bytes.max(self.peak_bytes - self.peak_bytes / DECAY_DIVISOR);

        let was_loaded = self.is_loaded;
        self.is_loaded = bytes >= LOADED_BYTES_MIN.max(self.peak_bytes / PEAK_DIVISOR);
        (self.is_loaded != was_loaded).then_some(self.is_loaded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_that_is_small_or_has_collapsed_explains_no_queue() {
        let mut gauge = LoadGauge::default();
        let changes = [1, 1_000, 400, 100].map(|mib| gauge.update(gauge.due, mib << 20));
        assert_eq!(changes, [None, Some(true), None, Some(false)]);
    }
}
