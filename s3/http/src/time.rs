//! The ways in which S3 writes a time. Times are milliseconds since 1970.

use s3_protocol::DAY_MS;
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

/// The last moment of the year 9999.
const LAST_MS: u64 = 253_402_300_799_999;
/// Days from 1 March of the year 0 to 1970. Years that begin in March have their leap day at the end.
const EPOCH_DAYS: i64 = 719_468;

fn first_of_march(year: i64) -> i64 {
    year * 365 + year / 4 - year / 100 + year / 400
}

fn date_of(days: i64) -> (i64, i64, i64) {
    let days = days + EPOCH_DAYS;
    let guess = (days + 2) * 400 / 146_097;
    let year = if first_of_march(guess) > days { guess - 1 } else { guess };
    let day = days - first_of_march(year);
    let month = (5 * day + 2) / 153;
    (year + month / 10, (month + 2) % 12 + 1, day - (153 * month + 2) / 5 + 1)
}

/// Shows as `2026-12-27T04:18:12.000Z`.
pub(crate) struct Iso(pub u64);

impl fmt::Display for Iso {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.0.min(LAST_MS);
        let ((year, month, day), ms) = (date_of((at / DAY_MS) as i64), at % DAY_MS);
        let (hour, minute, second) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60);
        write!(f, "{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", ms % 1000)
    }
}

/// Shows as `Sun, 27 Dec 2026 04:18:12 GMT`.
pub fn http(at_ms: u64) -> httpdate::HttpDate {
    (UNIX_EPOCH + Duration::from_millis(at_ms.min(LAST_MS))).into()
}

/// Reads what [`http`] writes, and the same with a zone in digits.
pub fn parse_http(text: &str) -> Option<u64> {
    let zoned = ["+0000", "-0000", "UTC"].iter().find_map(|zone| text.strip_suffix(zone));
    let time = match zoned {
        Some(rest) => httpdate::parse_http_date(&format!("{rest}GMT")),
        None => httpdate::parse_http_date(text),
    };
    Some(time.ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs() * 1000)
}

/// Reads ISO 8601 with a zone, with or without its separators. What is before 1970 counts as 0.
pub fn parse_iso(text: &str) -> Option<u64> {
    fn digits(rest: &mut &str, after: &str, count: usize) -> Option<i64> {
        let (own, others) = rest.strip_prefix(after).unwrap_or(rest).split_at_checked(count)?;
        *rest = others;
        own.bytes().all(|byte| byte.is_ascii_digit()).then(|| own.parse().ok())?
    }
    let rest = &mut &*text;
    let (year, month, day) = (digits(rest, "", 4)?, digits(rest, "-", 2)?, digits(rest, "-", 2)?);
    let (hour, minute, second) = (digits(rest, "T", 2)?, digits(rest, ":", 2)?, digits(rest, ":", 2)?);
    let mut ms = 0;
    if let Some(fraction) = rest.strip_prefix('.') {
        let count = fraction.bytes().take_while(u8::is_ascii_digit).count();
        let padded = fraction.bytes().take(count).chain([b'0'; 3]).take(3);
        ms = padded.fold(0, |ms, digit| ms * 10 + i64::from(digit - b'0'));
        *rest = fraction.get(count..)?;
    }
    let (sign, mut zone) = rest.split_at_checked(1)?;
    let ahead_minutes = match sign {
        "Z" => 0,
        "+" => digits(&mut zone, "", 2)? * 60 + digits(&mut zone, ":", 2)?,
        "-" => -(digits(&mut zone, "", 2)? * 60 + digits(&mut zone, ":", 2)?),
        _ => return None,
    };
    let days = first_of_march(year - i64::from(month < 3)) + (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let days = days - EPOCH_DAYS;
    let is_valid =
        zone.is_empty() && date_of(days) == (year, month, day) && hour < 24 && minute < 60 && second < 61;
    let at_ms = (((days * 24 + hour) * 60 + minute - ahead_minutes) * 60 + second) * 1000 + ms;
    is_valid.then_some(at_ms.max(0) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_day_of_four_centuries_agrees_with_another_calendar() {
        for at_ms in (0..146_097).map(|day| day * DAY_MS + 3_723_004) {
            let (iso, other) = (Iso(at_ms).to_string(), http(at_ms).to_string());
            assert_eq!((&iso[..4], &iso[8..10]), (&other[12..16], &other[5..7]));
            assert_eq!(parse_iso(&iso), Some(at_ms));
        }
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
