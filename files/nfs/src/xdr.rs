//! XDR (RFC 4506): big-endian words, and bytes that are padded to whole words.

use crate::Status;
use reactor::IoBuf;

/// Takes values from the front of a message. Whatever is missing or out of bounds is `Status::BADXDR`.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// This many bytes, without a length before them.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Status> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(Status::BADXDR)?;
        self.0 = rest;
        Ok(*bytes)
    }

    /// A word.
    pub fn u32(&mut self) -> Result<u32, Status> {
        self.array().map(u32::from_be_bytes)
    }

    /// Two words as one number.
    pub fn u64(&mut self) -> Result<u64, Status> {
        self.array().map(u64::from_be_bytes)
    }

    /// A word that is at most `most`: an enumeration, or the length of a list.
    pub fn up_to(&mut self, most: u32) -> Result<u32, Status> {
        Some(self.u32()?).filter(|word| *word <= most).ok_or(Status::BADXDR)
    }

    /// 0 or 1.
    pub fn bool(&mut self) -> Result<bool, Status> {
        Ok(self.up_to(1)? == 1)
    }

    /// A value with a word before it that says whether it is there.
    pub fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, Status>,
    ) -> Result<Option<T>, Status> {
        self.bool()?.then(|| read(self)).transpose()
    }

    /// At most this many bytes, with their length before them.
    pub fn bytes_up_to(&mut self, most: u32) -> Result<&'a [u8], Status> {
        let len = self.up_to(most)? as usize;
        let (padded, rest) = self.0.split_at_checked(len.next_multiple_of(4)).ok_or(Status::BADXDR)?;
        self.0 = rest;
        padded.get(..len).ok_or(Status::BADXDR)
    }

    /// The same, bounded by the message alone.
    pub fn bytes(&mut self) -> Result<&'a [u8], Status> {
        self.bytes_up_to(u32::MAX >> 1)
    }
}

/// A message that is being made. File data stays in the buffers that it came in.
#[derive(Default, Debug)]
pub struct Writer {
    small: Vec<u8>,
    /// Each with the length that `small` had when it was added.
    data: Vec<(usize, IoBuf)>,
    data_bytes: usize,
}

/// A place in a [`Writer`].
#[derive(Clone, Copy, Debug)]
pub struct Mark(usize, usize);

impl Writer {
    /// With room for most messages.
    pub fn new() -> Self {
        Self { small: Vec::with_capacity(512), ..Self::default() }
    }

    /// Bytes so far.
    pub fn size(&self) -> usize {
        self.small.len() + self.data_bytes
    }

    /// Whole words, as they are.
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.small.extend_from_slice(bytes);
        self
    }

    /// A word.
    pub fn u32(&mut self, word: u32) -> &mut Self {
        self.raw(&word.to_be_bytes())
    }

    /// Words, without their number.
    pub fn words(&mut self, words: &[u32]) -> &mut Self {
        words.iter().fold(self, |out, word| out.u32(*word))
    }

    /// One number as two words.
    pub fn u64(&mut self, number: u64) -> &mut Self {
        self.raw(&number.to_be_bytes())
    }

    /// 0 or 1.
    pub fn bool(&mut self, is: bool) -> &mut Self {
        self.u32(is.into())
    }

    /// Bytes with their length before them.
    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.u32(bytes.len() as u32).raw(bytes).pad(bytes.len())
    }

    /// The same without a copy.
    pub fn data(&mut self, data: IoBuf) -> &mut Self {
        let len = data.len();
        self.u32(len as u32);
        self.data.push((self.small.len(), data));
        self.data_bytes += len;
        self.pad(len)
    }

    fn pad(&mut self, len: usize) -> &mut Self {
        self.small.resize(self.small.len() + len.wrapping_neg() % 4, 0);
        self
    }

    /// Where the next value goes.
    pub fn mark(&self) -> Mark {
        Mark(self.small.len(), self.data.len())
    }

    /// Leaves a word for `set`.
    pub fn gap(&mut self) -> Mark {
        let mark = self.mark();
        self.u32(0);
        mark
    }

    /// Replaces a word.
    pub fn set(&mut self, at: Mark, word: u32) {
        if let Some(old) = self.small.get_mut(at.0..at.0 + 4) {
            old.copy_from_slice(&word.to_be_bytes());
        }
    }

    /// Takes back all that came after a mark.
    pub fn rewind(&mut self, to: Mark) {
        self.small.truncate(to.0);
        self.data.truncate(to.1);
        self.data_bytes = self.data.iter().map(|(_, data)| data.len()).sum();
    }

    /// The message in order: bytes to be copied, and the buffer that follows them.
    pub fn pieces(&self) -> impl Iterator<Item = (&[u8], Option<&IoBuf>)> {
        let ends = self.data.iter().map(|(at, data)| (*at, Some(data))).chain([(self.small.len(), None)]);
        ends.scan(0, |from, (to, data)| Some((self.small.get(std::mem::replace(from, to)..to)?, data)))
    }

    /// A copy in one piece.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut all = Vec::with_capacity(self.size());
        for (small, data) in self.pieces() {
            all.extend_from_slice(small);
            all.extend_from_slice(data.map_or(&[], IoBuf::as_slice));
        }
        all
    }

    /// As many entries of a directory as fit before byte `end` of the reply, and whether the directory ends with them.
    pub(crate) fn listing<T>(
        &mut self,
        entries: impl IntoIterator<Item = T>,
        mut is_end: bool,
        end: usize,
        write: impl Fn(&mut Self, T),
    ) -> Result<(), Status> {
        for (index, entry) in entries.into_iter().enumerate() {
            let start = self.mark();
            write(self.bool(true), entry);
            if self.size() + 8 > end {
                Status::TOOSMALL.when(index == 0)?;
                self.rewind(start);
                is_end = false;
                break;
            }
        }
        self.bool(false).bool(is_end);
        Ok(())
    }
}
