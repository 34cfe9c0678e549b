//! What a leader is told from outside: the time, its limits, and where answers go.

use reactor::Mono;

const NS_PER_MS: u64 = 1_000_000;

/// Where an answer goes: the number of a connection, and that of a request on it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ReplyTo {
    pub connection: u64,
    pub request: u64,
}

/// Nanoseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct WallTime(pub i64);

impl WallTime {
    /// Saturates outside the years 1678 to 2262.
    pub fn new(seconds: i64, nanoseconds: u32) -> Self {
        Self(seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds.into()))
    }
}

/// One reading of both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// Leases and delays go by this clock.
    pub mono: Mono,
    /// Files and objects get their timestamps from this clock.
    pub wall: WallTime,
}

impl Now {
    pub fn mono_ms(self) -> u64 {
        self.mono.0 / NS_PER_MS
    }

    /// Milliseconds since 1970, or 0 for an earlier date.
    pub fn wall_ms(self) -> u64 {
        self.wall.0.max(0) as u64 / NS_PER_MS
    }
}

/// A volume's quotas and the state of its pool, from the cluster's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Limits {
    /// The quota on bytes.
    pub bytes: Option<u64>,
    /// The quota on files or objects.
    pub files: Option<u64>,
    /// What the pool can still take within the quotas of keys and pools, if that is known.
    pub pool_free_bytes: Option<u64>,
    /// What the pool of the database can still take below `full`, if that is known.
    pub names_free_bytes: Option<u64>,
    /// In a full pool only the database may still be written, so that files can be removed.
    pub is_pool_full: bool,
    /// Half of the space above `full` is used too, in the pool of the database. The rest is only for changes that free space.
    pub is_reserve_low: bool,
    /// In a full pool, what the database can still take until then, if that is known.
    pub reserve_free_bytes: Option<u64>,
}
