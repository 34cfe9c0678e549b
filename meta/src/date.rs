//! Dates in UTC, and the periods of schedules. Times are milliseconds since 1970.

use jiff::SignedDuration;
use jiff::civil::{self, DateTime};

pub const HOUR_S: u64 = 3_600;
pub const DAY_S: u64 = 24 * HOUR_S;
pub const WEEK_S: u64 = 7 * DAY_S;
/// Seconds in the mean month. A length that is a multiple of it stands for that many calendar months.
pub const MONTH_S: u64 = 2_629_746;
/// Seconds in the mean year.
pub const YEAR_S: u64 = 12 * MONTH_S;

/// Clocks that differ by no more than this agree, in milliseconds. What nodes have reported is up to a minute old, and older
/// while the metadata has no leader.
pub const OFF_MAX_MS: u64 = 5 * 60_000;

const DAY_MS: u64 = DAY_S * 1000;
const EPOCH_YEAR: u16 = 1970;
const EPOCH: DateTime = civil::datetime(EPOCH_YEAR as i16, 1, 1, 0, 0, 0, 0);

// `jiff` ends with the year 9999, while records and flags may hold any `u64`. The Gregorian calendar repeats every 400 years, so
// `jiff` converts the time within that cycle, and whole cycles are added.
const CYCLE_YEARS: u64 = 400;
const CYCLE_MONTHS: u64 = CYCLE_YEARS * 12;
const CYCLE_MS: u64 = CYCLE_YEARS * YEAR_S * 1000;

/// The date and time in the first cycle that differs from this time only in the year.
fn within_cycle(ms: u64) -> DateTime {
    EPOCH.saturating_add(SignedDuration::from_millis((ms % CYCLE_MS) as i64))
}

fn year_of(ms: u64) -> u64 {
    within_cycle(ms).year() as u64 + ms / CYCLE_MS * CYCLE_YEARS
}

/// The month of a time, counted from January 1970.
fn month_of(ms: u64) -> u64 {
    let years = year_of(ms) - u64::from(EPOCH_YEAR);
    years * 12 + within_cycle(ms).month() as u64 - 1
}

/// When a month begins that is counted from January 1970.
fn month_begin_ms(month: u64) -> u64 {
    // The bound keeps the result within a `u64`.
    let month = month.min(u32::MAX.into());
    let month_in_cycle = (month % CYCLE_MONTHS) as i16;

    let first_day = civil::date(EPOCH.year() + month_in_cycle / 12, (month_in_cycle % 12 + 1) as i8, 1);
    let ms_in_cycle = first_day.duration_since(EPOCH.date()).as_millis() as u64;
    month / CYCLE_MONTHS * CYCLE_MS + ms_in_cycle
}

/// Formats a time like `2028-02-29 01:15:00 UTC`.
pub fn date(ms: u64) -> String {
    format!("{}-{} UTC", year_of(ms), within_cycle(ms).strftime("%m-%d %H:%M:%S"))
}

/// When a day begins; `None` if there is no such day, or if it is before 1970.
pub fn day_begin_ms(year: u16, month: u8, day: u8) -> Option<u64> {
    let years = u64::from(year.checked_sub(EPOCH_YEAR)?);
    let year_in_cycle = EPOCH.year() + (years % CYCLE_YEARS) as i16;
    let date = civil::Date::new(year_in_cycle, month.try_into().ok()?, day.try_into().ok()?).ok()?;

    let days_before = date.day_of_year() as u64 - 1;
    Some(month_begin_ms(years * 12) + days_before * DAY_MS)
}

/// The calendar months that a length stands for, if any.
pub fn months(seconds: u64) -> Option<u64> {
    let is_whole_months = seconds > 0 && seconds.is_multiple_of(MONTH_S);
    is_whole_months.then_some(seconds / MONTH_S)
}

/// A time plus a length. Days that the last month lacks run into the next one.
pub fn later(ms: u64, seconds: u64) -> u64 {
    let Some(count) = months(seconds) else { return ms.saturating_add(seconds.saturating_mul(1000)) };

    let month = month_of(ms);
    let ms_into_month = ms.saturating_sub(month_begin_ms(month));
    month_begin_ms(month + count).saturating_add(ms_into_month)
}

/// Periods of one length, counted from 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Period {
    /// The length: see [`MONTH_S`].
    pub seconds: u64,
    /// The time of day from which they count, in seconds after midnight.
    pub at_s: u32,
}

impl Period {
    /// When the period began in which a time lies.
    pub fn begin_ms(self, ms: u64) -> u64 {
        self.begin_after_ms(ms, 0)
    }

    /// When the period begins that comes `count` after the one in which a time lies.
    pub fn begin_after_ms(self, ms: u64, count: u32) -> u64 {
        let at_ms = u64::from(self.at_s) * 1000;
        let ms = ms.saturating_sub(at_ms);
        let advance =
            |value: u64, length: u64| (value / length).saturating_add(count.into()).saturating_mul(length);

        let begin_ms = match months(self.seconds) {
            Some(length) => month_begin_ms(advance(month_of(ms), length)),
            None => advance(ms, self.seconds.saturating_mul(1000).max(1)),
        };
        begin_ms.saturating_add(at_ms)
    }

    /// The name of the period in which a time lies, like `hourly-20310405-060000`.
    pub fn name(self, ms: u64) -> String {
        let begin_ms = self.begin_ms(ms);
        let time = format!("{}{}", year_of(begin_ms), within_cycle(begin_ms).strftime("%m%d-%H%M%S"));

        match self.seconds {
            HOUR_S => format!("hourly-{time}"),
            DAY_S => format!("daily-{time}"),
            WEEK_S => format!("weekly-{time}"),
            MONTH_S => format!("monthly-{time}"),
            YEAR_S => format!("yearly-{time}"),
            seconds => format!("every-{seconds}s-{time}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2028-02-29 01:15:00, a Tuesday.
    const LEAP_DAY_MS: u64 = 1_835_399_700_000;

    #[test]
    fn periods_begin_by_the_calendar_at_their_time_of_day() {
        for (seconds, at_s, name, next) in [
            (HOUR_S, 0, "hourly-20280229-010000", "2028-02-29 02:00:00 UTC"),
            (HOUR_S, 9_000, "hourly-20280229-003000", "2028-02-29 01:30:00 UTC"),
            (DAY_S, 9_000, "daily-20280228-023000", "2028-02-29 02:30:00 UTC"),
            (WEEK_S, 0, "weekly-20280224-000000", "2028-03-02 00:00:00 UTC"),
            (MONTH_S, 9_000, "monthly-20280201-023000", "2028-03-01 02:30:00 UTC"),
            (3 * MONTH_S, 0, "every-7889238s-20280101-000000", "2028-04-01 00:00:00 UTC"),
            (YEAR_S, 0, "yearly-20280101-000000", "2029-01-01 00:00:00 UTC"),
        ] {
            let period = Period { seconds, at_s };
            assert_eq!(period.name(LEAP_DAY_MS), name);
            let next_ms = period.begin_after_ms(LEAP_DAY_MS, 1);
            assert_eq!(date(next_ms), next);
            assert_eq!((period.name(next_ms - 1).as_str(), period.begin_ms(next_ms)), (name, next_ms));
        }
    }

    #[test]
    fn months_are_those_of_the_calendar() {
        assert_eq!(day_begin_ms(2028, 2, 29), Some(LEAP_DAY_MS - 75 * 60_000));
        for (year, month, day) in [(2027, 2, 29), (2100, 2, 29), (2028, 13, 1), (2028, 0, 1), (1969, 12, 31)]
        {
            assert_eq!(day_begin_ms(year, month, day), None);
        }
        assert_eq!(date(later(LEAP_DAY_MS, 3 * MONTH_S)), "2028-05-29 01:15:00 UTC");
        assert_eq!(date(later(LEAP_DAY_MS, YEAR_S)), "2029-03-01 01:15:00 UTC");
        assert_eq!(date(later(LEAP_DAY_MS, 30 * DAY_S)), "2028-03-30 01:15:00 UTC");
    }

    #[test]
    fn dates_go_on_after_the_year_9999() {
        const YEAR_10000_MS: u64 = 253_402_300_800_000;
        assert_eq!(day_begin_ms(10_000, 1, 1), Some(YEAR_10000_MS));
        assert_eq!(date(YEAR_10000_MS - 1), "9999-12-31 23:59:59 UTC");
        assert_eq!(date(later(YEAR_10000_MS, 2 * MONTH_S) - 1), "10000-02-29 23:59:59 UTC");
    }
}
