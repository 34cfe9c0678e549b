//! The bytes of each record and message, in the encoding of release 0.7.0. They must never change.

use crate::stored::{self, Record};
use s3_protocol::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

/// Each line has a kind, the bytes in hex, and what they mean.
const RELEASED: &str = include_str!("released.txt");

fn check<T: Debug>(kind: &str, decode: fn(&[u8]) -> Option<T>, encode: fn(&T) -> Vec<u8>) {
    let lines: Vec<&str> =
        RELEASED.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')).collect();
    assert!(!lines.is_empty(), "{kind}");

    for line in lines {
        let (hex, meaning) = line.split_once(' ').unwrap();
        let byte_at = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte_at).collect();
        let value = decode(&bytes).expect(line);
        assert_eq!(format!("{value:?}"), meaning);
        assert_eq!(encode(&value), bytes, "{line}");
    }
}

fn check_record<T: Record + Debug>(kind: &str) {
    check::<T>(kind, stored::decode, |record| stored::encode(record).unwrap());
}

fn check_message<T: Serialize + DeserializeOwned + Debug>(kind: &str) {
    check::<T>(kind, volume::codec::decode, |message| volume::codec::encode(message).unwrap());
}

#[test]
fn records_keep_their_bytes() {
    check_record::<(Etag, Option<Checksum>)>("facts");
    check_record::<Details>("details");
    check_record::<Bucket>("bucket");
    check_record::<Vec<Rule>>("rules");
    check_record::<(Entry, StoredVersion)>("completed");
}

#[test]
fn messages_keep_their_bytes() {
    assert_eq!(VERSION, 129);
    check_message::<Call>("call");
    check_message::<Answer>("answer");
}
