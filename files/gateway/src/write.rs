//! Writes. Small ones and appends go through the leader.
//!
//! A large write goes directly to addresses that this gateway has reserved, and the leader then adopts them into the file. So a
//! write that lands late can only leak space.

use crate::Gateway;
use crate::images::{RETRY_DELAY_MS, to_file_error};
use client::{ImageHandle, IoError};
use files_protocol::{
    Answer, Body, ClientId, Credentials, Error, Handle, IO_BYTES_MAX, Inode, LEADER_WRITE_BYTES_MAX, Op,
};
use reactor::IoBuf;
use volume::{RESERVATION_BYTES, Range};
use volume_client::{Promise, VolumeRef, promise};

/// The shortest write that goes directly to the primaries.
const DIRECT_BYTES_MIN: usize = 256 << 10;
const BLOCK_BYTES: u64 = wire::BLOCK_BYTES as u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// Its program waits for it.
    Plain,
    /// A mount has answered it from a buffer.
    Flush,
}

impl WriteKind {
    pub fn wrap(self, op: Op) -> Op {
        match self {
            Self::Plain => op,
            Self::Flush => op.into_flush(),
        }
    }
}

/// Whole blocks of the reservation, and the image to write them to.
struct Allocation {
    image: ImageHandle,
    range: Range,
}

impl Gateway {
    /// Works like [`files_protocol::Files::write_from`].
    pub async fn write_buffer(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: Option<u64>,
        buf: IoBuf,
        kind: WriteKind,
    ) -> Answer {
        if file.snapshot.is_some() || file.inode == Inode::SNAPSHOTS {
            return Err(Error::ReadOnly);
        }

        // An append is one change, made whole or not at all. Whoever splits a longer one must keep its parts in order.
        let limit = if offset.is_some() { IO_BYTES_MAX } else { LEADER_WRITE_BYTES_MAX };
        if buf.len() > limit {
            return Err(Error::Invalid);
        }

        if let Some(offset) = offset
            && buf.len() >= DIRECT_BYTES_MIN
        {
            // The write gets a task of its own, which gives the addresses back if the caller is dropped.
            let (promise, answer) = promise();
            let gateway = self.clone();
            let credentials = credentials.clone();
            self.spawn(async move {
                let answer = gateway.write_direct(&credentials, file, offset, &buf, kind, &promise).await;
                promise.resolve(answer);
            });
            return answer.await;
        }

        self.forward(credentials, file, kind.wrap(Op::Write { offset, bytes: buf.as_slice().to_vec() })).await
    }

    async fn write_direct(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: u64,
        buf: &IoBuf,
        kind: WriteKind,
        caller: &Promise<Answer>,
    ) -> Answer {
        let volume = VolumeRef::live(file.image);
        let owner = self.client_id();

        // The data has the same offset within a block in the volume as in the file.
        let padding = offset % BLOCK_BYTES;
        let padded_len = (padding + buf.len() as u64).next_multiple_of(BLOCK_BYTES);

        loop {
            let Allocation { image, range } = self.allocate(volume, padded_len).await?;
            let address = range.start + padding;

            let op = client::Op::Write { offset: address, buf: buf.clone() };
            let write = self.state().hub.submit_io(image, op, buf);
            let answer = match write.await {
                _ if !caller.is_awaited() => Err(Error::Io),
                Ok(()) => {
                    let adopt = Op::Adopt { offset, len: buf.len() as u32, address, owner };
                    self.forward(credentials, file, kind.wrap(adopt)).await
                }
                // The file system has another leader.
                Err(IoError::FENCED) => {
                    self.state().close_image(volume, image);
                    Err(Error::NotReserved)
                }
                Err(error) => Err(to_file_error(error)),
            };

            if answer.is_err() {
                self.abandon(volume, range.clone());
            }
            if answer != Err(Error::NotReserved) {
                return answer;
            }

            self.abandon_reservation_of(volume, range.start);
            self.sleep(RETRY_DELAY_MS).await;
        }
    }

    async fn allocate(&self, volume: VolumeRef, len: u64) -> Result<Allocation, Error> {
        loop {
            let image = self.ensure_open(volume).await?;
            if let Some(range) = self.take_reserved(volume, len) {
                return Ok(Allocation { image, range });
            }

            let gateway = self.clone();
            self.single_flight(volume, async move { gateway.reserve(volume, image).await }).await?;
        }
    }

    fn take_reserved(&self, volume: VolumeRef, len: u64) -> Option<Range> {
        let mut state = self.state();
        let reserved = &mut state.touch_image(volume).reserved;
        if reserved.end - reserved.start < len {
            return None;
        }

        let start = reserved.start;
        reserved.start += len;
        Some(start..start + len)
    }

    /// Replaces the rest of the reservation with a new one.
    async fn reserve(&self, volume: VolumeRef, image: ImageHandle) -> Result<(), Error> {
        let previous = std::mem::take(&mut self.state().touch_image(volume).reserved);
        if previous.end == 0 {
            // A new verifier makes the leader free the reservations that this gateway has forgotten.
            let verifier = self.state().hub.next_id();
            let label = format!("gateway on {}", drystone::this_program().host);
            self.call_as_gateway(volume, Op::Join { verifier, label }).await?;
        }
        self.abandon(volume, previous);

        let reply = match self.call_as_gateway(volume, Op::Reserve).await {
            Ok(reply) => reply,
            // The caller finds no reservation and tries again, which joins first.
            Err(Error::Expired) => return Ok(()),
            Err(error) => return Err(error),
        };
        let Body::Reserved { address, len, hold } = reply.body else { return Err(Error::Io) };

        let mut state = self.state();
        state.hub.event_loop.with(|client, _| client.borrow_hold(image, hold));
        state.touch_image(volume).reserved = address..address + len;
        Ok(())
    }

    /// Gives up the rest of the reservation that an address came from, unless another task has replaced it already.
    fn abandon_reservation_of(&self, volume: VolumeRef, address: u64) {
        let rest = self.state().touch_image(volume).reserved.clone();
        let whole = rest.end.saturating_sub(RESERVATION_BYTES)..rest.end;

        if whole.contains(&address) {
            self.state().touch_image(volume).reserved.start = rest.end;
            self.abandon(volume, rest);
        }
    }

    /// Gives addresses back to the leader, in the background.
    fn abandon(&self, volume: VolumeRef, range: Range) {
        if range.is_empty() {
            return;
        }

        let gateway = self.clone();
        let op = Op::Abandon { address: range.start, len: range.end - range.start };
        self.spawn(async move {
            // If this fails, the leader frees the addresses when the lease ends.
            let _ = gateway.call_as_gateway(volume, op).await;
        });
    }

    /// The id under which this gateway holds its reservations.
    fn client_id(&self) -> ClientId {
        ClientId(self.state().hub.instance_id())
    }

    async fn call_as_gateway(&self, volume: VolumeRef, op: Op) -> Answer {
        let credentials = Credentials { client: Some(self.client_id()), ..Credentials::default() };
        self.forward(&credentials, Handle::root(volume.image), op).await
    }
}
