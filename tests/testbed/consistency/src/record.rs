//! The data that clients write. Each record names itself, so any bytes that are read can be traced to their write.

use crate::finding::{Anomaly, Checked};
use std::fmt;

/// A prime, so that pages and requests that have changed places never look alike.
const PIECE_BYTES: usize = 509;
const HEADER_BYTES: usize = 20;
/// A header and a newline.
pub const RECORD_BYTES_MIN: usize = HEADER_BYTES + 1;
/// How many bytes a finding quotes.
const QUOTED_BYTES_MAX: usize = 40;

/// A line of text without zero bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Record {
    /// Unique within a round.
    pub id: u32,
    pub len: usize,
}

impl Record {
    pub fn encode(self) -> Vec<u8> {
        assert!(self.len >= RECORD_BYTES_MIN);

        let mut bytes = format!("{:010} {:08} ", self.id, self.len).into_bytes();
        while bytes.len() < self.len {
            let word = format!("{}@{} ", self.id, bytes.len());
            let piece = word.repeat(PIECE_BYTES.div_ceil(word.len()));
            bytes.extend_from_slice(&piece.as_bytes()[..PIECE_BYTES]);
        }

        bytes.truncate(self.len - 1);
        bytes.push(b'\n');
        bytes
    }

    /// The intact record with which these bytes begin.
    pub fn decode_first(bytes: &[u8]) -> Option<Self> {
        let header = str::from_utf8(bytes.get(..HEADER_BYTES)?).ok()?;
        let (id, len) = header.trim_end().split_once(' ')?;
        let record = Self { id: id.parse().ok()?, len: len.parse().ok()? };

        let is_intact = record.len >= RECORD_BYTES_MIN && bytes.get(..record.len)? == record.encode();
        is_intact.then_some(record)
    }

    /// The contents of a file or an object that was written as one record.
    pub fn decode(bytes: Vec<u8>) -> Checked<Self> {
        match Self::decode_first(&bytes) {
            Some(record) if record.len == bytes.len() => Ok(record),
            _ => Anomaly::Fabricated.found(format!("{:?} are not one intact record", Bytes(bytes))),
        }
    }
}

/// Bytes that were read. They are printed in short.
#[derive(Clone, PartialEq, Eq)]
pub struct Bytes(pub Vec<u8>);

impl fmt::Debug for Bytes {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = &self.0[..self.0.len().min(QUOTED_BYTES_MAX)];
        let zeroes = if self.0.contains(&0) { " with zeroes" } else { "" };
        write!(out, "{} bytes{zeroes} \"{}\"", self.0.len(), quoted.escape_ascii())
    }
}
