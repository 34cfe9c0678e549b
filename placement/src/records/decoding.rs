//! One decoder for each record that both clients and nodes read.
//!
//! `serde_json::from_str` is generic, so every optimised crate that calls it compiles the record's whole decoder again.

use super::connectivity::NetworkVerdict;
use super::hold::Successor;
use super::layers::{ImageOptions, Snapshot};
use super::layout::{DiskTraits, Spread};
use super::map::{Image, Live, Node, PgRecord, Pool};
use serde::de::IgnoredAny;

/// A value of the metadata whose decoder is compiled once.
pub trait FromJson: Sized {
    fn from_json(text: &str) -> serde_json::Result<Self>;
}

macro_rules! decoders {
    ($($record:ty),*) => {$(
        impl FromJson for $record {
            #[inline(never)]
            fn from_json(text: &str) -> serde_json::Result<Self> {
                serde_json::from_str(text)
            }
        }
    )*};
}

decoders!(
    DiskTraits,
    Image,
    ImageOptions,
    Live,
    NetworkVerdict,
    Node,
    PgRecord,
    Pool,
    Snapshot,
    Spread,
    Successor
);
decoders!(IgnoredAny, u64);
