//! XDR (RFC 4506): big-endian words, and bytes that are padded to whole words.

use crate::Status;
use reactor::IoBuf;

pub(crate) const WORD_BYTES: usize = 4;

/// The initial capacity of a `Writer`, which is enough for most messages.
const USUAL_MESSAGE_BYTES: usize = 512;

/// Takes values from the front of a message. Whatever is missing or out of bounds is `Status::BADXDR`.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Reads fixed-length opaque data. `N` must be a whole number of words.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Status> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(Status::BADXDR)?;
        self.0 = rest;
        Ok(*bytes)
    }

    pub fn u32(&mut self) -> Result<u32, Status> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Status> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a word that is at most `limit`: an enumeration, or the length of a list.
    pub fn up_to(&mut self, limit: u32) -> Result<u32, Status> {
        let word = self.u32()?;
        if word <= limit { Ok(word) } else { Err(Status::BADXDR) }
    }

    pub fn bool(&mut self) -> Result<bool, Status> {
        Ok(self.up_to(1)? == 1)
    }

    /// Reads optional data: a boolean, followed by the value if that is true.
    pub fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, Status>,
    ) -> Result<Option<T>, Status> {
        if self.bool()? { read(self).map(Some) } else { Ok(None) }
    }

    /// Reads variable-length opaque data of at most `limit` bytes.
    pub fn bytes_up_to(&mut self, limit: u32) -> Result<&'a [u8], Status> {
        let len = self.up_to(limit)? as usize;
        let (padded, rest) =
            self.0.split_at_checked(len.next_multiple_of(WORD_BYTES)).ok_or(Status::BADXDR)?;
        self.0 = rest;
        padded.get(..len).ok_or(Status::BADXDR)
    }

    /// Reads variable-length opaque data that is bounded only by the message.
    pub fn bytes(&mut self) -> Result<&'a [u8], Status> {
        self.bytes_up_to(u32::MAX >> 1)
    }
}

/// A message that is being encoded. File data stays in the buffers that it came in.
#[derive(Default, Debug)]
pub struct Writer {
    /// Everything but the file data.
    inline: Vec<u8>,
    data: Vec<DataSegment>,
    data_bytes: usize,
}

#[derive(Debug)]
struct DataSegment {
    /// The offset in `Writer::inline` at which the buffer belongs.
    offset: usize,
    buf: IoBuf,
}

/// A position in a [`Writer`].
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    offset: usize,
    segments: usize,
}

impl Writer {
    pub fn new() -> Self {
        Self { inline: Vec::with_capacity(USUAL_MESSAGE_BYTES), ..Self::default() }
    }

    /// The length of the message so far, file data included.
    pub fn size(&self) -> usize {
        self.inline.len() + self.data_bytes
    }

    /// Writes bytes without a length or padding.
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.inline.extend_from_slice(bytes);
        self
    }

    pub fn u32(&mut self, word: u32) -> &mut Self {
        self.raw(&word.to_be_bytes())
    }

    /// Writes words without a count before them.
    pub fn words(&mut self, words: &[u32]) -> &mut Self {
        for word in words {
            self.u32(*word);
        }
        self
    }

    pub fn u64(&mut self, number: u64) -> &mut Self {
        self.raw(&number.to_be_bytes())
    }

    pub fn bool(&mut self, value: bool) -> &mut Self {
        self.u32(value.into())
    }

    /// Says that an optional value, or another entry of a list, follows.
    pub(crate) fn present(&mut self) -> &mut Self {
        self.bool(true)
    }

    /// Says that an optional value is left out.
    pub(crate) fn absent(&mut self) -> &mut Self {
        self.bool(false)
    }

    pub(crate) fn end_list(&mut self) -> &mut Self {
        self.absent()
    }

    /// Writes variable-length opaque data.
    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.u32(bytes.len() as u32).raw(bytes).pad(bytes.len())
    }

    /// Writes variable-length opaque data whose content is itself XDR.
    pub(crate) fn length_prefixed(&mut self, write: impl FnOnce(&mut Self)) -> &mut Self {
        let length = self.reserve_word();
        let start = self.size();
        write(self);
        self.set(length, (self.size() - start) as u32);
        self
    }

    /// Writes variable-length opaque data without copying it.
    pub fn data(&mut self, data: IoBuf) -> &mut Self {
        let len = data.len();
        self.u32(len as u32);
        self.data.push(DataSegment { offset: self.inline.len(), buf: data });
        self.data_bytes += len;
        self.pad(len)
    }

    fn pad(&mut self, len: usize) -> &mut Self {
        let padding = len.wrapping_neg() % WORD_BYTES;
        self.inline.resize(self.inline.len() + padding, 0);
        self
    }

    /// The position of the next value.
    pub fn mark(&self) -> Mark {
        Mark { offset: self.inline.len(), segments: self.data.len() }
    }

    /// Writes a zero word, for `set` to replace later.
    pub fn reserve_word(&mut self) -> Mark {
        let mark = self.mark();
        self.u32(0);
        mark
    }

    /// Replaces a word.
    pub fn set(&mut self, at: Mark, word: u32) {
        if let Some(old) = self.inline.get_mut(at.offset..at.offset + WORD_BYTES) {
            old.copy_from_slice(&word.to_be_bytes());
        }
    }

    /// Discards everything that was written after a mark.
    pub fn rewind(&mut self, to: Mark) {
        self.inline.truncate(to.offset);
        self.data.truncate(to.segments);
        self.data_bytes = self.data.iter().map(|segment| segment.buf.len()).sum();
    }

    /// The message in order, as pairs of bytes to be copied and the buffer that follows them.
    pub fn pieces(&self) -> impl Iterator<Item = (&[u8], Option<&IoBuf>)> {
        let segments = self.data.iter().map(|segment| (segment.offset, Some(&segment.buf)));
        let tail = (self.inline.len(), None);

        segments.chain([tail]).scan(0, |start, (end, buf)| {
            let inline = self.inline.get(*start..end)?;
            *start = end;
            Some((inline, buf))
        })
    }

    pub fn to_vec(&self) -> Vec<u8> {
        let mut message = Vec::with_capacity(self.size());
        for (inline, buf) in self.pieces() {
            message.extend_from_slice(inline);
            if let Some(buf) = buf {
                message.extend_from_slice(buf.as_slice());
            }
        }
        message
    }

    /// Writes a `dirlist3` or `dirlist4` with as many entries as keep the message within `size_limit`.
    /// `eof` says whether the directory ends with the last of `entries`.
    pub(crate) fn dirlist<T>(
        &mut self,
        entries: impl IntoIterator<Item = T>,
        mut eof: bool,
        size_limit: usize,
        write_entry: impl Fn(&mut Self, T),
    ) -> Result<(), Status> {
        /// The end of the list and `eof` have to fit as well.
        const TRAILER_BYTES: usize = 2 * WORD_BYTES;

        for (index, entry) in entries.into_iter().enumerate() {
            let start = self.mark();
            write_entry(self.present(), entry);

            if self.size() + TRAILER_BYTES > size_limit {
                if index == 0 {
                    return Err(Status::TOOSMALL);
                }
                self.rewind(start);
                eof = false;
                break;
            }
        }

        self.end_list().bool(eof);
        Ok(())
    }
}
