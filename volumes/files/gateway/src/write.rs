//! Writes. Small ones and appends go through the leader, and the others are `direct`.

use crate::Gateway;
use crate::direct::{DirectEnv, DirectWrite, WriteKind};
use crate::images::{RETRY_DELAY_MS, to_file_error};
use client::{ImageHandle, IoError};
use files_protocol::{
    Answer, ClientId, Credentials, Error, GATEWAY_LABEL, Handle, IO_BYTES_MAX, Inode, LEADER_WRITE_BYTES_MAX,
    Op,
};
use reactor::IoBuf;
use volume::Range;
use volume_client::VolumeRef;
use wire::HoldNumber;

/// The shortest write that goes directly to the primaries.
const DIRECT_BYTES_MIN: usize = 256 << 10;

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
            let write = DirectWrite { credentials: credentials.clone(), file, offset, buf, kind };
            return write
                .run(VolumeAccess { gateway: self.clone(), volume: VolumeRef::live(file.image) })
                .await;
        }

        self.forward(credentials, file, kind.wrap(Op::Write { offset, bytes: buf.as_slice().to_vec() })).await
    }
}

#[derive(Clone)]
struct VolumeAccess {
    gateway: Gateway,
    volume: VolumeRef,
}

impl DirectEnv for VolumeAccess {
    type Image = ImageHandle;

    fn root(&self) -> Handle {
        Handle::root(self.volume.image)
    }

    fn client_id(&self) -> ClientId {
        ClientId(self.gateway.state().hub.instance_id())
    }

    fn join_op(&self) -> Op {
        let verifier = self.gateway.state().hub.next_id();
        Op::Join { verifier, label: format!("{GATEWAY_LABEL}{}", drystone::this_program().host) }
    }

    fn with_reservation<T>(&self, change: impl FnOnce(&mut Range) -> T) -> T {
        change(&mut self.gateway.state().touch_image(self.volume).reserved)
    }

    async fn forward(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        self.gateway.forward(credentials, handle, op).await
    }

    async fn open_image(&self) -> Result<ImageHandle, Error> {
        self.gateway.ensure_open(self.volume).await
    }

    fn borrow_hold(&self, image: ImageHandle, hold: HoldNumber) {
        self.gateway.state().hub.event_loop.with(|client, _| client.borrow_hold(image, hold));
    }

    async fn write_image(&self, image: ImageHandle, address: u64, buf: &IoBuf) -> Result<(), Error> {
        let op = client::Op::Write { offset: address, buf: buf.clone() };
        let write = self.gateway.state().hub.submit_io(image, op, buf);
        match write.await {
            Err(IoError::FENCED) => {
                self.gateway.state().close_image(self.volume, image);
                Err(Error::NotReserved)
            }
            result => result.map_err(to_file_error),
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.gateway.spawn(task);
    }

    async fn pause_before_retry(&self) {
        self.gateway.sleep(RETRY_DELAY_MS).await;
    }

    async fn single_flight(
        &self,
        work: impl Future<Output = Result<(), Error>> + 'static,
    ) -> Result<(), Error> {
        self.gateway.single_flight(self.volume, work).await
    }
}
