//! One core's connections: each begins on TCP, and continues over RDMA when both sides can.
//!
//! The TCP connection stays: it carried the negotiation, and its end is the connection's end. So a peer whose process
//! dies is noticed at once, by its kernel closing the socket, and a connection that never gets to use RDMA works as
//! if there were none. What a queue pair that breaks had in flight is unknown, as with TCP: the connection ends.
//!
//! # Invariants
//!
//! - A frame goes over TCP until this side has switched, and over RDMA from then on.
//! - Nothing that has come over RDMA is delivered before the peer's last frame over TCP, or after `Event::Closed`.
//! - The link of an encrypted connection has both of its ciphers before it sends or receives anything.
//! - An entry is removed only by `remove`, which keeps its memory until the device has let go of it.

mod conn;
mod devices;
mod endings;
mod keys;
mod negotiate;
mod offer_queue;
#[cfg(test)]
mod scene;
mod table;
mod underlay;

use crate::cards::Cards;
use crate::completion::{Completion, WokenBy, status_text};
use crate::link::{ACK_CHECK_MS, BufferSupply, STALL_CHECK_MS, WorkBatch};
use crate::path::ReceiveError;
use crate::peers::Peers;
use crate::send_queue::SendChain;
use crate::work_id::{WorkKind, WorkOwner, decode_work_id};
use crate::workers::Workers;
use crate::{Devices, RdmaError};
use conn::RdmaConn;
use endings::Endings;
use io_uring::{opcode, types};
use offer_queue::OfferQueue;
use reactor::backend::{Polled, Transport, TransportIo};
use reactor::invariant::OrBug;
use reactor::{
    CloseReason, ConnId, Delivery, Event, Frame, Framing, Full, IoBuf, Mono, NetError, Protection, Token,
};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{OwnedFd, RawFd};
use std::ptr::NonNull;
use table::ConnTable;
use underlay::Underlay;

/// The interval at which connections that wait for buffers try again, when nothing else turns the loop.
const STARVED_RETRY_MS: u64 = 1;
/// How often, and for how many milliseconds each, the host program waits for the device when it takes memory back: an
/// acknowledgement is there by then, also one that was lost once.
const TAKE_BACK_WAITS_MAX: u32 = 20;
const TAKE_BACK_WAIT_MS: i32 = 10;
/// User data of our own submissions; those of the transport beneath lie below. They watch a completion channel, a device's events, and
/// the workers. The low bits are the index of the device.
const CHANNEL: u64 = 1 << 55;
const EVENTS: u64 = CHANNEL | 1 << 8;
const WORKERS: u64 = CHANNEL | 2 << 8;
const CARD_MASK: u64 = 0xff;

/// Submits a one-shot poll for a readable descriptor, unless it `is_watched` already.
fn watch(io: &mut TransportIo<'_>, is_watched: &mut bool, fd: RawFd, data: u64) {
    if !std::mem::replace(is_watched, true) {
        let entry = opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32).build();
        // SAFETY: the entry points to no memory.
        unsafe { io.ring.push_net(entry, data) }
    }
}

/// RDMA for one core, over a transport that makes the connections.
pub struct RdmaTransport {
    tcp: Underlay,
    cards: Cards,
    conns: ConnTable,
    offers: OfferQueue,
    endings: Endings,
    peers: Peers,
    workers: Workers,
    watches_workers: bool,
    /// The slots of connections that wait for buffers.
    starved: Vec<u16>,
    starved_retry: Option<Mono>,
    /// When `check_stalls` is due.
    stall_check: Option<Mono>,
    /// When `check_acknowledgements` is due.
    ack_check: Option<Mono>,
    /// When `check_nodes` is due.
    node_check: Option<Mono>,
    /// No negotiation times out before this.
    next_deadline: Option<Mono>,
    // Scratch space, kept so that the data path does not allocate.
    batch: WorkBatch,
    chain: SendChain,
    completions: Vec<Completion>,
}

impl RdmaTransport {
    /// RDMA with `devices`, over `beneath`, which must pass on offers (`TcpTransport::beneath`).
    pub fn over(beneath: Box<dyn Transport>, devices: Devices) -> Self {
        Self {
            tcp: Underlay::new(beneath),
            cards: Cards::new(devices),
            conns: ConnTable::default(),
            offers: OfferQueue::default(),
            endings: Endings::default(),
            peers: Peers::default(),
            workers: Workers::default(),
            watches_workers: false,
            starved: Vec::new(),
            starved_retry: None,
            stall_check: None,
            ack_check: None,
            node_check: None,
            next_deadline: None,
            batch: WorkBatch::default(),
            chain: SendChain::default(),
            completions: Vec::new(),
        }
    }

    /// Removes an entry, which must exist, and retires its queue pair. What that had in flight is lost.
    fn remove(&mut self, slot: u16) -> Option<Box<RdmaConn>> {
        let mut entry = self.conns.remove(slot).or_bug()?;
        if let Some(path) = entry.path.take() {
            if let Some(card) = self.cards.get_mut(entry.card) {
                card.slots.remove(&path.pair.number());
            }
            self.workers.retire(path);
        }
        Some(entry)
    }

    /// Handles the events of the transport beneath, and passes on those that are for the service.
    fn dispatch_inbox(&mut self, io: &mut TransportIo<'_>) {
        while let Some(event) = self.tcp.next_event() {
            match event {
                Event::Connected { conn } => {
                    io.events.push_back(event);
                    self.offers.on_connected(conn);
                }
                Event::Frame { conn, frame } => self.on_tcp_frame(io, conn, frame),
                Event::Closed { conn, reason } => {
                    self.offers.on_closed(conn);
                    self.on_closed(io, conn, reason);
                }
                other => io.events.push_back(other),
            }
        }
    }

    /// Takes what the devices have completed.
    fn reap(&mut self, io: &mut TransportIo<'_>) {
        let mut completions = std::mem::take(&mut self.completions);
        for card in self.cards.indices() {
            while self.cards.shared(card).is_some_and(|shared| shared.completions.take(&mut completions)) {
                for done in completions.drain(..) {
                    match decode_work_id(done.id) {
                        (owner, WorkKind::Work(seq)) => self.on_work_completed(io, owner, seq, done),
                        (_, WorkKind::Receive(buffer)) => self.on_receive_completed(io, card, buffer, done),
                    }
                }
            }
        }
        self.completions = completions;
    }

    fn on_work_completed(&mut self, io: &mut TransportIo<'_>, owner: WorkOwner, seq: u32, done: Completion) {
        // Completions of a queue pair that is gone may come behind it.
        let Some(entry) = self.conns.get_mut(owner.slot).filter(|entry| entry.owner == owner) else { return };
        let Some(path) = &mut entry.path else { return };
        if let Err(status) = done.result {
            return self.on_pair_broken(io, owner.slot, CloseReason::Broken(libc::EIO), &status_text(status));
        }

        if let Err(error) = path.on_completed(seq) {
            return self.fail(io, owner.slot, CloseReason::Broken(libc::EPROTO), &error.to_string());
        }

        // Most often nothing follows from what was sent, and the loop need not turn for it.
        if path.link.has_work() || path.link.is_held_back() || entry.is_draining {
            self.deliver(io, owner.slot);
            self.conns.mark_dirty(owner.slot);
        }
    }

    fn on_receive_completed(&mut self, io: &mut TransportIo<'_>, card: usize, buffer: u16, done: Completion) {
        // The queue pair may have been retired since the message came.
        let slot = self.cards.get(card).and_then(|card| card.slots.get(&done.qpn)).copied();
        let Some(slot) = slot else { return self.repost_receive(card, buffer) };
        let message = match done.result {
            Ok(message) => message,
            Err(status) => {
                self.repost_receive(card, buffer);
                return self.on_pair_broken(io, slot, CloseReason::Broken(libc::EIO), &status_text(status));
            }
        };

        let path = self.conns.get_mut(slot).and_then(|entry| entry.path.as_mut());
        let Some(path) = path.or_bug() else { return self.repost_receive(card, buffer) };
        match path.receive(io.arena, buffer, message) {
            Ok(signal) => {
                if let Some(signal) = signal {
                    self.on_probe_signal(io, slot, signal);
                }
                self.deliver(io, slot);
                self.conns.mark_dirty(slot);
            }
            Err(ReceiveError::Peer(error)) => {
                self.fail(io, slot, CloseReason::Broken(libc::EPROTO), &error.to_string())
            }
            Err(ReceiveError::Device(error)) => {
                self.on_pair_broken(io, slot, CloseReason::Broken(libc::EIO), &error.to_string())
            }
        }
    }

    /// Posts a shared receive again that has failed, or whose connection is gone.
    fn repost_receive(&self, card: usize, buffer: u16) {
        if let Some(shared) = self.cards.shared(card)
            && let Some(queue) = &shared.receives
            && let Err(error) = queue.consume(&shared.region, buffer, |_| ())
        {
            tracing::warn!(%error, "a shared receive is lost");
        }
    }

    /// Delivers what has come over RDMA, unless frames may still come over TCP or the connection has just failed.
    fn deliver(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.conns.get_mut(slot).filter(|entry| entry.has_peer_switched) else { return };
        let conn = entry.conn;
        if let Some(path) = &mut entry.path {
            path.link.deliver(|frame| io.events.push_back(Event::Frame { conn, frame }));
        }
    }

    /// Posts what a connection has queued, and closes it if it has drained.
    fn flush(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        match self.post(io, slot) {
            Ok(()) => self.finish_drain(io, slot),
            Err(error) => self.on_pair_broken(io, slot, CloseReason::Broken(libc::EIO), &error.to_string()),
        }
    }

    /// Turns what a connection has queued into work, and rings the bell once.
    fn post(&mut self, io: &mut TransportIo<'_>, slot: u16) -> Result<(), RdmaError> {
        let Some(entry) = self.conns.get_mut(slot).or_bug() else { return Ok(()) };
        // The slot may have gone to a new connection, whose queue pair a worker has.
        let Some(path) = &mut entry.path else { return Ok(()) };
        entry.active_at = io.now;

        let batch = &mut self.batch;
        let buffers = path.fill(io.arena, batch);
        if !batch.work.is_empty() {
            io.stats.rdma_doorbells.add(1);
            io.stats.rdma_work_requests.add(batch.work.len() as u64);
            if entry.to.is_some() {
                self.ack_check.get_or_insert(io.now.plus_ms(ACK_CHECK_MS));
            }
        }
        let posted = self.chain.post(&path.shared, &mut path.pair, entry.owner, batch);

        let waits = path.link.awaits_completions() || buffers == BufferSupply::Short || entry.is_draining;
        self.conns.set_awaits_completions(slot, waits);
        posted?;

        if buffers == BufferSupply::Short {
            self.starved.push(slot);
            self.starved_retry = Some(io.now.plus_ms(STARVED_RETRY_MS));
        }
        if self.stall_check.is_none() {
            self.stall_check = Some(io.now.plus_ms(STALL_CHECK_MS));
        }
        Ok(())
    }

    /// A connection whose device may still use memory in this range.
    fn first_user_of(&self, range: &Range<u64>) -> Option<&RdmaConn> {
        self.conns.iter().find(|entry| entry.link().is_some_and(|link| link.refers_to(range)))
    }

    /// The next timeout, apart from those of the transport beneath.
    fn own_deadline(&self) -> Option<Mono> {
        let timers =
            [self.next_deadline, self.starved_retry, self.stall_check, self.ack_check, self.node_check];
        let parts = [self.offers.retry_at(), self.endings.deadline(), self.workers.deadline()];
        timers.into_iter().chain(parts).flatten().min()
    }

    fn run_timers(&mut self, io: &mut TransportIo<'_>) {
        let now = io.now;
        let is_due = |timer: Option<Mono>| timer.is_some_and(|at| at <= now);

        if is_due(self.next_deadline) {
            self.expire_negotiations(io);
        }
        self.expire_farewells(io);
        if is_due(self.stall_check) {
            self.check_stalls(io);
        }
        if is_due(self.ack_check) {
            self.check_acknowledgements(io);
        }
        if is_due(self.offers.retry_at()) {
            self.offers.requeue(now, |conn| self.conns.contains(conn));
        }
        if is_due(self.node_check) {
            self.check_nodes(io);
        }
        self.schedule_node_check(now);
    }

    /// Whether no completion can concern the service.
    fn is_idle(&self) -> bool {
        self.conns.is_empty() && !self.endings.has_unpublished()
    }
}

impl Transport for RdmaTransport {
    fn listen(
        &mut self,
        io: &mut TransportIo<'_>,
        at: SocketAddr,
        framing: Framing,
        token: Token,
    ) -> Result<SocketAddr, NetError> {
        let bound = self.tcp.call(io, |tcp, io| tcp.listen(io, at, framing, token));
        self.dispatch_inbox(io);
        bound
    }

    fn adopt_listener(
        &mut self,
        io: &mut TransportIo<'_>,
        listener: OwnedFd,
        framing: Framing,
        token: Token,
    ) -> Result<(), NetError> {
        let adopted = self.tcp.call(io, |tcp, io| tcp.adopt_listener(io, listener, framing, token));
        self.dispatch_inbox(io);
        adopted
    }

    fn detach(&mut self, conn: ConnId) -> Option<OwnedFd> {
        self.tcp.transport.detach(conn)
    }

    fn adopt(&mut self, io: &mut TransportIo<'_>, socket: OwnedFd) -> Option<ConnId> {
        self.tcp.call(io, |tcp, io| tcp.adopt(io, socket))
    }

    fn connect(&mut self, io: &mut TransportIo<'_>, to: SocketAddr, framing: Framing) -> ConnId {
        let conn = self.tcp.call(io, |tcp, io| tcp.connect(io, to, framing));
        if framing == Framing::Frames && !self.cards.is_empty() {
            self.offers.on_connecting(conn, to);
        }
        self.dispatch_inbox(io);
        conn
    }

    fn send(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: Frame) -> Result<(), Full> {
        let Some(entry) = self.conns.find_mut(conn).filter(|entry| entry.has_switched()) else {
            return self.tcp.call(io, |tcp, io| tcp.send(io, conn, frame));
        };

        // As over TCP, a frame for a connection that is closing is dropped.
        let slot = entry.owner.slot;
        if !entry.is_draining
            && let Some(path) = entry.path.as_mut().or_bug()
        {
            path.link.push(frame)?;
            self.conns.mark_dirty(slot);
        }
        Ok(())
    }

    fn send_bytes(&mut self, io: &mut TransportIo<'_>, conn: ConnId, bytes: IoBuf) -> Result<(), Full> {
        self.tcp.call(io, |tcp, io| tcp.send_bytes(io, conn, bytes))
    }

    fn close(&mut self, io: &mut TransportIo<'_>, conn: ConnId, after_flush: bool) {
        if let Some(entry) = self.conns.find_mut(conn) {
            let slot = entry.owner.slot;
            if after_flush && entry.has_switched() {
                entry.is_draining = true;
                self.conns.mark_dirty(slot);
                return self.dispatch_inbox(io);
            }
            self.remove(slot);
        }

        self.tcp.call(io, |tcp, io| tcp.close(io, conn, after_flush));
        self.dispatch_inbox(io);
    }

    fn protect(&mut self, io: &mut TransportIo<'_>, conn: ConnId, protection: Protection) {
        match protection {
            Protection::Clear => self.offers.allow(conn),
            // An offer has come or gone before the proof. The next connection does it in order.
            _ if self.conns.contains(conn) => return self.close(io, conn, false),
            // It has closed already, and nothing would remove what we note of it.
            _ if io.stats.links.peer(conn).is_none() => {}
            Protection::Pending => self.offers.bar(conn),
            Protection::Encrypted(_) => self.offers.allow_encrypted(conn),
        }

        self.tcp.call(io, |tcp, io| tcp.protect(io, conn, protection));
        self.dispatch_inbox(io);
    }

    fn expect(&mut self, conn: ConnId, request: u64, into: IoBuf) {
        let Some(entry) = self.conns.find_mut(conn) else {
            return self.tcp.transport.expect(conn, request, into);
        };
        // Memory that is not registered cannot be landed in: the payload comes in a buffer of the arena.
        if entry.accepts_reply_buffers()
            && let Some(path) = &mut entry.path
            && path.shared.staging.reaches(&into)
        {
            path.link.expect(request, into);
        }
    }

    fn delivery(&self, conn: ConnId) -> Option<Delivery> {
        if self.conns.find(conn).is_some_and(|entry| entry.has_switched()) {
            return None;
        }
        self.tcp.transport.delivery(conn)
    }

    fn own_address(&self, conn: ConnId) -> Option<SocketAddr> {
        self.tcp.transport.own_address(conn)
    }

    fn peer_process(&self, conn: ConnId) -> Option<u32> {
        self.tcp.transport.peer_process(conn)
    }

    fn unsent(&self, conn: ConnId) -> usize {
        let link = self.conns.find(conn).and_then(RdmaConn::link);
        self.tcp.transport.unsent(conn) + link.map_or(0, |link| link.unsent())
    }

    fn lend(&mut self, start: NonNull<u8>, len: usize) -> io::Result<()> {
        let start = start.as_ptr() as u64;
        self.cards.lend(start..start + len as u64)
    }

    fn take_back(&mut self, io: &mut TransportIo<'_>, start: NonNull<u8>) {
        let start = start.as_ptr() as u64;
        let Some(range) = self.cards.lent_at(start) else { return };

        // An answer can come before the acknowledgement of what it answers.
        for _ in 0..TAKE_BACK_WAITS_MAX {
            self.reap(io);
            let user = self.first_user_of(&range);
            let Some(shared) = user.and_then(|entry| self.cards.shared(entry.card)) else { break };
            shared.completions.arm(WokenBy::Everything);
            shared.completions.sleep(TAKE_BACK_WAIT_MS);
        }

        while let Some(slot) = self.first_user_of(&range).map(|entry| entry.owner.slot) {
            self.fail(io, slot, CloseReason::Local, "memory that it uses is taken back");
        }
        self.cards.take_back(start);
        self.dispatch_inbox(io);
    }

    fn completed(&mut self, io: &mut TransportIo<'_>, data: u64, result: i32, flags: u32) {
        let card = (data & CARD_MASK) as usize;
        match data & !CARD_MASK {
            CHANNEL => {
                if let Some(card) = self.cards.get_mut(card)
                    && let Some(shared) = &card.shared
                {
                    card.watches_channel = false;
                    shared.completions.acknowledge_event();
                }
            }
            EVENTS => self.on_device_events(io, card),
            WORKERS => {
                self.watches_workers = false;
                self.workers.clear_eventfd();
                while let Some(finished) = self.workers.next_finished(io.now) {
                    self.on_step_finished(io, finished);
                }
            }
            _ => self.tcp.call(io, |tcp, io| tcp.completed(io, data, result, flags)),
        }
        self.dispatch_inbox(io);
    }

    fn prepare(&mut self, io: &mut TransportIo<'_>) {
        self.starved_retry = None;
        while let Some(slot) = self.starved.pop() {
            self.conns.mark_dirty(slot);
        }
        self.run_timers(io);
        self.watch_events(io);

        self.make_offers(io);
        self.workers.destroy_flushed(io.now);
        if let Some(fd) = self.workers.eventfd() {
            watch(io, &mut self.watches_workers, fd, WORKERS);
        }

        // This ends, since a connection that lacks buffers becomes dirty again only in the next turn.
        while let Some(slot) = self.conns.pop_dirty() {
            self.flush(io, slot);
        }
        self.tcp.call(io, |tcp, io| tcp.prepare(io));
        self.dispatch_inbox(io);

        for shared in self.cards.active() {
            io.stats.rdma_copies.add(shared.staging.take_copies());
        }
        io.stats.rdma_connections.set(self.conns.len() as u64);
    }

    fn deadline(&self) -> Option<Mono> {
        [self.own_deadline(), self.tcp.transport.deadline()].into_iter().flatten().min()
    }

    fn poll(&mut self, io: &mut TransportIo<'_>) -> Polled {
        if self.is_idle() {
            return Polled::Nothing;
        }
        self.reap(io);
        self.publish_closed(io);
        self.dispatch_inbox(io);
        if io.events.is_empty() && !self.conns.has_dirty() { Polled::Nothing } else { Polled::Something }
    }

    fn arm(&mut self, io: &mut TransportIo<'_>) -> Polled {
        if self.is_idle() {
            return Polled::Nothing;
        }

        // Each sender would wake once more for nothing, if all that it has sent woke it.
        let woken_by =
            if self.conns.any_awaits_completions() { WokenBy::Everything } else { WokenBy::Messages };
        for index in self.cards.indices() {
            if let Some(card) = self.cards.get_mut(index)
                && let Some(shared) = &card.shared
            {
                shared.completions.arm(woken_by);
                watch(io, &mut card.watches_channel, shared.completions.fd(), CHANNEL | index as u64);
            }
        }

        // What came before the channel was armed did not ring.
        self.poll(io)
    }
}
