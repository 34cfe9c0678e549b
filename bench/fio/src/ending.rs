//! When a job stops waiting for a cluster that does not answer.
//!
//! An outage makes a job wait, also past its `runtime`. Only a request from outside ends the wait: a signal, a trigger, or `exitall`.
//! fio passes all of them on by raising one flag of the job, and then waits for the operations in flight.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long a job that was told to end still waits for an answer. A failover takes less, so it causes no error.
pub const GRACE: Duration = Duration::from_secs(5);

#[allow(clippy::disallowed_methods, reason = "the engine runs inside fio, outside the seam")]
pub fn now() -> Instant {
    Instant::now()
}

/// Watches fio's flag for one job.
pub struct Ending {
    flag: &'static AtomicBool,
    /// From then on, the job may have raised the flag itself.
    time_is_up_at: Option<Instant>,
    is_told: bool,
    /// Since when a job that was told to end has had no answer.
    silent_since: Option<Instant>,
}

/// Raises the flag again that `Ending::lower_own_flag` has lowered.
pub struct Lowered(&'static AtomicBool);

impl Drop for Lowered {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Ending {
    /// For a job that is about to start.
    pub fn new(flag: &'static AtomicBool, time_limit: Option<Duration>) -> Self {
        let time_is_up_at = time_limit.and_then(|limit| now().checked_add(limit));
        Self { flag, time_is_up_at, is_told: false, silent_since: None }
    }

    /// A job also raises the flag when its time is up, and fio passes no signal on to a job whose flag is raised. So the flag is
    /// lowered while such a job waits.
    pub fn lower_own_flag(&self) -> Option<Lowered> {
        let is_own = self.flag.load(Ordering::Relaxed)
            && !self.is_told
            && self.time_is_up_at.is_some_and(|at| at <= now());

        is_own.then(|| {
            self.flag.store(false, Ordering::Relaxed);
            Lowered(self.flag)
        })
    }

    /// Whether the job has been told to end.
    pub fn is_told(&mut self) -> bool {
        self.is_told |= self.flag.load(Ordering::Relaxed);
        self.is_told
    }

    /// Notes that an operation has completed.
    pub fn note_answer(&mut self) {
        self.silent_since = None;
    }

    /// Whether the job has been told to end, and has had no answer for `GRACE` since.
    pub fn is_overdue(&mut self) -> bool {
        self.is_told() && self.silent_since.get_or_insert_with(now).elapsed() >= GRACE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raised_flag() -> &'static AtomicBool {
        Box::leak(Box::new(AtomicBool::new(true)))
    }

    #[test]
    fn the_end_of_the_runtime_is_no_request_and_hides_none() {
        let flag = raised_flag();
        let mut ending = Ending::new(flag, Some(Duration::ZERO));

        let lowered = ending.lower_own_flag();
        assert!(!ending.is_told());
        drop(lowered);
        assert!(flag.load(Ordering::Relaxed), "fio would continue with the job");

        let lowered = ending.lower_own_flag();
        flag.store(true, Ordering::Relaxed);
        assert!(ending.is_told());
        drop(lowered);
        assert!(ending.lower_own_flag().is_none() && ending.is_told());
    }

    #[test]
    fn a_flag_that_is_raised_within_the_runtime_is_a_request() {
        for limit in [None, Some(Duration::from_secs(3600))] {
            let mut ending = Ending::new(raised_flag(), limit);
            assert!(ending.lower_own_flag().is_none() && ending.is_told());
        }
    }
}
