//! The seam behind which the network lives: `net-tcp` and `net-rdma` implement `Transport`.
//!
//! A transport belongs to one core. It pushes submissions into the core's ring under its own 56 bits of
//! user data, gets their completions back, and appends events. It is called on the core's thread only.

use super::ring::Ring;
use super::stats::CoreStats;
use crate::buf::{Arena, IoBuf};
use crate::env::{
    CloseReason, ConnId, Delivery, Event, Frame, Framing, Full, Mono, NetError, Protection, Token,
};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;

/// What a transport may use while it is called.
pub struct TransportIo<'a> {
    /// The core's ring, for `Ring::push_net`.
    pub ring: &'a mut Ring,
    /// The core's buffers.
    pub arena: &'a Arena,
    /// Where events for the service go.
    pub events: &'a mut VecDeque<Event>,
    /// Time, as of this batch.
    pub now: Mono,
    /// What the core counts.
    pub stats: &'a CoreStats,
}

/// One core's connections.
pub trait Transport {
    /// See `Net::listen`.
    fn listen(
        &mut self,
        io: &mut TransportIo<'_>,
        at: SocketAddr,
        framing: Framing,
        token: Token,
    ) -> Result<SocketAddr, NetError>;
    /// Accepts connections from a socket that listens already, of whatever family: a unix socket, or one that another
    /// process has opened. It has to block.
    fn adopt_listener(
        &mut self,
        _io: &mut TransportIo<'_>,
        _listener: OwnedFd,
        _framing: Framing,
        _token: Token,
    ) -> Result<(), NetError> {
        Err(NetError::Os(libc::EOPNOTSUPP))
    }
    /// Gives up a raw connection, for another core to adopt. No event follows. `None` unless it is at rest: all is sent, and the
    /// service keeps the last bytes that it got, so that nothing more has been read.
    fn detach(&mut self, _conn: ConnId) -> Option<OwnedFd> {
        None
    }
    /// Takes a socket that another core has detached. No `Event::Accepted` follows. `None` when there is no room.
    fn adopt(&mut self, _io: &mut TransportIo<'_>, _socket: OwnedFd) -> Option<ConnId> {
        None
    }
    /// See `Net::connect`.
    fn connect(&mut self, io: &mut TransportIo<'_>, to: SocketAddr, framing: Framing) -> ConnId;
    /// See `Net::send`. Only queues; `prepare` sends.
    fn send(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: Frame) -> Result<(), Full>;
    /// See `Net::send_bytes`. Only queues; `prepare` sends.
    fn send_bytes(&mut self, io: &mut TransportIo<'_>, conn: ConnId, bytes: IoBuf) -> Result<(), Full>;
    /// See `Net::close`.
    fn close(&mut self, io: &mut TransportIo<'_>, conn: ConnId, after_flush: bool);
    /// See `Net::protect`. A transport that cannot encrypt ends the connection instead.
    fn protect(&mut self, io: &mut TransportIo<'_>, conn: ConnId, protection: Protection) {
        if !matches!(protection, Protection::Clear) {
            self.close(io, conn, false);
        }
    }
    /// See `Net::expect`.
    fn expect(&mut self, conn: ConnId, request: u64, into: IoBuf);
    /// See `Net::unsent`.
    fn unsent(&self, _conn: ConnId) -> usize {
        0
    }
    /// See `Net::delivery`.
    fn delivery(&self, _conn: ConnId) -> Option<Delivery> {
        None
    }
    /// See `Net::own_address`.
    fn own_address(&self, _conn: ConnId) -> Option<SocketAddr> {
        None
    }
    /// See `Net::peer_process`.
    fn peer_process(&self, _conn: ConnId) -> Option<u32> {
        None
    }
    /// Nothing that `expect` announced on this connection will come: nothing may be written there any more.
    fn forget_expected(&mut self, _conn: ConnId) {}
    /// The host program lends this memory of its own: payloads that lie there may travel without a copy until
    /// `take_back`. An error is one of speed only.
    fn lend(&mut self, _start: NonNull<u8>, _len: usize) -> io::Result<()> {
        Ok(())
    }
    /// Nothing may touch the memory that was lent from `start` on any more.
    fn take_back(&mut self, _io: &mut TransportIo<'_>, _start: NonNull<u8>) {}
    /// A submission with user data `data` completed. `flags` as in the completion queue entry.
    fn completed(&mut self, io: &mut TransportIo<'_>, data: u64, result: i32, flags: u32);
    /// Called before every submission: turns what is queued into submissions, retries what waits for
    /// buffers, expires what took too long.
    fn prepare(&mut self, io: &mut TransportIo<'_>);
    /// When `prepare` has to be called again even if nothing happens.
    fn deadline(&self) -> Option<Mono>;
    /// Polls for what a device of the transport's own has completed, without a system call, and appends events. Called
    /// in every turn and while the loop spins.
    fn poll(&mut self, _io: &mut TransportIo<'_>) -> Polled {
        Polled::Nothing
    }
    /// Called before the loop sleeps: from now on the device must wake the ring. `Something` when it has completed
    /// something meanwhile: then the loop does not sleep.
    fn arm(&mut self, _io: &mut TransportIo<'_>) -> Polled {
        Polled::Nothing
    }
}

/// The result of polling a transport's device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Polled {
    /// The device has completed nothing.
    Nothing,
    /// There are events, or `prepare` has something to do.
    Something,
}

/// No network: for tools that use disks only. Every connection attempt breaks at once.
#[derive(Default)]
pub struct NoTransport {
    connections: u64,
}

impl Transport for NoTransport {
    fn listen(
        &mut self,
        _: &mut TransportIo<'_>,
        _: SocketAddr,
        _: Framing,
        _: Token,
    ) -> Result<SocketAddr, NetError> {
        Err(NetError::Os(libc::EOPNOTSUPP))
    }

    fn connect(&mut self, io: &mut TransportIo<'_>, _: SocketAddr, _: Framing) -> ConnId {
        self.connections += 1;
        let conn = ConnId(self.connections);
        io.events.push_back(Event::Closed { conn, reason: CloseReason::Broken(libc::EOPNOTSUPP) });
        conn
    }

    fn send(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: Frame) -> Result<(), Full> {
        Ok(())
    }

    fn send_bytes(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: IoBuf) -> Result<(), Full> {
        Ok(())
    }

    fn close(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: bool) {}

    fn expect(&mut self, _: ConnId, _: u64, _: IoBuf) {}

    fn completed(&mut self, _: &mut TransportIo<'_>, _: u64, _: i32, _: u32) {}

    fn prepare(&mut self, _: &mut TransportIo<'_>) {}

    fn deadline(&self) -> Option<Mono> {
        None
    }
}
