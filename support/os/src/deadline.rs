//! Deadlines in real time, for tools that wait. The node's own code uses the environment's clock.

#![allow(clippy::disallowed_methods, reason = "tools live outside the seam")]

use reactor::Mono;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Longer timeouts are cut to this, because they could overflow an `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A point in time.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    pub fn after(timeout: Duration) -> Self {
        Self(Instant::now() + timeout.min(TIMEOUT_MAX))
    }

    pub fn passed(&self) -> bool {
        Instant::now() >= self.0
    }

    /// The remaining time, which is zero once the deadline has passed.
    pub fn remaining(&self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

/// Measures elapsed time.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    pub fn start() -> Self {
        Self(Instant::now())
    }

    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// Monotonic time for a `reactor::Retry` on a thread without an environment. It cannot be compared with an environment's time.
pub fn mono() -> Mono {
    static FIRST_CALL: LazyLock<Stopwatch> = LazyLock::new(Stopwatch::start);
    Mono(FIRST_CALL.elapsed().as_nanos() as u64)
}

/// The wall clock in milliseconds since 1970, or 0 if it is set to an earlier time.
pub fn wall_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

/// Polls `check`, with a pause between calls, until it returns a value. Its argument says whether `timeout` has expired, in
/// which case it must return one.
pub fn wait_for<T>(timeout: Duration, pause: Duration, mut check: impl FnMut(bool) -> Option<T>) -> T {
    let deadline = Deadline::after(timeout);
    loop {
        match check(deadline.passed()) {
            Some(value) => return value,
            None => std::thread::park_timeout(pause),
        }
    }
}

/// Polls `condition`, and returns whether it became true within `timeout`.
pub fn poll_until(timeout: Duration, pause: Duration, mut condition: impl FnMut() -> bool) -> bool {
    wait_for(timeout, pause, |has_expired| {
        let holds = condition();
        if holds || has_expired { Some(holds) } else { None }
    })
}
