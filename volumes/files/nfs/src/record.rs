//! Record marking (RFC 5531, section 11): how messages are cut out of a TCP stream.

use files_protocol::IO_BYTES_MAX;
use thiserror::Error;

/// The longest message in either direction: the longest write or read, and what is around it.
pub const RECORD_BYTES_MAX: usize = IO_BYTES_MAX + (16 << 10);
/// The most fragments of one message. Some libraries send one for every 4,000 bytes.
pub const FRAGMENTS_MAX: usize = 1024;
/// The size of the record mark that precedes each fragment.
pub(crate) const RECORD_MARK_BYTES: usize = 4;
/// The bit of a record mark which says that the message ends with this fragment. The other bits are the fragment's length.
pub(crate) const LAST_FRAGMENT: u32 = 1 << 31;

/// The stream cannot be followed any further.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum BadRecord {
    #[error("a request is longer than {RECORD_BYTES_MAX} bytes")]
    TooLong,
    #[error("a request has more than {FRAGMENTS_MAX} fragments")]
    TooManyFragments,
}

/// Reassembles the messages of one connection.
#[derive(Default, Debug)]
pub struct RecordDecoder {
    record: Vec<u8>,
    /// The current fragment's record mark, of which `mark_bytes` bytes have arrived.
    mark: u32,
    mark_bytes: usize,
    /// The bytes of the current fragment that are still to come.
    remaining: usize,
    /// The total length of the message's fragments so far, according to their marks.
    announced: usize,
    fragments: usize,
}

impl RecordDecoder {
    /// Whether part of a message has arrived.
    pub fn has_partial_record(&self) -> bool {
        self.fragments > 0 || self.mark_bytes > 0
    }

    /// Takes bytes from the front of `input` until a message is whole or none are left. Only the first `keep` bytes of a message
    /// are kept.
    pub fn take(&mut self, input: &mut &[u8], keep: usize) -> Result<Option<Vec<u8>>, BadRecord> {
        loop {
            while self.mark_bytes < RECORD_MARK_BYTES {
                let Some(byte) = input.split_off_first() else { return Ok(None) };
                self.mark = (self.mark << 8) | u32::from(*byte);
                self.mark_bytes += 1;
                if self.mark_bytes == RECORD_MARK_BYTES {
                    self.begin_fragment(keep)?;
                }
            }

            let (part, rest) = input.split_at(self.remaining.min(input.len()));
            *input = rest;
            self.append(part, keep);
            if self.remaining > 0 {
                return Ok(None);
            }

            if self.mark & LAST_FRAGMENT != 0 {
                return Ok(Some(std::mem::take(self).record));
            }
            self.mark = 0;
            self.mark_bytes = 0;
        }
    }

    fn begin_fragment(&mut self, keep: usize) -> Result<(), BadRecord> {
        self.remaining = (self.mark & !LAST_FRAGMENT) as usize;
        self.announced += self.remaining;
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

    fn append(&mut self, part: &[u8], keep: usize) {
        // Nothing is added behind bytes that were left out, even if `keep` has grown since.
        let received = self.announced - self.remaining;
        if self.record.len() == received {
            let room = keep.saturating_sub(received);
            self.record.extend_from_slice(part.get(..room).unwrap_or(part));
        }

        self.remaining -= part.len();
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
                let mut records = RecordDecoder::default();
                let mut found = Vec::new();
                for mut input in stream.chunks(step) {
                    while let Some(record) = records.take(&mut input, keep).unwrap() {
                        found.push(record);
                    }
                }

                assert_eq!(found, [first, b"", b"f"]);
                assert!(!records.has_partial_record());
            }
        }
    }

    #[test]
    fn a_message_has_bounds() {
        let take = |stream: &[u8]| RecordDecoder::default().take(&mut &*stream, RECORD_BYTES_MAX);
        assert_eq!(take(&(RECORD_BYTES_MAX as u32).to_be_bytes()), Ok(None));
        assert_eq!(take(&(RECORD_BYTES_MAX as u32 + 1).to_be_bytes()), Err(BadRecord::TooLong));
        assert_eq!(take(&[0; 4 * FRAGMENTS_MAX]), Ok(None));
        assert_eq!(take(&[0; 4 * FRAGMENTS_MAX + 4]), Err(BadRecord::TooManyFragments));
    }
}
