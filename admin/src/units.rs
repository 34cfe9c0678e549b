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

    #[error("'{0}' does not fit 64 bits")]
    TooLarge(String),
}

/// Further decimals are ignored. Nine keep the arithmetic below 2^50 * 10^9 < 2^80.
const DECIMALS_MAX: usize = 9;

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
        Ok(Self(bytes))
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
        let ByteSize(bytes) = text.strip_suffix("/s").unwrap_or(text).parse()?;
        Ok(Self(bytes))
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
