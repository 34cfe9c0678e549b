//! An encrypted connection carries the same bytes as any other, cut into *records*: a length of two bytes, then that many bytes of
//! one Noise transport message. A record may hold many frames, or a part of one, so small frames share the cost of a tag.

use reactor::session::{Cipher, MESSAGE_BYTES_MAX};
use std::ops::Range;
use wire::layout::Field;

/// The length of the message, which follows it.
const LENGTH: Field<u16> = Field::at(0);
const LENGTH_BYTES: usize = LENGTH.end();
/// Bytes that are encrypted for one send: few enough to stay in the processor's cache until the kernel copies them.
pub(crate) const BATCH_BYTES: usize = 4 * MESSAGE_BYTES_MAX;

/// The sending side.
pub(crate) struct RecordWriter {
    cipher: Cipher,
    /// Records that are being sent.
    bytes: Vec<u8>,
    /// How much of them has left.
    sent: usize,
}

impl RecordWriter {
    pub(crate) fn new(cipher: Cipher) -> Self {
        Self { cipher, bytes: Vec::new(), sent: 0 }
    }

    /// What has yet to leave.
    pub(crate) fn unsent(&self) -> &[u8] {
        self.bytes.get(self.sent..).unwrap_or(&[])
    }

    pub(crate) fn advance(&mut self, bytes: usize) {
        self.sent += bytes;
    }

    /// Encrypts the first `BATCH_BYTES` of the pieces, in place of what has left. Returns how many bytes it has taken.
    pub(crate) fn fill<'a>(&mut self, mut pieces: impl Iterator<Item = &'a [u8]>) -> usize {
        self.bytes.clear();
        self.sent = 0;

        let mut rest: &[u8] = &[];
        let mut taken = 0;
        while taken < BATCH_BYTES {
            let record = self.bytes.len();
            let message = record + LENGTH_BYTES;
            self.bytes.extend_from_slice(&[0; LENGTH_BYTES]);

            let plaintext = self.append_plaintext(&mut rest, &mut pieces);
            if plaintext == 0 || self.cipher.seal(&mut self.bytes, message).is_none() {
                self.bytes.truncate(record);
                break;
            }

            let length = (self.bytes.len() - message) as u16;
            LENGTH.in_record(record).put(&mut self.bytes, length);
            taken += plaintext;
        }
        taken
    }

    /// Appends what one message takes, from the `rest` of a piece and then from further `pieces`. Returns how many bytes.
    fn append_plaintext<'a>(
        &mut self,
        rest: &mut &'a [u8],
        pieces: &mut impl Iterator<Item = &'a [u8]>,
    ) -> usize {
        let mut room = MESSAGE_BYTES_MAX;
        while room > 0 {
            if rest.is_empty() {
                let Some(next) = pieces.next() else { break };
                *rest = next;
            }

            let (part, after) = rest.split_at(room.min(rest.len()));
            self.bytes.extend_from_slice(part);
            *rest = after;
            room -= part.len();
        }
        MESSAGE_BYTES_MAX - room
    }
}

/// A record was altered, or is not the next one.
#[derive(Debug)]
pub(crate) struct ForgedRecord;

/// The receiving side. Records lie in the stream buffer, after the bytes that were decrypted there.
pub(crate) struct RecordReader {
    cipher: Cipher,
    /// Where the records begin and end.
    start: usize,
    end: usize,
}

impl RecordReader {
    pub(crate) fn new(cipher: Cipher, start: usize, end: usize) -> Self {
        Self { cipher, start, end }
    }

    /// Where the records lie that are not decrypted yet.
    pub(crate) fn pending(&self) -> Range<usize> {
        self.start..self.end
    }

    /// Moves the pending records to the offset `to`, to make room behind them.
    pub(crate) fn compact(&mut self, stream: &mut [u8], to: usize) {
        stream.copy_within(self.pending(), to);
        self.end = to + self.end - self.start;
        self.start = to;
    }

    pub(crate) fn on_received(&mut self, stream: &[u8], bytes: usize) {
        self.end = (self.end + bytes).min(stream.len());
    }

    /// Decrypts the next record to the offset `to`, which is not after it. Returns the plaintext's length, if the record is complete.
    pub(crate) fn open(&mut self, stream: &mut [u8], to: usize) -> Result<Option<usize>, ForgedRecord> {
        let pending = stream.get(self.pending()).unwrap_or_default();
        let record_bytes = LENGTH_BYTES + usize::from(LENGTH.get(pending));
        if pending.len() < record_bytes {
            return Ok(None);
        }

        let message = self.start + LENGTH_BYTES;
        self.start += record_bytes;
        let bytes = stream.get_mut(to..self.start).ok_or(ForgedRecord)?;
        self.cipher.open(bytes, message - to).map(Some).ok_or(ForgedRecord)
    }
}
