//! The addresses of data. Each one that was ever given out is in at most one row: a *reservation*, a row of the volume's contents, or
//! *garbage*. Data is written only to addresses whose reservation is durable, and a row of garbage goes only after its discard.
//!
//! No address is given out twice. So a late write can only leak space, and a late read can only see zeroes.

use crate::{Database, Done, Error, Io, params};
use placement::files::{DATA_AT, VOLUME_BYTES};
use std::collections::VecDeque;

/// What is reserved at once.
pub const RESERVATION_BYTES: u64 = 256 << 20;
/// Rows of garbage that are discarded side by side, and their bytes.
const ROUND: (u64, u64) = (256, 32 << 20);
/// The first address that was never reserved.
const NEXT: &str = "next address";

/// Addresses.
pub type Range = std::ops::Range<u64>;

/// Who may write to reserved addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner(pub u64);

impl Owner {
    /// Whoever has the database open.
    pub const LEADER: Self = Self(0);
}

/// Sorted, and joined where they touch or overlap.
pub fn merged(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, before| {
        let touches = next.start <= before.end;
        before.end = if touches { before.end.max(next.end) } else { before.end };
        touches
    });
    ranges
}

/// See the module. Times are milliseconds of any monotonic clock.
#[derive(Default)]
pub struct Space {
    next_id: u64,
    /// When the rows of garbage below a number may be discarded.
    ripening: VecDeque<(u64, u64)>,
    ripe_below: u64,
    /// None is left below this number.
    swept_below: u64,
    /// The rows being discarded, each with the addresses that this round takes of it.
    round: Vec<(u64, Range)>,
    in_flight: usize,
    has_failed: bool,
    garbage_bytes: u64,
}

impl Space {
    /// The tag of discards.
    pub const TAG: u64 = 1 << 62;

    /// Takes over from the last leader, whose reservations become garbage.
    pub fn take_over(database: &Database) -> Result<Self, Error> {
        let next_id = database.number("SELECT max(id) FROM garbage", [])?.map_or(0, |id| id + 1);
        let garbage_bytes = database.number("SELECT sum(len) FROM garbage", [])?.unwrap_or(0);
        let mut space = Self { next_id, garbage_bytes, ..Self::default() };
        space.revoke(database, Owner::LEADER)?;
        Ok(space)
    }

    /// The end of all addresses that were ever reserved.
    pub fn end(database: &Database) -> Result<u64, Error> {
        Ok(database.setting(NEXT)?.unwrap_or(DATA_AT))
    }

    /// Reserves new addresses. Nothing may be written there before the next commit.
    pub fn reserve(database: &Database, owner: Owner) -> Result<Range, Error> {
        Self::reserve_bytes(database, owner, RESERVATION_BYTES)
    }

    /// The same for this many, in whole blocks.
    pub fn reserve_bytes(database: &Database, owner: Owner, len: u64) -> Result<Range, Error> {
        let start = Self::end(database)?;
        if start.saturating_add(len) > VOLUME_BYTES {
            return Err(Error::Exhausted);
        }
        database.set(NEXT, start + len)?;
        database.run("INSERT INTO reserved VALUES (?, ?, ?)", [start, len, owner.0])?;
        Ok(start..start + len)
    }

    /// The number of the next row of garbage.
    pub fn mark(&self) -> u64 {
        self.next_id
    }

    /// Whether any garbage from such a number on may have been discarded.
    pub fn has_reached(&self, mark: u64) -> bool {
        self.ripe_below > mark
    }

    /// The length of all garbage.
    pub fn garbage_bytes(&self) -> u64 {
        self.garbage_bytes
    }

    /// Takes whole blocks out of the leader's reservation. The flag says that this is a new one.
    pub fn allocate(&mut self, database: &Database, len: u64) -> Result<(u64, bool), Error> {
        let found =
            database.number("SELECT address FROM reserved WHERE owner = 0 AND len >= ? LIMIT 1", [len])?;
        let address = match found {
            Some(address) => address,
            None => {
                self.revoke(database, Owner::LEADER)?;
                Self::reserve(database, Owner::LEADER)?.start
            }
        };
        Self::take(database, Owner::LEADER, address..address + len)?;
        Ok((address, found.is_none()))
    }

    /// Takes addresses out of an owner's reservation, if it has them all.
    pub fn take(database: &Database, owner: Owner, range: Range) -> Result<bool, Error> {
        let sql = "SELECT address, address + len, owner FROM reserved WHERE address <= ? ORDER BY address DESC LIMIT 1";
        let found =
            database.one(sql, [range.start], |row| Ok((row.get(0)?, row.get(1)?, Owner(row.get(2)?))))?;
        let Some((start, end, _)) = found.filter(|(_, end, own)| *own == owner && range.end <= *end) else {
            return Ok(false);
        };
        database.run("DELETE FROM reserved WHERE address = ?", [start])?;
        for rest in [start..range.start, range.end..end].into_iter().filter(|rest| !rest.is_empty()) {
            database
                .run("INSERT INTO reserved VALUES (?, ?, ?)", [rest.start, rest.end - rest.start, owner.0])?;
        }
        Ok(true)
    }

    /// Makes garbage of what an owner has reserved.
    pub fn revoke(&mut self, database: &Database, owner: Owner) -> Result<(), Error> {
        let sql = "DELETE FROM reserved WHERE owner = ? RETURNING address, address + len";
        let ranges = database.all(sql, [owner.0], |row| Ok(row.get(0)?..row.get(1)?))?;
        self.free(database, ranges)
    }

    /// Makes garbage of whole blocks that are in no other row.
    pub fn free(&mut self, database: &Database, ranges: Vec<Range>) -> Result<(), Error> {
        for range in merged(ranges) {
            database.run(
                "INSERT INTO garbage VALUES (?, ?, ?)",
                [self.next_id, range.start, range.end - range.start],
            )?;
            self.next_id += 1;
            self.garbage_bytes += range.end - range.start;
        }
        Ok(())
    }

    /// All garbage so far is durable, and may be discarded from this time on.
    pub fn committed(&mut self, ripe_at_ms: u64) {
        let at_ms = ripe_at_ms.next_multiple_of(250);
        match self.ripening.back_mut() {
            Some((last_ms, below)) if *last_ms == at_ms => *below = self.next_id,
            Some((_, below)) if *below == self.next_id => {}
            None if self.ripe_below == self.next_id => {}
            _ => self.ripening.push_back((at_ms, self.next_id)),
        }
    }

    /// When `sweep` has something to do.
    pub fn due_ms(&self) -> Option<u64> {
        match () {
            () if self.in_flight > 0 => None,
            () if self.swept_below < self.ripe_below => Some(0),
            () => self.ripening.front().map(|(at_ms, _)| *at_ms),
        }
    }

    /// Starts the next round of discards, if one is due.
    pub fn sweep(&mut self, database: &Database, now_ms: u64) -> Result<(), Error> {
        while let Some((_, below)) = self.ripening.front().filter(|(at_ms, _)| *at_ms <= now_ms) {
            self.ripe_below = *below;
            self.ripening.pop_front();
        }
        if self.due_ms() != Some(0) {
            return Ok(());
        }
        let (rows, mut bytes_left) = ROUND;
        let sql = "SELECT id, address, len FROM garbage WHERE id < ? ORDER BY id LIMIT ?";
        database.each(sql, [self.ripe_below, rows], |row| {
            let (address, len) = (row.get::<_, u64>(1)?, row.get::<_, u64>(2)?.min(bytes_left));
            bytes_left -= len;
            self.round.extend((len > 0).then_some((row.get(0)?, address..address + len)));
            Ok(())
        })?;
        if self.round.is_empty() {
            self.swept_below = self.ripe_below;
        }
        for range in merged(self.round.iter().map(|(_, range)| range.clone()).collect()) {
            database.submit(Io::Discard { address: range.start, len: range.end - range.start }, Self::TAG);
            self.in_flight += 1;
        }
        Ok(())
    }

    /// Takes the completion of a discard. After a failure, as of a clone in a full pool, its round goes to the end of the queue.
    pub fn discarded(&mut self, database: &Database, done: &Done) -> Result<(), Error> {
        self.has_failed |= done.result.is_err();
        self.in_flight = self.in_flight.saturating_sub(1);
        if self.in_flight > 0 {
            return Ok(());
        }
        let (round, has_failed) = (std::mem::take(&mut self.round), std::mem::take(&mut self.has_failed));
        for (id, range) in &round {
            let len = range.end - range.start;
            self.garbage_bytes = self.garbage_bytes.saturating_sub(len);
            if database.run("DELETE FROM garbage WHERE id = ? AND len = ?", params![id, len])? == 0 {
                database.run(
                    "UPDATE garbage SET address = address + ?2, len = len - ?2 WHERE id = ?1",
                    params![id, len],
                )?;
            }
        }
        self.free(database, round.into_iter().filter(|_| has_failed).map(|(_, range)| range).collect())
    }
}
