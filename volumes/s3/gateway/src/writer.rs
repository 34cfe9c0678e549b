//! Writes the data of an object or a part to the primaries. The data becomes visible when the leader adopts its addresses.

use crate::Store;
use crate::image::{IoDirection, IoOutcome};
use crate::reservations::{Allocation, ReservationLease};
use crate::store::{Patience, join};
use reactor::IoBuf;
use s3_crypto::{DataKey, PackageSealer};
use s3_protocol::{Error, Extent, Op, PART_BYTES_MAX, Placement, Reply, encrypted_size};
use std::collections::VecDeque;
use tokio::task::{JoinHandle, spawn_local};
use wire::BLOCK_BYTES;

/// A smaller upload is cheap to repeat, and its client is better off with an error that lets it try another gateway.
const LARGE_UPLOAD_BYTES: u64 = 1 << 20;

/// A buffer that is being filled.
struct PartialChunk {
    buf: IoBuf,
    filled: usize,
}

impl PartialChunk {
    fn unfilled(&mut self) -> Option<&mut [u8]> {
        self.buf.as_mut_slice()?.get_mut(self.filled..)
    }

    /// Copies as many bytes as fit, and returns the rest.
    fn append<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], Error> {
        let unfilled = self.unfilled().ok_or(Error::Io)?;
        let len = unfilled.len().min(bytes.len());

        unfilled[..len].copy_from_slice(&bytes[..len]);
        self.filled += len;
        Ok(&bytes[len..])
    }

    /// Returns the data, padded with zeroes to whole blocks.
    fn into_blocks(mut self) -> IoBuf {
        self.buf.truncate(self.filled.next_multiple_of(BLOCK_BYTES));
        if let Some(padding) = self.unfilled() {
            padding.fill(0);
        }
        self.buf
    }
}

/// Writes one object or part. Dropping it before a successful `commit` gives its addresses back.
pub struct ObjectWriter {
    store: Store,
    /// `None` for an empty object, and after the commit.
    allocation: Option<Allocation>,
    /// The size of the caller's data so far, and its bound.
    size: u64,
    size_max: u64,
    /// Encrypts the data, if it is to be.
    sealer: Option<PackageSealer>,
    /// The stored bytes that are written or in flight, and their bound.
    submitted_bytes: u64,
    stored_bytes_max: u64,
    chunk: Option<PartialChunk>,
    in_flight: VecDeque<JoinHandle<Result<(), Error>>>,
    /// Once a chunk is missing, the object can never be committed.
    first_error: Option<Error>,
}

impl Store {
    /// Returns a writer for at most this many bytes.
    pub async fn writer(&self, size_max: u64) -> Result<ObjectWriter, Error> {
        self.writer_with_key(size_max, None, 0).await
    }

    /// With a key it encrypts the data as the part with this number, or with 0 as an object without parts.
    pub async fn writer_with_key(
        &self,
        size_max: u64,
        key: Option<DataKey>,
        part: u32,
    ) -> Result<ObjectWriter, Error> {
        let sealer = key.map(|key| PackageSealer::new(key, part)).transpose().map_err(|_| Error::Io)?;
        let stored_bytes_max = if sealer.is_some() { encrypted_size(size_max) } else { size_max };
        let allocation = match size_max {
            0 => None,
            1..=PART_BYTES_MAX => Some(self.allocate(stored_bytes_max).await?),
            _ => return Err(Error::TooLarge),
        };

        Ok(ObjectWriter {
            store: self.clone(),
            allocation,
            size: 0,
            size_max,
            sealer,
            submitted_bytes: 0,
            stored_bytes_max,
            chunk: None,
            in_flight: VecDeque::new(),
            first_error: None,
        })
    }
}

/// Reservations outlive leaders, so a chunk that is fenced is written again under the next leader's hold number.
async fn write_chunk(
    store: &Store,
    lease: &ReservationLease,
    address: u64,
    buf: &IoBuf,
) -> Result<(), Error> {
    loop {
        let Some(image) = store.ensure_open(lease.generation, IoDirection::Write).await? else {
            lease.is_lost.set(true);
            return Err(Error::ReservationLost);
        };
        if lease.is_lost.get() {
            return Err(Error::ReservationLost);
        }

        if store.transfer(IoDirection::Write, image, address, buf).await? == IoOutcome::Done {
            return Ok(());
        }
    }
}

impl ObjectWriter {
    /// Copies the next bytes. It waits only while too much is in flight.
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        if self.size + bytes.len() as u64 > self.size_max {
            return Err(Error::TooLarge);
        }
        self.size += bytes.len() as u64;

        while let Some(sealer) = &mut self.sealer {
            bytes = sealer.append(bytes);
            if !sealer.is_full() {
                return Ok(());
            }
            self.seal_package().await?;
        }
        self.write_stored(bytes).await
    }

    async fn seal_package(&mut self) -> Result<(), Error> {
        let Some(sealer) = &mut self.sealer else { return Ok(()) };
        let package = sealer.seal().map_err(|_| Error::Io)?;
        self.write_stored(&package).await
    }

    async fn write_stored(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let chunk = match &mut self.chunk {
                Some(chunk) => chunk,
                None => self.start_chunk().await?,
            };

            bytes = chunk.append(bytes)?;
            if chunk.filled == chunk.buf.len() {
                self.submit_chunk();
            }
        }
        Ok(())
    }

    /// Waits until all data is durable, and then makes the call by which the leader adopts it.
    pub async fn commit<T: TryFrom<Reply, Error = Error>>(
        mut self,
        make_op: impl FnOnce(Extent) -> Op,
    ) -> Result<T, Error> {
        self.seal_package().await?;
        self.submit_chunk();
        self.drain_to(0).await?;

        let mut extent = match &self.allocation {
            Some(allocation) => allocation.to_extent(self.size),
            None => Extent::default(),
        };
        if self.sealer.is_some() {
            extent.address = Placement::Encrypted(extent.address).to_address();
        }
        let answer = self.store.call_with(self.patience(), make_op(extent)).await.and_then(T::try_from);

        if answer.is_ok() {
            self.allocation = None;
        } else if let Err(Error::ReservationLost) = answer
            && let Some(allocation) = &self.allocation
        {
            allocation.lease.is_lost.set(true);
        }
        answer
    }

    async fn start_chunk(&mut self) -> Result<&mut PartialChunk, Error> {
        let limit = self.store.thread().buffers.window().chunks_in_flight;
        self.drain_to(limit).await?;

        // The window may have changed during the wait.
        let buffers = &self.store.thread().buffers;
        let remaining = (self.stored_bytes_max - self.submitted_bytes).next_multiple_of(BLOCK_BYTES as u64);
        let buf = buffers.allocate(buffers.window().chunk_bytes.min(remaining))?;
        Ok(self.chunk.insert(PartialChunk { buf, filled: 0 }))
    }

    fn submit_chunk(&mut self) {
        let Some(chunk) = self.chunk.take() else { return };
        let Some(allocation) = &self.allocation else { return };

        let address = allocation.range.start + self.submitted_bytes;
        self.submitted_bytes += chunk.filled as u64;

        let store = self.store.clone();
        let lease = allocation.lease.clone();
        let patience = self.patience();
        let buf = chunk.into_blocks();
        let write =
            async move { store.retry_for(patience, || write_chunk(&store, &lease, address, &buf)).await };
        self.in_flight.push_back(spawn_local(write));
    }

    fn patience(&self) -> Patience {
        if self.size_max >= LARGE_UPLOAD_BYTES { Patience::Transfer } else { Patience::Request }
    }

    /// Waits until at most `limit` chunks are in flight.
    async fn drain_to(&mut self, limit: usize) -> Result<(), Error> {
        // A task leaves the queue only when it has ended, so that `drop` can wait for all that have not.
        while self.in_flight.len() > limit
            && let Some(oldest) = self.in_flight.front_mut()
        {
            if let Err(error) = join(oldest).await {
                self.first_error.get_or_insert(error);
            }
            self.in_flight.pop_front();
        }

        match self.first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl Drop for ObjectWriter {
    fn drop(&mut self) {
        let Some(allocation) = self.allocation.take() else { return };
        let store = self.store.clone();
        let written_bytes = self.submitted_bytes;
        let in_flight = std::mem::take(&mut self.in_flight);

        self.store.thread().spawn_deferred(async move {
            // A write that landed after the discard would leak its space. Whether it succeeds no longer matters.
            for write in in_flight {
                let _ = write.await;
            }

            // The leader frees only what is still reserved, so this is right even if the call to adopt the data has got through.
            store.abandon(allocation, written_bytes).await;
        });
    }
}
