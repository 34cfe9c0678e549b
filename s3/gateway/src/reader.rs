//! Reads a version's data from the primaries.
//!
//! Addresses are never used twice, and freed ones read as zeroes. So the leader has to be asked whether the data is still there only
//! after a block of zeroes, and no clock is involved.

use crate::Store;
use crate::image::{IoDirection, IoOutcome};
use crate::store::{join, with_timeout};
use reactor::IoBuf;
use s3_protocol::{
    BeginReply, Error, GarbageMark, ObjectName, Op, PAGE_MAX, PART_BYTES_MIN, Part, PartsFrom, UploadId,
};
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

/// The version that is read, as it was when the leader found it.
struct SourceVersion {
    store: Store,
    name: ObjectName,
    number: u64,
    mark: GarbageMark,
}

impl SourceVersion {
    async fn read_chunk(self: Rc<Self>, address: u64, buf: IoBuf) -> Result<ObjectChunk, Error> {
        let store = &self.store;
        loop {
            let image =
                store.ensure_open(self.mark.generation, IoDirection::Read).await?.ok_or(Error::Freed)?;
            if store.transfer(IoDirection::Read, image, address, &buf).await? == IoOutcome::Done {
                break;
            }
        }

        if zero_blocks(address, buf.as_slice()).next().is_some() {
            let op = Op::IsIntact { name: self.name.clone(), number: self.number, mark: self.mark };
            store.call::<()>(op).await?;
        }
        Ok(ObjectChunk { buf, consumed: 0 })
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
    /// The addresses that are still to be read. No range is empty.
    addresses: VecDeque<Range>,
    in_flight: VecDeque<JoinHandle<Result<ObjectChunk, Error>>>,
}

impl Store {
    /// Returns a reader for these bytes of the object that the leader has found.
    pub fn reader(&self, lookup: &BeginReply, range: Range) -> Result<ObjectReader, Error> {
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
        };
        let mut reader = ObjectReader {
            source: Rc::new(source),
            unmapped: None,
            addresses: VecDeque::new(),
            in_flight: VecDeque::new(),
        };

        if let Some(upload) = object.entry.upload {
            reader.unmapped = Some(UnmappedRange { upload, range });
        } else if !range.is_empty() {
            let base = object.content.address;
            reader.addresses.push_back(base + range.start..base + range.end);
        }
        Ok(reader)
    }
}

impl ObjectReader {
    /// Returns the next bytes, or `None` after the last. After an error, further bytes must not be taken for the object's.
    pub async fn next(&mut self) -> Result<Option<ObjectChunk>, Error> {
        self.map_parts().await?;
        self.read_ahead().await?;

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
                    let address = part.address + (range.start - part.offset);
                    self.addresses.push_back(address..address + (end - range.start));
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
    async fn read_ahead(&mut self) -> Result<(), Error> {
        let buffers = &self.source.store.thread().buffers;

        while let Some(range) = self.addresses.front_mut() {
            let window = buffers.window();
            if self.in_flight.len() >= window.chunks_in_flight {
                break;
            }

            // Chunks end at the borders of blocks, so that no block is read twice.
            let start = range.start;
            let chunk_end = start + window.chunk_bytes;
            let end = range.end.min(chunk_end - chunk_end % BLOCK_BYTES as u64);
            let buf = buffers.allocate(end - start).await?;

            range.start = end;
            if range.is_empty() {
                self.addresses.pop_front();
            }
            self.in_flight.push_back(spawn_local(with_timeout(self.source.clone().read_chunk(start, buf))));
        }
        Ok(())
    }
}
