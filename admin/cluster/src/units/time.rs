//! Parses and formats durations, expiry times and times of day.
//!
//! [`Seconds`] is for waits, where a wrong reading does no harm. [`Lifetime`] is for times after which data is destroyed: it refuses
//! what could mean something longer. The other durations differ from `Seconds` only in their range, and in what they have always
//! taken without a unit.

use jiff::civil::Time;
use meta::date::{self, DAY_S, HOUR_S, MONTH_S, WEEK_S, YEAR_S};
use std::fmt;
use std::str::FromStr;

const MINUTE_S: u64 = 60;
/// The longest duration that is accepted.
const LENGTH_MAX_S: u64 = 100 * YEAR_S;
/// The largest number without a unit. A larger one is probably a point in time.
const BARE_MAX_S: u64 = 366 * DAY_S;
const SCRUB_INTERVAL_MAX_S: u64 = 10 * YEAR_S;

/// A length of time, in seconds. It is never zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seconds(pub u64);

/// One part of a duration. `1h 30m` has two.
struct Term<'a> {
    number: &'a str,
    unit: &'a str,
}

fn terms(text: &str) -> Vec<Term<'_>> {
    let in_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut terms = Vec::new();
    let mut rest = text.trim();

    while !rest.is_empty() {
        let number_len = rest.find(|c| !in_number(c)).unwrap_or(rest.len());
        let (number, after_number) = rest.split_at(number_len);
        let unit_len = after_number.find(in_number).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_len);

        terms.push(Term { number, unit: unit.trim() });
        rest = after_unit;
    }
    terms
}

impl FromStr for Seconds {
    type Err = String;

    /// Accepts forms like `90`, `90s`, `10 min`, `1.5h`, `1h30m`, `2d`, `1w`, `3mo` and `1y`.
    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || {
            format!(
                "'{text}' is not a time from 1 second to 100 years: write 90s, 10m, 2h, 7d, 4w, 3mo or 1y"
            )
        };
        if text.contains(',') {
            return Err(format!("'{text}' has a comma: write decimals with a point, like 1.5h"));
        }

        let mut sum = 0.0;
        for Term { number: digits, unit } in terms(text) {
            let number: f64 = digits.parse().map_err(|_| bad())?;
            let unit_s = match unit.to_lowercase().as_str() {
                "" if digits == text.trim() && number <= BARE_MAX_S as f64 => 1,
                "s" | "sec" | "second" | "seconds" => 1,
                "m" | "min" | "minute" | "minutes" => MINUTE_S,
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

impl Seconds {
    /// Parses a duration of at most `MAX_S` seconds.
    pub fn at_most<const MAX_S: u64>(text: &str) -> Result<Self, String> {
        let seconds: Self = text.parse()?;
        if seconds.0 > MAX_S {
            return Err(format!("'{text}' is longer than {}", Self(MAX_S)));
        }
        Ok(seconds)
    }
}

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&meta::txn::format_seconds(self.0))
    }
}

/// A length of time that may be zero, in seconds. Any whole number without a unit is seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wait(pub u64);

impl Wait {
    /// The seconds, saturated to 136 years.
    pub fn seconds_u32(self) -> u32 {
        u32::try_from(self.0).unwrap_or(u32::MAX)
    }
}

impl FromStr for Wait {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(seconds) = text.trim().parse() {
            return Ok(Self(seconds));
        }

        // Zero with a unit is well formed if one with that unit is.
        let is_zero = |unit: &str| unit.starts_with(char::is_alphabetic) && terms(text).len() == 1;
        if let Some(unit) = text.trim().strip_prefix('0').map(str::trim).filter(|unit| is_zero(unit))
            && format!("1{unit}").parse::<Seconds>().is_ok()
        {
            return Ok(Self(0));
        }
        text.parse().map(|Seconds(seconds)| Self(seconds))
    }
}

/// How many seconds' worth of an I/O limit may be used at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Burst(pub u32);

impl FromStr for Burst {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let length: Wait = text.parse()?;
        if !(1..=HOUR_S).contains(&length.0) {
            return Err("a burst lasts from a second to an hour".to_owned());
        }
        Ok(Self(length.seconds_u32()))
    }
}

/// The seconds between two scrubs; 0 means that there are none. A whole number without a unit is hours.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubInterval(pub u64);

impl FromStr for ScrubInterval {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let seconds = match text.trim().parse::<u64>() {
            Ok(hours) => hours.saturating_mul(HOUR_S),
            Err(_) => text.parse::<Wait>()?.0,
        };

        if seconds != 0 && !(HOUR_S..=SCRUB_INTERVAL_MAX_S).contains(&seconds) {
            return Err("scrubs are from an hour to ten years apart: write 12h, 7d or none".to_owned());
        }
        Ok(Self(seconds))
    }
}

/// Parses zero or a [`Lifetime`], and rounds it up to days.
pub fn whole_days(text: &str) -> Result<u32, String> {
    if text.parse() == Ok(Wait(0)) {
        return Ok(0);
    }

    let Lifetime(seconds) = text.parse()?;
    Ok(u32::try_from(seconds.div_ceil(DAY_S)).unwrap_or(u32::MAX))
}

/// A length of time after which data is destroyed, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lifetime(pub u64);

impl FromStr for Lifetime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Seconds(seconds) = text.parse()?;

        let mut after_hours = false;
        for Term { number, unit } in terms(text) {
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

/// Whether the digits read as a date of this century, like 20310405. No whole number of hours, given in seconds, does.
fn is_day(digits: &str) -> bool {
    if digits.len() != 8 || !digits.is_ascii() || !digits.starts_with("20") {
        return false;
    }
    parse_day_ms(&with_hyphens(digits)).is_some()
}

/// Turns the eight digits 20310405 into 2031-04-05.
fn with_hyphens(digits: &str) -> String {
    format!("{}-{}-{}", &digits[..4], &digits[4..6], &digits[6..])
}

/// When something expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Expiry {
    #[default]
    Never,
    /// After this many seconds.
    After(u64),
    /// At this time, in milliseconds since 1970.
    At(u64),
}

impl Expiry {
    /// Parses the expiry of data: `never`, a date or a [`Lifetime`].
    pub fn of_data(text: &str) -> Result<Self, String> {
        if let Some(expiry) = Self::parse_absolute(text)? {
            return Ok(expiry);
        }

        let Lifetime(seconds) = text.parse()?;
        Ok(Self::After(seconds))
    }

    /// Parses the expiry of something that is easy to get again: `never`, a date or [`Seconds`].
    pub fn of_permission(text: &str) -> Result<Self, String> {
        if let Some(expiry) = Self::parse_absolute(text)? {
            return Ok(expiry);
        }

        let text = text.trim();
        if is_day(text) {
            return Err(format!(
                "'{text}' is ambiguous: write {} for the date, or {text}s for seconds",
                with_hyphens(text)
            ));
        }

        let Seconds(seconds) = text.parse()?;
        Ok(Self::After(seconds))
    }

    /// Parses `never`, `none` or a date. Returns `None` for text that may be a duration.
    fn parse_absolute(text: &str) -> Result<Option<Self>, String> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("never") || text.eq_ignore_ascii_case("none") {
            return Ok(Some(Self::Never));
        }
        if !looks_like_date(text) {
            return Ok(None);
        }

        match parse_date(text) {
            Some(ms) => Ok(Some(Self::At(ms))),
            None => Err(format!(
                "'{text}' is not a date: write 2031-04-05, or add a time with its zone, like '2031-04-05 18:00 UTC' or \
                 2031-04-05T18:00+02:00"
            )),
        }
    }
}

/// Also recognises notations that are not accepted, like `4/5/31` and `5.4.2031`, so that they get the message about dates.
fn looks_like_date(text: &str) -> bool {
    let is_dotted = text.matches('.').count() > 1 && !text.contains(char::is_alphabetic);
    text.starts_with(|c: char| c.is_ascii_digit()) && (text.contains(['-', '/']) || is_dotted)
}

/// Returns milliseconds since 1970. A day without a time means the end of that day in UTC.
fn parse_date(text: &str) -> Option<u64> {
    let (day, time_and_zone) = text.split_once(['T', ' ']).unwrap_or((text, "23:59:59Z"));
    let zone_start = time_and_zone.find(['Z', 'U', '+', '-'])?;
    let (time, zone) = time_and_zone.split_at(zone_start);

    let local_ms = parse_day_ms(day)? + parse_time_ms(time)?;
    if zone == "Z" || zone == "UTC" {
        return Some(local_ms);
    }
    match zone.split_at(1) {
        ("+", offset) => local_ms.checked_sub(parse_offset_ms(offset)?),
        ("-", offset) => Some(local_ms + parse_offset_ms(offset)?),
        _ => None,
    }
}

/// Returns the start of the day `YEAR-MONTH-DAY`.
fn parse_day_ms(text: &str) -> Option<u64> {
    let mut parts = text.splitn(3, '-');
    let year = parts.next()?.parse().ok()?;
    let month = parts.next()?.parse().ok()?;
    let day = parts.next()?.parse().ok()?;
    date::day_begin_ms(year, month, day)
}

fn parse_time_ms(text: &str) -> Option<u64> {
    let TimeOfDay(seconds) = parse_time_of_day(text)?;
    Some(u64::from(seconds) * 1000)
}

/// Parses a zone's offset without its sign: `02:00` or `0200`.
fn parse_offset_ms(text: &str) -> Option<u64> {
    if let Some(ms) = parse_time_ms(text) {
        return Some(ms);
    }

    let (hours, minutes) = text.split_at_checked(2)?;
    parse_time_ms(&format!("{hours}:{minutes}"))
}

fn parse_time_of_day(text: &str) -> Option<TimeOfDay> {
    let mut fields = Vec::new();
    for field in text.trim().split(':') {
        let unsigned: u8 = field.parse().ok()?;
        fields.push(i8::try_from(unsigned).ok()?);
    }

    let time = match fields[..] {
        [hour, minute] => Time::new(hour, minute, 0, 0).ok()?,
        [hour, minute, second] => Time::new(hour, minute, second, 0).ok()?,
        _ => return None,
    };
    Some(TimeOfDay(time.duration_since(Time::midnight()).as_secs() as u32))
}

/// Seconds after midnight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeOfDay(pub u32);

impl FromStr for TimeOfDay {
    type Err = String;

    /// Accepts forms like `2:30` and `02:30:15`.
    fn from_str(text: &str) -> Result<Self, String> {
        parse_time_of_day(text)
            .ok_or_else(|| format!("'{text}' is not a time of day: write one from 00:00 to 23:59"))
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

/// Formats an elapsed time in the largest unit of which it has at least two. `days` is the word to use for days.
pub fn format_elapsed(seconds: u64, days: &str) -> String {
    if seconds < 2 * MINUTE_S {
        format!("{seconds} s")
    } else if seconds < 2 * HOUR_S {
        format!("{} min", seconds / MINUTE_S)
    } else if seconds < 2 * DAY_S {
        format!("{} h", seconds / HOUR_S)
    } else {
        format!("{} {days}", seconds / DAY_S)
    }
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
    fn a_bare_number_keeps_its_unit_and_each_kind_its_range() {
        for (text, seconds) in
            [("0", 0), ("0s", 0), ("0 min", 0), ("0.5m", 30), ("0h30m", 1_800), ("99999999", 99_999_999)]
        {
            assert_eq!(text.parse(), Ok(Wait(seconds)), "{text}");
        }
        assert!("0x".parse::<Wait>().is_err());

        assert_eq!("24".parse(), Ok(ScrubInterval(DAY_S)));
        assert!(
            ["30m", "11y", "18446744073709551615"].iter().all(|text| text.parse::<ScrubInterval>().is_err())
        );
        assert!(["0", "61m"].iter().all(|text| text.parse::<Burst>().is_err()));

        assert_eq!(["0", "25h", "365d"].map(whole_days), [Ok(0), Ok(2), Ok(365)]);
        assert!(whole_days("365").unwrap_err().contains("365d for days"));
    }

    #[test]
    fn a_lifetime_is_never_guessed() {
        for text in ["7", " 3599 ", "1.5", "3M", "3 M", "1y6M", "20281226"] {
            assert!(Expiry::of_data(text).unwrap_err().contains("ambiguous"), "{text}");
            assert_eq!(Expiry::of_permission(text).is_ok(), text != "20281226", "{text}");
        }
        for (text, seconds) in [
            ("3600", 3_600),
            ("20736000", 20_736_000),
            ("7s", 7),
            ("3m", 180),
            ("3MIN", 180),
            ("1H30M", 5_400),
        ] {
            assert_eq!(Expiry::of_data(text), Ok(Expiry::After(seconds)));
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
            assert!(matches!(Expiry::of_data(text), Ok(Expiry::At(ms)) if date::date(ms) == shown), "{text}");
        }
        for bad in ["2031-04-05 18:00", "2031-02-30", "05-04-2031", "4/5/31", "5.4.2031", "2031-04-05T24:00Z"]
        {
            assert!(Expiry::of_data(bad).unwrap_err().contains("not a date"), "{bad}");
        }
        assert_eq!(Expiry::of_data("Never"), Ok(Expiry::Never));
    }
}
