//! The pace of clients that run beside a test. Without pauses they would take all processors while the test waits for a timeout.
//!
//! They run at full speed while the test waits for their progress, and for a while after that, which is when tests inject faults.
//! With `DRYSTONE_FULL_LOAD=1` they always do.

use crate::wait_until;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Rounds at full speed after each wait.
const BURST_ROUNDS: u64 = 200;
/// A client's pause after any other round.
const PAUSE: Duration = Duration::from_millis(10);

static FULL_LOAD: LazyLock<bool> = LazyLock::new(crate::chance::is_night);

/// The rounds that a group of clients has done.
#[derive(Default)]
pub struct Pace {
    rounds: AtomicU64,
    full_speed_until: AtomicU64,
}

impl Pace {
    /// Counts a client's round, and pauses if it is time to.
    pub fn end_round(&self) {
        let round = self.rounds.fetch_add(1, Ordering::Relaxed);
        if round >= self.full_speed_until.load(Ordering::Relaxed) && !*FULL_LOAD {
            std::thread::park_timeout(PAUSE);
        }
    }

    /// The rounds that have ended.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Waits for this many further rounds.
    pub fn wait_for(&self, rounds: u64, has_failed: impl Fn() -> bool) {
        let until = self.rounds() + rounds;

        self.full_speed_until.store(u64::MAX, Ordering::Relaxed);
        wait_until("operations to continue", || {
            assert!(!has_failed(), "a client has failed");
            self.rounds() >= until
        });
        self.full_speed_until.store(self.rounds() + BURST_ROUNDS, Ordering::Relaxed);
    }
}
