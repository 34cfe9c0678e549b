//! Wall-clock deadlines for tools that wait; the node's own code uses the environment's clock.

#![allow(clippy::disallowed_methods, reason = "tools live outside the seam")]

use std::time::{Duration, Instant};

/// A later time might not fit the clock.
const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A point in time.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    /// This long from now.
    pub fn after(limit: Duration) -> Self {
        Self(Instant::now() + limit.min(LONGEST))
    }

    /// Whether it is over.
    pub fn passed(&self) -> bool {
        Instant::now() >= self.0
    }

    /// What is left.
    pub fn left(&self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

/// How long something takes.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts now.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Time since the start.
    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// Milliseconds since 1970.
pub fn wall_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

/// Looks again after each pause until `look` has a result, for what nobody announces. `look` is told whether `limit` is over, and
/// then has to end it.
pub fn wait_for<T>(limit: Duration, pause: Duration, mut look: impl FnMut(bool) -> Option<T>) -> T {
    let deadline = Deadline::after(limit);
    loop {
        match look(deadline.passed()) {
            Some(found) => return found,
            None => std::thread::park_timeout(pause),
        }
    }
}

/// Whether something comes true within `limit`.
pub fn comes_true(limit: Duration, pause: Duration, mut holds: impl FnMut() -> bool) -> bool {
    wait_for(limit, pause, |is_late| Some(holds()).filter(|holds| *holds || is_late))
}
