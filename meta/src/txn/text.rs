//! Counts, sizes, times, lists and shell words in messages.

use crate::date::{DAY_S, HOUR_S, months};
use std::fmt::Display;

/// Most names that [`some_of`] lists.
const LISTED_MAX: usize = 8;
/// The units that sizes are shown in, each with its power of two.
const UNITS: [(&str, u32); 6] = [("PiB", 50), ("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)];

/// Chooses the words that agree with a count.
pub fn plural<'a, N: PartialEq + From<u8>>(count: N, one: &'a str, other: &'a str) -> &'a str {
    if count == N::from(1) { one } else { other }
}

/// A count with the words that agree with it: `1 PG is`, `2 PGs are`.
pub fn counted<N: Copy + Display + PartialEq + From<u8>>(count: N, one: &str, other: &str) -> String {
    format!("{count} {}", plural(count, one, other))
}

/// A noun with the first few names: `node 1`, `nodes 1, 2`.
pub fn listed<T: ToString>(all: &[T], one: &str, other: &str) -> String {
    format!("{} {}", plural(all.len(), one, other), some_of(all))
}

/// The first few of some names, and how many more there are.
pub fn some_of<T: ToString>(all: &[T]) -> String {
    if all.is_empty() { "none".to_owned() } else { first_of(all, LISTED_MAX) }
}

/// The first `limit` names, and how many more there are. The text is empty if there are none.
pub fn first_of<T: ToString>(all: &[T], limit: usize) -> String {
    let names: Vec<String> = all.iter().take(limit).map(T::to_string).collect();
    match all.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Quotes a text, if necessary, so that a shell takes it as one word.
pub fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "-_./:+,%@=".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// A name as the last word of a command that a person can paste.
pub fn last_word(name: &str) -> String {
    let dash = if name.starts_with('-') { "-- " } else { "" };
    format!("{dash}{}", quoted(name))
}

/// A size with up to two decimals. It is rounded down, so that nothing is shown larger than it is.
pub fn format_bytes(bytes: u64) -> String {
    let (unit, shift) = UNITS.iter().find(|(_, shift)| bytes >> shift > 0).copied().unwrap_or(("B", 0));
    let whole = bytes >> shift;

    let rest = bytes - (whole << shift);
    let hundredths = ((u128::from(rest) * 100) >> shift) as u64;
    match hundredths {
        0 => format!("{whole}{unit}"),
        _ if hundredths.is_multiple_of(10) => format!("{whole}.{}{unit}", hundredths / 10),
        _ => format!("{whole}.{hundredths:02}{unit}"),
    }
}

/// A duration in whole months or years, or else in its two largest units.
pub fn format_seconds(seconds: u64) -> String {
    if let Some(months) = months(seconds) {
        if months.is_multiple_of(12) {
            return counted(months / 12, "year", "years");
        }
        return counted(months, "month", "months");
    }

    let all = [
        (seconds / DAY_S, "d"),
        (seconds / HOUR_S % 24, "h"),
        (seconds / 60 % 60, "min"),
        (seconds % 60, "s"),
    ];
    let mut parts = all.into_iter().skip_while(|(count, _)| *count == 0);
    let (count, unit) = parts.next().unwrap_or((0, "s"));
    match parts.next() {
        Some((rest @ 1.., smaller_unit)) => format!("{count} {unit} {rest} {smaller_unit}"),
        _ => format!("{count} {unit}"),
    }
}

/// Formats microseconds as milliseconds.
pub fn format_millis(us: u64) -> String {
    if us >= 10_000 { format!("{} ms", us / 1000) } else { format!("{:.1} ms", us as f64 / 1000.0) }
}
