//! One core's connections: each begins on TCP, and goes on over RDMA when both sides can.
//!
//! The TCP connection stays: it carried the negotiation, and its end is the connection's end. So a peer whose process
//! dies is noticed at once, by its kernel closing the socket, and a connection that never gets to use RDMA works as
//! if there were none. What a queue pair that breaks had in flight is unknown, as with TCP: the connection ends.

use crate::cards::Cards;
use crate::completion::{Done, WokenBy, status_text};
use crate::entry::{Entry, Phase};
use crate::link::{ACK_CHECK_MS, Batch, Buffers, STALL_CHECK_MS};
use crate::peers::Peers;
use crate::send_queue::SendChain;
use crate::work_id::{Owner, Request, meaning};
use crate::workers::Workers;
use crate::{Device, RdmaError};
use io_uring::{opcode, types};
use reactor::backend::{Polled, Transport, TransportIo};
use reactor::{CloseReason, ConnId, Event, Frame, Framing, Full, IoBuf, Mono, NetError, Protection, Token};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{OwnedFd, RawFd};
use std::ptr::NonNull;

/// How often connections that wait for buffers look again when nothing else turns the loop, in milliseconds.
const STARVED_RETRY_MS: u64 = 1;
/// How often, and for how many milliseconds each, the host program waits for the device when it takes memory back: an
/// acknowledgement is there by then, also one that was lost once.
const LOOKS_MAX: u32 = 20;
const LOOK_MS: i32 = 10;
/// User data of our own submissions; those of the transport beneath lie below. They watch a completion channel, a device's events, and
/// the workers. The low bits are the index of the device.
pub(crate) const CHANNEL: u64 = 1 << 55;
pub(crate) const EVENTS: u64 = CHANNEL | 1 << 8;
const WORKERS: u64 = CHANNEL | 2 << 8;
const CARD_MASK: u64 = 0xff;

/// Has the ring tell once when a descriptor is readable, unless it `is_watched` already.
pub(crate) fn watch(io: &mut TransportIo<'_>, is_watched: &mut bool, fd: RawFd, data: u64) {
    if !std::mem::replace(is_watched, true) {
        let entry = opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32).build();
        // SAFETY: the entry points to no memory.
        unsafe { io.ring.push_net(entry, data) }
    }
}

/// RDMA for one core, over a transport that makes the connections.
pub struct RdmaTransport {
    pub(crate) beneath: Box<dyn Transport>,
    /// What the transport beneath has to say.
    pub(crate) inbox: VecDeque<Event>,
    pub(crate) cards: Cards,
    pub(crate) entries: Vec<Option<Box<Entry>>>,
    free: Vec<u16>,
    generation: u16,
    pub(crate) slots: BTreeMap<ConnId, u16>,
    /// The slots of entries that have not switched.
    pub(crate) negotiating: BTreeSet<u16>,
    dirty: Vec<u16>,
    /// Entries that wait for what their own work requests come to.
    waiting: usize,
    starved: Vec<u16>,
    starved_retry: Option<Mono>,
    pub(crate) stall_check: Option<Mono>,
    pub(crate) ack_check: Option<Mono>,
    /// No entry's deadline is before this.
    pub(crate) next_deadline: Option<Mono>,
    /// Connections that we are ending, with the reason that counts.
    pub(crate) ending: BTreeMap<ConnId, CloseReason>,
    /// Those among them whose peer is being told why, and when they end in any case: the oldest first.
    pub(crate) farewells: VecDeque<(Mono, ConnId)>,
    /// Connections whose end is told once the device has been asked for what came before it.
    pub(crate) closed: Vec<(ConnId, CloseReason)>,
    pub(crate) peers: Peers,
    pub(crate) workers: Workers,
    watches_workers: bool,
    /// Connections that we are making.
    connecting: BTreeMap<ConnId, SocketAddr>,
    /// Connections that we made, which may use RDMA sooner or later.
    pub(crate) outgoing: BTreeMap<ConnId, SocketAddr>,
    /// Those that wait for their turn to make an offer.
    pub(crate) to_offer: VecDeque<ConnId>,
    /// Connections that stay on TCP: the peer has not proved its secret yet, or they are encrypted.
    pub(crate) held: BTreeSet<ConnId>,
    /// When to look whether to offer RDMA again.
    pub(crate) offer_check: Option<Mono>,
    /// When to look whether the devices are still there.
    pub(crate) node_check: Option<Mono>,
    batch: Batch,
    chain: SendChain,
    done: Vec<Done>,
}

impl RdmaTransport {
    /// RDMA with `devices`, over `beneath`, which must pass on offers (`TcpTransport::beneath`).
    pub fn over(beneath: Box<dyn Transport>, devices: Vec<Device>) -> Self {
        Self {
            beneath,
            inbox: VecDeque::new(),
            cards: Cards::new(devices),
            entries: Vec::new(),
            free: Vec::new(),
            generation: 0,
            slots: BTreeMap::new(),
            negotiating: BTreeSet::new(),
            dirty: Vec::new(),
            waiting: 0,
            starved: Vec::new(),
            starved_retry: None,
            stall_check: None,
            ack_check: None,
            next_deadline: None,
            ending: BTreeMap::new(),
            farewells: VecDeque::new(),
            closed: Vec::new(),
            peers: Peers::default(),
            workers: Workers::default(),
            watches_workers: false,
            connecting: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            to_offer: VecDeque::new(),
            held: BTreeSet::new(),
            offer_check: None,
            node_check: None,
            batch: Batch::default(),
            chain: SendChain::default(),
            done: Vec::new(),
        }
    }

    /// A new entry. Its path has a place on a device, which bounds their number.
    pub(crate) fn insert(
        &mut self,
        conn: ConnId,
        to: Option<SocketAddr>,
        phase: Phase,
        now: Mono,
    ) -> &mut Entry {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() as u16 - 1
        });
        self.generation = self.generation.wrapping_add(1);
        let owner = Owner { slot, generation: self.generation };

        self.slots.insert(conn, slot);
        self.negotiating.insert(slot);
        self.entries[usize::from(slot)].insert(Box::new(Entry::new(conn, owner, to, phase, now)))
    }

    pub(crate) fn entry(&self, slot: u16) -> Option<&Entry> {
        self.entries.get(usize::from(slot))?.as_deref()
    }

    pub(crate) fn at(&mut self, slot: u16) -> Option<&mut Entry> {
        self.entries.get_mut(usize::from(slot))?.as_deref_mut()
    }

    /// Forgets a connection here; with its queue pair goes whatever it had in flight.
    pub(crate) fn remove(&mut self, slot: u16) -> Option<Box<Entry>> {
        let mut entry = self.entries.get_mut(usize::from(slot))?.take()?;
        self.negotiating.remove(&slot);
        self.slots.remove(&entry.conn);
        self.free.push(slot);
        self.waiting -= usize::from(entry.waits);

        if let Some(path) = entry.path.take() {
            if let Some(card) = self.cards.get_mut(entry.card) {
                card.slots.remove(&path.pair.number());
            }
            self.workers.retire(path);
        }
        Some(entry)
    }

    pub(crate) fn mark_dirty(&mut self, slot: u16) {
        if let Some(entry) = self.at(slot)
            && !entry.dirty
        {
            entry.dirty = true;
            self.dirty.push(slot);
        }
    }

    /// Calls the transport beneath; what it says is in the inbox.
    pub(crate) fn beneath<R>(
        &mut self,
        io: &mut TransportIo<'_>,
        call: impl FnOnce(&mut dyn Transport, &mut TransportIo<'_>) -> R,
    ) -> R {
        let Self { beneath, inbox, .. } = self;
        let mut io =
            TransportIo { ring: &mut *io.ring, arena: io.arena, events: inbox, now: io.now, stats: io.stats };
        call(beneath.as_mut(), &mut io)
    }

    /// Passes on what the transport beneath has said, and acts on what is meant for us.
    fn sort(&mut self, io: &mut TransportIo<'_>) {
        while let Some(event) = self.inbox.pop_front() {
            match event {
                Event::Connected { conn } => {
                    io.events.push_back(event);
                    if let Some(to) = self.connecting.remove(&conn) {
                        self.outgoing.insert(conn, to);
                        self.to_offer.push_back(conn);
                    }
                }
                Event::Frame { conn, frame } => self.frame_beneath(io, conn, frame),
                Event::Closed { conn, reason } => {
                    self.connecting.remove(&conn);
                    self.held.remove(&conn);
                    self.closed(io, conn, reason);
                }
                other => io.events.push_back(other),
            }
        }
    }

    /// Takes what the devices have completed.
    fn reap(&mut self, io: &mut TransportIo<'_>) {
        let mut done = std::mem::take(&mut self.done);
        for card in self.cards.indices() {
            while self.cards.shared(card).is_some_and(|shared| shared.completions.take(&mut done)) {
                for one in done.drain(..) {
                    match meaning(one.id) {
                        (owner, Request::Work(seq)) => self.work_completed(io, owner, seq, one),
                        (_, Request::Receive(buffer)) => self.receive_completed(io, card, buffer, one),
                    }
                }
            }
        }
        self.done = done;
    }

    fn work_completed(&mut self, io: &mut TransportIo<'_>, owner: Owner, seq: u32, done: Done) {
        // Completions of a queue pair that is gone may come behind it.
        let Some(entry) = self.at(owner.slot).filter(|entry| entry.owner == owner) else { return };
        let Some(path) = &mut entry.path else { return };
        if let Err(status) = done.result {
            return self.broke(io, owner.slot, CloseReason::Broken(libc::EIO), &status_text(status));
        }

        path.completed(seq);
        // Most often nothing follows from what was sent, and the loop need not turn for it.
        if path.link.has_work() || path.link.is_held_back() || entry.draining {
            self.deliver(io, owner.slot);
            self.mark_dirty(owner.slot);
        }
    }

    fn receive_completed(&mut self, io: &mut TransportIo<'_>, card: usize, buffer: u16, done: Done) {
        let slot = self.cards.get(card).and_then(|card| card.slots.get(&done.qpn)).copied();
        let path = slot.and_then(|slot| self.at(slot)?.path.as_mut());
        let (Some(slot), Some(path), Ok((bytes, imm))) = (slot, path, done.result) else {
            self.discard(card, buffer);
            if let (Some(slot), Err(status)) = (slot, done.result) {
                self.broke(io, slot, CloseReason::Broken(libc::EIO), &status_text(status));
            }
            return;
        };

        match path.receive(io.arena, buffer, bytes, imm) {
            Ok(Ok(signal)) => {
                if let Some(signal) = signal {
                    self.signal(io, slot, signal);
                }
                self.deliver(io, slot);
                self.mark_dirty(slot);
            }
            Ok(Err(error)) => self.fail(io, slot, CloseReason::Broken(libc::EPROTO), &error.to_string()),
            Err(error) => self.broke(io, slot, CloseReason::Broken(libc::EIO), &error.to_string()),
        }
    }

    /// Posts a shared receive again that has failed, or whose connection is gone.
    fn discard(&self, card: usize, buffer: u16) {
        if let Some(shared) = self.cards.shared(card)
            && let Some(queue) = &shared.receives
            && let Err(error) = queue.consume(&shared.region, buffer, |_| ())
        {
            tracing::warn!(%error, "a shared receive is lost");
        }
    }

    /// Hands over what has come over RDMA, once everything has that was sent over TCP before.
    pub(crate) fn deliver(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.at(slot).filter(|entry| entry.peer_switched) else { return };
        let conn = entry.conn;
        if let Some(path) = &mut entry.path {
            path.link.deliver(|frame| io.events.push_back(Event::Frame { conn, frame }));
        }
    }

    /// Turns what a connection has queued into work, and ends what is to be ended.
    fn push_out(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        match self.post(io, slot) {
            Ok(()) => self.finish_drain(io, slot),
            Err(error) => self.broke(io, slot, CloseReason::Broken(libc::EIO), &error.to_string()),
        }
    }

    /// Turns what a connection has queued into work, and rings the bell once.
    fn post(&mut self, io: &mut TransportIo<'_>, slot: u16) -> Result<(), RdmaError> {
        let entry = self.entries.get_mut(usize::from(slot)).and_then(Option::as_deref_mut);
        let Some(entry) = entry else { return Ok(()) };
        let Some(path) = &mut entry.path else { return Ok(()) };
        entry.active = io.now;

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

        let waits = path.link.awaits_completions() || buffers == Buffers::Short || entry.draining;
        self.waiting = self.waiting + usize::from(waits) - usize::from(entry.waits);
        entry.waits = waits;
        posted?;
        if buffers == Buffers::Short {
            self.starved.push(slot);
            self.starved_retry = Some(io.now.plus_ms(STARVED_RETRY_MS));
        }
        if self.stall_check.is_none() {
            self.stall_check = Some(io.now.plus_ms(STALL_CHECK_MS));
        }
        Ok(())
    }

    /// A connection whose device may still use memory in this range.
    fn next_that_refers_to(&self, range: &Range<u64>) -> Option<&Entry> {
        let mut entries = self.entries.iter().filter_map(Option::as_deref);
        entries.find(|entry| entry.link().is_some_and(|link| link.refers_to(range)))
    }

    pub(crate) fn has_switched(&mut self, slot: u16) -> bool {
        self.at(slot).is_some_and(|entry| entry.phase == Phase::Switched)
    }

    pub(crate) fn has_paths(&self) -> bool {
        self.free.len() < self.entries.len()
    }

    /// When to look again, apart from what the transport beneath wants.
    pub(crate) fn deadline_here(&self) -> Option<Mono> {
        let farewell = self.farewells.front().map(|(due, _)| *due);
        let all =
            [self.next_deadline, self.starved_retry, self.stall_check, self.offer_check, self.node_check];
        all.into_iter().chain([farewell, self.ack_check, self.workers.deadline()]).flatten().min()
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
        let bound = self.beneath(io, |beneath, io| beneath.listen(io, at, framing, token));
        self.sort(io);
        bound
    }

    fn adopt_listener(
        &mut self,
        io: &mut TransportIo<'_>,
        listener: OwnedFd,
        framing: Framing,
        token: Token,
    ) -> Result<(), NetError> {
        let adopted = self.beneath(io, |beneath, io| beneath.adopt_listener(io, listener, framing, token));
        self.sort(io);
        adopted
    }

    fn detach(&mut self, conn: ConnId) -> Option<OwnedFd> {
        self.beneath.detach(conn)
    }

    fn adopt(&mut self, io: &mut TransportIo<'_>, socket: OwnedFd) -> Option<ConnId> {
        self.beneath(io, |beneath, io| beneath.adopt(io, socket))
    }

    fn connect(&mut self, io: &mut TransportIo<'_>, to: SocketAddr, framing: Framing) -> ConnId {
        let conn = self.beneath(io, |beneath, io| beneath.connect(io, to, framing));
        if framing == Framing::Frames && !self.cards.is_empty() {
            self.connecting.insert(conn, to);
        }
        self.sort(io);
        conn
    }

    fn send(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: Frame) -> Result<(), Full> {
        let slot = self.slots.get(&conn).copied();
        let entry = slot.and_then(|slot| self.at(slot)).filter(|entry| entry.phase == Phase::Switched);
        match entry.map(|entry| (entry.owner.slot, entry.draining, &mut entry.path)) {
            Some((slot, false, Some(path))) => {
                path.link.push(frame)?;
                self.mark_dirty(slot);
                Ok(())
            }
            Some(_) => Ok(()),
            None => self.beneath(io, |beneath, io| beneath.send(io, conn, frame)),
        }
    }

    fn send_bytes(&mut self, io: &mut TransportIo<'_>, conn: ConnId, bytes: IoBuf) -> Result<(), Full> {
        self.beneath(io, |beneath, io| beneath.send_bytes(io, conn, bytes))
    }

    fn close(&mut self, io: &mut TransportIo<'_>, conn: ConnId, after_flush: bool) {
        match self.slots.get(&conn).copied() {
            Some(slot) if after_flush && self.has_switched(slot) => {
                if let Some(entry) = self.at(slot) {
                    entry.draining = true;
                }
                self.mark_dirty(slot);
            }
            Some(slot) => {
                self.remove(slot);
                self.beneath(io, |beneath, io| beneath.close(io, conn, after_flush));
            }
            None => self.beneath(io, |beneath, io| beneath.close(io, conn, after_flush)),
        }
        self.sort(io);
    }

    fn protect(&mut self, io: &mut TransportIo<'_>, conn: ConnId, protection: Protection) {
        if matches!(protection, Protection::Clear) {
            if self.held.remove(&conn) && self.outgoing.contains_key(&conn) {
                self.to_offer.push_back(conn);
            }
        } else if io.stats.links.peer(conn).is_some()
            && self.held.insert(conn)
            && self.slots.contains_key(&conn)
        {
            // An offer has come or gone before the proof. The next connection does it in order.
            return self.close(io, conn, false);
        }
        self.beneath(io, |beneath, io| beneath.protect(io, conn, protection));
        self.sort(io);
    }

    fn expect(&mut self, conn: ConnId, request: u64, into: IoBuf) {
        let Some(slot) = self.slots.get(&conn).copied() else {
            return self.beneath.expect(conn, request, into);
        };
        // Memory that is not registered cannot be landed in: the payload comes in a buffer of the arena.
        if let Some(entry) = self.at(slot).filter(|entry| entry.expects())
            && let Some(path) = &mut entry.path
            && path.shared.staging.reaches(&into)
        {
            path.link.expect(request, into);
        }
    }

    fn own_address(&self, conn: ConnId) -> Option<SocketAddr> {
        self.beneath.own_address(conn)
    }

    fn peer_process(&self, conn: ConnId) -> Option<u32> {
        self.beneath.peer_process(conn)
    }

    fn unsent(&self, conn: ConnId) -> usize {
        let entry = self.slots.get(&conn).and_then(|slot| self.entries.get(usize::from(*slot)));
        let path = entry.and_then(Option::as_deref).and_then(|entry| entry.path.as_ref());
        self.beneath.unsent(conn) + path.map_or(0, |path| path.link.unsent())
    }

    fn lend(&mut self, start: NonNull<u8>, len: usize) -> io::Result<()> {
        let start = start.as_ptr() as u64;
        self.cards.lend(start..start + len as u64)
    }

    fn take_back(&mut self, io: &mut TransportIo<'_>, start: NonNull<u8>) {
        let start = start.as_ptr() as u64;
        let Some(range) = self.cards.lent_at(start) else { return };
        // An answer can come before the acknowledgement of what it answers.
        for _ in 0..LOOKS_MAX {
            self.reap(io);
            let user = self.next_that_refers_to(&range);
            let Some(shared) = user.and_then(|entry| self.cards.shared(entry.card)) else { break };
            shared.completions.arm(WokenBy::Everything);
            shared.completions.sleep(LOOK_MS);
        }
        while let Some(slot) = self.next_that_refers_to(&range).map(|entry| entry.owner.slot) {
            self.fail(io, slot, CloseReason::Local, "memory that it uses is taken back");
        }
        self.cards.take_back(start);
        self.sort(io);
    }

    fn completed(&mut self, io: &mut TransportIo<'_>, data: u64, result: i32, flags: u32) {
        let card = (data & CARD_MASK) as usize;
        match data & !CARD_MASK {
            CHANNEL => {
                if let Some(card) = self.cards.get_mut(card)
                    && let Some(shared) = &card.shared
                {
                    card.watches_channel = false;
                    shared.completions.woken();
                }
            }
            EVENTS => self.events(io, card),
            WORKERS => {
                self.watches_workers = false;
                self.workers.clear_eventfd();
                while let Some(finished) = self.workers.next_finished(io.now) {
                    self.step_finished(io, finished);
                }
            }
            _ => self.beneath(io, |beneath, io| beneath.completed(io, data, result, flags)),
        }
        self.sort(io);
    }

    fn prepare(&mut self, io: &mut TransportIo<'_>) {
        if self.starved_retry.is_some_and(|at| at <= io.now) || !self.starved.is_empty() {
            self.starved_retry = None;
            while let Some(slot) = self.starved.pop() {
                self.mark_dirty(slot);
            }
        }
        if self.next_deadline.is_some_and(|at| at <= io.now) {
            self.expire(io);
        }
        self.end_farewells(io);
        if self.stall_check.is_some_and(|at| at <= io.now) {
            self.check_stalls(io);
        }
        if self.ack_check.is_some_and(|at| at <= io.now) {
            self.check_acknowledgements(io);
        }
        if self.offer_check.is_some_and(|at| at <= io.now) {
            self.offer_again(io.now);
        }
        if self.node_check.is_some_and(|at| at <= io.now) {
            self.check_nodes(io);
        }
        self.check_node_later(io.now);
        self.watch_events(io);

        self.make_offers(io);
        self.workers.destroy_flushed(io.now);
        if let Some(fd) = self.workers.eventfd() {
            watch(io, &mut self.watches_workers, fd, WORKERS);
        }

        // Each once: what starves is tried again later.
        for _ in 0..self.dirty.len() {
            let Some(slot) = self.dirty.pop() else { break };
            if let Some(entry) = self.at(slot) {
                entry.dirty = false;
                self.push_out(io, slot);
            }
        }
        self.beneath(io, |beneath, io| beneath.prepare(io));
        self.sort(io);
        for shared in self.cards.active() {
            io.stats.rdma_copies.add(shared.staging.take_copies());
        }
        io.stats.rdma_connections.set((self.entries.len() - self.free.len()) as u64);
    }

    fn deadline(&self) -> Option<Mono> {
        [self.deadline_here(), self.beneath.deadline()].into_iter().flatten().min()
    }

    fn poll(&mut self, io: &mut TransportIo<'_>) -> Polled {
        if !self.has_paths() && self.closed.is_empty() {
            return Polled::Nothing;
        }
        self.reap(io);
        self.tell_closed(io);
        self.sort(io);
        if io.events.is_empty() && self.dirty.is_empty() { Polled::Nothing } else { Polled::Something }
    }

    fn arm(&mut self, io: &mut TransportIo<'_>) -> Polled {
        if !self.has_paths() && self.closed.is_empty() {
            return Polled::Nothing;
        }
        // Each sender would wake once more for nothing, if all that it has sent woke it.
        let woken_by = if self.waiting > 0 { WokenBy::Everything } else { WokenBy::Messages };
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
