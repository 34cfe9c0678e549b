//! Reads a version's data from the primaries.
//!
//! Addresses are never used twice, and freed ones read as zeroes. So the leader has to be asked whether the data is still there only
//! after a block of zeroes, and no clock is involved. If it cannot tell, `digest` does.

use crate::Store;
use crate::digest::PlainPart;
use crate::store::{Patience, join};
use reactor::IoBuf;
use s3_crypto::{DataKey, PackageSpan};
use s3_protocol::{
    BeginReply, BeginRequest, Error, GarbageMark, ObjectName, Op, PACKAGE_BYTES, PAGE_MAX, PART_BYTES_MIN,
    Part, PartsFrom, Placement, UploadId,
};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::task::{JoinHandle, spawn_local};
use volume::Range;
use volume_client::zero_blocks;
use wire::BLOCK_BYTES;

/// Some bytes of an object.
pub struct ObjectChunk {
    buf: IoBuf,
    consumed: usize,
}

impl AsRef<[u8]> for ObjectChunk {
    fn as_ref(&self) -> &[u8] {
        self.buf.as_slice().get(self.consumed..).unwrap_or(&[])
    }
}

impl bytes::Buf for ObjectChunk {
    fn remaining(&self) -> usize {
        self.as_ref().len()
    }

    fn chunk(&self) -> &[u8] {
        self.as_ref()
    }

    fn advance(&mut self, count: usize) {
        self.consumed += count;
    }
}

/// Stored bytes that lie in one piece. It is never empty while it waits to be read.
enum Segment {
    Plain(Range),
    /// The first package of the object or the part is at `start`.
    Encrypted {
        start: u64,
        span: PackageSpan,
    },
}

impl Segment {
    fn addresses(&self) -> Range {
        match self {
            Self::Plain(range) => range.clone(),
            Self::Encrypted { start, span } => {
                let range = span.stored_range();
                start + range.start..start + range.end
            }
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Plain(range) => range.is_empty(),
            Self::Encrypted { span, .. } => span.wanted.is_empty(),
        }
    }

    /// Splits it at the border of a block or a package, so that none is read twice.
    fn split(&self, chunk_bytes: u64) -> (Self, Self) {
        match self {
            Self::Plain(range) => {
                let chunk_end = range.start + chunk_bytes;
                let end = range.end.min(chunk_end - chunk_end % BLOCK_BYTES as u64);
                (Self::Plain(range.start..end), Self::Plain(end..range.end))
            }
            Self::Encrypted { start, span } => {
                let mut rest = span.clone();
                let front = rest.split_off_front(chunk_bytes.div_ceil(PACKAGE_BYTES));
                (
                    Self::Encrypted { start: *start, span: front },
                    Self::Encrypted { start: *start, span: rest },
                )
            }
        }
    }
}

/// The version that is read, as it was when the leader found it.
struct SourceVersion {
    store: Store,
    name: ObjectName,
    number: u64,
    mark: GarbageMark,
    key: Option<DataKey>,
    /// The parts that have been located, unless they are encrypted.
    plain_parts: RefCell<Vec<Rc<PlainPart>>>,
}

impl SourceVersion {
    /// Finds some bytes of a part. A part without a number stands for a whole object.
    fn locate(&self, part: &Part, wanted: Range) -> Result<Segment, Error> {
        match (Placement::of(part.address), &self.key) {
            (Placement::Plain(start), None) => {
                self.plain_parts
                    .borrow_mut()
                    .push(Rc::new(PlainPart::new(start..start + part.size, part.etag.md5)));
                Ok(Segment::Plain(start + wanted.start..start + wanted.end))
            }
            (Placement::Encrypted(start), Some(_)) => Ok(Segment::Encrypted {
                start,
                span: PackageSpan { part: part.number, size: part.size, wanted },
            }),
            // A repair has found the object's key lost, or the part.
            _ => Err(Error::Io),
        }
    }

    /// Fails unless the blocks of zeroes in this data are the version's own.
    async fn verify_zeroes(&self, address: u64, data: &[u8]) -> Result<(), Error> {
        let store = &self.store;
        let part = self.plain_parts.borrow().iter().find(|part| part.addresses.contains(&address)).cloned();

        if !part.as_ref().is_some_and(|part| part.is_digested()) {
            let op = Op::IsIntact { name: self.name.clone(), number: self.number, mark: self.mark };
            match store.call::<()>(op).await {
                Err(Error::Freed) => {}
                answer => return answer,
            }

            let present = store.call::<BeginReply>(Op::Begin(BeginRequest::default())).await?.mark;
            if present.hold == self.mark.hold {
                return Err(Error::Freed);
            }
        }
        part.ok_or(Error::Freed)?.verify(store, self.mark, address, data).await
    }

    async fn read_chunk(
        self: Rc<Self>,
        segment: Segment,
        mut buf: IoBuf,
        patience: Patience,
    ) -> Result<ObjectChunk, Error> {
        let address = segment.addresses().start;
        self.store
            .retry_for(patience, || self.store.read_addresses(self.mark.generation, address, &buf))
            .await?;
        if zero_blocks(address, buf.as_slice()).next().is_some() {
            // Digesting a whole part may take long, so only the calls within it have a timeout.
            let mut verdict = self.verify_zeroes(address, buf.as_slice()).await;
            if verdict == Err(Error::Unavailable) && self.store.keeps_waiting(patience) {
                verdict =
                    self.store.retry_for(patience, || self.verify_zeroes(address, buf.as_slice())).await;
            }
            verdict?;
        }

        let (Segment::Encrypted { span, .. }, Some(key)) = (segment, &self.key) else {
            return Ok(ObjectChunk { buf, consumed: 0 });
        };
        let Ok(wanted) = span.open(key, buf.as_mut_slice().ok_or(Error::Io)?) else {
            tracing::warn!(key = ?self.name.key, address, "the ciphertext of an object has been altered");
            return Err(Error::Io);
        };
        buf.truncate(wanted.end);
        Ok(ObjectChunk { buf, consumed: wanted.start })
    }
}

/// The bytes of a multipart object whose addresses have not been looked up yet.
struct UnmappedRange {
    upload: UploadId,
    range: Range,
}

/// Reads a range of an object in order, with read-ahead.
pub struct ObjectReader {
    source: Rc<SourceVersion>,
    unmapped: Option<UnmappedRange>,
    /// What is still to be read.
    segments: VecDeque<Segment>,
    in_flight: VecDeque<JoinHandle<Result<ObjectChunk, Error>>>,
    /// That of the next read. Until the first has ended, the client can still be given an error.
    patience: Patience,
}

impl Store {
    /// Returns a reader for these bytes of the object that the leader has found.
    pub fn reader(&self, lookup: &BeginReply, range: Range) -> Result<ObjectReader, Error> {
        self.reader_with_key(lookup, range, None)
    }

    /// Reading fails with `Io` unless there is a key exactly if the object is encrypted.
    pub fn reader_with_key(
        &self,
        lookup: &BeginReply,
        range: Range,
        key: Option<DataKey>,
    ) -> Result<ObjectReader, Error> {
        let bucket = lookup.bucket.as_ref().ok_or(Error::NoSuchKey)?;
        let object = lookup.object.as_ref().ok_or(Error::NoSuchKey)?;
        if range.end > object.entry.size {
            return Err(Error::Invalid);
        }

        let source = SourceVersion {
            store: self.clone(),
            name: ObjectName::new(bucket.id, &object.entry.key),
            number: object.content.number,
            mark: lookup.mark,
            key,
            plain_parts: RefCell::default(),
        };
        let mut reader = ObjectReader {
            source: Rc::new(source),
            unmapped: None,
            segments: VecDeque::new(),
            in_flight: VecDeque::new(),
            patience: Patience::Request,
        };

        if let Some(upload) = object.entry.upload {
            reader.unmapped = Some(UnmappedRange { upload, range });
        } else if !range.is_empty() {
            let whole = Part {
                address: object.content.address,
                size: object.entry.size,
                etag: object.entry.etag,
                ..Part::default()
            };
            reader.segments.push_back(reader.source.locate(&whole, range)?);
        }
        Ok(reader)
    }
}

impl Drop for ObjectReader {
    /// A read may be digesting a whole part, which nobody needs any more.
    fn drop(&mut self) {
        for read in &self.in_flight {
            read.abort();
        }
    }
}

impl ObjectReader {
    /// Returns the next bytes, or `None` after the last. After an error, further bytes must not be taken for the object's.
    pub async fn next(&mut self) -> Result<Option<ObjectChunk>, Error> {
        self.map_parts().await?;
        self.read_ahead()?;

        // The task leaves the queue only when it has ended, so that no chunk is lost if this future is dropped.
        let Some(oldest) = self.in_flight.front_mut() else { return Ok(None) };
        let chunk = join(oldest).await;
        self.in_flight.pop_front();
        chunk.map(Some)
    }

    /// Looks up all parts at once, since those of a version that is deleted meanwhile are not listed for long.
    async fn map_parts(&mut self) -> Result<(), Error> {
        let Some(UnmappedRange { upload, range }) = &mut self.unmapped else { return Ok(()) };

        while !range.is_empty() {
            // The range may begin within one part, and end within another.
            let parts_max = (range.end - range.start) / PART_BYTES_MIN + 2;
            let limit = parts_max.min(PAGE_MAX.into()) as u32;

            let page_start = range.start;
            let op = Op::Parts { upload: *upload, from: PartsFrom::Offset(page_start), limit };
            for part in self.source.store.call::<Vec<Part>>(op).await? {
                let end = range.end.min(part.offset + part.size);
                if (part.offset..end).contains(&range.start) {
                    let wanted = range.start - part.offset..end - part.offset;
                    self.segments.push_back(self.source.locate(&part, wanted)?);
                    range.start = end;
                }
            }

            if range.start == page_start {
                return Err(Error::Freed);
            }
        }
        Ok(())
    }

    /// Starts reads until the window is full.
    fn read_ahead(&mut self) -> Result<(), Error> {
        let buffers = &self.source.store.thread().buffers;

        while let Some(segment) = self.segments.front_mut() {
            let window = buffers.window();
            if self.in_flight.len() >= window.chunks_in_flight {
                break;
            }

            let (front, rest) = segment.split(window.chunk_bytes);
            let addresses = front.addresses();
            let buf = buffers.allocate(addresses.end - addresses.start)?;

            *segment = rest;
            if segment.is_empty() {
                self.segments.pop_front();
            }
            let patience = std::mem::replace(&mut self.patience, Patience::Transfer);
            self.in_flight.push_back(spawn_local(self.source.clone().read_chunk(front, buf, patience)));
        }
        Ok(())
    }
}
