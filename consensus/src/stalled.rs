//! A voter whose region fails or hangs, as when its file system is full, stops at once and opens the region again later. To the group
//! that is a crash and a restart: it has promised only what was durable, and it reads nothing before its last write has ended.

use crate::bounds::{HANG_TICKS, REOPEN_MS, REOPEN_PROBATION_MS};
use reactor::{DiskError, Mono};

/// A failure of the region that is not known to be over.
#[derive(Debug)]
pub(crate) struct Fault {
    pub error: DiskError,
    pause_ms: u64,
    reopen_at: Mono,
    /// Operations of before that may still change the region.
    settling: Vec<u64>,
    /// Since when the voter works again.
    working_since: Option<Mono>,
}

impl Fault {
    /// The pause doubles while the fault `before` is not over.
    pub fn new(before: Option<Self>, error: DiskError, settling: Vec<u64>, now: Mono) -> Self {
        let pause_ms =
            before.map_or(*REOPEN_MS.start(), |before| (before.pause_ms * 2).min(*REOPEN_MS.end()));
        Self { error, pause_ms, reopen_at: now.plus_ms(pause_ms), settling, working_since: None }
    }

    /// An operation of before has ended.
    pub fn on_disk(&mut self, op: u64) {
        self.settling.retain(|settling| *settling != op);
    }

    /// Whether it is time to open the region again.
    pub fn is_due(&self, now: Mono) -> bool {
        now >= self.reopen_at && self.settling.is_empty()
    }

    /// Whether the voter has worked for long enough. Opening writes next to nothing, so it proves nothing.
    pub fn is_over(&mut self, works: bool, now: Mono) -> bool {
        self.working_since = works.then(|| self.working_since.unwrap_or(now));
        self.working_since.is_some_and(|since| now >= since.plus_ms(REOPEN_PROBATION_MS))
    }
}

/// What a region that hangs is reported with: `ETIMEDOUT`.
pub(crate) const HUNG: DiskError = DiskError::Io(110);

/// The operations in flight, each with its age. It counts ticks, so that a process that was stopped does not blame its disk.
#[derive(Debug, Default)]
pub(crate) struct Watchdog(Vec<(u64, u64)>);

impl Watchdog {
    /// One tick has passed. Whether one of these operations has taken too long.
    pub fn has_hung(&mut self, in_flight: Vec<u64>) -> bool {
        let age = |op: u64| self.0.iter().find(|(known, _)| *known == op).map_or(0, |(_, ticks)| ticks + 1);
        self.0 = in_flight.into_iter().map(|op| (op, age(op))).collect();
        self.0.iter().any(|(_, ticks)| *ticks >= HANG_TICKS)
    }
}
