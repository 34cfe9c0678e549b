//! One core's connections: each begins on TCP, and goes on over RDMA when both sides can.
//!
//! The TCP connection stays: it carried the negotiation, and its end is the connection's end. So a peer whose process
//! dies is noticed at once, by its kernel closing the socket, and a connection that never gets to use RDMA works as
//! if there were none. What a queue pair that breaks had in flight is unknown, as with TCP: the connection ends.

use crate::completion::{CompletionQueue, Done, WokenBy, status_text};
use crate::connects::{CONNECTED, Connects};
use crate::device::Region;
use crate::entry::{Entry, Phase};
use crate::events::EVENTS;
use crate::link::{
    BUFFERS_OF_A_CONNECTION, Batch, Buffers, Memory, RECEIVES, SENDS, STALL_CHECK_MS, Staging,
};
use crate::peers::Peers;
use crate::queue_pair::{Owner, Request, Shared, meaning};
use crate::{Device, RdmaError};
use io_uring::{opcode, types};
use reactor::backend::{Polled, Transport, TransportIo};
use reactor::{CloseReason, ConnId, Event, Frame, Framing, Full, IoBuf, Mono, NetError, Protection, Token};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::rc::Rc;

/// Connections of one core that use RDMA at once. Further ones use TCP.
pub const RDMA_CONNECTIONS_MAX: usize = 256;
/// At most one of this many parts of a core's buffers goes to connections: the rest is for what they carry.
const BUFFERS_SHARE: usize = 2;
/// What a connection can have in the completion queue at most.
const COMPLETIONS_OF_A_CONNECTION: u32 = RECEIVES as u32 + SENDS as u32;
/// How often connections that wait for buffers look again when nothing else turns the loop, in milliseconds.
const STARVED_RETRY_MS: u64 = 1;
/// How often, and for how many milliseconds each, the host program waits for the device when it takes memory back: an
/// acknowledgement is there by then, also one that was lost once.
const LOOKS_MAX: u32 = 20;
const LOOK_MS: i32 = 10;
/// User data of our own submissions; those of the transport beneath lie below.
pub(crate) const CHANNEL: u64 = 1 << 55;

/// What there is of the device.
enum State {
    /// Opened; connections have not been asked for yet.
    Opened(Rc<Device>),
    Ready(Rc<Shared>),
    /// It cannot be used after all, or is gone: TCP it is.
    Off,
}

/// RDMA for one core, over a transport that makes the connections.
pub struct RdmaTransport {
    pub(crate) beneath: Box<dyn Transport>,
    /// What the transport beneath has to say.
    pub(crate) inbox: VecDeque<Event>,
    state: State,
    pub(crate) entries: Vec<Option<Box<Entry>>>,
    free: Vec<u16>,
    generation: u16,
    pub(crate) slots: BTreeMap<ConnId, u16>,
    dirty: Vec<u16>,
    /// Entries that wait for what their own work requests come to.
    waiting: usize,
    starved: Vec<u16>,
    starved_retry: Option<Mono>,
    pub(crate) stall_check: Option<Mono>,
    /// No entry's deadline is before this.
    pub(crate) next_deadline: Option<Mono>,
    /// Connections that we are ending, with the reason that counts.
    pub(crate) ending: BTreeMap<ConnId, CloseReason>,
    /// Those among them whose peer is being told why, and when they end in any case: the oldest first.
    pub(crate) farewells: VecDeque<(Mono, ConnId)>,
    /// Connections whose end is told once the device has been asked for what came before it.
    pub(crate) closed: Vec<(ConnId, CloseReason)>,
    pub(crate) peers: Peers,
    pub(crate) connects: Connects,
    /// Connections that we made, which may use RDMA sooner or later.
    pub(crate) outgoing: BTreeMap<ConnId, SocketAddr>,
    /// Those that have just connected. Their offer waits until the service has had its turn, as it may want a proof first.
    connected: Vec<ConnId>,
    /// Connections that stay on TCP: the peer has not proved its secret yet, or they are encrypted.
    pub(crate) held: BTreeSet<ConnId>,
    /// When to look whether to offer RDMA again.
    pub(crate) offer_check: Option<Mono>,
    /// The channel is being watched by the ring.
    pub(crate) watching: bool,
    /// So is the device's own descriptor.
    pub(crate) watching_events: bool,
    /// As far as the device has said.
    pub(crate) port_up: bool,
    /// When to look whether the device is still there.
    pub(crate) node_check: Option<Mono>,
    batch: Batch,
    done: Vec<Done>,
}

impl RdmaTransport {
    /// RDMA with `device`, over `beneath`, which must pass on offers (`TcpTransport::beneath`).
    pub fn over(beneath: Box<dyn Transport>, device: Device) -> Self {
        let port_up = device.is_usable();
        Self { port_up, ..Self::in_state(State::Opened(Rc::new(device)), beneath) }
    }

    /// For tests of what is decided without a device.
    #[cfg(test)]
    pub(crate) fn without_device(beneath: Box<dyn Transport>) -> Self {
        Self::in_state(State::Off, beneath)
    }

    fn in_state(state: State, beneath: Box<dyn Transport>) -> Self {
        Self {
            beneath,
            inbox: VecDeque::new(),
            state,
            entries: Vec::new(),
            free: Vec::new(),
            generation: 0,
            slots: BTreeMap::new(),
            dirty: Vec::new(),
            waiting: 0,
            starved: Vec::new(),
            starved_retry: None,
            stall_check: None,
            next_deadline: None,
            ending: BTreeMap::new(),
            farewells: VecDeque::new(),
            closed: Vec::new(),
            peers: Peers::default(),
            connects: Connects::default(),
            outgoing: BTreeMap::new(),
            connected: Vec::new(),
            held: BTreeSet::new(),
            offer_check: None,
            watching: false,
            watching_events: false,
            port_up: true,
            node_check: None,
            batch: Batch::default(),
            done: Vec::new(),
        }
    }

    /// What all connections share, made when the first one wants it.
    pub(crate) fn shared(&mut self, io: &TransportIo<'_>) -> Option<Rc<Shared>> {
        if let State::Opened(device) = &self.state {
            match Self::make_shared(device, io) {
                Ok(shared) => self.state = State::Ready(Rc::new(shared)),
                Err(error) if error.passes() => tracing::debug!(%error, "RDMA is tried again later"),
                Err(error) => {
                    tracing::warn!(%error, "RDMA cannot be used on this core; connections stay on TCP");
                    self.state = State::Off;
                }
            }
        }
        match &self.state {
            State::Ready(shared) => Some(shared.clone()),
            _ => None,
        }
    }

    /// The device, if there is one.
    pub(crate) fn device(&self) -> Option<Rc<Device>> {
        match &self.state {
            State::Opened(device) => Some(device.clone()),
            State::Ready(shared) => Some(shared.device.clone()),
            State::Off => None,
        }
    }

    /// Whether RDMA will never be used.
    pub(crate) fn is_off(&self) -> bool {
        matches!(self.state, State::Off)
    }

    /// Closes the device; no connection uses it any more.
    pub(crate) fn switch_off(&mut self) {
        self.state = State::Off;
        self.outgoing.clear();
        (self.offer_check, self.node_check) = (None, None);
    }

    fn make_shared(device: &Rc<Device>, io: &TransportIo<'_>) -> Result<Shared, RdmaError> {
        // First, as this one may fail each second until there are buffers: to register them all takes long.
        let staging = Staging::new(io.arena).map_err(|_| RdmaError::NoBuffers)?;
        let region = Region::of(device, io.arena)?;
        let wanted = COMPLETIONS_OF_A_CONNECTION * RDMA_CONNECTIONS_MAX as u32;
        let entries = wanted.min(device.limits().completions);
        let completions = CompletionQueue::new(device, entries)?;
        let buffers = io.arena.usage().1 / BUFFERS_SHARE / BUFFERS_OF_A_CONNECTION;
        let connections_max = buffers.min((entries / COMPLETIONS_OF_A_CONNECTION) as usize);
        staging.set_lent(device.lent());
        Ok(Shared { connections_max, staging, completions, region, device: device.clone() })
    }

    /// How many connections there is room for.
    fn connections_max(&self) -> usize {
        match &self.state {
            State::Ready(shared) => shared.connections_max,
            _ => 0,
        }
    }

    /// A new entry; `None` when there are too many.
    pub(crate) fn insert(
        &mut self,
        conn: ConnId,
        to: Option<SocketAddr>,
        phase: Phase,
        now: Mono,
    ) -> Option<u16> {
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if self.entries.len() < self.connections_max() => {
                self.entries.push(None);
                self.entries.len() as u16 - 1
            }
            None => return None,
        };
        self.enter(slot, conn, to, phase, now);
        Some(slot)
    }

    pub(crate) fn enter(&mut self, slot: u16, conn: ConnId, to: Option<SocketAddr>, phase: Phase, now: Mono) {
        self.generation = self.generation.wrapping_add(1);
        let owner = Owner { slot, generation: self.generation };
        if let Some(place) = self.entries.get_mut(usize::from(slot)) {
            *place = Some(Box::new(Entry::new(conn, owner, to, phase, now)));
        }
        self.slots.insert(conn, slot);
    }

    pub(crate) fn at(&mut self, slot: u16) -> Option<&mut Entry> {
        self.entries.get_mut(usize::from(slot))?.as_deref_mut()
    }

    /// Forgets a connection here; with its queue pair goes whatever it had in flight.
    pub(crate) fn remove(&mut self, slot: u16) -> Option<Box<Entry>> {
        let entry = self.entries.get_mut(usize::from(slot))?.take()?;
        self.slots.remove(&entry.conn);
        self.free.push(slot);
        self.waiting -= usize::from(entry.waits);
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
                    self.connected.push(conn);
                }
                Event::Frame { conn, frame } => self.frame_beneath(io, conn, frame),
                Event::Closed { conn, reason } => {
                    self.held.remove(&conn);
                    self.closed(io, conn, reason);
                }
                other => io.events.push_back(other),
            }
        }
    }

    /// Takes what the device has completed.
    fn reap(&mut self, io: &mut TransportIo<'_>) {
        loop {
            let State::Ready(shared) = &self.state else { return };
            let mut done = std::mem::take(&mut self.done);
            let some = shared.completions.take(&mut done);
            for one in done.drain(..) {
                self.completion(io, one);
            }
            self.done = done;
            if !some {
                return;
            }
        }
    }

    fn completion(&mut self, io: &mut TransportIo<'_>, done: Done) {
        let (owner, request) = meaning(done.id);
        // Completions of a queue pair that is gone may come behind it.
        let Some(entry) = self.at(owner.slot).filter(|entry| entry.owner == owner) else { return };
        let Some(path) = &mut entry.path else { return };
        let signal = match (done.result, request) {
            (Err(status), _) => {
                let why = status_text(status);
                return self.broke(io, owner.slot, CloseReason::Broken(libc::EIO), &why);
            }
            (Ok(_), Request::Work(seq)) => {
                path.link.completed(seq);
                // Most often nothing follows from what was sent, and the loop need not turn for it.
                if !path.link.has_work() && !path.link.is_held_back() && !entry.draining {
                    return;
                }
                Ok(None)
            }
            (Ok((bytes, imm)), Request::Receive(slot)) => path.link.received(slot, bytes, imm),
        };
        match signal {
            Ok(signal) => {
                if let Some(signal) = signal {
                    self.signal(io, owner.slot, signal);
                }
                self.deliver(io, owner.slot);
                self.mark_dirty(owner.slot);
            }
            Err(error) => {
                self.fail(io, owner.slot, CloseReason::Broken(libc::EPROTO), &error.to_string());
            }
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
    pub(crate) fn post(&mut self, io: &mut TransportIo<'_>, slot: u16) -> Result<(), RdmaError> {
        let State::Ready(shared) = &self.state else { return Ok(()) };
        let memory = Memory { arena: io.arena, staging: &shared.staging };
        let entry = self.entries.get_mut(usize::from(slot)).and_then(Option::as_deref_mut);
        let Some(entry) = entry else { return Ok(()) };
        let Some(path) = &mut entry.path else { return Ok(()) };
        let mut batch = std::mem::take(&mut self.batch);
        let buffers = path.link.fill(memory, &mut batch);
        if !batch.work.is_empty() {
            io.stats.rdma_doorbells.add(1);
            io.stats.rdma_work_requests.add(batch.work.len() as u64);
        }
        let posted = path.pair.post(&batch);
        let waits = path.link.awaits_completions() || buffers == Buffers::Short || entry.draining;
        self.waiting = self.waiting + usize::from(waits) - usize::from(entry.waits);
        entry.waits = waits;
        self.batch = batch;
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
    fn next_that_refers_to(&self, range: &Range<u64>) -> Option<u16> {
        let refers = |entry: &Entry| entry.path.as_ref().is_some_and(|path| path.link.refers_to(range));
        self.entries.iter().flatten().find(|entry| refers(entry)).map(|entry| entry.owner.slot)
    }

    fn lent_changed(&self, device: &Device) {
        if let State::Ready(shared) = &self.state {
            shared.staging.set_lent(device.lent());
        }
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
        all.into_iter().chain([farewell]).flatten().min()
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
        if framing == Framing::Frames && !matches!(self.state, State::Off) {
            self.outgoing.insert(conn, to);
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
            if self.held.remove(&conn) {
                self.connected.push(conn);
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
        let reached = matches!(&self.state, State::Ready(shared) if shared.staging.reaches(&into));
        if reached
            && let Some(entry) = self.at(slot).filter(|entry| entry.expects())
            && let Some(path) = &mut entry.path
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
        let Some(device) = self.device() else { return Ok(()) };
        device.lend(start, len)?;
        self.lent_changed(&device);
        Ok(())
    }

    fn take_back(&mut self, io: &mut TransportIo<'_>, start: NonNull<u8>) {
        let Some(device) = self.device() else { return };
        let start = start.as_ptr() as u64;
        let Some(range) = device.lent().into_iter().find(|lent| lent.start == start) else { return };
        // An answer can come before the acknowledgement of what it answers.
        for _ in 0..LOOKS_MAX {
            self.reap(io);
            let State::Ready(shared) = &self.state else { break };
            if self.next_that_refers_to(&range).is_none() {
                break;
            }
            shared.completions.arm(WokenBy::Everything);
            shared.completions.sleep(LOOK_MS);
        }
        while let Some(slot) = self.next_that_refers_to(&range) {
            self.fail(io, slot, CloseReason::Local, "memory that it uses is taken back");
        }
        device.take_back(start);
        self.lent_changed(&device);
        self.sort(io);
    }

    fn completed(&mut self, io: &mut TransportIo<'_>, data: u64, result: i32, flags: u32) {
        if data == CHANNEL {
            self.watching = false;
            if let State::Ready(shared) = &self.state {
                shared.completions.woken();
            }
            return;
        }
        if data == EVENTS {
            self.events(io);
            return self.sort(io);
        }
        if data == CONNECTED {
            self.connects_done(io);
            return self.sort(io);
        }
        self.beneath(io, |beneath, io| beneath.completed(io, data, result, flags));
        self.sort(io);
    }

    fn prepare(&mut self, io: &mut TransportIo<'_>) {
        let is_unheard = |conn| {
            io.events.iter().any(|event| matches!(event, Event::Connected { conn: of } if *of == conn))
        };
        let due: Vec<ConnId> = self.connected.extract_if(.., |conn| !is_unheard(*conn)).collect();
        for conn in due {
            // One that took long to connect has made its offer already (`offer_again`): a second one breaks the rules.
            if let Some(to) = self.outgoing.get(&conn).copied().filter(|_| !self.slots.contains_key(&conn)) {
                self.offer(io, conn, to);
                self.check_offers_later(io.now);
            }
        }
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
        if self.offer_check.is_some_and(|at| at <= io.now) {
            self.offer_again(io);
        }
        if self.node_check.is_some_and(|at| at <= io.now) {
            self.check_node(io);
        }
        self.check_node_later(io.now);
        self.watch_events(io);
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
        if let State::Ready(shared) = &self.state {
            io.stats.rdma_copies.set(shared.staging.copies());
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
        let State::Ready(shared) = &self.state else { return Polled::Nothing };
        // Each sender would wake once more for nothing, if all that it has sent woke it.
        shared.completions.arm(if self.waiting > 0 { WokenBy::Everything } else { WokenBy::Messages });
        if !self.watching {
            self.watching = true;
            let fd = types::Fd(shared.completions.fd());
            let entry = opcode::PollAdd::new(fd, libc::POLLIN as u32).build();
            // SAFETY: the entry points to no memory, and the channel lives as long as this transport.
            unsafe { io.ring.push_net(entry, CHANNEL) }
        }
        // What came before the channel was armed did not ring.
        self.poll(io)
    }
}
