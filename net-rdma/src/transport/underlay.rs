//! The transport beneath, which makes the connections and carries the negotiation. Its events pass through an inbox, since some of
//! them are not for the service.

use reactor::backend::{Transport, TransportIo};
use reactor::{ConnId, Event, Frame, Full, IoBuf};
use std::collections::VecDeque;
use wire::{BlockCrcs, FrameKind, Header, block_crc};

pub(super) struct Underlay {
    /// Only calls that cause no events may go to it directly.
    pub(super) transport: Box<dyn Transport>,
    inbox: VecDeque<Event>,
}

impl Underlay {
    pub(super) fn new(transport: Box<dyn Transport>) -> Self {
        Self { transport, inbox: VecDeque::new() }
    }

    /// Calls the transport, and keeps its events for `next_event`.
    pub(super) fn call<R>(
        &mut self,
        io: &mut TransportIo<'_>,
        call: impl FnOnce(&mut dyn Transport, &mut TransportIo<'_>) -> R,
    ) -> R {
        let events = &mut self.inbox;
        let mut io =
            TransportIo { ring: &mut *io.ring, arena: io.arena, events, now: io.now, stats: io.stats };
        call(self.transport.as_mut(), &mut io)
    }

    pub(super) fn next_event(&mut self) -> Option<Event> {
        self.inbox.pop_front()
    }

    pub(super) fn close(&mut self, io: &mut TransportIo<'_>, conn: ConnId) {
        self.call(io, |tcp, io| tcp.close(io, conn, false));
    }

    pub(super) fn close_after_flush(&mut self, io: &mut TransportIo<'_>, conn: ConnId) {
        self.call(io, |tcp, io| tcp.close(io, conn, true));
    }

    /// Sends a step of the negotiation that has no payload.
    pub(super) fn send_step(
        &mut self,
        io: &mut TransportIo<'_>,
        conn: ConnId,
        attempt: u64,
        step: u16,
    ) -> Result<(), Full> {
        self.send_link_frame(io, conn, Header::new(FrameKind::Link, attempt).with_step(step), None)
    }

    /// Sends a frame of the negotiation. It fails without room in the queue, or in memory.
    pub(super) fn send_link_frame(
        &mut self,
        io: &mut TransportIo<'_>,
        conn: ConnId,
        header: Header,
        payload: Option<&[u8]>,
    ) -> Result<(), Full> {
        let mut frame = Frame { header, crcs: BlockCrcs::default(), payload: None };
        if let Some(bytes) = payload {
            frame.header.payload_len = bytes.len() as u32;
            frame.crcs.push(block_crc(bytes));
            frame.payload = Some(IoBuf::copy_of(bytes).map_err(|_| Full)?);
        }
        self.call(io, |tcp, io| tcp.send(io, conn, frame))
    }
}
