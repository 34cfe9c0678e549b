//! Dates in UTC, and the periods of schedules. Times are milliseconds since 1970.

/// Seconds in an hour.
pub const HOUR_S: u64 = 3_600;
/// Seconds in a day.
pub const DAY_S: u64 = 24 * HOUR_S;
/// Seconds in a week.
pub const WEEK_S: u64 = 7 * DAY_S;
/// Seconds in the mean month. A length that is a multiple of it stands for that many calendar months.
pub const MONTH_S: u64 = 2_629_746;
/// Seconds in the mean year.
pub const YEAR_S: u64 = 12 * MONTH_S;

/// Clocks that differ by no more than this agree, in milliseconds. What nodes have reported is up to a minute old, and older
/// while the metadata has no leader.
pub const OFF_MAX_MS: u64 = 5 * 60_000;

const DAY_MS: u64 = DAY_S * 1000;
/// Days from 1 March of the year 0 to 1970. Years that begin in March have their leap day last.
const EPOCH_DAYS: u64 = 719_468;

/// Year, month and day in the Gregorian calendar.
fn calendar(ms: u64) -> (u64, u64, u64) {
    let since = ms / DAY_MS + EPOCH_DAYS;
    let (era, of_era) = (since / 146_097, since % 146_097);
    let year_of_era = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    (year_of_era + era * 400 + u64::from(month <= 2), month, day)
}

/// The month of a time, counted from January 1970.
fn month_of(ms: u64) -> u64 {
    let (year, month, _) = calendar(ms);
    (year - 1970) * 12 + month - 1
}

/// When such a month begins.
fn month_begin_ms(month: u64) -> u64 {
    let since = month.min(u32::MAX.into()) + 1970 * 12 - 2;
    let (year, from_march) = (since / 12, since % 12);
    (365 * year + year / 4 - year / 100 + year / 400 + (153 * from_march + 2) / 5 - EPOCH_DAYS) * DAY_MS
}

/// A date for people.
pub fn date(ms: u64) -> String {
    let ((year, month, day), seconds) = (calendar(ms), ms / 1000 % DAY_S);
    let (hour, minute, second) = (seconds / HOUR_S, seconds / 60 % 60, seconds % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

/// When a day begins, if there is such a day.
pub fn day_begin_ms(year: u16, month: u8, day: u8) -> Option<u64> {
    let (year, month, day) = (u64::from(year), u64::from(month), u64::from(day));
    let ms =
        month_begin_ms(year.checked_sub(1970)? * 12 + month.checked_sub(1)?) + day.checked_sub(1)? * DAY_MS;
    (calendar(ms) == (year, month, day)).then_some(ms)
}

/// The calendar months that a length stands for, if any.
pub fn months(seconds: u64) -> Option<u64> {
    (seconds > 0 && seconds.is_multiple_of(MONTH_S)).then_some(seconds / MONTH_S)
}

/// A time plus a length. Days that the last month lacks run into the next one.
pub fn later(ms: u64, seconds: u64) -> u64 {
    let month = month_of(ms);
    match months(seconds) {
        Some(count) => month_begin_ms(month + count).saturating_add(ms.saturating_sub(month_begin_ms(month))),
        None => ms.saturating_add(seconds.saturating_mul(1000)),
    }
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
        let step =
            |value: u64, length: u64| (value / length).saturating_add(count.into()).saturating_mul(length);
        at_ms.saturating_add(match months(self.seconds) {
            Some(length) => month_begin_ms(step(month_of(ms), length)),
            None => step(ms, self.seconds.saturating_mul(1000).max(1)),
        })
    }

    /// The name of the period in which a time lies, like `hourly-20310405-060000`.
    pub fn name(self, ms: u64) -> String {
        let time = date(self.begin_ms(ms)).trim_end_matches(" UTC").replace(['-', ':'], "").replace(' ', "-");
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
}
