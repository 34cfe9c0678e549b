//! Times as people write them: lengths, ends and times of day.
//!
//! [`Seconds`] is for waits, where a wrong reading does no harm. [`Lifetime`] is for times after which data is destroyed: it refuses
//! what could mean something longer.

use meta::date::{self, DAY_S, HOUR_S, MONTH_S, WEEK_S, YEAR_S};
use std::fmt;
use std::str::FromStr;

/// The longest length.
const LENGTH_MAX_S: u64 = 100 * YEAR_S;
/// The largest number without a unit. A larger one is probably a point in time.
const BARE_MAX_S: u64 = 366 * DAY_S;

/// A length of time, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seconds(pub u64);

/// The numbers of a length with their units: `1h 30m` has two.
fn terms(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let in_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.trim();
    std::iter::from_fn(move || {
        let (number, tail) = rest.split_at(rest.find(|c| !in_number(c)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(in_number).unwrap_or(tail.len()));
        (!std::mem::replace(&mut rest, tail).is_empty()).then_some((number, unit.trim()))
    })
}

impl FromStr for Seconds {
    type Err = String;

    /// `90`, `90s`, `10 min`, `1.5h`, `1h30m`, `2d`, `1w`, `3mo`, `1y`.
    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || {
            format!("'{text}' is no time from 1 second to 100 years: write 90s, 10m, 2h, 7d, 4w, 3mo or 1y")
        };
        if text.contains(',') {
            return Err(format!("'{text}' has a comma: write decimals with a point, like 1.5h"));
        }
        let mut sum = 0.0;
        for (digits, unit) in terms(text) {
            let number: f64 = digits.parse().map_err(|_| bad())?;
            let unit_s = match unit.to_lowercase().as_str() {
                "" if digits == text.trim() && number <= BARE_MAX_S as f64 => 1,
                "s" | "sec" | "second" | "seconds" => 1,
                "m" | "min" | "minute" | "minutes" => 60,
                "h" | "hour" | "hours" => HOUR_S,
                "d" | "day" | "days" => DAY_S,
                "w" | "week" | "weeks" => WEEK_S,
                "mo" | "month" | "months" => MONTH_S,
                "y" | "year" | "years" => YEAR_S,
                _ => return Err(bad()),
            };
            sum += number * unit_s as f64;
        }
        if (1.0..=LENGTH_MAX_S as f64).contains(&sum) { Ok(Self(sum as u64)) } else { Err(bad()) }
    }
}

impl fmt::Display for Seconds {
    /// Whole months or years, or else the two largest units.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(months) = date::months(self.0) {
            let (count, unit) =
                if months.is_multiple_of(12) { (months / 12, "year") } else { (months, "month") };
            return write!(f, "{count} {unit}{}", if count == 1 { "" } else { "s" });
        }
        let all = [
            (self.0 / DAY_S, "d"),
            (self.0 / HOUR_S % 24, "h"),
            (self.0 / 60 % 60, "min"),
            (self.0 % 60, "s"),
        ];
        let mut parts = all.into_iter().skip_while(|(count, _)| *count == 0);
        let (count, unit) = parts.next().unwrap_or((0, "s"));
        write!(f, "{count} {unit}")?;
        parts
            .next()
            .filter(|(count, _)| *count > 0)
            .map_or(Ok(()), |(count, unit)| write!(f, " {count} {unit}"))
    }
}

/// A length of time after which data is destroyed, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lifetime(pub u64);

impl FromStr for Lifetime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Seconds(seconds) = text.parse()?;
        let mut after_hours = false;
        for (number, unit) in terms(text) {
            let choice = match unit {
                "" if seconds < HOUR_S => {
                    format!("{number}d for days, {number}h for hours or {number}s for seconds")
                }
                "" if is_day(number) => format!("a date like 2031-04-05, or {number}s for seconds"),
                "M" if !after_hours => format!("{number}mo for months or {number}min for minutes"),
                _ => {
                    after_hours = unit.starts_with(['h', 'H']);
                    continue;
                }
            };
            return Err(format!("'{text}' is ambiguous: write {choice}"));
        }
        Ok(Self(seconds))
    }
}

/// Whether digits are a day of this century, like 20310405. No whole number of hours in seconds is one.
fn is_day(digits: &str) -> bool {
    let day = || parse_date(&format!("{}-{}-{}", digits.get(..4)?, digits.get(4..6)?, digits.get(6..)?));
    digits.len() == 8 && digits.starts_with("20") && day().is_some()
}

/// When something ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum End {
    /// It does not.
    #[default]
    Never,
    /// After this many seconds.
    After(u64),
    /// At this time, in milliseconds since 1970.
    At(u64),
}

impl End {
    /// Of data: `never`, a date or a [`Lifetime`].
    pub fn of_data(text: &str) -> Result<Self, String> {
        Self::fixed(text).unwrap_or_else(|| text.parse().map(|Lifetime(seconds)| Self::After(seconds)))
    }

    /// Of something that is easy to get again: `never`, a date or [`Seconds`].
    pub fn of_permission(text: &str) -> Result<Self, String> {
        Self::fixed(text).unwrap_or_else(|| text.parse().map(|Seconds(seconds)| Self::After(seconds)))
    }

    /// `None` for a length.
    fn fixed(text: &str) -> Option<Result<Self, String>> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("never") {
            return Some(Ok(Self::Never));
        }
        let bad = || {
            format!(
                "'{text}' is no date: write 2031-04-05, or add a time with its zone, like '2031-04-05 18:00 UTC' or \
                 2031-04-05T18:00+02:00"
            )
        };
        let is_date = text.starts_with(|c: char| c.is_ascii_digit())
            && (text.contains(['-', '/'])
                || text.matches('.').count() > 1 && !text.contains(char::is_alphabetic));
        is_date.then(|| parse_date(text).map(Self::At).ok_or_else(bad))
    }
}

/// A day without a time lasts to its end, in UTC.
fn parse_date(text: &str) -> Option<u64> {
    let (day, time) = text.split_once(['T', ' ']).unwrap_or((text, "23:59:59Z"));
    let mut parts = day.splitn(3, '-');
    let day_ms = date::day_begin_ms(
        parts.next()?.parse().ok()?,
        parts.next()?.parse().ok()?,
        parts.next()?.parse().ok()?,
    )?;
    let (time, zone) = time.split_at(time.find(['Z', 'U', '+', '-'])?);
    let ms = |text: &str| text.parse().ok().map(|TimeOfDay(seconds)| u64::from(seconds) * 1000);
    let local_ms = day_ms + ms(time)?;
    let offset_ms = |text: &str| ms(text).or_else(|| ms(&format!("{}:{}", text.get(..2)?, text.get(2..)?)));
    match zone.split_at(1) {
        ("Z", "") | ("U", "TC") => Some(local_ms),
        ("+", offset) => local_ms.checked_sub(offset_ms(offset)?),
        ("-", offset) => Some(local_ms + offset_ms(offset)?),
        _ => None,
    }
}

/// Seconds after midnight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeOfDay(pub u32);

impl FromStr for TimeOfDay {
    type Err = String;

    /// `2:30`, `02:30:15`.
    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Option<Vec<u32>> = text.trim().split(':').map(|part| part.parse().ok()).collect();
        match parts.as_deref() {
            Some(&[hour @ 0..24, minute @ 0..60, ref rest @ ..]) if matches!(rest, [] | [0..60]) => {
                Ok(Self(hour * 3_600 + minute * 60 + rest.first().unwrap_or(&0)))
            }
            _ => Err(format!("'{text}' is no time of day: write one from 00:00 to 23:59")),
        }
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02}", self.0 / 3_600, self.0 / 60 % 60)?;
        match self.0 % 60 {
            0 => Ok(()),
            second => write!(f, ":{second:02}"),
        }
    }
}

/// A time that has passed, in one unit. `days` is the word for the largest.
pub fn rounded(seconds: u64, days: &str) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / HOUR_S),
        _ => format!("{} {days}", seconds / DAY_S),
    }
}

/// Microseconds as milliseconds.
pub fn millis(us: u64) -> String {
    if us >= 10_000 { format!("{} ms", us / 1000) } else { format!("{:.1} ms", us as f64 / 1000.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        for (text, shown) in [
            ("90", "1 min 30 s"),
            ("10 min", "10 min"),
            ("3M", "3 min"),
            ("1.5H", "1 h 30 min"),
            ("1h 30m", "1 h 30 min"),
            ("2days", "2 d"),
            ("2w", "14 d"),
            ("3mo", "3 months"),
            ("1y", "1 year"),
        ] {
            assert_eq!(text.parse::<Seconds>().unwrap().to_string(), shown);
        }
        for bad in ["", "0", "-5m", "h", "1h30", "5 ms", "1e9", "101y", "1900000000", "never"] {
            assert!(bad.parse::<Seconds>().is_err(), "{bad:?} is accepted");
        }
        assert!("1,5h".parse::<Seconds>().unwrap_err().contains("comma"));
    }

    #[test]
    fn a_lifetime_is_never_guessed() {
        for text in ["7", " 3599 ", "1.5", "3M", "3 M", "1y6M", "20281226"] {
            assert!(End::of_data(text).unwrap_err().contains("ambiguous"), "{text}");
            assert!(End::of_permission(text).is_ok(), "{text}");
        }
        for (text, seconds) in [
            ("3600", 3_600),
            ("20736000", 20_736_000),
            ("7s", 7),
            ("3m", 180),
            ("3MIN", 180),
            ("1H30M", 5_400),
        ] {
            assert_eq!(End::of_data(text), Ok(End::After(seconds)));
        }
    }

    #[test]
    fn a_date_names_one_instant() {
        for (text, shown) in [
            ("2031-04-05", "2031-04-05 23:59:59 UTC"),
            ("2031-04-05 18:00:07 UTC", "2031-04-05 18:00:07 UTC"),
            ("2031-04-05T18:00Z", "2031-04-05 18:00:00 UTC"),
            ("2031-04-05T01:00:00+02:00", "2031-04-04 23:00:00 UTC"),
            ("2031-04-05T01:00+0200", "2031-04-04 23:00:00 UTC"),
            ("2031-04-05 18:00 -07:30", "2031-04-06 01:30:00 UTC"),
        ] {
            assert!(matches!(End::of_data(text), Ok(End::At(ms)) if date::date(ms) == shown), "{text}");
        }
        for bad in ["2031-04-05 18:00", "2031-02-30", "05-04-2031", "4/5/31", "5.4.2031", "2031-04-05T24:00Z"]
        {
            assert!(End::of_data(bad).unwrap_err().contains("no date"), "{bad}");
        }
        assert_eq!(End::of_data("Never"), Ok(End::Never));
    }
}
