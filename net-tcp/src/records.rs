//! An encrypted connection carries the same bytes as any other, cut into *records*: a length of two bytes, then that many bytes of
//! one Noise transport message. A record may hold many frames, or a part of one, so small frames share the cost of a tag.

use reactor::session::{Cipher, MESSAGE_BYTES_MAX};

const LENGTH_BYTES: usize = 2;
/// Bytes that are encrypted for one send: few enough to stay in the processor's cache until the kernel copies them.
pub(crate) const BATCH_BYTES: usize = 4 * MESSAGE_BYTES_MAX;

/// The sending side.
pub(crate) struct Writer {
    cipher: Cipher,
    /// Records that are being sent.
    bytes: Vec<u8>,
    /// How much of them has left.
    done: usize,
}

impl Writer {
    pub(crate) fn new(cipher: Cipher) -> Self {
        Self { cipher, bytes: Vec::new(), done: 0 }
    }

    /// What has yet to leave.
    pub(crate) fn unsent(&self) -> &[u8] {
        self.bytes.get(self.done..).unwrap_or(&[])
    }

    pub(crate) fn advance(&mut self, bytes: usize) {
        self.done += bytes;
    }

    /// Encrypts the first `BATCH_BYTES` of the pieces, in place of what has left. Returns how many bytes it has taken.
    pub(crate) fn fill<'a>(&mut self, mut pieces: impl Iterator<Item = &'a [u8]>) -> usize {
        self.bytes.clear();
        self.done = 0;
        let (mut piece, mut taken): (&[u8], _) = (&[], 0);
        while taken < BATCH_BYTES {
            let record = self.bytes.len();
            self.bytes.extend_from_slice(&[0; LENGTH_BYTES]);
            let mut room = MESSAGE_BYTES_MAX;
            while room > 0 {
                let Some(next) = Some(piece).filter(|rest| !rest.is_empty()).or_else(|| pieces.next()) else {
                    break;
                };
                let part;
                (part, piece) = next.split_at(room.min(next.len()));
                self.bytes.extend_from_slice(part);
                room -= part.len();
            }
            if room == MESSAGE_BYTES_MAX || self.cipher.seal(&mut self.bytes, record + LENGTH_BYTES).is_none()
            {
                self.bytes.truncate(record);
                break;
            }
            let length = (self.bytes.len() - record - LENGTH_BYTES) as u16;
            self.bytes[record..record + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
            taken += MESSAGE_BYTES_MAX - room;
        }
        taken
    }
}

/// A record was altered, or is not the next one.
#[derive(Debug)]
pub(crate) struct Forged;

/// The receiving side. Records lie in the stream buffer, after the bytes that were decrypted there.
pub(crate) struct Reader {
    cipher: Cipher,
    /// Where the records begin and end.
    pub(crate) start: usize,
    pub(crate) end: usize,
}

impl Reader {
    pub(crate) fn new(cipher: Cipher, start: usize, end: usize) -> Self {
        Self { cipher, start, end }
    }

    /// Decrypts the next record to `to`, which is not after it. Returns its length, if it is all there.
    pub(crate) fn open(&mut self, stream: &mut [u8], to: usize) -> Result<Option<usize>, Forged> {
        let here = stream.get(self.start..self.end).and_then(<[u8]>::split_first_chunk::<LENGTH_BYTES>);
        let Some(message) = here.and_then(|(length, rest)| rest.get(..u16::from_le_bytes(*length).into()))
        else {
            return Ok(None);
        };
        let from = self.start + LENGTH_BYTES;
        self.start = from + message.len();
        let bytes = stream.get_mut(to..self.start).ok_or(Forged)?;
        self.cipher.open(bytes, from - to).map(Some).ok_or(Forged)
    }
}
