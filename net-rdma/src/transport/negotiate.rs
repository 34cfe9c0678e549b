//! How a connection gets from TCP to RDMA, or stays, at any time of its life and without waiting for it.
//!
//! 1. The side that connected makes a queue pair and sends an `Offer` in a `Link` frame over TCP.
//! 2. The other makes one, connects it to the first's, and answers with its own offer. Or it declines.
//! 3. The first connects its queue pair and sends a probe over it, which the other answers in the same way. Only a
//!    path that has carried messages of full size both ways is used: a wrong GID, another MTU on the way or a firewall show
//!    here.
//! 4. The first sends `Switch`, its last frame over TCP, and from then on sends over RDMA. The other does the same
//!    when it sees that. What comes over RDMA is delivered when the peer's `Switch` has come: frames stay in order.
//!
//! Where a secret is proved, none of this begins before that. On an encrypted connection both offers bring `keys`.
//!
//! Until its switch each side sends over TCP as before. Without an answer in time the first gives up its queue pair and
//! says so; both continue over TCP as if nothing had been. After a switch there is no way back: if the queue pair breaks,
//! the connection ends, and the next one begins on TCP.

use super::RdmaTransport;
use super::conn::{NegotiationPhase, RdmaConn};
use super::keys::PeerOffer;
use crate::RdmaError;
use crate::cards::Route;
use crate::link::{Link, LinkCipher, MessageKind, ProbeSignal, SLOW_MS};
use crate::offer::Offer;
use crate::path::Path;
use crate::workers::{FinishedStep, Initiator, PairCommand, SetupStep};
use reactor::backend::TransportIo;
use reactor::invariant::{OrBug, impossible};
use reactor::{CloseReason, ConnId, Event, Frame, Mono};
use std::net::{IpAddr, SocketAddr};
use wire::frame::{LINK_ABANDON, LINK_OFFER, LINK_SWITCH};
use wire::{FrameKind, Header, Status};

/// How long the other side may take to answer an offer, in milliseconds.
const ANSWER_MS: u64 = 2_000;
/// How long the probe's answer may take, in milliseconds: some retransmissions.
const PROBE_MS: u64 = 1_000;
/// How long the probe may take to come after our answer, in milliseconds: more than its sender waits in all.
const UNPROBED_MS: u64 = 5_000;
/// How long the other side's switch may take once the path works, in milliseconds. It comes over TCP, behind all frames that
/// were queued there.
const SWITCH_MS: u64 = SLOW_MS;
/// Accepted offers whose makers have not switched yet: each holds a queue pair, and anybody
/// can make an offer. Between honest peers it takes some milliseconds; whoever finds no room asks again soon.
const HALF_OPEN_MAX: usize = 32;
/// The same of one address, so that one host cannot keep all others away.
const HALF_OPEN_OF_ADDRESS_MAX: usize = 8;
/// Offers of our own that are in progress at once. The others wait on TCP: they take no thread, and their time does not run.
const OFFERS_MAX: usize = 8;
/// The `argument` of our refusals. 0.14.0 has none, and answers every offer on an encrypted connection as if its port were down.
/// Drop in 0.16.0.
const ENCRYPTS_RDMA: u64 = 1;
const NS_PER_US: u64 = 1_000;

/// The answer to an offer that cannot be accepted for this reason.
fn refusal_status(error: &RdmaError) -> Status {
    match error {
        RdmaError::PortDown => Status::NotActive,
        RdmaError::NoBuffers | RdmaError::TooMany(_) | RdmaError::Make { .. } => Status::Busy,
        // Asking again would not help.
        _ => Status::Invalid,
    }
}

/// Whether another offer from this address may be accepted, beside those that are half open.
fn has_room(half_open: impl Iterator<Item = Option<IpAddr>>, from: Option<IpAddr>) -> bool {
    let mut all = 0;
    let mut same = 0;
    for address in half_open {
        all += 1;
        same += usize::from(address == from);
    }
    all < HALF_OPEN_MAX && same < HALF_OPEN_OF_ADDRESS_MAX
}

/// Why a frame that has come over TCP cannot be an honest peer's, if so.
fn tcp_violation(header: &Header, has_peer_switched: bool, link: Option<&Link>) -> Option<&'static str> {
    if has_peer_switched {
        Some("a frame behind the last")
    } else if header.kind.is_reply() && link.is_some_and(|link| link.uses_lent(header.request)) {
        // The host program would write to its memory again, and the peer would read what that is.
        Some("an answer over TCP to a request over RDMA")
    } else {
        None
    }
}

/// The key in `Peers` of a host that connects to us. It has no port, as that differs each time.
fn host_key(from: IpAddr) -> SocketAddr {
    SocketAddr::new(from, 0)
}

/// A first packet sequence number that differs from those of this core's queue pairs in the last seconds.
fn initial_psn(now: Mono, conn: ConnId) -> u32 {
    const ABOUT_MICROSECONDS_SHIFT: u32 = 10;
    const CONN_SHIFT: u32 = 8;
    (now.0 >> ABOUT_MICROSECONDS_SHIFT) as u32 ^ (conn.0 as u32) << CONN_SHIFT
}

fn log_violation(phase: Option<NegotiationPhase>, step: Option<u16>) {
    tracing::warn!(?phase, step, "a peer breaks the rules of the negotiation");
}

impl RdmaTransport {
    /// Gives a connection an entry, and has its queue pair created on the device of its route. `on_step_finished` continues.
    fn create_pair(
        &mut self,
        io: &TransportIo<'_>,
        conn: ConnId,
        initiator: Initiator,
        peer_cipher: Option<Box<LinkCipher>>,
    ) -> Result<(), RdmaError> {
        let to = if initiator.is_local() { self.offers.target(conn) } else { None };
        let from = initiator.peer_address();
        let local = self.tcp.transport.own_address(conn).map(|local| local.ip());
        let remote = to.map(|to| to.ip()).or(from);
        let Route { card, shared, gid } = self.cards.route(io.arena, io.now, local, remote)?;

        let psn = initial_psn(io.now, conn);
        let mut path = Box::new(Path::new(shared, io.arena, gid, psn)?);
        if to.is_none() {
            path.link.bound_replies(io.arena);
        }
        if let Some(cipher) = peer_cipher {
            path.link.decrypt(cipher);
        }

        let entry = self.conns.insert(conn, to, NegotiationPhase::Creating, io.now);
        entry.card = card;
        entry.from = from;
        let owner = entry.owner;
        self.workers.begin(SetupStep { owner, initiator, command: PairCommand::Create }, path).inspect_err(
            |_| {
                self.remove(owner.slot);
            },
        )
    }

    /// Has an entry's queue pair connected to the peer's. `on_step_finished` continues.
    fn connect_pair(&mut self, slot: u16, peer: Offer, initiator: Initiator) -> Result<(), RdmaError> {
        let entry = self.conns.get_mut(slot).or_bug().ok_or(RdmaError::NoDevice)?;
        let mut path = entry.path.take().or_bug().ok_or(RdmaError::NoDevice)?;
        entry.phase = NegotiationPhase::Connecting;
        path.link.grant(peer.receives);
        if initiator.is_local() {
            path.pair.adopt_traffic_class(peer.traffic_class);
        }

        let step = SetupStep { owner: entry.owner, initiator, command: PairCommand::Connect(peer) };
        self.workers.begin(step, path)
    }

    /// Lets the messages of a connected queue pair find their entry.
    fn open_path(&mut self, slot: u16) -> Result<(), RdmaError> {
        let Some(RdmaConn { card, path: Some(path), .. }) = self.conns.get_mut(slot) else {
            return Err(RdmaError::NoDevice);
        };
        path.open()?;

        let card = *card;
        let number = path.pair.number();
        self.cards.get_mut(card).ok_or(RdmaError::NoDevice)?.slots.insert(number, slot);
        Ok(())
    }

    /// A worker has created or connected a queue pair, or could not.
    pub(super) fn on_step_finished(&mut self, io: &mut TransportIo<'_>, finished: FinishedStep) {
        let FinishedStep { step, path, result } = finished;
        let SetupStep { owner, initiator, command } = step;
        let slot = owner.slot;

        // A GID that is nowhere takes a thread for a second: whoever names one does so ever more rarely.
        if let Some(from) = initiator.peer_address()
            && matches!(result, Err(RdmaError::Make { .. }))
        {
            self.peers.failed(host_key(from), io.now);
        }

        // Without its entry the connection is gone, or has been given up.
        let Some(entry) = self.conns.get_mut(slot).filter(|entry| entry.owner == owner) else {
            return self.workers.retire(path);
        };
        entry.path = Some(path);
        let conn = entry.conn;

        let Err(error) = result.and_then(|()| self.continue_setup(io, step)) else { return };
        match initiator {
            Initiator::Local => self.abandon(io, slot, &error.to_string()),
            Initiator::Peer { header, from, .. } => {
                self.remove(slot);
                io.stats.links.gave_up(conn, &error.to_string());
                tracing::warn!(%error, ?from, "an RDMA offer is declined");
                let status =
                    if matches!(command, PairCommand::Create) { Status::Busy } else { Status::Invalid };
                self.decline(io, conn, header, status);
            }
        }
    }

    /// Takes the step that follows one that has succeeded.
    fn continue_setup(&mut self, io: &mut TransportIo<'_>, step: SetupStep) -> Result<(), RdmaError> {
        let slot = step.owner.slot;
        match (step.command, step.initiator) {
            (PairCommand::Create, Initiator::Local) => self.send_offer(io, slot),
            (PairCommand::Create, Initiator::Peer { offer, .. }) => {
                self.connect_pair(slot, offer, step.initiator)?
            }
            (PairCommand::Connect(_), Initiator::Local) => {
                self.open_path(slot)?;
                self.send_probe(io, slot);
            }
            (PairCommand::Connect(_), Initiator::Peer { header, .. }) => {
                self.open_path(slot)?;
                self.send_acceptance(io, slot, header);
            }
            (PairCommand::Flush | PairCommand::Destroy, _) => impossible(),
        }
        Ok(())
    }

    fn offers_in_progress(&self) -> usize {
        let with_workers = self.workers.initiators().filter(|initiator| initiator.is_local());
        with_workers.count() + self.conns.awaiting_peer().filter(|entry| entry.is_outbound()).count()
    }

    /// Where the offers of others that are in progress came from.
    fn half_open(&self) -> impl Iterator<Item = Option<IpAddr>> {
        let with_workers = self.workers.initiators().filter_map(|initiator| match initiator {
            Initiator::Peer { from, .. } => Some(*from),
            Initiator::Local => None,
        });
        with_workers
            .chain(self.conns.awaiting_peer().filter(|entry| !entry.is_outbound()).map(|entry| entry.from))
    }

    fn set_deadline(&mut self, slot: u16, now: Mono, ms: u64) {
        let due = now.plus_ms(ms);
        if let Some(entry) = self.conns.get_mut(slot).or_bug() {
            entry.deadline = Some(due);
        }
        self.next_deadline = Some(self.next_deadline.map_or(due, |at| at.min(due)));
    }

    /// Begins the offers whose turn it is.
    pub(super) fn make_offers(&mut self, io: &TransportIo<'_>) {
        while let Some(conn) = self.offers.front() {
            // The service has its turn with a new connection first, as it may want a proof.
            let is_undelivered =
                |event: &Event| matches!(event, Event::Connected { conn: of } if *of == conn);
            if self.offers_in_progress() >= OFFERS_MAX || io.events.iter().any(is_undelivered) {
                return;
            }

            self.offer(io, conn);
            self.offers.advance(io.now);
        }
    }

    /// Begins an offer to the peer of a connection on TCP, if it is one that may accept.
    fn offer(&mut self, io: &TransportIo<'_>, conn: ConnId) {
        // It may have closed while it waited for its turn.
        let Some(to) = self.offers.target(conn) else { return };
        if self.conns.contains(conn) || self.offers.is_barred(conn) || !self.peers.may_try(to, io.now) {
            return;
        }

        match self.create_pair(io, conn, Initiator::Local, None) {
            Ok(()) => {}
            Err(RdmaError::NoDevice) => self.offers.withdraw(conn),
            Err(error) if error.is_transient() => self.peers.busy(to, io.now),
            Err(error) => {
                let pause_ms = self.peers.failed(to, io.now);
                io.stats.links.gave_up(conn, &error.to_string());
                tracing::warn!(%error, pause_ms, "RDMA is not offered");
            }
        }
    }

    fn send_offer(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.conns.get_mut(slot).or_bug() else { return };
        entry.phase = NegotiationPhase::Offered;
        let header = Header::new(FrameKind::Link, entry.attempt()).with_step(LINK_OFFER);
        self.describe_pair(io, slot, header, ANSWER_MS);
    }

    /// Sends the peer our queue pair's attributes, and waits for its next step.
    fn describe_pair(&mut self, io: &mut TransportIo<'_>, slot: u16, header: Header, timeout_ms: u64) {
        let Some(conn) = self.conns.get(slot).or_bug().map(|entry| entry.conn) else { return };
        let Some(offer) = self.write_offer(slot) else {
            return self.abandon(io, slot, "no random bytes for its keys");
        };

        if self.tcp.send_link_frame(io, conn, header, Some(&offer)).is_ok() {
            io.stats.links.negotiating(conn);
            self.set_deadline(slot, io.now, timeout_ms);
        } else {
            // The TCP queue is full. The side that connected offers again later.
            self.remove(slot);
        }
    }

    /// Takes a frame that has come over TCP.
    pub(super) fn on_tcp_frame(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: Frame) {
        // Frames over RDMA may have been lost in the break, so nothing behind it is delivered.
        if self.endings.contains(conn) {
            return;
        }

        if matches!(frame.header.kind, FrameKind::Link | FrameKind::LinkReply) {
            match self.conns.slot_of(conn) {
                Some(slot) => self.on_link_frame(io, slot, &frame),
                None => self.on_link_frame_without_pair(io, conn, &frame),
            }
        } else if let Some(entry) = self.conns.find(conn)
            && let Some(why) = tcp_violation(&frame.header, entry.has_peer_switched, entry.link())
        {
            self.fail(io, entry.owner.slot, CloseReason::Broken(libc::EPROTO), why);
        } else {
            io.events.push_back(Event::Frame { conn, frame });
        }
    }

    fn on_link_frame(&mut self, io: &mut TransportIo<'_>, slot: u16, frame: &Frame) {
        let Some(entry) = self.conns.get(slot).or_bug() else { return };
        if frame.header.kind == FrameKind::LinkReply {
            // Any other reply is to an offer that we have abandoned.
            if entry.phase == NegotiationPhase::Offered && frame.header.request == entry.attempt() {
                self.on_offer_reply(io, slot, entry.conn, frame);
            }
            return;
        }

        let may_switch = matches!(entry.phase, NegotiationPhase::Answered | NegotiationPhase::Switched);
        match frame.header.step() {
            Some(LINK_ABANDON) if entry.is_outbound() && entry.has_switched() => {
                self.on_peer_broken(io, slot)
            }
            // The peer may mean an earlier offer and have accepted this one since, so it has to learn that this one ends too.
            Some(LINK_ABANDON) if entry.is_outbound() => self.abandon(io, slot, "the peer gives up"),
            Some(LINK_ABANDON) if !entry.has_switched() => self.on_peer_abandoned(io, slot),
            Some(LINK_SWITCH) if may_switch => self.on_peer_switched(io, slot),
            step => {
                log_violation(Some(entry.phase), step);
                self.fail(io, slot, CloseReason::Broken(libc::EPROTO), "negotiation");
            }
        }
    }

    fn on_link_frame_without_pair(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: &Frame) {
        match (frame.header.kind, frame.header.step()) {
            // These have crossed our own `LINK_ABANDON`.
            (FrameKind::LinkReply, _) | (_, Some(LINK_ABANDON)) => {}
            // A switch has crossed it too, but what the peer has since sent over RDMA is lost. The flush lets it learn why.
            (_, Some(LINK_SWITCH)) => self.tcp.close_after_flush(io, conn),
            (_, Some(LINK_OFFER)) => {
                if let Err(status) = self.accept(io, conn, frame) {
                    self.decline(io, conn, frame.header, status);
                }
            }
            (_, step) => {
                log_violation(None, step);
                self.tcp.close(io, conn);
            }
        }
    }

    fn decline(&mut self, io: &mut TransportIo<'_>, conn: ConnId, offer: Header, status: Status) {
        let reply = Header { argument: ENCRYPTS_RDMA, ..offer.reply(FrameKind::LinkReply, status) };
        // If the queue is full, the peer's offer times out instead.
        let _ = self.tcp.send_link_frame(io, conn, reply, None);
    }

    /// Begins our side of what the peer offers. It has its answer when that is connected. A refusal costs the device nothing.
    fn accept(&mut self, io: &TransportIo<'_>, conn: ConnId, frame: &Frame) -> Result<(), Status> {
        if self.offers.is_barred(conn) {
            return Err(Status::NotActive);
        }
        let PeerOffer { offer, cipher } = self.read_offer(conn, frame).map_err(|error| {
            tracing::warn!(%error, "an RDMA offer is declined");
            Status::Invalid
        })?;

        let from = io.stats.links.peer(conn).map(|from| from.ip());
        let may_try = from.is_none_or(|from| self.peers.may_try(host_key(from), io.now));
        if !may_try || !has_room(self.half_open(), from) {
            return Err(Status::Busy);
        }

        let initiator = Initiator::Peer { header: frame.header, offer, from };
        self.create_pair(io, conn, initiator, cipher).map_err(|error| {
            io.stats.links.gave_up(conn, &error.to_string());
            refusal_status(&error)
        })
    }

    fn send_acceptance(&mut self, io: &mut TransportIo<'_>, slot: u16, offer: Header) {
        let Some(entry) = self.conns.get_mut(slot).or_bug() else { return };
        entry.phase = NegotiationPhase::Answered;
        self.describe_pair(io, slot, offer.reply(FrameKind::LinkReply, Status::Ok), UNPROBED_MS);
    }

    fn on_offer_reply(&mut self, io: &mut TransportIo<'_>, slot: u16, conn: ConnId, frame: &Frame) {
        match frame.header.status {
            Status::Ok => self.on_offer_accepted(io, slot, conn, frame),
            // Nothing is wrong with such a peer, so it causes no warning. Drop in 0.16.0.
            Status::NotActive if self.offers.is_encrypted(conn) && frame.header.argument != ENCRYPTS_RDMA => {
                self.on_offer_declined(io, slot, Status::Invalid)
            }
            Status::NotActive => self.fall_back(io, slot, "the peer's port is down"),
            status => self.on_offer_declined(io, slot, status),
        }
    }

    fn on_offer_accepted(&mut self, io: &mut TransportIo<'_>, slot: u16, conn: ConnId, frame: &Frame) {
        let PeerOffer { offer, cipher } = match self.read_offer(conn, frame) {
            Ok(peer) => peer,
            Err(error) => return self.abandon(io, slot, &error.to_string()),
        };
        if let Some(cipher) = cipher
            && let Some(RdmaConn { path: Some(path), .. }) = self.conns.get_mut(slot)
        {
            path.link.decrypt(cipher);
        }

        match self.connect_pair(slot, offer, Initiator::Local) {
            Ok(()) => self.set_deadline(slot, io.now, ANSWER_MS),
            Err(error) => self.abandon(io, slot, &error.to_string()),
        }
    }

    fn on_offer_declined(&mut self, io: &TransportIo<'_>, slot: u16, status: Status) {
        let Some(entry) = self.remove(slot) else { return };
        io.stats.links.declined(entry.conn);

        let Some(to) = entry.to.or_bug() else { return };
        if status == Status::Busy {
            self.peers.busy(to, io.now);
        } else {
            self.peers.declined(to, io.now);
        }
    }

    /// Tests whether the path carries messages.
    fn send_probe(&mut self, io: &TransportIo<'_>, slot: u16) {
        let Some(entry) = self.conns.get_mut(slot).or_bug() else { return };
        entry.phase = NegotiationPhase::Probing;
        entry.probed_at = io.now;
        if let Some(path) = entry.path.as_mut().or_bug() {
            path.link.push_signal(MessageKind::Probe);
        }

        self.set_deadline(slot, io.now, PROBE_MS);
        self.conns.mark_dirty(slot);
    }

    /// Ends a negotiation on both sides. The connection stays on TCP, unless the peer cannot be notified and so might still switch.
    pub(super) fn abandon(&mut self, io: &mut TransportIo<'_>, slot: u16, why: &str) {
        let Some(entry) = self.conns.get(slot).or_bug() else { return };
        let conn = entry.conn;

        let notified = self.tcp.send_step(io, conn, entry.attempt(), LINK_ABANDON);
        self.fall_back(io, slot, why);
        if notified.is_err() {
            self.tcp.close(io, conn);
        }
    }

    /// Retires the queue pair, and keeps this peer on TCP for a while.
    fn fall_back(&mut self, io: &TransportIo<'_>, slot: u16, why: &str) {
        let Some(entry) = self.remove(slot) else { return };
        let pause_ms = entry.to.map(|to| self.peers.failed(to, io.now));

        let to = entry.to.map(|to| to.to_string());
        io.stats.rdma_refusals.add(1);
        io.stats.links.gave_up(entry.conn, why);
        tracing::warn!(to, why, pause_ms, "RDMA does not work with this peer; the connection stays on TCP");
    }

    /// The peer, whose offer we had accepted, has given up or has died.
    fn on_peer_abandoned(&mut self, io: &TransportIo<'_>, slot: u16) {
        if let Some(entry) = self.remove(slot) {
            io.stats.links.gave_up(entry.conn, "the peer has given up");
        }
    }

    /// Takes a message of the negotiation that has come over RDMA.
    pub(super) fn on_probe_signal(&mut self, io: &mut TransportIo<'_>, slot: u16, signal: ProbeSignal) {
        let Some(entry) = self.conns.get_mut(slot).or_bug() else { return };
        match (signal, entry.phase) {
            (ProbeSignal::Probe, NegotiationPhase::Answered) => {
                if let Some(path) = &mut entry.path {
                    path.link.push_signal(MessageKind::ProbeReply);
                }
                // The time counts from the offer, so further probes win none.
                let offered_at = entry.probed_at;
                self.set_deadline(slot, offered_at, SWITCH_MS);
            }
            (ProbeSignal::ProbeReply, NegotiationPhase::Probing) => self.switch(io, slot),
            _ => self.fail(io, slot, CloseReason::Broken(libc::EPROTO), "a message of another phase"),
        }
    }

    /// Sends our last frame over TCP. All later ones go over RDMA.
    fn switch(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.conns.get(slot).or_bug() else { return };
        if self.tcp.send_step(io, entry.conn, entry.attempt(), LINK_SWITCH).is_err() {
            return self.abandon(io, slot, "no room for a frame over TCP");
        }
        let Some(entry) = self.conns.mark_switched(slot).or_bug() else { return };

        // Only the side that made the offer has sent a probe. Time stands still within a batch of events, so an answer in
        // the same batch has measured nothing.
        let round_trip_us = io.now.since(entry.probed_at) / NS_PER_US;
        let is_measured = entry.is_outbound() && round_trip_us > 0;
        io.stats.rdma_switches.add(1);
        io.stats.links.switched(entry.conn, is_measured.then_some(round_trip_us));

        if let Some(to) = entry.to {
            tracing::info!(%to, round_trip_us, "a connection uses RDMA");
            self.peers.works(to, io.now);
            self.set_deadline(slot, io.now, SWITCH_MS);
        }
    }

    /// Takes the peer's last frame over TCP.
    fn on_peer_switched(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        if self.conns.get(slot).is_some_and(|entry| entry.phase == NegotiationPhase::Answered) {
            self.switch(io, slot);
        }

        // The entry is gone if our own switch could not be sent.
        let Some(entry) = self.conns.get_mut(slot) else { return };
        entry.has_peer_switched = true;
        entry.deadline = None;
        if let Some(path) = &mut entry.path {
            path.link.on_peer_switched();
        }
        self.tcp.transport.forget_expected(entry.conn);

        self.deliver(io, slot);
        self.conns.mark_dirty(slot);
    }

    /// Acts on phases that have lasted too long.
    pub(super) fn expire_negotiations(&mut self, io: &mut TransportIo<'_>) {
        self.next_deadline = None;
        for slot in self.conns.slots() {
            let Some(entry) = self.conns.get_mut(slot) else { continue };
            let Some(due) = entry.deadline else { continue };
            if due > io.now {
                self.next_deadline = Some(self.next_deadline.map_or(due, |at| at.min(due)));
                continue;
            }

            entry.deadline = None;
            match entry.phase {
                NegotiationPhase::Creating | NegotiationPhase::Offered => {
                    self.abandon(io, slot, "no answer to the offer")
                }
                NegotiationPhase::Connecting => self.abandon(io, slot, "the peer's address is not found"),
                NegotiationPhase::Probing => self.abandon(io, slot, "no answer to the probe"),
                NegotiationPhase::Answered => self.on_peer_abandoned(io, slot),
                NegotiationPhase::Switched => {
                    self.fail(io, slot, CloseReason::TimedOut, "the peer does not switch")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reactor::IoBuf;
    use wire::BlockCrcs;

    #[test]
    fn no_answer_comes_over_tcp_while_its_request_is_lent_over_rdma() {
        const LEN: usize = 8192;
        let mut memory = vec![7u8; LEN];
        let at = std::ptr::NonNull::new(memory.as_mut_ptr()).unwrap();
        let arena = reactor::Arena::new(4 << 20).unwrap();
        let mut link = Link::new(64);
        link.set_windows(&[0x100]);
        // SAFETY: the memory outlives the link.
        let payload = unsafe { IoBuf::foreign(at, LEN) };
        let header = Header { payload_len: LEN as u32, ..Header::new(FrameKind::Write, 5) };
        link.push(Frame { header, crcs: BlockCrcs::of(payload.as_slice()), payload: Some(payload) }).unwrap();
        let staging = crate::link::Staging::new(&arena).unwrap();
        let range = at.as_ptr() as u64..at.as_ptr() as u64 + LEN as u64;
        staging.set_lent(vec![range]);
        // First it waits to be sent, then the peer may read it.
        for credits in [0, 64] {
            link.grant(credits);
            link.fill(
                crate::link::RegisteredMemory { arena: &arena, staging: &staging },
                &mut Default::default(),
            );
            let wrong = |kind, request| tcp_violation(&Header::new(kind, request), false, Some(&link));
            assert!(wrong(FrameKind::WriteReply, 5).is_some());
            assert_eq!((wrong(FrameKind::WriteReply, 6), wrong(FrameKind::Write, 5)), (None, None));
        }
        assert!(tcp_violation(&Header::new(FrameKind::Write, 9), true, None).is_some());
    }

    #[test]
    fn a_switch_may_wait_behind_what_was_sent_over_tcp_but_not_for_ever() {
        let to = Some("10.0.0.1:7700".parse().unwrap());
        for (phase, to, signal) in [
            (NegotiationPhase::Probing, to, ProbeSignal::ProbeReply),
            (NegotiationPhase::Answered, None, ProbeSignal::Probe),
        ] {
            crate::transport::scene::scene(phase, to, move |rdma, io, _| {
                let begin = io.now;
                rdma.on_probe_signal(io, 0, signal);
                io.now = begin.plus_ms(20_000);
                rdma.expire_negotiations(io);
                assert!(rdma.conns.get(0).is_some(), "{phase:?}: given up early");
                if signal == ProbeSignal::Probe {
                    // Another one wins no time.
                    rdma.on_probe_signal(io, 0, signal);
                }
                io.now = begin.plus_ms(SWITCH_MS);
                rdma.expire_negotiations(io);
                assert!(rdma.conns.get(0).is_none(), "{phase:?}: never given up");
            });
        }
    }

    /// Drop in 0.16.0.
    #[test]
    fn a_peer_of_0_14_keeps_an_encrypted_connection_on_tcp_without_a_failure() {
        use crate::transport::scene::{CONN, scene};
        let to = "10.0.0.1:7700".parse().unwrap();
        for (is_encrypted, argument, refusals) in [(true, 0, 0), (true, ENCRYPTS_RDMA, 1), (false, 0, 1)] {
            scene(NegotiationPhase::Offered, Some(to), move |rdma, io, did| {
                if is_encrypted {
                    rdma.offers.allow_encrypted(CONN);
                }
                let offer = Header::new(FrameKind::Link, rdma.conns.get(0).unwrap().attempt());
                let header = Header { argument, ..offer.reply(FrameKind::LinkReply, Status::NotActive) };
                rdma.on_tcp_frame(io, CONN, Frame { header, crcs: BlockCrcs::default(), payload: None });

                assert!(rdma.conns.is_empty() && did.take().is_empty(), "it continues over TCP");
                assert_eq!(io.stats.rdma_refusals.get(), refusals);
            });
        }
    }

    #[test]
    fn a_queue_pair_from_before_the_encryption_ends_its_connection() {
        use crate::transport::scene::{CONN, TransportCall, scene};
        use reactor::backend::Transport;
        use reactor::session::{Cipher, Ciphers};
        scene(NegotiationPhase::Answered, None, |rdma, io, did| {
            let [send, receive] = [1, 2].map(|byte| Cipher::new(&[byte; 32]).unwrap());
            rdma.protect(io, CONN, reactor::Protection::Encrypted(Box::new(Ciphers { send, receive })));

            assert!(rdma.conns.is_empty());
            assert_eq!(did.take(), [TransportCall::Closed { after_flush: false }]);
        });
    }

    #[test]
    fn neither_one_address_nor_all_of_them_take_every_place() {
        let address = |last| Some(IpAddr::from([10, 0, 0, last]));
        let open = |count: usize, last| std::iter::repeat_n(address(last), count);
        assert!(has_room(open(HALF_OPEN_OF_ADDRESS_MAX - 1, 1), address(1)));
        assert!(!has_room(open(HALF_OPEN_OF_ADDRESS_MAX, 1), address(1)));
        assert!(has_room(open(HALF_OPEN_OF_ADDRESS_MAX, 1), address(2)));
        let many = (0..HALF_OPEN_MAX as u8).map(address);
        assert!(!has_room(many.clone(), address(200)) && has_room(many.skip(1), address(200)));
    }
}
