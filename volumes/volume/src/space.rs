//! The addresses of data.
//!
//! # Invariants
//!
//! - Each address that was ever given out is in at most one row: a *reservation*, a row of the volume's contents, or *garbage*.
//! - No address is given out twice. So a late write can only leak space, and a late read can only see zeroes.
//! - Data is written only to addresses whose reservation is durable, and a row of garbage goes only after its discard.
//! - Garbage is discarded in the order of its ids, one round at a time: `swept_below <= expired_below <= next_id`.

use crate::{Completion, Database, Error, Fault, Io, Result, Settlement};
use placement::files::DATA_AT;
use placement::losses::LEDGER_AT;
use reactor::invariant::holds;
use std::collections::VecDeque;

/// The size of a reservation, unless its owner names one.
pub const RESERVATION_BYTES: u64 = 256 << 20;
/// The bounds of one round of concurrent discards.
const ROUND_ROWS_MAX: u64 = 256;
const ROUND_BYTES_MAX: u64 = 32 << 20;
/// Expiries are rounded up to a multiple of this, which bounds the number of batches.
const EXPIRY_GRANULARITY_MS: u64 = 250;
const DISCARD_TAG: u64 = 1 << 62;
/// Where the ids of garbage continue if the highest one is on a lost page.
const IDS_AFTER_LOSS: u64 = 1 << 61;
/// The setting with the first address that was never reserved.
pub(crate) const NEXT_ADDRESS: &str = "next address";

/// A range of addresses or offsets.
pub type Range = std::ops::Range<u64>;

/// Who may write to reserved addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner(pub u64);

impl Owner {
    /// Whoever has the database open.
    pub const LEADER: Self = Self(0);
    /// The leader's writes in flight that replace lost data.
    pub const RELOCATION: Self = Self(i64::MAX as u64);
}

/// Sorts ranges, and joins those that touch or overlap.
pub fn merged(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, previous| {
        let touches = next.start <= previous.end;
        if touches {
            previous.end = previous.end.max(next.end);
        }
        touches
    });
    ranges
}

/// Blocks that were taken out of the leader's reservation.
pub struct Allocation {
    pub address: u64,
    /// The reservation has just been made, so nothing may be written there before the next commit.
    pub is_newly_reserved: bool,
}

/// The rows of garbage below an id, and the time from which they may be discarded.
struct GarbageBatch {
    below_id: u64,
    expiry_ms: u64,
}

/// The start of a row of garbage, or all of it, while it is being discarded.
struct Discard {
    id: u64,
    range: Range,
}

/// The allocator of addresses and the collector of garbage. Times are milliseconds of any monotonic clock.
#[derive(Default)]
pub struct Space {
    next_id: u64,
    /// The committed garbage that has not expired yet, the oldest first.
    batches: VecDeque<GarbageBatch>,
    /// The rows below this id may be discarded.
    expired_below: u64,
    /// No row is left below this id, except around a lost page. Those wait for the repair.
    swept_below: u64,
    round: Vec<Discard>,
    discards_in_flight: usize,
    has_round_failed: bool,
    garbage_bytes: u64,
    /// What `garbage_bytes` was before the current step. The ids of a step that is undone just stay unused.
    settled_garbage_bytes: u64,
    /// The leader's own reservations begin here. An earlier one's may have been written to.
    own_from: u64,
    /// Changes are not durable, so new garbage must never be discarded.
    is_read_only: bool,
}

impl Space {
    /// Takes over from the last leader, whose reservations become garbage.
    pub(crate) fn take_over(db: &Database, expiry_ms: u64) -> Result<Self> {
        let last_id = db.attempt(|| db.query_u64("SELECT max(id) FROM garbage", []))?;
        let next_id = last_id.map_or(IDS_AFTER_LOSS, |id| id.map_or(0, |id| id + 1));
        let garbage_bytes =
            db.attempt(|| db.query_u64("SELECT sum(len) FROM garbage", []))?.flatten().unwrap_or(0);

        let mut space = Self { next_id, garbage_bytes, own_from: Self::end(db)?, ..Self::default() };
        space.schedule_discard(expiry_ms);
        space.is_read_only = db.is_read_only();
        db.attempt(|| space.revoke(db, Owner::LEADER))?;
        db.attempt(|| space.revoke(db, Owner::RELOCATION))?;
        Ok(space)
    }

    pub(crate) fn settle(&mut self, settlement: Settlement) {
        match settlement {
            Settlement::Keep => self.settled_garbage_bytes = self.garbage_bytes,
            Settlement::Undo => self.garbage_bytes = self.settled_garbage_bytes,
        }
    }

    /// The end of all addresses that were ever reserved.
    pub fn end(db: &Database) -> Result<u64> {
        Ok(db.setting(NEXT_ADDRESS)?.unwrap_or(DATA_AT))
    }

    /// Reserves [`RESERVATION_BYTES`] of new addresses. Nothing may be written there before the next commit.
    pub fn reserve(db: &Database, owner: Owner) -> Result<Range> {
        Self::reserve_bytes(db, owner, RESERVATION_BYTES)
    }

    /// Reserves `len` new addresses, which must be whole blocks. Nothing may be written there before the next commit.
    pub fn reserve_bytes(db: &Database, owner: Owner, len: u64) -> Result<Range> {
        let start = Self::end(db)?;
        if start.saturating_add(len) > LEDGER_AT {
            return Err(Error::Exhausted);
        }

        db.set(NEXT_ADDRESS, start + len)?;
        db.execute("INSERT INTO reserved VALUES (?, ?, ?)", [start, len, owner.0])?;
        Ok(start..start + len)
    }

    pub fn next_garbage_id(&self) -> u64 {
        self.next_id
    }

    /// Whether any garbage with this id or a later one may have been discarded.
    pub fn may_have_discarded(&self, garbage_id: u64) -> bool {
        // A leader that only reads may follow another under the same hold.
        self.is_read_only || self.expired_below > garbage_id
    }

    pub fn garbage_bytes(&self) -> u64 {
        self.garbage_bytes
    }

    /// Takes whole blocks out of the leader's reservation, which is replaced if it is too short.
    pub fn allocate(&mut self, db: &Database, len: u64) -> Result<Allocation> {
        let sql = "SELECT address FROM reserved WHERE owner = 0 AND len >= ? AND address >= ? LIMIT 1";
        let reserved = db.query_u64(sql, [len, self.own_from])?;
        let address = match reserved {
            Some(address) => address,
            None => {
                db.attempt(|| self.revoke(db, Owner::LEADER))?;
                Self::reserve(db, Owner::LEADER)?.start
            }
        };

        Self::take(db, Owner::LEADER, address..address + len)?;
        Ok(Allocation { address, is_newly_reserved: reserved.is_none() })
    }

    /// Takes addresses out of an owner's reservation. Returns false, and changes nothing, unless it has them all.
    pub fn take(db: &Database, owner: Owner, range: Range) -> Result<bool> {
        let sql = "SELECT address, address + len, owner FROM reserved WHERE address <= ? ORDER BY address DESC LIMIT 1";
        let Some((start, end, holder)) = db.query_row(sql, [range.start], |row| row.try_into())? else {
            return Ok(false);
        };
        if Owner(holder) != owner || range.end > end {
            return Ok(false);
        }

        db.execute("DELETE FROM reserved WHERE address = ?", [start])?;
        for rest in [start..range.start, range.end..end] {
            if !rest.is_empty() {
                let len = rest.end - rest.start;
                db.execute("INSERT INTO reserved VALUES (?, ?, ?)", [rest.start, len, owner.0])?;
            }
        }
        Ok(true)
    }

    /// Makes garbage of what an owner has reserved.
    pub fn revoke(&mut self, db: &Database, owner: Owner) -> Result {
        let sql = "DELETE FROM reserved WHERE owner = ? RETURNING address, address + len";
        let ranges = db.query_all(sql, [owner.0], |row| Ok(row.get(0)?..row.get(1)?))?;
        self.free(db, ranges)
    }

    /// Makes garbage of whole blocks that are in no other row.
    pub fn free(&mut self, db: &Database, ranges: Vec<Range>) -> Result {
        for range in merged(ranges) {
            let len = range.end - range.start;
            db.execute("INSERT INTO garbage VALUES (?, ?, ?)", [self.next_id, range.start, len])?;
            self.next_id += 1;
            self.garbage_bytes += len;
        }
        Ok(())
    }

    /// Allows all garbage so far, which must be durable, to be discarded from this time on.
    pub(crate) fn schedule_discard(&mut self, expiry_ms: u64) {
        let scheduled_below = self.batches.back().map_or(self.expired_below, |last| last.below_id);
        if scheduled_below == self.next_id || self.is_read_only {
            return;
        }

        let expiry_ms = expiry_ms.next_multiple_of(EXPIRY_GRANULARITY_MS);
        match self.batches.back_mut() {
            Some(last) if last.expiry_ms == expiry_ms => last.below_id = self.next_id,
            _ => self.batches.push_back(GarbageBatch { below_id: self.next_id, expiry_ms }),
        }
    }

    /// When `sweep` has something to do.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        if self.discards_in_flight > 0 {
            None
        } else if self.swept_below < self.expired_below {
            Some(0)
        } else {
            self.batches.front().map(|batch| batch.expiry_ms)
        }
    }

    /// Starts the next round of discards, if one is due.
    pub(crate) fn sweep(&mut self, db: &Database, now_ms: u64) -> Result {
        while let Some(batch) = self.batches.front()
            && batch.expiry_ms <= now_ms
        {
            self.expired_below = batch.below_id;
            self.batches.pop_front();
        }
        holds(self.swept_below <= self.expired_below && self.expired_below <= self.next_id);

        if self.discards_in_flight == 0 && self.swept_below < self.expired_below {
            self.start_round(db)?;
        }
        Ok(())
    }

    fn load_round(&mut self, db: &Database) -> Result {
        let mut bytes_left = ROUND_BYTES_MAX;
        let sql = "SELECT id, address, len FROM garbage WHERE id >= ? AND id < ? ORDER BY id LIMIT ?";
        db.for_each_row(sql, [self.swept_below, self.expired_below, ROUND_ROWS_MAX], |row| {
            let (id, address, len): (u64, u64, u64) = row.try_into()?;
            let len = len.min(bytes_left);
            if len > 0 {
                bytes_left -= len;
                self.round.push(Discard { id, range: address..address + len });
            }
            Ok(())
        })
    }

    fn start_round(&mut self, db: &Database) -> Result {
        holds(self.round.is_empty());

        // A lost page ends the round early.
        db.attempt(|| self.load_round(db))?;
        if self.round.is_empty() {
            self.swept_below = self.expired_below;
        }

        let ranges = self.round.iter().map(|discard| discard.range.clone()).collect();
        for range in merged(ranges) {
            db.submit(Io::Discard { address: range.start, len: range.end - range.start }, DISCARD_TAG);
            self.discards_in_flight += 1;
        }
        Ok(())
    }

    /// Handles completed discards, and returns the next completion of the caller's own I/O. It fails if the image is lost.
    pub fn next_completion(&mut self, db: &Database) -> Result<Option<Completion>> {
        while let Some(completion) = db.next_completion() {
            if completion.result == Err(Fault::Lost) {
                return Err(Error::Device(Fault::Lost));
            }
            if completion.tag != DISCARD_TAG {
                return Ok(Some(completion));
            }

            self.has_round_failed |= completion.result.is_err();
            self.discards_in_flight = self.discards_in_flight.saturating_sub(1);
            if self.discards_in_flight == 0 && db.attempt(|| self.finish_round(db))?.is_none() {
                self.swept_below = self.expired_below;
            }
        }
        Ok(None)
    }

    fn finish_round(&mut self, db: &Database) -> Result {
        let round = std::mem::take(&mut self.round);
        for Discard { id, range } in &round {
            let len = range.end - range.start;
            self.garbage_bytes = self.garbage_bytes.saturating_sub(len);

            let deleted = db.execute("DELETE FROM garbage WHERE id = ? AND len = ?", [*id, len])?;
            if deleted == 0 {
                db.execute(
                    "UPDATE garbage SET address = address + ?2, len = len - ?2 WHERE id = ?1",
                    [*id, len],
                )?;
            }
        }

        // After a failure, as of a clone in a full pool, the whole round goes to the end of the queue.
        if self.has_round_failed {
            self.has_round_failed = false;
            self.free(db, round.into_iter().map(|discard| discard.range).collect())?;
        }
        Ok(())
    }
}
