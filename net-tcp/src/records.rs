//! An encrypted connection carries the same bytes as any other, cut into *records*: a length of two bytes, then that many bytes of
//! one Noise transport message. A record may hold many frames, or a part of one, so small frames share the cost of a tag.
//!
//! The records of a large payload are *staged*: they are received into the payload's own buffer, and decrypted there. They are a little
//! longer than their plaintext, so the last one does not fit, and goes through the stream buffer. The sender keeps that one short, and
//! begins a record with the payload. Any other cut is read as well, only with more copying.

use crate::aligned::AlignedBytes;
use reactor::session::{Cipher, MESSAGE_BYTES_MAX};
use std::ops::Range;
use wire::layout::Field;

/// The length of the message, which follows it.
const LENGTH: Field<u16> = Field::at(0);
const LENGTH_BYTES: usize = LENGTH.end();
/// Bytes that are encrypted for one send: few enough to stay in the processor's cache until the kernel copies them.
pub(crate) const BATCH_BYTES: usize = 4 * MESSAGE_BYTES_MAX;
/// A payload of this size is likely to be followed by others like it, and has records of its own.
pub(crate) const LARGE_PAYLOAD_BYTES: usize = 32 * 1024;
/// The end of a large payload that is left to the next record. It makes room for the lengths and tags of those before it.
const TAIL_BYTES: usize = 256;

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

            if rest.len() >= LARGE_PAYLOAD_BYTES {
                if room < MESSAGE_BYTES_MAX {
                    break;
                }
                let (part, after) = rest.split_at(room.min(rest.len() - TAIL_BYTES));
                self.bytes.extend_from_slice(part);
                *rest = after;
                return part.len();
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

/// The bytes of the record with which these begin. Without its length, that is at least the length itself.
fn record_bytes(records: &[u8]) -> usize {
    LENGTH_BYTES + usize::from(LENGTH.get(records))
}

/// Decrypts the first of the `records` in a buffer to the offset `to`, which is not after it. Returns the plaintext's length, if the
/// record is complete.
fn open_first(
    cipher: &mut Cipher,
    buffer: &mut [u8],
    records: &mut Range<usize>,
    to: usize,
) -> Result<Option<usize>, ForgedRecord> {
    let bytes = record_bytes(buffer.get(records.clone()).unwrap_or_default());
    if records.len() < bytes {
        return Ok(None);
    }

    let message = records.start + LENGTH_BYTES;
    records.start += bytes;
    let place = buffer.get_mut(to..records.start).ok_or(ForgedRecord)?;
    cipher.open(place, message - to).map(Some).ok_or(ForgedRecord)
}

/// The receiving side. Records lie after the bytes that were decrypted in the same buffer.
pub(crate) struct RecordReader {
    cipher: Cipher,
    /// The records in the stream buffer.
    pending: Range<usize>,
    /// Those in the buffer of the incomplete payload. They come first, and none is pending until they reach that buffer's end.
    staged: Option<Range<usize>>,
}

impl RecordReader {
    pub(crate) fn new(cipher: Cipher, pending: Range<usize>) -> Self {
        Self { cipher, pending, staged: None }
    }

    /// Where the records lie in the stream buffer that are not decrypted yet.
    pub(crate) fn pending(&self) -> Range<usize> {
        self.pending.clone()
    }

    /// Where the first of them ends, or will end.
    pub(crate) fn end_of_first(&self, stream: &[u8]) -> usize {
        self.pending.start + record_bytes(stream.get(self.pending()).unwrap_or_default())
    }

    /// Moves the pending records to the offset `to`, to make room behind them.
    pub(crate) fn compact(&mut self, stream: &mut [u8], to: usize) {
        stream.copy_within(self.pending(), to);
        self.pending = to..to + self.pending.len();
    }

    /// Has the next records received into a payload that is decrypted up to `filled`, if most of it is yet to come. Returns the part of
    /// the payload that the next receive fills first.
    pub(crate) fn stage<'a>(&mut self, stream: &[u8], payload: &'a mut [u8], filled: usize) -> &'a mut [u8] {
        let begun = stream.get(self.pending()).unwrap_or_default();
        let staged = filled..filled + begun.len();
        if self.staged.is_none() && staged.end + LARGE_PAYLOAD_BYTES / 2 <= payload.len() {
            payload[staged.clone()].copy_from_slice(begun);
            self.pending.end = self.pending.start;
            self.staged = Some(staged);
        }

        let from = self.staged.as_ref().map_or(payload.len(), |staged| staged.end);
        &mut payload[from..]
    }

    /// `payload_len` is that of the incomplete payload, if there is one.
    pub(crate) fn on_received(&mut self, stream: &[u8], payload_len: usize, mut bytes: usize) {
        if let Some(staged) = &mut self.staged {
            let taken = bytes.min(payload_len - staged.end);
            staged.end += taken;
            bytes -= taken;
        }
        self.pending.end = (self.pending.end + bytes).min(stream.len());
    }

    pub(crate) fn has_staged(&self) -> bool {
        self.staged.is_some()
    }

    /// Decrypts the complete records in a payload, to `filled` onwards. Once the payload's buffer is used up, the rest goes ahead of
    /// the pending records. The stream buffer must have no plaintext, and no receive may be in flight.
    pub(crate) fn open_staged(
        &mut self,
        stream: &mut AlignedBytes,
        payload: &mut [u8],
        filled: &mut usize,
    ) -> Result<(), ForgedRecord> {
        let Some(staged) = &mut self.staged else { return Ok(()) };
        while let Some(len) = open_first(&mut self.cipher, payload, staged, *filled)? {
            *filled += len;
        }
        let Some(rest) = self.staged.take_if(|staged| staged.end == payload.len()) else { return Ok(()) };

        let end = rest.len() + self.pending.len();
        stream.grow(end);
        self.compact(stream, rest.len());
        stream[..rest.len()].copy_from_slice(&payload[rest]);
        self.pending = 0..end;
        Ok(())
    }

    /// Decrypts the next pending record to the offset `to`, which is not after it. Returns the plaintext's length, if the record is
    /// complete.
    pub(crate) fn open(&mut self, stream: &mut [u8], to: usize) -> Result<Option<usize>, ForgedRecord> {
        open_first(&mut self.cipher, stream, &mut self.pending, to)
    }
}

#[cfg(test)]
mod tests;
