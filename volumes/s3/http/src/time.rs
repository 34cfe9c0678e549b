//! S3's time formats. Times are milliseconds since 1970.

use jiff::civil::{self, DateTime};
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

/// The last moment of the year 9999.
const LAST_MS: u64 = 253_402_300_799_999;
/// Times are computed as civil times in UTC, since jiff's timestamps end a day before [`LAST_MS`].
const EPOCH: DateTime = civil::date(1970, 1, 1).at(0, 0, 0, 0);
const LEAP_SECOND: i8 = 60;

/// Displays a time as `2026-12-27T04:18:12.000Z`.
pub(crate) struct Iso(pub u64);

impl fmt::Display for Iso {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = EPOCH.saturating_add(Duration::from_millis(self.0.min(LAST_MS)));
        write!(f, "{time:.3}Z")
    }
}

/// Displays a time as `Sun, 27 Dec 2026 04:18:12 GMT`.
pub fn http(at_ms: u64) -> httpdate::HttpDate {
    (UNIX_EPOCH + Duration::from_millis(at_ms.min(LAST_MS))).into()
}

/// Reads what [`http`] writes, and the same with a zone in digits.
pub fn parse_http(text: &str) -> Option<u64> {
    let without_zone = ["+0000", "-0000", "UTC"].iter().find_map(|zone| text.strip_suffix(zone));
    let time = match without_zone {
        Some(rest) => httpdate::parse_http_date(&format!("{rest}GMT")),
        None => httpdate::parse_http_date(text),
    };

    let since_epoch = time.ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(since_epoch.as_secs() * 1000)
}

/// Splits a time into its fields. The grammar is not that of jiff's parser: every separator is optional, and every field is
/// required.
struct FieldScanner<'a> {
    rest: &'a str,
}

impl FieldScanner<'_> {
    /// Takes a number of exactly this many digits, which may follow the separator.
    fn take_number<T: FromStr>(&mut self, separator: &str, width: usize) -> Option<T> {
        let field = self.rest.strip_prefix(separator).unwrap_or(self.rest);
        let (digits, rest) = field.split_at_checked(width)?;
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }

        self.rest = rest;
        digits.parse().ok()
    }

    /// Takes the fraction of a second, if there is one, and truncates it to milliseconds.
    fn take_fraction_ms(&mut self) -> i64 {
        let Some(fraction) = self.rest.strip_prefix('.') else { return 0 };
        self.rest = fraction.trim_start_matches(|c: char| c.is_ascii_digit());

        let digits = fraction.bytes().take_while(u8::is_ascii_digit);
        digits.zip([100, 10, 1]).map(|(digit, weight)| i64::from(digit - b'0') * weight).sum()
    }

    /// Takes the zone, and returns how many seconds it is ahead of UTC.
    fn take_offset_s(&mut self) -> Option<i64> {
        let (designator, rest) = self.rest.split_at_checked(1)?;
        self.rest = rest;
        let sign = match designator {
            "Z" => return Some(0),
            "+" => 1,
            "-" => -1,
            _ => return None,
        };

        let hours: i64 = self.take_number("", 2)?;
        let minutes: i64 = self.take_number(":", 2)?;
        Some(sign * (hours * 60 + minutes) * 60)
    }
}

/// Reads ISO 8601 with a zone, with or without its separators. A time before 1970 counts as 0.
pub fn parse_iso(text: &str) -> Option<u64> {
    let mut scanner = FieldScanner { rest: text };
    let year = scanner.take_number("", 4)?;
    let month = scanner.take_number("-", 2)?;
    let day = scanner.take_number("-", 2)?;
    let hour = scanner.take_number("T", 2)?;
    let minute = scanner.take_number(":", 2)?;
    let second: i8 = scanner.take_number(":", 2)?;
    let fraction_ms = scanner.take_fraction_ms();
    let offset_s = scanner.take_offset_s()?;
    if !scanner.rest.is_empty() || second > LEAP_SECOND {
        return None;
    }

    // The seconds are added afterwards, so that a leap second becomes the first of the next minute.
    let whole_minute = DateTime::new(year, month, day, hour, minute, 0, 0).ok()?;
    let time_s = whole_minute.duration_since(EPOCH).as_secs() + i64::from(second) - offset_s;
    let time_ms = time_s * 1000 + fraction_ms;
    Some(time_ms.max(0) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use s3_protocol::DAY_MS;

    #[test]
    fn every_day_of_four_centuries_agrees_with_another_calendar() {
        for at_ms in (0..146_097).map(|day| day * DAY_MS + 3_723_004) {
            let iso = Iso(at_ms).to_string();
            let other = http(at_ms).to_string();
            assert_eq!((&iso[..4], &iso[8..10]), (&other[12..16], &other[5..7]));
            assert_eq!(parse_iso(&iso), Some(at_ms));
        }
    }

    #[test]
    fn the_first_and_the_last_time_are_written_with_milliseconds() {
        assert_eq!(Iso(0).to_string(), "1970-01-01T00:00:00.000Z");
        assert_eq!(Iso(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
        assert_eq!(parse_iso("9999-12-31T23:59:59.999Z"), Some(LAST_MS));
    }

    #[test]
    fn times_are_read_in_every_form_and_wrong_ones_are_not() {
        for text in ["20130524T000000Z", "2013-05-24T02:00:00+02:00", "2013-05-23T23:30:00.000999-0030"] {
            assert_eq!(parse_iso(text), Some(1_369_353_600_000), "{text}");
        }
        assert_eq!(parse_http("Fri, 24 May 2013 00:00:00 +0000"), Some(1_369_353_600_000));
        for text in ["", "20130524", "2013-02-30T00:00:00Z", "2013-05-24T00:00:00", "2013-05-24T00:00:00Zx"] {
            assert_eq!(parse_iso(text), None, "{text}");
        }
    }
}
