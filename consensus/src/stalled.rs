//! A voter whose region fails or hangs, as when its file system is full, stops at once and opens the region again later. To the group
//! that is a crash and a restart: it has promised only what was durable, and it reads nothing before its last write has ended.

use crate::bounds::{HANG_TICKS, REOPEN, REOPEN_PROBATION_MS};
use reactor::{DiskError, Mono, Retry, Token};

/// A failure of the region that is not known to be over.
#[derive(Debug)]
pub(crate) struct RegionFault {
    error: DiskError,
    retry: Retry,
    /// The earlier operations that may still change the region.
    in_flight: Vec<Token>,
    /// Since when the voter works again.
    working_since: Option<Mono>,
}

impl RegionFault {
    /// The pause doubles while the fault `before` is not over.
    pub fn new(before: Option<Self>, error: DiskError, in_flight: Vec<Token>, now: Mono) -> Self {
        let mut retry = before.map(|before| before.retry).unwrap_or_default();
        retry.failed(now, REOPEN);
        Self { error, retry, in_flight, working_since: None }
    }

    pub fn error(&self) -> DiskError {
        self.error
    }

    pub fn on_disk(&mut self, token: Token) {
        self.in_flight.retain(|other| *other != token);
    }

    /// Whether it is time to open the region again.
    pub fn is_due(&self, now: Mono) -> bool {
        self.retry.is_due(now) && self.in_flight.is_empty()
    }

    /// Notes that the voter works, and returns whether it has done so for long enough that the fault is over.
    /// An opening writes next to nothing, so its success alone proves nothing.
    pub fn advance_probation(&mut self, now: Mono) -> bool {
        now >= self.working_since.get_or_insert(now).plus_ms(REOPEN_PROBATION_MS)
    }

    pub fn reset_probation(&mut self) {
        self.working_since = None;
    }
}

const ETIMEDOUT: i32 = 110;
/// The error of a region that hangs.
pub(crate) const HUNG: DiskError = DiskError::Io(ETIMEDOUT);

#[derive(Debug)]
struct WatchedOp {
    token: Token,
    age_ticks: u64,
}

/// The operations in flight, each with its age. It counts ticks, so that a process that was stopped does not blame its disk.
#[derive(Debug, Default)]
pub(crate) struct Watchdog(Vec<WatchedOp>);

impl Watchdog {
    pub fn tick(&mut self, in_flight: Vec<Token>) {
        let age = |token| self.0.iter().find(|op| op.token == token).map_or(0, |op| op.age_ticks + 1);
        self.0 = in_flight.into_iter().map(|token| WatchedOp { token, age_ticks: age(token) }).collect();
    }

    pub fn has_hung(&self) -> bool {
        self.0.iter().any(|op| op.age_ticks >= HANG_TICKS)
    }
}
