//! How many bytes of changes each image of a pool may have in flight on a contended core.
//!
//! The right number depends on the slowest part of the way, which may be another node's drive, core or link. So the window follows
//! what it protects: the *samples*, which are small writes of images that have little in flight. It is as wide as it can be while their
//! mean latency stays at a multiple of the *baseline*, their latency without queues.

use wire::OBJECT_BYTES;

const OBJECT: u32 = OBJECT_BYTES as u32;
/// The window without samples: 1 GB/s through one core if an operation takes a millisecond.
pub(super) const DEFAULT_BYTES: u32 = 1 << 20;
/// Room for a second object. With only one in flight a stream loses half its rate, and its neighbours gain little.
const BYTES_MIN: u32 = OBJECT + OBJECT / 4;
const BYTES_MAX: u32 = 4 << 20;
/// The samples' target, in percent of the baseline. Clients see less than 300: the baseline lies below the mean, and their own round
/// trip does not grow.
const TARGET_PERCENT: u64 = 375;
/// A sample widens the window by at most this part.
const STEP_PARTS: u32 = 16;
/// A sample counts as at most this many times the target, so that one pause of a drive does not close the window.
const OUTLIER_FACTOR: u32 = 4;
/// The baseline is at most this many times the fastest sample.
const SPREAD_MAX: u64 = 2;
/// The baseline is the lowest mean of this many consecutive samples.
const BATCH_SAMPLES: u64 = 16;
/// For a pool's first samples the window is one object, so that some of them meet no queue.
const CALIBRATION_SAMPLES: u64 = 2 * BATCH_SAMPLES;
/// The part by which a tick moves a window towards the default, or raises a baseline.
const DRIFT_PARTS: u32 = 8;

#[derive(Debug)]
pub(super) struct Window {
    pub(super) bytes: u32,
    baseline_ns: u64,
    /// The sum of the current batch.
    batch_ns: u64,
    samples: u64,
    /// Whether a sample has moved it since the last tick.
    was_adjusted: bool,
}

impl Default for Window {
    fn default() -> Self {
        Self { bytes: DEFAULT_BYTES, baseline_ns: u64::MAX, batch_ns: 0, samples: 0, was_adjusted: false }
    }
}

impl Window {
    /// Learns from a sample, also of an image that is alone.
    pub(super) fn observe(&mut self, took_ns: u64) {
        // Beside a stream that never pauses, only single samples meet no queue.
        self.baseline_ns = self.baseline_ns.min(took_ns * SPREAD_MAX);

        self.samples += 1;
        self.batch_ns += took_ns;
        if self.samples.is_multiple_of(BATCH_SAMPLES) {
            let mean_ns = std::mem::take(&mut self.batch_ns) / BATCH_SAMPLES;
            self.baseline_ns = self.baseline_ns.min(mean_ns);
        }
    }

    /// Moves the window in proportion to a sample's distance from the target, so that it rests where their mean is the target.
    pub(super) fn adjust(&mut self, took_ns: u64) {
        self.was_adjusted = true;
        if self.samples <= CALIBRATION_SAMPLES {
            self.bytes = OBJECT;
            return;
        }

        let target_ns = (self.baseline_ns.saturating_mul(TARGET_PERCENT) / 100).max(1);
        let step = self.bytes / STEP_PARTS;
        let shrink = (took_ns.saturating_mul(step.into()) / target_ns).min((step * OUTLIER_FACTOR).into());
        self.bytes = (self.bytes + step - shrink as u32).clamp(BYTES_MIN, BYTES_MAX);
    }

    /// Called once a second.
    pub(super) fn tick(&mut self) {
        if !std::mem::take(&mut self.was_adjusted) {
            self.bytes = self.bytes - self.bytes / DRIFT_PARTS + DEFAULT_BYTES / DRIFT_PARTS;
        } else if self.bytes == BYTES_MIN {
            // The baseline may be out of reach: the pool has more copies now, or slower drives. If it rose at other times too, it
            // would come to include the queue that the window allows.
            self.baseline_ns = self.baseline_ns.saturating_add(self.baseline_ns / u64::from(DRIFT_PARTS));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes samples whose latency follows from the objects in the window. Returns how many those are in the end.
    fn settle(window: &mut Window, ticks: u32, latency_us: fn(u64) -> u64) -> u32 {
        for _ in 0..ticks {
            for _ in 0..500 {
                let took_ns = 1_000 * latency_us(window.bytes.div_ceil(OBJECT).into());
                window.observe(took_ns);
                window.adjust(took_ns);
            }
            window.tick();
        }
        window.bytes.div_ceil(OBJECT)
    }

    #[test]
    fn the_queue_does_not_creep_up_in_an_hour() {
        let objects = settle(&mut Window::default(), 3_600, |objects| 100 * objects.max(3));
        assert!((9..=13).contains(&objects), "{objects}");
    }

    #[test]
    fn it_opens_again_after_drives_have_become_ten_times_slower() {
        let mut window = Window::default();
        settle(&mut window, 1, |_| 100);
        assert!(settle(&mut window, 1, |_| 1_000) <= 2);
        assert_eq!(settle(&mut window, 20, |_| 1_000), BYTES_MAX / OBJECT);
    }

    #[test]
    fn it_returns_to_the_default_without_samples() {
        let mut window = Window::default();
        window.adjust(1);
        assert_eq!(window.bytes, OBJECT);
        (0..20).for_each(|_| window.tick());
        assert_eq!(window.bytes.div_ceil(OBJECT), DEFAULT_BYTES / OBJECT);
    }
}
