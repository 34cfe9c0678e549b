//! Sizes and times in JSON: a number, or text as people type it. Both go through the parser of the command line.

use super::{Burst, ByteSize, Expiry, Lifetime, Seconds, TimeOfDay, Wait};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// A JSON string, or a JSON number as its digits.
#[derive(Clone, Debug)]
pub struct TextOrNumber(pub String);

impl From<String> for TextOrNumber {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl<'de> Deserialize<'de> for TextOrNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextVisitor).map(|(typed, _)| typed)
    }
}

/// Reads a `T` from text or from a number. A number of bytes needs no unit, however small it is.
pub fn parse<'de, T: FromStr<Err: fmt::Display>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let (TextOrNumber(text), is_number) = deserializer.deserialize_any(TextVisitor)?;
    text.parse().or_else(|error| {
        let as_bytes = is_number.then(|| format!("{text}B").parse().ok()).flatten();
        as_bytes.ok_or_else(|| Error::custom(error))
    })
}

/// Also tells whether the value was a number.
struct TextVisitor;

impl Visitor<'_> for TextVisitor {
    type Value = (TextOrNumber, bool);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text, or a whole number that is not negative")
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Self::Value, E> {
        Ok((TextOrNumber(value.to_string()), true))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Self::Value, E> {
        Ok((TextOrNumber(value.to_owned()), false))
    }
}

impl JsonSchema for TextOrNumber {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Typed".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": ["integer", "string"], "minimum": 0 })
    }
}

impl JsonSchema for ByteSize {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "ByteSize".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        if generator.contract().is_serialize() {
            u64::json_schema(generator)
        } else {
            TextOrNumber::json_schema(generator)
        }
    }
}

/// Implements `Deserialize` and `JsonSchema` for a type through its `FromStr`.
#[macro_export]
macro_rules! from_text {
    ($type:ty) => {
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $crate::units::typed::parse(deserializer)
            }
        }

        impl schemars::JsonSchema for $type {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                generator.subschema_for::<$crate::units::typed::TextOrNumber>()
            }
        }
    };
}

from_text!(Burst);
from_text!(Wait);
from_text!(Seconds);
from_text!(Lifetime);
from_text!(TimeOfDay);

pub fn end_of_data<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Expiry, D::Error> {
    let TextOrNumber(text) = TextOrNumber::deserialize(deserializer)?;
    Expiry::of_data(&text).map_err(Error::custom)
}

pub fn end_of_permission<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Expiry>, D::Error> {
    let Some(TextOrNumber(text)) = Option::<TextOrNumber>::deserialize(deserializer)? else {
        return Ok(None);
    };
    let expiry = Expiry::of_permission(&text).map_err(Error::custom)?;
    Ok(Some(expiry))
}

/// Reads labels from a JSON object, as pairs of name and value.
pub fn pairs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(String, String)>, D::Error> {
    BTreeMap::<String, String>::deserialize(deserializer).map(Vec::from_iter)
}
