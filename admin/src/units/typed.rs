//! Sizes and times in JSON: a number, or text as people type it. Both go through the parser of the command line.

use super::{ByteSize, End, Lifetime, Seconds, TimeOfDay};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

/// A JSON string, or a JSON number as its digits.
#[derive(Clone, Debug)]
// RENAME: TextOrNumber
pub struct Typed(pub String);

impl<'de> Deserialize<'de> for Typed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextVisitor)
    }
}

struct TextVisitor;

impl Visitor<'_> for TextVisitor {
    type Value = Typed;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text, or a whole number that is not negative")
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Typed, E> {
        Ok(Typed(value.to_string()))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Typed, E> {
        Ok(Typed(value.to_owned()))
    }
}

impl JsonSchema for Typed {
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
            Typed::json_schema(generator)
        }
    }
}

/// Implements `Deserialize` and `JsonSchema` for a type through its `FromStr`.
macro_rules! from_text {
    ($type:ty) => {
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <$crate::units::typed::Typed as serde::Deserialize>::deserialize(deserializer)?.0;
                text.parse().map_err(serde::de::Error::custom)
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
                generator.subschema_for::<$crate::units::typed::Typed>()
            }
        }
    };
}
pub(crate) use from_text;

from_text!(Seconds);
from_text!(Lifetime);
from_text!(TimeOfDay);

pub(crate) fn end_of_data<'de, D: Deserializer<'de>>(deserializer: D) -> Result<End, D::Error> {
    let Typed(text) = Typed::deserialize(deserializer)?;
    End::of_data(&text).map_err(Error::custom)
}

pub(crate) fn end_of_permission<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<End>, D::Error> {
    let Some(Typed(text)) = Option::<Typed>::deserialize(deserializer)? else { return Ok(None) };
    let expiry = End::of_permission(&text).map_err(Error::custom)?;
    Ok(Some(expiry))
}

/// Reads labels from a JSON object, as pairs of name and value.
pub(crate) fn pairs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(String, String)>, D::Error> {
    BTreeMap::<String, String>::deserialize(deserializer).map(Vec::from_iter)
}
