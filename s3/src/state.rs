//! What all operations work on.

use crate::Bug;
use crate::buckets::Buckets;
use crate::clock::Clock;
use reactor::Mono;
use s3_protocol::*;
use std::collections::BTreeMap;
use volume::{Database, Space};
use volume::{Limits, Now, VolumeIdentity};

/// Rows that one step of longer work touches.
pub(crate) const STEP_ROWS: u64 = 1000;
/// The longest that deleted data is kept.
pub const KEEP_DELETED_MS_MAX: u64 = DAY_MS;
/// Numbers that are set aside at once: those of a minute.
const NUMBERS_AHEAD: u64 = 60_000_000;
pub(crate) const NEXT_NUMBER: &str = "next number";

/// The cluster's running time at a moment. See `clock`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunningTime {
    /// The moment.
    pub at: Mono,
    /// In milliseconds.
    pub ms: u64,
}

/// What the cluster says of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreConfig {
    /// Its quota and its pool.
    pub limits: Limits,
    /// How long deleted data stays for downloads in flight.
    pub keep_deleted_ms: u64,
    /// The date is beyond doubt, so things may expire by it.
    pub may_expire: bool,
    /// Where the cluster has none, the date stands in for it.
    pub running: Option<RunningTime>,
    /// See there.
    pub bug: Option<Bug>,
}

/// An operation that is refused has written nothing: each checks everything first.
pub(crate) type Fail = volume::Fail<Error>;
pub(crate) type Outcome<T = ()> = Result<T, Fail>;
/// Of what refuses nothing.
pub(crate) type Kept<T = ()> = Result<T, volume::Error>;

/// Refuses unless something holds.
pub(crate) fn require(holds: bool, otherwise: Error) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// A caller's number as the database takes it. What is too large for it names no row.
pub(crate) fn int(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) struct State {
    pub db: Database,
    pub space: Space,
    pub place: VolumeIdentity,
    pub terms: StoreConfig,
    pub now: Now,
    pub clock: Clock,
    pub buckets: Buckets,
    /// When each reservation ends.
    pub leases: BTreeMap<Reservation, Mono>,
    /// The numbers that may be given out.
    pub numbers: std::ops::Range<u64>,
}

impl State {
    pub(crate) fn now_ms(&self) -> u64 {
        self.now.wall.0.max(0) as u64 / 1_000_000
    }

    /// Notes the time, before anything is dated or ended by it.
    pub(crate) fn advance_clock(&mut self) -> Kept {
        let running_ms = match self.terms.running {
            Some(running) => running.ms.saturating_add(self.now.mono.since(running.at) / 1_000_000),
            None => self.now_ms(),
        };
        self.clock.advance(int(self.now_ms()), int(running_ms));
        self.clock.store(&self.db, self.place.cluster)
    }

    /// Whether the deadline of something that dates from `since_ms` has come, by the date and by the running time.
    pub(crate) fn has_come(&self, since_ms: u64, deadline_ms: u64) -> bool {
        let overdue_ms = self.now_ms().checked_sub(deadline_ms);
        overdue_ms.is_some_and(|overdue_ms| overdue_ms >= self.clock.delay_ms(int(since_ms)))
    }

    /// For a bucket, a version or an upload. They follow the date, so that none comes again after a rollback.
    pub(crate) fn next_number(&mut self) -> Kept<u64> {
        let number = self.numbers.start.max(self.now_ms() * 1000);
        if number >= self.numbers.end {
            self.numbers.end = number + NUMBERS_AHEAD;
            self.db.set(NEXT_NUMBER, self.numbers.end)?;
        }
        self.numbers.start = number + 1;
        Ok(number)
    }

    /// Downloads yield when the garbage takes more than the pool has left.
    pub(crate) fn keep_ms(&self) -> u64 {
        let Limits { is_pool_full, pool_free_bytes, .. } = self.terms.limits;
        let is_tight = is_pool_full || pool_free_bytes.is_some_and(|free| free < self.space.garbage_bytes());
        if is_tight { 0 } else { self.terms.keep_deleted_ms.min(KEEP_DELETED_MS_MAX) }
    }
}
