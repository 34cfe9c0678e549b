//! Serialisation and schemas. They must equal those of `BTreeMap` and `BTreeSet`, which stored records and the API were written with.

use crate::map::SortedMap;
use crate::set::SortedSet;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Formatter};

impl<K: Serialize, V: Serialize> Serialize for SortedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

impl<T: Serialize> Serialize for SortedSet<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

/// A visitor that fills a collection.
struct Filler<C>(C);

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Visitor<'de> for Filler<SortedMap<K, V>> {
    type Value = SortedMap<K, V>;

    fn expecting(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self::Value, A::Error> {
        while let Some((key, value)) = entries.next_entry()? {
            self.0.insert(key, value);
        }
        Ok(self.0)
    }
}

impl<'de, T: Deserialize<'de> + Ord> Visitor<'de> for Filler<SortedSet<T>> {
    type Value = SortedSet<T>;

    fn expecting(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut members: A) -> Result<Self::Value, A::Error> {
        while let Some(member) = members.next_element()? {
            self.0.insert(member);
        }
        Ok(self.0)
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for SortedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Filler(Self::new()))
    }
}

impl<'de, T: Deserialize<'de> + Ord> Deserialize<'de> for SortedSet<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Filler(Self::new()))
    }
}

macro_rules! schema_of {
    ($standard:ty) => {
        fn inline_schema() -> bool {
            <$standard>::inline_schema()
        }

        fn schema_name() -> Cow<'static, str> {
            <$standard>::schema_name()
        }

        fn schema_id() -> Cow<'static, str> {
            <$standard>::schema_id()
        }

        fn json_schema(generator: &mut SchemaGenerator) -> Schema {
            <$standard>::json_schema(generator)
        }
    };
}

impl<K: JsonSchema, V: JsonSchema> JsonSchema for SortedMap<K, V> {
    schema_of!(BTreeMap<K, V>);
}

impl<T: JsonSchema> JsonSchema for SortedSet<T> {
    schema_of!(BTreeSet<T>);
}
