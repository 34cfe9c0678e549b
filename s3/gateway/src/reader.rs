//! A version's data on its way from the primaries.
//!
//! Addresses are never used twice, and freed ones read as zeroes. So only after a block of zeroes need the leader be asked whether
//! the data is still there. No clock decides.

use crate::Store;
use crate::store::patiently;
use reactor::IoBuf;
use s3_protocol::*;
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::task::{JoinHandle, spawn_local};
use volume::Range;

const BLOCK: usize = wire::BLOCK_BYTES;

/// Some bytes of an object.
pub struct Piece(IoBuf, usize);

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        self.0.as_slice().get(self.1..).unwrap_or_default()
    }
}

impl bytes::Buf for Piece {
    fn remaining(&self) -> usize {
        self.as_ref().len()
    }

    fn chunk(&self) -> &[u8] {
        self.as_ref()
    }

    fn advance(&mut self, count: usize) {
        self.1 += count;
    }
}

struct Source {
    store: Store,
    name: Name,
    number: u64,
    mark: Mark,
}

impl Source {
    async fn read(self: Rc<Self>, address: u64, buf: IoBuf) -> Result<Piece, Error> {
        let Self { store, name, number, mark } = &*self;
        while !store
            .transfer(store.image(mark.generation, false).await?.ok_or(Error::Freed)?, address, &buf, false)
            .await?
        {}
        let (first, rest) = buf.as_slice().split_at(buf.len().min(BLOCK - address as usize % BLOCK));
        if [first].into_iter().chain(rest.chunks(BLOCK)).any(is_zero) {
            store.call::<()>(Op::IsIntact { name: name.clone(), number: *number, mark: *mark }).await?;
        }
        Ok(Piece(buf, 0))
    }
}

fn is_zero(block: &[u8]) -> bool {
    [0; BLOCK].starts_with(block)
}

/// See the module.
pub struct Reader {
    source: Rc<Source>,
    /// The upload whose parts are still to be looked up, and the bytes that are wanted of them.
    unmapped: Option<(UploadId, Range)>,
    /// The addresses that are still to be read.
    addresses: VecDeque<Range>,
    in_flight: VecDeque<JoinHandle<Result<Piece, Error>>>,
}

impl Store {
    /// For these bytes of `begun.object`.
    pub fn reader(&self, begun: &Begun, range: Range) -> Result<Reader, Error> {
        let (bucket, object) = begun.bucket.as_ref().zip(begun.object.as_ref()).ok_or(Error::NoSuchKey)?;
        if range.end > object.entry.size {
            return Err(Error::Invalid);
        }
        let (name, Content { number, address, .. }) =
            (Name::new(bucket.id, &object.entry.key), object.content);
        let wanted = Some(range).filter(|range| !range.is_empty());
        let whole = wanted.iter().filter(|_| object.entry.upload.is_none());
        Ok(Reader {
            source: Rc::new(Source { store: self.clone(), name, number, mark: begun.mark }),
            addresses: whole.map(|range| address + range.start..address + range.end).collect(),
            unmapped: object.entry.upload.zip(wanted),
            in_flight: VecDeque::new(),
        })
    }
}

impl Reader {
    /// Looks up all parts at once: those of a version that is deleted meanwhile are not listed for long.
    async fn map(&mut self) -> Result<(), Error> {
        while let Some((upload, wanted)) = self.unmapped.as_mut().filter(|(_, wanted)| !wanted.is_empty()) {
            let most = ((wanted.end - wanted.start) / PART_BYTES_MIN + 2).min(PAGE_MAX.into()) as u32;
            let (op, start) =
                (Op::Parts { upload: *upload, from: PartsFrom::Offset(wanted.start), most }, wanted.start);
            for part in self.source.store.call::<Vec<Part>>(op).await? {
                let end = wanted.end.min(part.offset + part.size);
                if (part.offset..end).contains(&wanted.start) {
                    self.addresses.push_back(
                        part.address + wanted.start - part.offset..part.address + end - part.offset,
                    );
                    wanted.start = end;
                }
            }
            if wanted.start == start {
                return Err(Error::Freed);
            }
        }
        Ok(())
    }

    /// The next bytes, or `None` after the last. After an error the rest must not be taken for the object's.
    pub async fn next(&mut self) -> Result<Option<Piece>, Error> {
        self.map().await?;
        let thread = &self.source.store.0.thread;
        while let (Some(range), (len, most)) = (self.addresses.front_mut(), thread.share())
            && self.in_flight.len() < most
        {
            let (start, end) =
                (range.start, range.end.min((range.start + len) / BLOCK as u64 * BLOCK as u64));
            let buf = thread.buffer(end - start).await?;
            range.start = end;
            if range.is_empty() {
                self.addresses.pop_front();
            }
            self.in_flight.push_back(spawn_local(patiently(self.source.clone().read(start, buf))));
        }
        let Some(oldest) = self.in_flight.front_mut() else { return Ok(None) };
        let piece = oldest.await.unwrap_or(Err(Error::Io));
        self.in_flight.pop_front();
        piece.map(Some)
    }
}
