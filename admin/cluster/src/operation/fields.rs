//! Types and parsers for the fields of requests, which are read both from a command line and from JSON.
//!
//! A field with `#[serde(skip)]` exists only on the command line. Every field that names a local file or program needs it, or
//! callers of the API could reach the files of the service's host. A field with `#[arg(skip)]` exists only in JSON.

use crate::Error;
use crate::data::transfer::DEFAULT_DEPTH;
use crate::files::describe_quota;
use crate::units::typed::TextOrNumber;
use crate::units::{ByteSize, Count};
use placement::files::FsOptions;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, de};
use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use wire::PgId;

/// How long a drain's `--wait` waits without a value: a week, more than any disk takes.
pub const DRAIN_WAIT: &str = "1w";
/// The most requests in flight of a transfer. More would only fill the client's own bounds.
pub const DEPTH_MAX: i64 = 256;

/// A value, or the word `none`.
#[derive(Clone, Copy, Debug)]
pub struct OrNone<T>(pub Option<T>);

impl<T> OrNone<T> {
    /// The value as a number, for a setting that stores `none` as 0.
    pub fn or_zero(self, number: fn(T) -> u64) -> u64 {
        self.0.map_or(0, number)
    }
}

impl<T: FromStr<Err: fmt::Display>> FromStr for OrNone<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim().eq_ignore_ascii_case("none") {
            return Ok(Self(None));
        }

        // A word like "unlimited" was meant for `none`.
        let hint = if text.contains(|c: char| c.is_ascii_digit()) { "" } else { "; or write none" };
        text.parse().map(|value| Self(Some(value))).map_err(|error| format!("{error}{hint}"))
    }
}

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for OrNone<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        crate::units::typed::parse(deserializer)
    }
}

impl<T> JsonSchema for OrNone<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "OrNone".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        TextOrNumber::json_schema(generator)
    }
}

/// A change of a quota, as transactions take it: `None` leaves a limit as it is, and 0 removes it.
#[derive(Clone, Copy)]
pub struct QuotaChange {
    pub bytes: Option<u64>,
    /// Files or objects.
    pub count: Option<u64>,
}

impl QuotaChange {
    pub fn new(size: Option<OrNone<ByteSize>>, count: Option<OrNone<Count>>) -> Result<Self, Error> {
        let count = count.map(|OrNone(count)| OrNone(count.map(|count| count.0)));
        let bytes = size.map(|OrNone(size)| OrNone(size.map(|size| size.0)));
        Ok(Self { bytes: encode_limit(bytes)?, count: encode_limit(count)? })
    }

    pub fn is_empty(self) -> bool {
        self.bytes.is_none() && self.count.is_none()
    }

    /// The limit on bytes after this change.
    pub fn bytes_after(self, before: Option<u64>) -> Option<u64> {
        self.bytes.or(before).filter(|limit| *limit > 0)
    }

    /// The limit on files or objects after this change.
    pub fn count_after(self, before: Option<u64>) -> Option<u64> {
        self.count.or(before).filter(|limit| *limit > 0)
    }

    /// What a plan says of this change, unless it is empty. `unit` is the plural of what is counted.
    pub fn effect(self, before: &FsOptions, unit: &str) -> Option<String> {
        let quota =
            describe_quota(self.bytes_after(before.quota_bytes), self.count_after(before.quota_files), unit);
        (!self.is_empty()).then(|| format!("its quota from now on: {quota}"))
    }
}

fn encode_limit(limit: Option<OrNone<u64>>) -> Result<Option<u64>, Error> {
    match limit {
        None => Ok(None),
        Some(OrNone(None)) => Ok(Some(0)),
        Some(OrNone(Some(0))) => {
            Err(Error::refused("set a limit of 0", "give at least 1, or none for no limit"))
        }
        Some(OrNone(limit)) => Ok(limit),
    }
}

/// Text that `Debug` does not show.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// Reads a field that JSON requires, while the command has a default for it, or does something else without it.
pub fn required<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// The value of a field that [`required`] reads.
pub fn given<'a, T>(field: &'a Option<T>, name: &str) -> Result<&'a T, Error> {
    field.as_ref().ok_or_else(|| Error::refused("use this request", format!("missing field `{name}`")))
}

/// Reads a field that is a number in JSON, and text on the command line.
pub fn number_as_text<'de, D: Deserializer<'de>, N: Deserialize<'de> + ToString>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    let number = Option::<N>::deserialize(deserializer)?;
    Ok(number.map(|number| number.to_string()))
}

pub fn optional_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let value = Option::<TextOrNumber>::deserialize(deserializer)?;
    Ok(value.map(|value| value.0))
}

pub fn texts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let values = Vec::<TextOrNumber>::deserialize(deserializer)?;
    Ok(values.into_iter().map(|value| value.0).collect())
}

/// Parses `POOL.INDEX`.
pub fn parse_pg(text: &str) -> Result<PgId, String> {
    placement::key::parse_pg_name(text)
        .ok_or_else(|| format!("'{text}' is not a placement group: write POOL.INDEX, like 1.7"))
}

pub fn pg<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PgId, D::Error> {
    parse_pg(&String::deserialize(deserializer)?).map_err(de::Error::custom)
}

pub fn pgs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PgId>, D::Error> {
    let names = Vec::<String>::deserialize(deserializer)?;
    names.iter().map(|name| parse_pg(name).map_err(de::Error::custom)).collect()
}

pub fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

pub fn default_depth() -> u16 {
    DEFAULT_DEPTH
}
