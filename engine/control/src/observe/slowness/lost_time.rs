//! The time that a disk or host has lost lately: that of its stalls, less what a sound one may need for the work done in them.
//!
//! Fast operations do not count at all, so no number of them hides a disk's worst moments. And a sound disk loses nothing under
//! any load, since a deep queue comes with as much work.

use super::peers::Baseline;
use crate::periods::CORE_REPORT_MS;
use crate::units::NS_PER_MS;
use engine::msg::{DeviceWork, StallReport};
use reactor::Mono;
use std::ops::Range;

/// A sample stands for one poll.
const SAMPLE_NS: u64 = CORE_REPORT_MS * NS_PER_MS;
/// The window has three spans. A loss is *lasting* if it shows in each, which takes 17 s and allows ten between two stalls.
const SPAN_SAMPLES: usize = 8;
const WINDOW_SAMPLES: usize = 3 * SPAN_SAMPLES;
/// What each span must lose for that.
const SPAN_PERCENT_MIN: u8 = 5;

/// The stalls that were reported between two polls.
#[derive(Clone, Copy, Default)]
struct StallSample {
    stalled_ns: u64,
    work: DeviceWork,
}

#[derive(Default)]
pub(super) struct LostTime {
    /// The stalls of all slices within the window, in order and merged, so that no moment counts twice.
    stalls: Vec<Range<Mono>>,
    open: StallSample,
    /// The oldest comes first.
    window: [StallSample; WINDOW_SAMPLES],
}

impl LostTime {
    pub(super) fn record(&mut self, report: StallReport) {
        let Some(latest) = report.stalls.last() else { return };
        self.stalls.retain(|stall| latest.end.since(stall.end) < WINDOW_SAMPLES as u64 * SAMPLE_NS);
        let before_ns = self.stalled_ns();

        self.stalls.extend(report.stalls);
        self.stalls.sort_by_key(|stall| stall.start);
        self.stalls.dedup_by(|next, merged| {
            let overlaps = next.start <= merged.end;
            if overlaps {
                merged.end = merged.end.max(next.end);
            }
            overlaps
        });

        self.open.stalled_ns += self.stalled_ns() - before_ns;
        self.open.work.add(report.work);
    }

    fn stalled_ns(&self) -> u64 {
        self.stalls.iter().map(|stall| stall.end.since(stall.start)).sum()
    }

    /// Moves the window on by what was recorded since the last call.
    pub(super) fn close_sample(&mut self) {
        self.window.rotate_left(1);
        let [.., latest] = &mut self.window;
        *latest = std::mem::take(&mut self.open);
    }

    /// The lost share of the window.
    pub(super) fn percent(&self, baseline: &Baseline) -> u8 {
        lost_percent(&self.window, baseline)
    }

    /// Whether time was lost all through the window, and up to now. One stall is not lasting, however long it is.
    pub(super) fn is_lasting(&self, baseline: &Baseline) -> bool {
        let [.., latest] = self.window;
        latest.stalled_ns > 0
            && self.window.chunks(SPAN_SAMPLES).all(|span| lost_percent(span, baseline) >= SPAN_PERCENT_MIN)
    }
}

fn lost_percent(samples: &[StallSample], baseline: &Baseline) -> u8 {
    let stalled_ns: u64 = samples.iter().map(|sample| sample.stalled_ns).sum();
    let allowed_ns =
        samples.iter().map(|sample| baseline.allowed_ns(sample.work)).fold(0, u64::saturating_add);

    let total_ns = samples.len() as u64 * SAMPLE_NS;
    (stalled_ns.saturating_sub(allowed_ns).min(total_ns) * 100 / total_ns) as u8
}
