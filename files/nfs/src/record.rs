//! Record marking (RFC 5531, section 11): how messages are cut out of a TCP stream.

use files_protocol::IO_BYTES_MAX;
use thiserror::Error;

/// Longest message in either direction: the longest write or read, and what is around it.
pub const RECORD_BYTES_MAX: usize = IO_BYTES_MAX + (16 << 10);
/// Most fragments of one message. Some libraries send one for every 4,000 bytes.
pub const FRAGMENTS_MAX: usize = 1024;
/// In a fragment's first word: the message ends with it.
pub(crate) const LAST: u32 = 1 << 31;

/// The stream cannot be followed any further.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum BadRecord {
    /// See [`RECORD_BYTES_MAX`].
    #[error("a request is longer than {RECORD_BYTES_MAX} bytes")]
    TooLong,
    /// See [`FRAGMENTS_MAX`].
    #[error("a request has more than {FRAGMENTS_MAX} fragments")]
    TooManyFragments,
}

/// What has come of a connection's next message.
#[derive(Default, Debug)]
pub struct Records {
    record: Vec<u8>,
    /// The current fragment's first word, and how many of its bytes have come.
    head: (u32, u8),
    /// Bytes that the current fragment lacks.
    lacking: usize,
    /// Bytes that all fragments so far have announced.
    announced: usize,
    fragments: usize,
}

impl Records {
    /// Whether a message has begun.
    pub fn is_amid(&self) -> bool {
        self.fragments > 0 || self.head.1 > 0
    }

    /// Takes bytes from the front of `input` until a message is whole or none are left. Of a message only the first `keep` bytes
    /// are kept.
    pub fn take(&mut self, input: &mut &[u8], keep: usize) -> Result<Option<Vec<u8>>, BadRecord> {
        loop {
            if self.head.1 < 4 {
                let Some(byte) = input.split_off_first() else { return Ok(None) };
                self.head = (self.head.0 << 8 | u32::from(*byte), self.head.1 + 1);
                if self.head.1 == 4 {
                    self.begin_fragment(keep)?;
                }
                continue;
            }
            let part = input.split_off(..self.lacking.min(input.len())).unwrap_or_default();
            // Nothing is added behind bytes that were left out.
            if self.record.len() == self.announced - self.lacking {
                self.record
                    .extend_from_slice(part.get(..keep.saturating_sub(self.record.len())).unwrap_or(part));
            }
            self.lacking -= part.len();
            if self.lacking > 0 {
                return Ok(None);
            }
            if std::mem::take(&mut self.head).0 & LAST != 0 {
                return Ok(Some(std::mem::take(self).record));
            }
        }
    }

    fn begin_fragment(&mut self, keep: usize) -> Result<(), BadRecord> {
        self.lacking = (self.head.0 & !LAST) as usize;
        self.announced += self.lacking;
        self.fragments += 1;
        if self.announced > RECORD_BYTES_MAX {
            return Err(BadRecord::TooLong);
        }
        if self.fragments > FRAGMENTS_MAX {
            return Err(BadRecord::TooManyFragments);
        }
        self.record.reserve_exact(self.announced.min(keep).saturating_sub(self.record.len()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_the_same_wherever_the_stream_is_cut() {
        let stream = b"\0\0\0\x02ab\0\0\0\0\x80\0\0\x03cde\x80\0\0\0\x80\0\0\x01f";
        for (keep, first) in [(9, &b"abcde"[..]), (3, b"abc")] {
            for step in 1..=stream.len() {
                let (mut records, mut found) = (Records::default(), Vec::new());
                for mut input in stream.chunks(step) {
                    while let Some(record) = records.take(&mut input, keep).unwrap() {
                        found.push(record);
                    }
                }
                assert_eq!(found, [first, b"", b"f"]);
                assert!(!records.is_amid());
            }
        }
    }

    #[test]
    fn a_message_has_bounds() {
        let take = |stream: &[u8]| Records::default().take(&mut &*stream, RECORD_BYTES_MAX);
        assert_eq!(take(&(RECORD_BYTES_MAX as u32).to_be_bytes()), Ok(None));
        assert_eq!(take(&(RECORD_BYTES_MAX as u32 + 1).to_be_bytes()), Err(BadRecord::TooLong));
        assert_eq!(take(&[0; 4 * FRAGMENTS_MAX]), Ok(None));
        assert_eq!(take(&[0; 4 * FRAGMENTS_MAX + 4]), Err(BadRecord::TooManyFragments));
    }
}
