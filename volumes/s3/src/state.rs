//! The state that all operations work on.

use crate::buckets::Buckets;
use crate::clock::Clock;
use crate::{Bug, CONTENTS, THIRD_FORMAT};
use reactor::{Mono, Planted};
use s3_protocol::{DAY_MS, Error, ReservationId};
use volume::lost::Losses;
use volume::{Database, Limits, Now, OpError, Result, Settlement, Space, Steps, UndoMap, VolumeIdentity};

/// The most rows that one step of longer work touches.
pub(crate) const STEP_ROWS: u64 = 1000;
/// The longest that deleted data is kept.
pub const KEEP_DELETED_MS_MAX: u64 = DAY_MS;
const NS_PER_MS: u64 = 1_000_000;
pub(crate) const NUMBERS_PER_MS: u64 = 1000;
/// The numbers of one minute are reserved at once.
const NUMBERS_AHEAD: u64 = 60_000 * NUMBERS_PER_MS;
/// The setting with a bound above all numbers that were given out.
pub(crate) const NEXT_NUMBER: &str = "next number";

/// The cluster's running time at a moment. See `clock`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunningTime {
    pub at: Mono,
    pub ms: u64,
}

/// The settings of a store's leader, from the cluster's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreConfig {
    pub limits: Limits,
    /// How long deleted data stays for downloads in flight.
    pub keep_deleted_ms: u64,
    /// The date is beyond doubt, so things may expire by it.
    pub may_expire: bool,
    /// Where the cluster has no running time, the date stands in for it.
    pub running: Option<RunningTime>,
    /// Only the simulator plants a bug.
    pub planted: Planted<Bug>,
}

/// The result of something that can refuse the operation.
pub(crate) type Outcome<T = ()> = Result<T, OpError<Error>>;

/// A caller's number as the database takes it. What is too large for it names no row.
pub(crate) fn clamp_to_sql(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) struct State {
    pub db: Database,
    pub space: Space,
    /// The addresses that are marked as lost.
    pub losses: Losses,
    pub identity: VolumeIdentity,
    pub config: StoreConfig,
    pub now: Now,
    pub clock: Clock,
    pub buckets: Buckets,
    /// When each reservation ends.
    pub leases: UndoMap<ReservationId, Mono>,
    /// The numbers that may be given out.
    pub numbers: std::ops::Range<u64>,
    /// The last row of `doomed` whose work has met a lost page, or 0.
    pub stuck_deletion: u64,
    /// The same for `removed`, until the next bucket is deleted.
    pub stuck_bucket: u64,
}

impl Steps for State {
    fn storage(&mut self) -> (&mut Database, &mut Space) {
        (&mut self.db, &mut self.space)
    }

    fn settle(&mut self, settlement: Settlement) {
        self.buckets.settle(settlement);
        self.leases.settle(settlement);
        if settlement == Settlement::Undo {
            // The step may have reserved these numbers.
            self.numbers.end = self.numbers.start;
        }
    }
}

impl State {
    /// Returns an empty state, which the takeover fills.
    pub(crate) fn new(db: Database, identity: VolumeIdentity, config: StoreConfig, now: Now) -> Self {
        Self {
            db,
            losses: Losses::default(),
            space: Space::default(),
            identity,
            config,
            now,
            clock: Clock::default(),
            buckets: Buckets::default(),
            leases: UndoMap::default(),
            numbers: 0..0,
            stuck_deletion: 0,
            stuck_bucket: 0,
        }
    }

    /// Loads what only changes need.
    pub(crate) fn load(&mut self) -> Result {
        let next_number = self.db.setting(NEXT_NUMBER)?.unwrap_or(1);
        self.numbers = next_number..next_number;

        self.clock = Clock::load(&self.db, self.identity.cluster)?;
        Ok(())
    }

    /// Keeps older releases from leading the store.
    pub(crate) fn use_third_format(&self) -> Result {
        self.db.require_format(&CONTENTS, THIRD_FORMAT)
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now.wall_ms()
    }

    /// Notes the time, before anything is dated or ended by it.
    pub(crate) fn advance_clock(&mut self) -> Result {
        let running_ms = match self.config.running {
            Some(running) => running.ms.saturating_add(self.now.mono.since(running.at) / NS_PER_MS),
            None => self.now_ms(),
        };

        self.clock.advance(clamp_to_sql(self.now_ms()), clamp_to_sql(running_ms));
        self.clock.store(&self.db, self.identity.cluster)
    }

    /// Whether the deadline of something that dates from `since_ms` has come, by the date and by the running time.
    pub(crate) fn is_past_deadline(&self, since_ms: u64, deadline_ms: u64) -> bool {
        let overdue_ms = self.now_ms().checked_sub(deadline_ms);
        overdue_ms.is_some_and(|overdue_ms| overdue_ms >= self.clock.delay_ms(clamp_to_sql(since_ms)))
    }

    /// Returns the id for a bucket, a version or an upload. Ids follow the date, so that none comes again after a rollback.
    pub(crate) fn allocate_number(&mut self) -> Result<u64> {
        let number = self.numbers.start.max(self.now_ms() * NUMBERS_PER_MS);
        if number >= self.numbers.end {
            self.numbers.end = number + NUMBERS_AHEAD;
            self.db.set(NEXT_NUMBER, self.numbers.end)?;
        }

        self.numbers.start = number + 1;
        Ok(number)
    }

    /// How long deleted data is kept for downloads. They yield when the garbage takes more than the pool has left.
    pub(crate) fn keep_deleted_ms(&self) -> u64 {
        let Limits { is_pool_full, pool_free_bytes, .. } = self.config.limits;
        let is_tight = is_pool_full || pool_free_bytes.is_some_and(|free| free < self.space.garbage_bytes());
        if is_tight { 0 } else { self.config.keep_deleted_ms.min(KEEP_DELETED_MS_MAX) }
    }
}
