//! When a deadline has come: its date is there, and the cluster has run for its whole length. That is the rule of the trash
//! (`meta::clock`), so no wrong clock ends a lock or an object early.
//!
//! Rows have only dates. The running time at a date follows from the *lag* of that moment: the date less the running time. The lag
//! changes only when the cluster has been down or its date has jumped, so the store keeps one row for each period of equal lag.

use volume::{Database, Result, params};

/// A change of the lag by no more than this is noise from reading two clocks.
const NOISE_MS: i64 = 2_000;
/// How far the running time may fall back: a cluster that crashes continues from what it has stored last.
const SETBACK_MS: i64 = 120_000;
/// Beyond this many periods, the two most alike become one, which only delays deadlines.
const PERIODS_MAX: usize = 256;

/// Dates that the store has lived through. After a jump back, periods overlap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Period {
    first_ms: i64,
    last_ms: i64,
    lag_ms: i64,
}

/// The history of a store's lag.
#[derive(Default)]
pub(crate) struct Clock {
    /// The periods in the order in which they came. The last has no end, and the first no beginning unless earlier ones are lost.
    periods: Vec<Period>,
    is_stored: bool,
    /// Periods are lost, so a date that is in none may stand for any running time before the next one.
    lacks_history: bool,
}

impl Clock {
    /// Each cluster has a running time of its own, so a copy from another one starts over.
    pub(crate) fn load(db: &Database, cluster: u64) -> Result<Self> {
        let sql = "SELECT first, last, lag FROM periods WHERE cluster = ? ORDER BY id";
        let periods = db.query_all(sql, [cluster as i64], |row| {
            Ok(Period { first_ms: row.get(0)?, last_ms: row.get(1)?, lag_ms: row.get(2)? })
        })?;
        let lacks_history = match periods.first() {
            Some(first) => first.first_ms != 0,
            None => db.query_u64("SELECT 1 FROM periods WHERE cluster IS NULL", [])?.is_some(),
        };
        Ok(Self { periods, is_stored: true, lacks_history })
    }

    /// Tells the next leader by a row without a cluster that the table is empty because of a loss.
    pub(crate) fn mark_history_lost(db: &Database) -> Result {
        db.execute("INSERT INTO periods DEFAULT VALUES", [])?;
        Ok(())
    }

    /// Writes the periods if they have changed, in the transaction that first dates something by them.
    pub(crate) fn store(&mut self, db: &Database, cluster: u64) -> Result {
        if self.is_stored {
            return Ok(());
        }

        db.execute("DELETE FROM periods", [])?;
        for period in &self.periods {
            let values = params![cluster as i64, period.first_ms, period.last_ms, period.lag_ms];
            db.execute("INSERT INTO periods VALUES (NULL, ?, ?, ?, ?)", values)?;
        }
        self.is_stored = true;
        Ok(())
    }

    /// Takes a reading of the cluster's time, and begins a new period if the lag has changed.
    pub(crate) fn advance(&mut self, date_ms: i64, running_ms: i64) {
        let lag_ms = date_ms - running_ms;
        let first_ms = match self.periods.last_mut() {
            Some(current) if current.lag_ms.abs_diff(lag_ms) <= NOISE_MS.unsigned_abs() => return,
            Some(current) => {
                let reached_ms = running_ms.saturating_add(current.lag_ms);
                current.last_ms = reached_ms.max(current.first_ms).saturating_add(SETBACK_MS);
                date_ms - NOISE_MS
            }
            None if self.lacks_history => date_ms,
            None => 0,
        };

        self.periods.push(Period { first_ms, last_ms: i64::MAX, lag_ms });
        self.is_stored = false;
        if self.periods.len() > PERIODS_MAX {
            self.merge_closest();
        }
    }

    /// Merges the two neighbouring periods whose lags differ least. The current period is left alone.
    fn merge_closest(&mut self) {
        let Some((_, past)) = self.periods.split_last() else { return };
        let neighbours = past.iter().zip(past.iter().skip(1)).enumerate();
        let closest = neighbours.min_by_key(|(_, (earlier, later))| earlier.lag_ms.abs_diff(later.lag_ms));
        let Some((index, (earlier, later))) = closest else { return };

        let merged = Period {
            first_ms: earlier.first_ms.min(later.first_ms),
            last_ms: earlier.last_ms.max(later.last_ms),
            lag_ms: earlier.lag_ms.min(later.lag_ms),
        };
        self.periods.splice(index..=index + 1, [merged]);
    }

    /// The time since this date for which the cluster has not run.
    pub(crate) fn delay_ms(&self, since_ms: i64) -> u64 {
        // A date that has come twice counts from the last time, which makes nothing older than it is. Only a leader of an earlier
        // release leaves dates between the periods. They count to the next.
        let not_before = self.periods.iter().rev().filter(|period| period.last_ms >= since_ms);
        let then = not_before.min_by_key(|period| period.first_ms.max(since_ms));

        let Some((then, now)) = then.zip(self.periods.last()) else { return 0 };

        let unknown_ms = if self.lacks_history { then.first_ms.saturating_sub(since_ms).max(0) } else { 0 };
        now.lag_ms.saturating_sub(then.lag_ms).saturating_add(unknown_ms).max(0).unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = s3_protocol::DAY_MS as i64;

    /// Every sequence of five days, each with a right clock, a wrong one, or after an outage.
    #[test]
    fn nothing_counts_as_older_than_the_cluster_has_run() {
        const ERRORS: [i64; 5] = [0, 30 * DAY, -30 * DAY, -DAY, 0];
        for case in 0..5_usize.pow(5) {
            let mut clock = Clock::default();
            let mut down_ms = 0;
            let mut dated = Vec::new();
            for day in 0..5 {
                let kind = case / 5_usize.pow(day) % 5;
                down_ms += if kind == 4 { 3 * DAY } else { 0 };
                let running_ms = (1000 + i64::from(day)) * DAY;
                let date_ms = running_ms + down_ms + ERRORS[kind];
                clock.advance(date_ms, running_ms);
                dated.push((date_ms, running_ms));

                for (since_ms, ran_ms) in &dated {
                    let age_ms = date_ms - since_ms - clock.delay_ms(*since_ms) as i64;
                    assert!(age_ms <= running_ms - ran_ms, "case {case}, day {day}");
                }
            }
        }
    }

    #[test]
    fn only_outages_since_a_date_delay_it_and_a_passing_error_does_not() {
        let mut clock = Clock::default();
        for (date, running) in [(100, 100), (112, 110), (150, 118), (121, 119)] {
            clock.advance(date * DAY, running * DAY);
        }
        assert_eq!([50, 105, 115].map(|day| clock.delay_ms(day * DAY) as i64 / DAY), [2, 2, 0]);
    }

    #[test]
    fn a_restart_does_not_delay_what_is_written_just_after_it() {
        let mut clock = Clock::default();
        clock.advance(DAY, DAY);
        clock.advance(DAY + 50_000, DAY);
        assert_eq!([40_000, 51_000].map(|ms| clock.delay_ms(DAY + ms)), [50_000, 0]);
    }

    #[test]
    fn many_outages_take_bounded_room_and_all_count() {
        let mut clock = Clock::default();
        for day in 0..1000 {
            clock.advance(2 * day * DAY, day * DAY);
        }
        assert_eq!(clock.periods.len(), PERIODS_MAX);
        assert!((0..1000).all(|day| clock.delay_ms(2 * day * DAY) as i64 >= (999 - day) * DAY));
    }
}
