//! The bounds on a service's leaders. The simulator and tests shrink them, so that a few volumes reach each one.

use placement::files::{LEADS_MAX, WARM_LEADERS};

/// How many leaders a service runs, and for how long. Times are in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The most leaders of any kind.
    pub leaders_max: usize,
    /// The size of the cache: the most idle leaders that are kept. A service with fewer leaders also takes volumes that nobody needs.
    pub warm_max: usize,
    /// While so many leaders beyond the cache run only for their own work, no further store is visited.
    pub visits_max: usize,
    /// The time after its last use at which a leader counts as idle.
    pub idle_after_ms: u64,
    /// The same for a leader that no client has used, unless `idle_after_ms` is shorter.
    pub unused_idle_after_ms: u64,
    /// The pause after a visit that has got no leader.
    pub visit_retry_ms: u64,
}

impl Bounds {
    /// The bounds of a service without flags.
    pub const DEFAULT: Self = Self {
        leaders_max: LEADS_MAX,
        warm_max: WARM_LEADERS,
        visits_max: 64,
        idle_after_ms: 300_000,
        unused_idle_after_ms: 4_000,
        visit_retry_ms: 600_000,
    };
}

impl Default for Bounds {
    fn default() -> Self {
        Self::DEFAULT
    }
}
