//! An object's or a part's data on its way to the primaries. It counts once the leader has adopted its addresses.

use crate::Store;
use crate::space::Lot;
use crate::store::patiently;
use reactor::IoBuf;
use s3_protocol::*;
use std::collections::VecDeque;
use tokio::task::{JoinHandle, spawn_local};

const BLOCK: usize = wire::BLOCK_BYTES;

/// See the module. Dropping it gives the addresses back.
pub struct Writer {
    store: Store,
    /// There is none without data.
    lot: Option<Lot>,
    bytes_max: u64,
    /// The bytes that are written or in flight.
    sent: u64,
    /// The next piece, and how much of it is filled.
    piece: Option<(IoBuf, usize)>,
    in_flight: VecDeque<JoinHandle<Result<(), Error>>>,
    /// A piece is missing.
    failure: Option<Error>,
}

impl Store {
    /// For at most this many bytes.
    pub async fn writer(&self, bytes_max: u64) -> Result<Writer, Error> {
        let lot = match bytes_max {
            0 => None,
            1..=PART_BYTES_MAX => Some(self.allocate(bytes_max).await?),
            _ => return Err(Error::TooLarge),
        };
        Ok(Writer {
            store: self.clone(),
            lot,
            bytes_max,
            sent: 0,
            piece: None,
            in_flight: VecDeque::new(),
            failure: None,
        })
    }
}

impl Writer {
    /// Waits until at most this many pieces are in flight.
    async fn settle(&mut self, most: usize) -> Result<(), Error> {
        while self.in_flight.len() > most
            && let Some(oldest) = self.in_flight.front_mut()
        {
            self.failure = self.failure.or(oldest.await.unwrap_or(Err(Error::Io)).err());
            self.in_flight.pop_front();
        }
        self.failure.map_or(Ok(()), Err)
    }

    /// Starts writing the piece, in whole blocks.
    fn send(&mut self) {
        let (Some((mut buf, filled)), Some((lease, range))) = (self.piece.take(), &self.lot) else { return };
        buf.truncate(filled.next_multiple_of(BLOCK));
        buf.as_mut_slice().and_then(|all| all.get_mut(filled..)).into_iter().for_each(|rest| rest.fill(0));
        let (store, lease, address) = (self.store.clone(), lease.clone(), range.start + self.sent);
        self.sent += filled as u64;
        self.in_flight.push_back(spawn_local(patiently(async move {
            // Reservations outlive leaders: the piece is written again under the new one's number.
            while !store.transfer(store.image_for(&lease).await?, address, &buf, true).await? {}
            Ok(())
        })));
    }

    /// Copies the next bytes. It waits only while too much is in flight.
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        let filled = self.piece.as_ref().map_or(0, |(_, filled)| *filled);
        if self.sent + (filled + bytes.len()) as u64 > self.bytes_max {
            return Err(Error::TooLarge);
        }
        while !bytes.is_empty() {
            if self.piece.is_none() {
                self.settle(self.store.0.thread.share().1).await?;
                let len = self
                    .store
                    .0
                    .thread
                    .share()
                    .0
                    .min((self.bytes_max - self.sent).next_multiple_of(BLOCK as u64));
                self.piece = Some((self.store.0.thread.buffer(len).await?, 0));
            }
            let (buf, filled) = self.piece.as_mut().ok_or(Error::Io)?;
            let room = buf.as_mut_slice().and_then(|all| all.get_mut(*filled..)).ok_or(Error::Io)?;
            *filled += std::io::Read::read(&mut bytes, room).map_err(|_| Error::Io)?;
            if *filled == buf.len() {
                self.send();
            }
        }
        Ok(())
    }

    /// Waits until all is durable, and then makes the call that adopts it.
    pub async fn commit<T: TryFrom<Reply, Error = Error>>(
        mut self,
        op: impl FnOnce(Extent) -> Op,
    ) -> Result<T, Error> {
        self.send();
        self.settle(0).await?;
        let extent = self.lot.as_ref().map_or_else(Extent::default, |(lease, range)| {
            make!(Extent {
                reservation: lease.id,
                address: range.start,
                size: self.sent,
                span: range.end - range.start
            })
        });
        let answer = self.store.call(op(extent)).await;
        match (&answer, &self.lot) {
            (Ok(_), _) => self.lot = None,
            (Err(Error::ReservationLost), Some((lease, _))) => lease.is_lost.set(true),
            _ => {}
        }
        answer
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let Some(lot) = self.lot.take() else { return };
        let (store, sent, in_flight) = (self.store.clone(), self.sent, std::mem::take(&mut self.in_flight));
        // The leader frees only what is still reserved, so this is right even if the call to adopt it has got through.
        self.store.0.thread.leave(async move {
            for piece in in_flight {
                let _ = piece.await;
            }
            let _ = store.abandon(lot, sent).await;
        });
    }
}
