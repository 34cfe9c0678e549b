//! Sizes as people write and read them: `10G`, `2GiB`, `512k`, `1048576`.
//!
//! All suffixes are binary (1G = 1GB = 1Gi = 1GiB = 2^30): that is what disks of virtual machines are sized in.

mod time;
pub mod typed;

pub use meta::txn::format_millis;
pub use time::{
    Burst, Expiry, Lifetime, ScrubInterval, Seconds, TimeOfDay, Wait, format_elapsed, whole_days,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// A number of bytes given by or shown to a person.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ByteSize(pub u64);

/// The size to show for an image of this length. A volume has none, because its image has more addresses than it could ever use.
pub fn disk_size(image_bytes: u64) -> Option<ByteSize> {
    if image_bytes == placement::files::VOLUME_BYTES { None } else { Some(ByteSize(image_bytes)) }
}

/// Why a text is not a size.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SizeError {
    #[error("'{0}' is not a size: write a number and an optional unit, like 10G, 512MiB or 1048576")]
    NotANumber(String),

    #[error("unknown unit '{0}': use K, M, G, T or P (binary, 1K = 1024), with or without i, B or iB")]
    Unit(String),

    /// A comma is ambiguous: it may stand before decimals or between thousands.
    #[error("'{0}' has a comma: write decimals with a point, like 1.5G, and thousands without a separator")]
    Comma(String),

    /// People write it for one value, and programs read it as another.
    #[error("'{text}' is ambiguous: write {choices}")]
    Ambiguous { text: String, choices: String },

    #[error("'{0}' does not fit 64 bits")]
    TooLarge(String),
}

impl SizeError {
    /// The same error for a size that had this sign before it. Without the sign, a suggested spelling would mean another size.
    pub fn signed(self, sign: &str) -> Self {
        let Self::Ambiguous { text, choices } = self else { return self };
        let with_sign = |word: &str| {
            if word.starts_with(|first: char| first.is_ascii_digit()) {
                format!("{sign}{word}")
            } else {
                word.to_owned()
            }
        };
        Self::Ambiguous {
            text: with_sign(&text),
            choices: Vec::from_iter(choices.split(' ').map(with_sign)).join(" "),
        }
    }
}

/// Further decimals are ignored. Nine keep the arithmetic below 2^50 * 10^9 < 2^80.
const DECIMALS_MAX: usize = 9;

/// The digits between two separators of thousands.
const GROUP_DIGITS: usize = 3;
/// Up to here, a number without a unit that is not a count of whole sectors most likely lacks its unit.
const SMALL_NUMBER_MAX: u64 = 65_535;
/// The prefixes of units, each a thousand times the one before it.
const PREFIXES: &str = "KMGTP";
const BITS_PER_BYTE: f64 = 8.0;

/// The spellings of both readings, if a size has two: `500` may lack its unit, and the point in `1.500GB` may separate thousands.
fn size_choices(number: &str, unit: &str, bytes: u64) -> Option<String> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.len() == GROUP_DIGITS && whole.len() <= GROUP_DIGITS && !whole.starts_with('0') {
        let short = number.trim_end_matches('0').trim_end_matches('.');
        let decimal = if short == number { in_whole_units(bytes) } else { format!("{short}{unit}") };
        return Some(format!(
            "{decimal} if the point stands before decimals, or {whole}{fraction}{unit} if it separates thousands"
        ));
    }

    let is_odd = bytes <= SMALL_NUMBER_MAX && !bytes.is_multiple_of(wire::SECTOR_BYTES as u64);
    let is_small = (1..wire::BLOCK_BYTES as u64).contains(&bytes) || is_odd;
    (unit.is_empty() && is_small)
        .then(|| format!("{number}G for gibibytes, {number}M for mebibytes or {number}B for bytes"))
}

/// A size in the largest unit that leaves no fraction.
fn in_whole_units(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() as usize / 10).min(PREFIXES.len());
    let unit = power.checked_sub(1).map_or("B", |index| &PREFIXES[index..=index]);
    format!("{}{unit}", bytes >> (10 * power))
}

/// The same for a rate. Networks are rated in bits, which are written with a small `b`: `100Mb/s`.
fn rate_choices(size: &str) -> Option<String> {
    let (number, unit) = size.split_at(size.find(char::is_alphabetic)?);
    let number = number.trim();
    let prefix = unit.trim_end().strip_suffix('b')?;
    let power = PREFIXES.find(prefix.chars().next()?.to_ascii_uppercase())? + 1;
    let base: f64 = if prefix.ends_with(['i', 'I']) { 1024.0 } else { 1000.0 };

    let bits = number.parse::<f64>().ok().filter(|bits| *bits > 0.0)? * base.powi(power as i32);
    Some(format!(
        "{number}{prefix}B/s for bytes, or {}/s if you mean bits",
        ByteSize((bits / BITS_PER_BYTE) as u64)
    ))
}

/// The power of two that a unit stands for.
fn unit_shift(unit: &str) -> Result<u32, SizeError> {
    match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" => Ok(0),
        "k" | "ki" | "kb" | "kib" => Ok(10),
        "m" | "mi" | "mb" | "mib" => Ok(20),
        "g" | "gi" | "gb" | "gib" => Ok(30),
        "t" | "ti" | "tb" | "tib" => Ok(40),
        "p" | "pi" | "pb" | "pib" => Ok(50),
        _ => Err(SizeError::Unit(unit.to_string())),
    }
}

impl FromStr for ByteSize {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Self, SizeError> {
        let text = text.trim();
        if text.contains(',') {
            return Err(SizeError::Comma(text.to_string()));
        }

        let split = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = text.split_at(split);
        let shift = unit_shift(unit.trim())?;

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let not_a_number = || SizeError::NotANumber(text.to_string());
        let too_large = || SizeError::TooLarge(text.to_string());
        if whole.is_empty() || (number.contains('.') && fraction.is_empty()) || fraction.contains('.') {
            return Err(not_a_number());
        }

        let whole: u64 = whole.parse().map_err(|_| too_large())?;
        let mut bytes = whole.checked_mul(1u64 << shift).ok_or_else(too_large)?;
        if !fraction.is_empty() {
            let digits = &fraction[..fraction.len().min(DECIMALS_MAX)];
            let value: u64 = digits.parse().map_err(|_| not_a_number())?;
            let part = (u128::from(value) << shift) / 10u128.pow(digits.len() as u32);
            bytes = bytes.checked_add(part as u64).ok_or_else(too_large)?;
        }

        match size_choices(number, unit.trim(), bytes) {
            Some(choices) => Err(SizeError::Ambiguous { text: text.to_owned(), choices }),
            None => Ok(Self(bytes)),
        }
    }
}

impl ByteSize {
    /// Formats the size with its exact number of bytes: `500GiB (536870912000 bytes)`.
    pub fn exact(self) -> String {
        if self.0 < 1024 { format!("{} bytes", self.0) } else { format!("{self} ({} bytes)", self.0) }
    }

    /// Rounds to a valid length of an image: whole sectors stay as they are, and anything else is rounded up to whole blocks.
    pub fn for_image(self) -> Self {
        if self.0.is_multiple_of(wire::SECTOR_BYTES as u64) { self } else { self.in_blocks() }
    }

    /// Rounds up to whole blocks. A size that would overflow is left as it is.
    pub fn in_blocks(self) -> Self {
        Self(self.0.checked_next_multiple_of(wire::BLOCK_BYTES as u64).unwrap_or(self.0))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&meta::txn::format_bytes(self.0))
    }
}

/// Bytes per second, written as a size with or without `/s`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ByteRate(pub u64);

impl FromStr for ByteRate {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Self, SizeError> {
        let text = text.trim();
        let size = text.strip_suffix("/s").unwrap_or(text);
        let ByteSize(bytes) = size.parse()?;

        match rate_choices(size) {
            Some(choices) => Err(SizeError::Ambiguous { text: text.to_owned(), choices }),
            None => Ok(Self(bytes)),
        }
    }
}

/// A number of things, or of operations per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Count(pub u64);

impl FromStr for Count {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.trim().parse().map(Self).map_err(|_| format!("'{text}' is not a whole number"))
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.0)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ByteSizeVisitor)
    }
}

struct ByteSizeVisitor;

impl serde::de::Visitor<'_> for ByteSizeVisitor {
    type Value = ByteSize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a size in bytes, as a number or as text like \"64MiB\"")
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<ByteSize, E> {
        Ok(ByteSize(value))
    }

    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<ByteSize, E> {
        u64::try_from(value).map(ByteSize).map_err(|_| E::custom("a size cannot be negative"))
    }

    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<ByteSize, E> {
        value.parse().map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn what_people_write_is_understood() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("4k", 4096),
            ("4KiB", 4096),
            ("10G", 10 << 30),
            ("2GiB", 2 << 30),
            ("2 gib", 2 << 30),
            ("1.5T", 3 << 39),
            ("100MB", 100 << 20),
            ("10Gi", 10 << 30),
            ("10 GB", 10 << 30),
            (" 4096 bytes ", 4096),
            ("16TiB", 16 << 40),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
    }

    #[test]
    fn an_image_has_whole_blocks_and_people_see_how_many_bytes() {
        let odd: ByteSize = "1.3G".parse().unwrap();
        assert_eq!(odd.in_blocks(), ByteSize(340_788 * 4096));
        assert_eq!(ByteSize(500 << 30).exact(), "500GiB (536870912000 bytes)");
        assert_eq!(ByteSize(100).exact(), "100 bytes");
    }

    #[test]
    fn what_is_no_size_is_refused() {
        for text in ["", "G", "-1", "1.2.3G", "1.", ".5G", "ten"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
        assert_eq!("1,5G".parse::<ByteSize>(), Err(SizeError::Comma("1,5G".into())));
        assert_eq!("5X".parse::<ByteSize>(), Err(SizeError::Unit("X".into())));
        assert_eq!("99999P".parse::<ByteSize>(), Err(SizeError::TooLarge("99999P".into())));
        assert!("99999999999999999999".parse::<ByteSize>().is_err());
    }

    proptest! {
        #[test]
        fn what_is_shown_is_never_more_and_hardly_less(bytes in 0u64..1 << 60) {
            let shown: ByteSize = ByteSize(bytes).to_string().parse().unwrap();
            prop_assert!(shown.0 <= bytes);
            prop_assert!(bytes - shown.0 <= bytes / 100 + 1);
        }
    }
}
