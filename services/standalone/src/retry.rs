//! Waiting for services that have only just started.

use admin_cluster::Error;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;

const PAUSE: Duration = Duration::from_millis(50);

/// Repeats `attempt` until it succeeds, or it is too late.
pub fn retry<T>(
    deadline: Deadline,
    stop: &Stop,
    mut attempt: impl FnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        stop.check()?;
        let result = attempt();
        if result.is_ok() || deadline.passed() {
            return result;
        }
        std::thread::park_timeout(PAUSE);
    }
}
