//! The RDMA path of a connection: a queue pair, its link, and its share of the device.

use crate::RdmaError;
use crate::completion::Transferred;
use crate::gid::GidEntry;
use crate::link::{
    BufferSupply, Link, LinkError, ProbeSignal, ReceiveBuffer, RegisteredMemory, SENDS_RESERVED, WorkBatch,
};
use crate::queue_pair::QueuePair;
use crate::shared::DeviceQueues;
use crate::sizing::PRIVATE_RECEIVES;
use reactor::Arena;
use std::rc::Rc;

/// Why a message was not taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error(transparent)]
    Peer(#[from] LinkError),
    #[error(transparent)]
    Device(#[from] RdmaError),
}

/// A path holds all memory that the device reads and writes for the queue pair.
pub(crate) struct Path {
    pub(crate) pair: QueuePair,
    pub(crate) link: Link,
    /// Empty where receives are shared.
    receives: Vec<ReceiveBuffer>,
    /// What it has of `DeviceQueues::spare_sends`.
    borrowed_sends: usize,
    /// The queue pair may have received something.
    pub(crate) was_connected: bool,
    pub(crate) shared: Rc<DeviceQueues>,
}

impl Path {
    /// Takes a place on the device. The queue pair has yet to be created.
    pub(crate) fn new(
        shared: Rc<DeviceQueues>,
        arena: &Arena,
        gid: GidEntry,
        psn: u32,
    ) -> Result<Self, RdmaError> {
        if shared.connections.get() >= shared.connections_max {
            return Err(RdmaError::TooMany(shared.connections_max));
        }
        let private = if shared.receives.is_some() { 0 } else { PRIVATE_RECEIVES };
        let receives = ReceiveBuffer::allocate(arena, private).map_err(|_| RdmaError::NoBuffers)?;

        // SAFETY: the path keeps `shared` until the queue pair is destroyed, and `Workers` keeps the path while it has that.
        let pair = unsafe { QueuePair::new(&shared, gid, private, psn) };
        let link = Link::new(pair.offer().receives);
        shared.connections.set(shared.connections.get() + 1);
        Ok(Self { pair, link, receives, borrowed_sends: 0, was_connected: false, shared })
    }

    /// Gets ready for messages, once the queue pair is connected.
    pub(crate) fn open(&mut self) -> Result<(), RdmaError> {
        self.link.set_windows(&self.pair.window_keys());
        for (buffer, slot) in self.receives.iter().zip(0..) {
            self.pair.post_receive(&self.shared, buffer.receive(slot))?;
        }
        Ok(())
    }

    /// Gives the link a message, and posts its receive again.
    pub(crate) fn receive(
        &mut self,
        arena: &Arena,
        slot: u16,
        message: Transferred,
    ) -> Result<Option<ProbeSignal>, ReceiveError> {
        let memory = RegisteredMemory { arena, staging: &self.shared.staging };
        let mut read =
            |buffer: &mut ReceiveBuffer| self.link.on_received(memory, buffer, message.bytes, message.imm);
        if let Some(queue) = &self.shared.receives {
            let result = queue.consume(&self.shared.region, slot, read)?;
            return Ok(result?);
        }

        let buffer = self.receives.get_mut(usize::from(slot)).ok_or(RdmaError::NoBuffers)?;
        let result = read(buffer);
        self.pair.post_receive(&self.shared, buffer.receive(slot))?;
        Ok(result?)
    }

    /// Turns what the link has queued into work, as far as the completion queue has room.
    pub(crate) fn fill(&mut self, arena: &Arena, batch: &mut WorkBatch) -> BufferSupply {
        self.link.limit_sends(SENDS_RESERVED + self.borrowed_sends + self.shared.spare_sends.get());
        let buffers = self.link.fill(RegisteredMemory { arena, staging: &self.shared.staging }, batch);
        self.account_sends(self.link.outstanding());
        buffers
    }

    /// See `Link::on_completed`.
    pub(crate) fn on_completed(&mut self, seq: u32) -> Result<(), LinkError> {
        let result = self.link.on_completed(seq);
        self.account_sends(self.link.outstanding());
        result
    }

    fn account_sends(&mut self, outstanding: usize) {
        let available = self.shared.spare_sends.get() + self.borrowed_sends;
        self.borrowed_sends = outstanding.saturating_sub(SENDS_RESERVED);
        self.shared.spare_sends.set(available - self.borrowed_sends);
    }

    /// Whether the device may touch memory of the host program's for it.
    pub(crate) fn uses_lent_memory(&self) -> bool {
        self.shared.device.lent().iter().any(|range| self.link.refers_to(range))
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        if self.was_connected && self.pair.flush().is_ok() {
            self.shared.completions.drain();
        }

        if self.pair.destroy() {
            self.account_sends(0);
            self.shared.connections.set(self.shared.connections.get() - 1);
        } else {
            // Memory that a device may still write to is lost rather than given to somebody else.
            std::mem::forget(std::mem::replace(&mut self.link, Link::new(0)));
            std::mem::forget(std::mem::take(&mut self.receives));
            std::mem::forget(self.shared.clone());
        }
    }
}
