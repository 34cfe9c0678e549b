//! Something that `drystone map watch` tries until it succeeds.

use crate::Error;
use reactor::{Backoff, Retry};
use std::time::Duration;
use support_os::deadline::{Stopwatch, mono};

/// The pause between two tries for one device.
const PAUSE: Backoff = Backoff { min_ms: 250, max_ms: 8_000 };
/// What lasted this long has succeeded.
const GOOD: Duration = Duration::from_secs(60);

pub struct Task {
    retry: Retry,
    since: Stopwatch,
    /// The last error that was logged: once is enough.
    told: String,
}

impl Default for Task {
    fn default() -> Self {
        Self { retry: Retry::default(), since: Stopwatch::start(), told: String::new() }
    }
}

impl Task {
    pub fn is_due(&self) -> bool {
        self.retry.is_due(mono())
    }

    /// Waits for the shortest pause, without counting a failure.
    pub fn postpone(&mut self) {
        self.retry.schedule(mono().plus_ms(PAUSE.min_ms));
    }

    /// Waits for a pause that grows with each failure.
    pub fn back_off(&mut self) {
        self.retry.failed(mono(), PAUSE);
    }

    /// Notes the start of something that is meant to last. If it ends early, the next start waits.
    pub fn begin(&mut self) {
        if self.since.elapsed() >= GOOD {
            self.retry.succeeded();
        }
        self.back_off();
        self.since = Stopwatch::start();
    }

    pub fn log_once(&mut self, image: &str, error: &Error) {
        let text = error.to_string();
        if self.told != text {
            tracing::warn!("{image}: {text}");
            self.told = text;
        }
    }

    /// Forgets the last error. Returns whether there was one.
    pub fn clear_error(&mut self) -> bool {
        !std::mem::take(&mut self.told).is_empty()
    }
}
