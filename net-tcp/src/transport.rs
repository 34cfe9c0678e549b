//! One core's listeners and connections: it routes calls, completions and timeouts to them.
//!
//! # Invariants
//!
//! - Each connection ends with exactly one `Event::Closed`, unless it is detached. The service may still name it afterwards, and
//!   such calls do nothing.
//! - A slot is freed only when its connection has nothing in the ring, so every completion but a notification finds its connection.
//! - `dirty`, `starved` and `deadlines` are only hints, which may outlive their connections. A connection's own state decides.

use crate::conn::{Conn, Direction};
use crate::info::TcpInfo;
use crate::listener::{AcceptedSocket, Listener};
use crate::op::SocketOp;
use crate::recv::{OfferPolicy, ParseOutcome, Receiver};
use crate::socket::{self, Errno, SocketKind};
use crate::table::{ConnTable, slot_of};
use crate::zero_copy::{PinnedSends, ZeroCopy};
use reactor::backend::{Transport, TransportIo, open_files};
use reactor::invariant::OrBug;
use reactor::{
    CONNECT_TIMEOUT_MS, CloseReason, ConnId, Delivery, Event, Frame, Framing, Full, IoBuf, Mono, NetError,
    Protection, Token,
};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

/// The interval of the check for slow readers. It runs twice before the kernel would give up on one.
const SLOW_CHECK_MS: u64 = 2_000;
/// The interval at which connections that wait for buffers try again, when nothing else turns the loop.
const STARVED_RETRY_MS: u64 = 1;

/// TCP for one core.
#[derive(Default)]
pub struct TcpTransport {
    listeners: Vec<Listener>,
    conns: ConnTable,
    /// The slots of connections with something to send.
    dirty: Vec<u32>,
    /// Since when frames wait for the next turn: see `flush_dirty`.
    deferred: Option<Mono>,
    /// The slots of connections that wait for buffers.
    starved: VecDeque<u32>,
    starved_retry: Option<Mono>,
    /// The timeouts of connecting and of lingering.
    deadlines: BinaryHeap<Reverse<(Mono, ConnId)>>,
    /// When `close_stalled` is due.
    stall_check: Option<Mono>,
    /// When `close_slow_readers` is due.
    slow_check: Option<Mono>,
    offers: OfferPolicy,
    pinned: PinnedSends,
}

impl TcpTransport {
    /// A transport without connections.
    pub fn new() -> Self {
        Self::default()
    }

    /// A transport in the form that the reactor's factories return.
    pub fn boxed() -> Box<dyn Transport> {
        Box::new(Self::default())
    }

    /// A transport to lie beneath one that offers another path, and that answers such offers itself.
    pub fn beneath() -> Box<dyn Transport> {
        Self::beneath_with(ZeroCopy::default())
    }

    /// As `boxed`, with zero-copy sends. The transport may then still hold a payload when the peer's answer to it has come.
    pub fn boxed_with(zero_copy: ZeroCopy) -> Box<dyn Transport> {
        Box::new(Self { pinned: PinnedSends::new(zero_copy), ..Self::default() })
    }

    /// As `beneath`, with zero-copy sends.
    pub fn beneath_with(zero_copy: ZeroCopy) -> Box<dyn Transport> {
        Box::new(Self {
            offers: OfferPolicy::Deliver,
            pinned: PinnedSends::new(zero_copy),
            ..Self::default()
        })
    }

    fn add_listener(
        &mut self,
        io: &mut TransportIo<'_>,
        fd: OwnedFd,
        kind: SocketKind,
        framing: Framing,
        token: Token,
    ) {
        let index = self.listeners.len();
        self.listeners.push(Listener::new(index as u32, fd, kind, framing, token));
        self.listeners[index].start_accept(io);
    }

    fn add_conn(&mut self, fd: OwnedFd, framing: Framing, direction: Direction) -> Result<&mut Conn, Errno> {
        let receiver = match framing {
            Framing::Frames => Receiver::new(self.offers),
            Framing::Raw => Receiver::raw().map_err(|_| libc::ENOBUFS)?,
        };

        self.conns.insert(|id, slot| Conn::new(id, slot, fd, direction, receiver)).map_err(|shortage| {
            open_files::report(shortage);
            libc::ENOBUFS
        })
    }

    fn try_connect(
        &mut self,
        io: &mut TransportIo<'_>,
        to: SocketAddr,
        framing: Framing,
    ) -> Result<ConnId, Errno> {
        let fd = open_files::open_socket(|| socket::stream(to))?;
        socket::tune(&fd)?;
        let conn = self.add_conn(fd, framing, Direction::Outbound)?;
        let id = conn.id();

        let deadline = io.now.plus_ms(CONNECT_TIMEOUT_MS);
        conn.connect(io, to, deadline);
        self.deadlines.push(Reverse((deadline, id)));
        Ok(id)
    }

    /// Follows everything that may have ended a connection.
    fn remove_if_ended(&mut self, io: &mut TransportIo<'_>, slot: u32) {
        if let Some(conn) = self.conns.at(slot).or_bug()
            && let Some(reason) = conn.end_reason()
        {
            conn.release_pinned();
            conn.publish_end(io, reason);
            self.conns.remove(slot);
        }
    }

    fn on_accepted(&mut self, io: &mut TransportIo<'_>, index: u32, result: i32) {
        let Some(listener) = self.listeners.get_mut(index as usize).or_bug() else { return };
        let Some(AcceptedSocket { fd, from, framing, token }) = listener.on_accepted(io, result) else {
            return;
        };
        // Without room the socket is dropped, and the peer sees it close.
        let Ok(conn) = self.add_conn(fd, framing, Direction::Inbound) else { return };

        io.events.push_back(Event::Accepted { conn: conn.id(), token, from });
        conn.publish_link(io, from);
        conn.start_recv(io);
    }

    fn on_connected(&mut self, io: &mut TransportIo<'_>, slot: u32, result: i32) {
        let Some(conn) = self.conns.at_mut(slot).or_bug() else { return };
        conn.on_connected(io, result);
        if conn.is_open() {
            conn.mark_dirty(&mut self.dirty);
        }
        self.remove_if_ended(io, slot);
    }

    fn on_received(&mut self, io: &mut TransportIo<'_>, slot: u32, result: i32, flags: u32) {
        let Some(conn) = self.conns.at_mut(slot).or_bug() else { return };
        let has_bytes = conn.on_received(io, result, flags);
        if has_bytes {
            self.parse(io, slot);
        }
        self.remove_if_ended(io, slot);
    }

    fn on_sent(&mut self, io: &mut TransportIo<'_>, slot: u32, result: i32) {
        let Some(conn) = self.conns.at_mut(slot).or_bug() else { return };
        conn.on_sent(io, result);
        if conn.needs_flush() {
            conn.mark_dirty(&mut self.dirty);
        }
        self.remove_if_ended(io, slot);
    }

    fn on_zero_copy_completion(&mut self, io: &mut TransportIo<'_>, index: u32, result: i32, flags: u32) {
        let Some(update) = self.pinned.complete(index, result, flags, io.stats) else { return };
        // A notification may come after the connection's end.
        let Some(conn) = self.conns.get_mut(update.conn) else { return };

        conn.on_zero_copy_update(io, &update);
        if conn.needs_flush() {
            conn.mark_dirty(&mut self.dirty);
        }
        self.remove_if_ended(io, slot_of(update.conn));
    }

    /// Lets a connection deliver what has come, and schedules what it then waits for.
    fn parse(&mut self, io: &mut TransportIo<'_>, slot: u32) {
        let Some(conn) = self.conns.at_mut(slot).or_bug() else { return };
        loop {
            match conn.parse(io) {
                ParseOutcome::NeedsBytes => {
                    self.stall_check = self.stall_check.or_else(|| conn.stall_deadline())
                }
                ParseOutcome::Starved => {
                    self.starved.push_back(slot);
                    self.starved_retry = Some(io.now.plus_ms(STARVED_RETRY_MS));
                }
                // `protect` continues.
                ParseOutcome::Proved => {}
                ParseOutcome::Refused(_) => conn.mark_dirty(&mut self.dirty),
                ParseOutcome::Offered(offer) => {
                    // A peer that does not read gets no more replies than the queue takes.
                    if conn.decline_offer(&offer).is_ok() {
                        conn.mark_dirty(&mut self.dirty);
                    }
                    continue;
                }
            }
            return;
        }
    }

    fn expire_deadlines(&mut self, io: &mut TransportIo<'_>) {
        while let Some(Reverse((deadline, id))) = self.deadlines.peek().copied()
            && deadline <= io.now
        {
            self.deadlines.pop();
            if let Some(conn) = self.conns.get_mut(id) {
                conn.on_deadline(io, deadline);
                self.remove_if_ended(io, slot_of(id));
            }
        }
    }

    fn resume_listeners(&mut self, io: &mut TransportIo<'_>) {
        for listener in &mut self.listeners {
            if listener.resume_at().is_some_and(|at| at <= io.now) {
                listener.start_accept(io);
            }
        }
    }

    /// Closes connections that have sent a part of a frame and then nothing for too long: they hold a stream
    /// buffer and a payload's buffer of ours.
    fn close_stalled(&mut self, io: &mut TransportIo<'_>) {
        self.stall_check = None;
        for slot in self.conns.slots() {
            let Some(conn) = self.conns.at_mut(slot) else { continue };
            let Some(due) = conn.stall_deadline() else { continue };

            if due <= io.now {
                conn.close_stalled(io);
                self.remove_if_ended(io, slot);
            } else {
                self.stall_check = Some(self.stall_check.map_or(due, |at| at.min(due)));
            }
        }
    }

    /// Closes inbound connections whose peer does not read its replies. Only there does the peer decide how much we queue.
    fn close_slow_readers(&mut self, io: &mut TransportIo<'_>) {
        self.slow_check = None;
        for slot in self.conns.slots() {
            let Some(conn) = self.conns.at_mut(slot).filter(|conn| conn.is_inbound()) else { continue };
            if conn.check_slow_reader(io) {
                self.slow_check = Some(io.now.plus_ms(SLOW_CHECK_MS));
            }
            self.remove_if_ended(io, slot);
        }
    }

    fn is_raw(&self, slot: u32) -> bool {
        self.conns.at(slot).is_some_and(Conn::is_raw)
    }

    /// Replies to raw clients leave one turn ahead of frames, and that turn does not sleep. A client that answers at once, as
    /// one on the same CPU does, gets its next requests into the same batch of frames.
    fn flush_dirty(&mut self, io: &mut TransportIo<'_>) {
        let has_deferred = self.deferred.take().is_some();
        let defers_frames = !has_deferred && self.dirty.iter().any(|slot| self.is_raw(*slot));

        for index in (0..self.dirty.len()).rev() {
            if defers_frames && !self.is_raw(self.dirty[index]) {
                self.deferred = Some(io.now);
            } else {
                let slot = self.dirty.swap_remove(index);
                self.flush(io, slot);
            }
        }
    }

    #[inline]
    fn flush(&mut self, io: &mut TransportIo<'_>, slot: u32) {
        let Some(conn) = self.conns.at_mut(slot) else { return };
        conn.flush(io, &mut self.pinned);

        if let Some(deadline) = conn.linger_deadline() {
            self.deadlines.push(Reverse((deadline, conn.id())));
        }
        if conn.is_sending_replies() && self.slow_check.is_none() {
            self.slow_check = Some(io.now.plus_ms(SLOW_CHECK_MS));
        }
    }

    /// Tries each once: one that still lacks buffers joins the queue again.
    fn retry_starved(&mut self, io: &mut TransportIo<'_>) {
        self.starved_retry = None;
        for _ in 0..self.starved.len() {
            let Some(slot) = self.starved.pop_front().or_bug() else { break };
            let Some(conn) = self.conns.at_mut(slot) else { continue };
            if !conn.take_starved() {
                continue;
            }

            if conn.is_raw() && conn.poll_hangup(io.now) {
                conn.begin_close(io, CloseReason::Peer);
            } else {
                self.parse(io, slot);
            }
            self.remove_if_ended(io, slot);
        }
    }
}

impl Transport for TcpTransport {
    fn listen(
        &mut self,
        io: &mut TransportIo<'_>,
        at: SocketAddr,
        framing: Framing,
        token: Token,
    ) -> Result<SocketAddr, NetError> {
        let (fd, bound) = socket::listen(at)?;
        // The cluster's own protocol has pings, but foreign clients may wait for an answer without end.
        if matches!(framing, Framing::Raw) {
            socket::prepare_for_failover(&fd);
        }

        self.add_listener(io, fd, SocketKind::Tcp, framing, token);
        Ok(bound)
    }

    fn adopt_listener(
        &mut self,
        io: &mut TransportIo<'_>,
        listener: OwnedFd,
        framing: Framing,
        token: Token,
    ) -> Result<(), NetError> {
        let kind = socket::kind(&listener).map_err(NetError::Os)?;
        self.add_listener(io, listener, kind, framing, token);
        Ok(())
    }

    fn detach(&mut self, id: ConnId) -> Option<OwnedFd> {
        let socket = self.conns.get(id)?.socket_at_rest()?;
        self.conns.remove(slot_of(id));
        Some(socket)
    }

    fn adopt(&mut self, io: &mut TransportIo<'_>, socket: OwnedFd) -> Option<ConnId> {
        let conn = self.add_conn(socket, Framing::Raw, Direction::Inbound).ok()?;
        conn.start_recv(io);
        Some(conn.id())
    }

    fn connect(&mut self, io: &mut TransportIo<'_>, to: SocketAddr, framing: Framing) -> ConnId {
        match self.try_connect(io, to, framing) {
            Ok(id) => id,
            Err(errno) => {
                let id = self.conns.issue_unused_id();
                io.events.push_back(Event::Closed { conn: id, reason: CloseReason::Broken(errno) });
                id
            }
        }
    }

    fn send(&mut self, io: &mut TransportIo<'_>, id: ConnId, frame: Frame) -> Result<(), Full> {
        let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_usable()) else { return Ok(()) };
        conn.push_frame(io, frame)?;
        conn.mark_dirty(&mut self.dirty);
        Ok(())
    }

    fn send_bytes(&mut self, _: &mut TransportIo<'_>, id: ConnId, bytes: IoBuf) -> Result<(), Full> {
        let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_usable()) else { return Ok(()) };
        conn.push_bytes(bytes)?;
        conn.mark_dirty(&mut self.dirty);
        Ok(())
    }

    fn close(&mut self, io: &mut TransportIo<'_>, id: ConnId, after_flush: bool) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        if after_flush && conn.is_open() {
            conn.begin_drain(CloseReason::Local);
            conn.mark_dirty(&mut self.dirty);
        } else {
            conn.begin_close(io, CloseReason::Local);
            self.remove_if_ended(io, slot_of(id));
        }
    }

    fn protect(&mut self, io: &mut TransportIo<'_>, id: ConnId, protection: Protection) {
        let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_usable()) else { return };
        let has_waited = conn.protect(io, protection);
        if has_waited {
            self.parse(io, slot_of(id));
        }
        self.remove_if_ended(io, slot_of(id));
    }

    fn expect(&mut self, id: ConnId, request: u64, into: IoBuf) {
        if let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_usable()) {
            conn.expect(request, into);
        }
    }

    fn delivery(&self, id: ConnId) -> Option<Delivery> {
        Some(TcpInfo::of(self.conns.get(id)?.fd())?.delivery())
    }

    fn own_address(&self, id: ConnId) -> Option<SocketAddr> {
        socket::local_address(self.conns.get(id)?.fd()).ok()
    }

    fn peer_process(&self, id: ConnId) -> Option<u32> {
        socket::peer_process(self.conns.get(id)?.fd())
    }

    fn unsent(&self, id: ConnId) -> usize {
        self.conns.get(id).map_or(0, Conn::unsent_bytes)
    }

    fn forget_expected(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.get_mut(id) {
            conn.release_buffers();
        }
    }

    fn completed(&mut self, io: &mut TransportIo<'_>, data: u64, result: i32, flags: u32) {
        let Some((op, owner)) = SocketOp::decode(data).or_bug() else { return };
        match op {
            SocketOp::Accept => self.on_accepted(io, owner, result),
            SocketOp::Connect => self.on_connected(io, owner, result),
            SocketOp::Recv => self.on_received(io, owner, result, flags),
            SocketOp::Send => self.on_sent(io, owner, result),
            SocketOp::ZeroCopySend => self.on_zero_copy_completion(io, owner, result, flags),
        }
    }

    fn prepare(&mut self, io: &mut TransportIo<'_>) {
        if !self.starved.is_empty() {
            self.retry_starved(io);
        }
        if self.deadline().is_some_and(|at| at <= io.now) {
            self.expire_deadlines(io);
            self.resume_listeners(io);
        }
        if self.stall_check.is_some_and(|at| at <= io.now) {
            self.close_stalled(io);
        }
        if self.slow_check.is_some_and(|at| at <= io.now) {
            self.close_slow_readers(io);
        }

        self.flush_dirty(io);
    }

    fn deadline(&self) -> Option<Mono> {
        let conns = self.deadlines.peek().map(|Reverse((at, _))| *at);
        let listeners = self.listeners.iter().filter_map(Listener::resume_at).min();
        [conns, listeners, self.starved_retry, self.stall_check, self.slow_check, self.deferred]
            .into_iter()
            .flatten()
            .min()
    }
}
