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
//! Where a secret is proved, none of this begins before that, and an encrypted connection stays on TCP.
//!
//! Until its switch each side sends over TCP as before. Without an answer in time the first gives up its queue pair and
//! says so; both go on over TCP as if nothing had been. After a switch there is no way back: if the queue pair breaks,
//! the connection ends, and the next one begins on TCP.

use crate::cards::Route;
use crate::entry::{Entry, Phase};
use crate::link::{Kind, Link, SLOW_MS, Signal};
use crate::offer::Offer;
use crate::path::Path;
use crate::transport::RdmaTransport;
use crate::workers::{Asked, Command, Finished, Step};
use crate::{OFFER_BYTES, RdmaError};
use reactor::backend::TransportIo;
use reactor::{CloseReason, ConnId, Event, Frame, IoBuf, Mono};
use std::net::{IpAddr, SocketAddr};
use wire::frame::{LINK_ABANDON, LINK_OFFER, LINK_SWITCH};
use wire::{BlockCrcs, FrameKind, Header, Status, block_crc};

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
/// How often connections on TCP are looked at for whether to offer RDMA again, in milliseconds.
pub(crate) const OFFER_CHECK_MS: u64 = 1_000;

/// The answer to an offer that cannot be accepted for this reason.
fn refusal(error: &RdmaError) -> Status {
    match error {
        RdmaError::PortDown => Status::NotActive,
        RdmaError::NoBuffers | RdmaError::TooMany(_) | RdmaError::Make { .. } => Status::Busy,
        // Asking again would not help.
        _ => Status::Invalid,
    }
}

/// Whether another offer from this address may be accepted, beside those that are half open.
fn has_room(half_open: impl Iterator<Item = Option<IpAddr>>, from: Option<IpAddr>) -> bool {
    let (mut all, mut same) = (0, 0);
    for address in half_open {
        all += 1;
        same += usize::from(address == from);
    }
    all < HALF_OPEN_MAX && same < HALF_OPEN_OF_ADDRESS_MAX
}

/// Why a frame that has come over TCP cannot be an honest peer's, if so.
fn wrong_over_tcp(header: &Header, peer_switched: bool, link: Option<&Link>) -> Option<&'static str> {
    let is_answer = header.kind as u8 & 1 == 1;
    if peer_switched {
        Some("a frame behind the last")
    } else if is_answer && link.is_some_and(|link| link.uses_lent(header.request)) {
        // The host program would write to its memory again, and the peer would read what that is.
        Some("an answer over TCP to a request over RDMA")
    } else {
        None
    }
}

/// What is known of those that connect from an address: any port, as they come from another one each time.
fn host(from: IpAddr) -> SocketAddr {
    SocketAddr::new(from, 0)
}

/// A frame of the negotiation.
fn link_frame(header: Header, payload: Option<[u8; OFFER_BYTES]>) -> Option<Frame> {
    let (mut header, mut crcs) = (header, BlockCrcs::default());
    let payload = match payload {
        Some(bytes) => {
            header.payload_len = OFFER_BYTES as u32;
            crcs.push(block_crc(&bytes));
            Some(IoBuf::copy_of(&bytes).ok()?)
        }
        None => None,
    };
    Some(Frame { header, crcs, payload })
}

fn read_offer(frame: &Frame) -> Result<Offer, crate::OfferError> {
    Offer::decode(frame.payload.as_ref().map_or(&[], |payload| payload.as_slice()), &frame.crcs)
}

impl RdmaTransport {
    /// Sends a frame of the negotiation over TCP. False when it could not be queued.
    pub(crate) fn tell(
        &mut self,
        io: &mut TransportIo<'_>,
        conn: ConnId,
        header: Header,
        payload: Option<[u8; OFFER_BYTES]>,
    ) -> bool {
        link_frame(header, payload)
            .is_some_and(|frame| self.beneath(io, |beneath, io| beneath.send(io, conn, frame)).is_ok())
    }

    fn tell_step(&mut self, io: &mut TransportIo<'_>, slot: u16, step: u16) -> bool {
        let Some(entry) = self.at(slot) else { return false };
        let (conn, attempt) = (entry.conn, u64::from(entry.owner.generation));
        self.tell(io, conn, Header::new(FrameKind::Link, attempt).with_step(step), None)
    }

    /// Gives a connection an entry, and has its queue pair created on the device of its route. `step_finished` goes on.
    fn create_pair(&mut self, io: &TransportIo<'_>, conn: ConnId, asked: Asked) -> Result<(), RdmaError> {
        let (to, from) = match asked {
            Asked::Us => (self.outgoing.get(&conn).copied(), None),
            Asked::Them { from, .. } => (None, from),
        };
        let local = self.beneath.own_address(conn).map(|local| local.ip());
        let remote = to.map(|to| to.ip()).or(from);
        let Route { card, shared, gid } = self.cards.route(io.arena, local, remote)?;

        // Other than any queue pair's of this core in the last seconds.
        let psn = (io.now.0 >> 10) as u32 ^ (conn.0 as u32) << 8;
        let mut path = Box::new(Path::new(shared, io.arena, gid, psn)?);
        if to.is_none() {
            path.link.bound_answers(io.arena);
        }

        let entry = self.insert(conn, to, Phase::Creating, io.now);
        entry.card = card;
        entry.from = from;
        let owner = entry.owner;
        self.workers.begin(Step { owner, asked, command: Command::Create }, path).inspect_err(|_| {
            self.remove(owner.slot);
        })
    }

    /// Has an entry's queue pair connected to the peer's. `step_finished` goes on.
    fn connect_pair(&mut self, slot: u16, peer: Offer, asked: Asked) -> Result<(), RdmaError> {
        let entry = self.at(slot).ok_or(RdmaError::NoDevice)?;
        let mut path = entry.path.take().ok_or(RdmaError::NoDevice)?;
        entry.phase = Phase::Connecting;
        path.link.grant(peer.receives);
        if matches!(asked, Asked::Us) {
            path.pair.adopt_traffic_class(peer.traffic_class);
        }

        let step = Step { owner: entry.owner, asked, command: Command::Connect(peer) };
        self.workers.begin(step, path)
    }

    /// Lets the messages of a connected queue pair find their entry.
    fn open_path(&mut self, slot: u16) -> Result<(), RdmaError> {
        let Some(Entry { card, path: Some(path), .. }) = self.at(slot) else {
            return Err(RdmaError::NoDevice);
        };
        path.open()?;

        let card = *card;
        let number = path.pair.number();
        self.cards.get_mut(card).ok_or(RdmaError::NoDevice)?.slots.insert(number, slot);
        Ok(())
    }

    /// A worker has created or connected a queue pair, or could not.
    pub(crate) fn step_finished(&mut self, io: &mut TransportIo<'_>, finished: Finished) {
        let Finished { step: Step { owner, asked, command }, path, result } = finished;
        let slot = owner.slot;
        // A GID that is nowhere takes a thread for a second: whoever names one does so ever more rarely.
        if let (Asked::Them { from: Some(from), .. }, Err(RdmaError::Make { .. })) = (asked, &result) {
            self.peers.failed(host(from), io.now);
        }
        // Without its entry the connection is gone, or has been given up.
        let Some(entry) = self.at(slot).filter(|entry| entry.owner == owner) else {
            return self.workers.retire(path);
        };
        entry.path = Some(path);
        let conn = entry.conn;

        let result = result.and_then(|()| match (command, asked) {
            (Command::Create, Asked::Us) => {
                self.send_offer(io, slot);
                Ok(())
            }
            (Command::Create, Asked::Them { offer, .. }) => self.connect_pair(slot, offer, asked),
            (_, Asked::Us) => self.open_path(slot).map(|()| self.probe(io, slot)),
            (_, Asked::Them { header, .. }) => self.open_path(slot).map(|()| self.accepted(io, slot, header)),
        });

        let Err(error) = result else { return };
        match asked {
            Asked::Us => self.give_up(io, slot, &error.to_string()),
            Asked::Them { header, from, .. } => {
                self.remove(slot);
                io.stats.links.gave_up(conn, &error.to_string());
                tracing::warn!(%error, ?from, "an RDMA offer is declined");
                let status = if matches!(command, Command::Create) { Status::Busy } else { Status::Invalid };
                self.decline(io, conn, header, status);
            }
        }
    }

    /// Entries that have not switched, but for those whose queue pair a worker has.
    fn awaiting_peer(&self) -> impl Iterator<Item = &Entry> {
        self.negotiating.iter().filter_map(|slot| self.entry(*slot)).filter(|entry| entry.path.is_some())
    }

    fn offers_in_progress(&self) -> usize {
        let with_workers = self.workers.asked().filter(|asked| matches!(asked, Asked::Us));
        with_workers.count() + self.awaiting_peer().filter(|entry| entry.to.is_some()).count()
    }

    /// Where the offers of others that are in progress came from.
    fn half_open(&self) -> impl Iterator<Item = Option<IpAddr>> {
        let with_workers = self.workers.asked().filter_map(|asked| match asked {
            Asked::Them { from, .. } => Some(*from),
            Asked::Us => None,
        });
        with_workers.chain(self.awaiting_peer().filter(|entry| entry.to.is_none()).map(|entry| entry.from))
    }

    fn set_deadline(&mut self, slot: u16, now: Mono, ms: u64) {
        let due = now.plus_ms(ms);
        if let Some(entry) = self.at(slot) {
            entry.deadline = Some(due);
        }
        self.next_deadline = Some(self.next_deadline.map_or(due, |at| at.min(due)));
    }

    /// Begins the offers whose turn it is.
    pub(crate) fn make_offers(&mut self, io: &TransportIo<'_>) {
        while let Some(conn) = self.to_offer.front().copied() {
            // The service has its turn with a new connection first, as it may want a proof.
            let is_unheard = |event: &Event| matches!(event, Event::Connected { conn: of } if *of == conn);
            if self.offers_in_progress() >= OFFERS_MAX || io.events.iter().any(is_unheard) {
                return;
            }

            self.to_offer.pop_front();
            self.offer(io, conn);
            self.check_offers_later(io.now);
        }
    }

    /// Begins an offer to the peer of a connection on TCP, if it is one that may accept.
    fn offer(&mut self, io: &TransportIo<'_>, conn: ConnId) {
        let Some(to) = self.outgoing.get(&conn).copied() else { return };
        if self.slots.contains_key(&conn) || self.held.contains(&conn) || !self.peers.may_try(to, io.now) {
            return;
        }

        match self.create_pair(io, conn, Asked::Us) {
            Ok(()) => {}
            Err(RdmaError::NoDevice) => _ = self.outgoing.remove(&conn),
            Err(error) if error.passes() => self.peers.busy(to, io.now),
            Err(error) => {
                let pause_ms = self.peers.failed(to, io.now);
                io.stats.links.gave_up(conn, &error.to_string());
                tracing::warn!(%error, pause_ms, "RDMA is not offered");
            }
        }
    }

    fn send_offer(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.at(slot) else { return };
        entry.phase = Phase::Offered;
        let conn = entry.conn;
        let header = Header::new(FrameKind::Link, entry.owner.generation.into()).with_step(LINK_OFFER);
        let offer = entry.path.as_ref().map(|path| path.pair.offer().encode());

        if self.tell(io, conn, header, offer) {
            io.stats.links.negotiating(conn);
            self.set_deadline(slot, io.now, ANSWER_MS);
        } else {
            // Its queue is full: another time.
            self.remove(slot);
        }
    }

    /// Offers RDMA again where it was not possible before, once all have had their turn.
    pub(crate) fn offer_again(&mut self, now: Mono) {
        self.offer_check = None;
        if self.to_offer.is_empty() {
            self.to_offer.extend(self.outgoing.keys().filter(|conn| !self.slots.contains_key(conn)));
        } else {
            self.to_offer.retain(|conn| self.outgoing.contains_key(conn));
        }
        self.check_offers_later(now);
    }

    pub(crate) fn check_offers_later(&mut self, now: Mono) {
        if self.offer_check.is_none() && !self.outgoing.is_empty() {
            self.offer_check = Some(now.plus_ms(OFFER_CHECK_MS));
        }
    }

    /// A frame has come over TCP.
    pub(crate) fn frame_beneath(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: Frame) {
        // Past the end there is nothing.
        if self.ending.contains_key(&conn) {
            return;
        }
        let slot = self.slots.get(&conn).copied();
        let entry = slot.and_then(|slot| self.at(slot));
        if !matches!(frame.header.kind, FrameKind::Link | FrameKind::LinkReply) {
            let wrong = entry.and_then(|entry| {
                let why = wrong_over_tcp(&frame.header, entry.peer_switched, entry.link())?;
                Some((entry.owner.slot, why))
            });
            return match wrong {
                Some((slot, why)) => self.fail(io, slot, CloseReason::Broken(libc::EPROTO), why),
                None => io.events.push_back(Event::Frame { conn, frame }),
            };
        }
        let (phase, attempt) =
            entry.map_or((None, 0), |entry| (Some(entry.phase), u64::from(entry.owner.generation)));
        match (frame.header.kind, frame.header.step(), slot, phase) {
            (FrameKind::Link, Some(LINK_OFFER), None, _) => self.answer(io, conn, &frame),
            (FrameKind::Link, Some(LINK_ABANDON), Some(slot), Some(phase)) if phase != Phase::Switched => {
                match self.at(slot).and_then(|entry| entry.to) {
                    None => self.abandoned(io, slot),
                    // It may mean an earlier offer and have accepted this one since: it has to hear of the end.
                    Some(_) => self.give_up(io, slot, "the peer gives up"),
                }
            }
            (FrameKind::Link, Some(LINK_ABANDON), Some(slot), Some(_)) if self.has_connected(slot) => {
                self.broke_there(io, slot);
            }
            // We had given up ourselves.
            (FrameKind::Link, Some(LINK_ABANDON), None, _) => {}
            (FrameKind::Link, Some(LINK_SWITCH), Some(slot), Some(Phase::Answered | Phase::Switched)) => {
                self.peer_switched(io, slot);
            }
            (FrameKind::LinkReply, _, Some(slot), Some(Phase::Offered))
                if frame.header.request == attempt =>
            {
                self.answered(io, slot, &frame);
            }
            // It had not heard yet that we had given up. What it has sent over RDMA is lost, and it learns why.
            (FrameKind::Link, Some(LINK_SWITCH), None, _) => {
                self.beneath(io, |beneath, io| beneath.close(io, conn, true));
            }
            // To an offer that we have given up.
            (FrameKind::LinkReply, ..) => {}
            (_, step, _, _) => {
                tracing::warn!(?phase, step, "a peer breaks the rules of the negotiation");
                match slot {
                    Some(slot) => self.fail(io, slot, CloseReason::Broken(libc::EPROTO), "negotiation"),
                    None => self.beneath(io, |beneath, io| beneath.close(io, conn, false)),
                }
            }
        }
    }

    fn has_connected(&mut self, slot: u16) -> bool {
        self.at(slot).is_some_and(|entry| entry.to.is_some())
    }

    /// The other side offers RDMA.
    fn answer(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: &Frame) {
        if let Err(status) = self.accept(io, conn, frame) {
            self.decline(io, conn, frame.header, status);
        }
    }

    fn decline(&mut self, io: &mut TransportIo<'_>, conn: ConnId, offer: Header, status: Status) {
        self.tell(io, conn, offer.reply(FrameKind::LinkReply, status), None);
    }

    /// Begins our side of what the peer offers. It has its answer when that is connected. A refusal costs the device nothing.
    fn accept(&mut self, io: &TransportIo<'_>, conn: ConnId, frame: &Frame) -> Result<(), Status> {
        if self.held.contains(&conn) {
            return Err(Status::NotActive);
        }
        let offer = read_offer(frame).map_err(|error| {
            tracing::warn!(%error, "an RDMA offer is declined");
            Status::Invalid
        })?;

        let from = io.stats.links.peer(conn).map(|from| from.ip());
        let may_try = from.is_none_or(|from| self.peers.may_try(host(from), io.now));
        if !may_try || !has_room(self.half_open(), from) {
            return Err(Status::Busy);
        }

        self.create_pair(io, conn, Asked::Them { header: frame.header, offer, from }).map_err(|error| {
            io.stats.links.gave_up(conn, &error.to_string());
            refusal(&error)
        })
    }

    fn accepted(&mut self, io: &mut TransportIo<'_>, slot: u16, header: Header) {
        let Some(entry) = self.at(slot) else { return };
        entry.phase = Phase::Answered;
        let (conn, offer) = (entry.conn, entry.path.as_ref().map(|path| path.pair.offer().encode()));
        if self.tell(io, conn, header.reply(FrameKind::LinkReply, Status::Ok), offer) {
            io.stats.links.negotiating(conn);
            self.set_deadline(slot, io.now, UNPROBED_MS);
        } else {
            self.remove(slot);
        }
    }

    /// The other side has answered our offer.
    fn answered(&mut self, io: &mut TransportIo<'_>, slot: u16, frame: &Frame) {
        if frame.header.status == Status::NotActive {
            return self.gone(io, slot, "the peer's port is down");
        }
        if frame.header.status != Status::Ok {
            let Some(entry) = self.remove(slot) else { return };
            io.stats.links.declined(entry.conn);
            match (entry.to, frame.header.status) {
                (Some(to), Status::Busy) => self.peers.busy(to, io.now),
                (Some(to), _) => self.peers.declined(to, io.now),
                (None, _) => {}
            }
            return;
        }
        let begun = match read_offer(frame) {
            Ok(peer) => self.connect_pair(slot, peer, Asked::Us).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        match begun {
            Ok(()) => self.set_deadline(slot, io.now, ANSWER_MS),
            Err(why) => self.give_up(io, slot, &why),
        }
    }

    /// Finds out whether the path carries messages.
    fn probe(&mut self, io: &TransportIo<'_>, slot: u16) {
        if let Some(entry) = self.at(slot) {
            entry.phase = Phase::Probing;
            entry.probed = io.now;
            if let Some(path) = &mut entry.path {
                path.link.signal(Kind::Probe);
            }
        }
        self.set_deadline(slot, io.now, PROBE_MS);
        self.mark_dirty(slot);
    }

    /// The path does not work: says so, and stays on TCP.
    pub(crate) fn give_up(&mut self, io: &mut TransportIo<'_>, slot: u16, why: &str) {
        // Nothing can come over it any more when the other side learns of it.
        let told = self.tell_step(io, slot, LINK_ABANDON);
        let conn = self.at(slot).map(|entry| entry.conn);
        self.gone(io, slot, why);
        if let Some(conn) = conn.filter(|_| !told) {
            self.beneath(io, |beneath, io| beneath.close(io, conn, false));
        }
    }

    /// There is no path any more; the connection goes on over TCP.
    fn gone(&mut self, io: &TransportIo<'_>, slot: u16, why: &str) {
        let Some(entry) = self.remove(slot) else { return };
        let pause_ms = entry.to.map(|to| self.peers.failed(to, io.now));
        let to = entry.to.map(|to| to.to_string());
        io.stats.rdma_refusals.add(1);
        io.stats.links.gave_up(entry.conn, why);
        tracing::warn!(to, why, pause_ms, "RDMA does not work with this peer; the connection stays on TCP");
    }

    /// The peer, whose offer we had accepted, does not go on: it has given up, or has died.
    fn abandoned(&mut self, io: &TransportIo<'_>, slot: u16) {
        if let Some(entry) = self.remove(slot) {
            io.stats.links.gave_up(entry.conn, "the peer has given up");
        }
    }

    /// A message of the negotiation has come over RDMA.
    pub(crate) fn signal(&mut self, io: &mut TransportIo<'_>, slot: u16, signal: Signal) {
        let Some(entry) = self.at(slot) else { return };
        match (signal, entry.phase) {
            (Signal::Probe, Phase::Answered) => {
                if let Some(path) = &mut entry.path {
                    path.link.signal(Kind::ProbeReply);
                }
                let offered = entry.probed;
                self.set_deadline(slot, offered, SWITCH_MS);
            }
            (Signal::ProbeReply, Phase::Probing) => self.switch(io, slot),
            _ => self.fail(io, slot, CloseReason::Broken(libc::EPROTO), "a message of another phase"),
        }
    }

    /// From now on we send over RDMA.
    fn switch(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        if !self.tell_step(io, slot, LINK_SWITCH) {
            // Its queue is full, and nothing was promised yet.
            return self.give_up(io, slot, "no room for a frame over TCP");
        }
        self.negotiating.remove(&slot);
        let Some(entry) = self.at(slot) else { return };
        entry.phase = Phase::Switched;
        io.stats.rdma_switches.add(1);
        entry.deadline = None;
        let round_trip_us = io.now.since(entry.probed) / 1000;
        let (to, conn) = (entry.to, entry.conn);
        // Only the side that made the offer has sent a probe. Time stands still within a batch of events: an answer in
        // the same one has measured nothing.
        let measured = Some(round_trip_us).filter(|us| to.is_some() && *us > 0);
        io.stats.links.switched(conn, measured);
        if let Some(to) = to {
            tracing::info!(%to, round_trip_us, "a connection uses RDMA");
            self.peers.works(to, io.now);
            self.set_deadline(slot, io.now, SWITCH_MS);
        }
    }

    /// The peer sends over RDMA: its last frame over TCP was this one.
    fn peer_switched(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        if self.at(slot).is_some_and(|entry| entry.phase == Phase::Answered) {
            self.switch(io, slot);
        }
        if let Some(entry) = self.at(slot) {
            entry.peer_switched = true;
            entry.deadline = None;
            if let Some(path) = &mut entry.path {
                path.link.peer_switched();
            }
            let conn = entry.conn;
            self.beneath.forget_expected(conn);
        }
        self.deliver(io, slot);
        self.mark_dirty(slot);
    }

    /// Acts on phases that have lasted too long.
    pub(crate) fn expire(&mut self, io: &mut TransportIo<'_>) {
        self.next_deadline = None;
        for slot in 0..self.entries.len() as u16 {
            let Some(entry) = self.at(slot) else { continue };
            let Some(due) = entry.deadline else { continue };
            if due > io.now {
                self.next_deadline = Some(self.next_deadline.map_or(due, |at| at.min(due)));
                continue;
            }
            entry.deadline = None;
            match entry.phase {
                Phase::Creating | Phase::Offered => self.give_up(io, slot, "no answer to the offer"),
                Phase::Connecting => self.give_up(io, slot, "the peer's address is not found"),
                Phase::Probing => self.give_up(io, slot, "no answer to the probe"),
                Phase::Answered => self.abandoned(io, slot),
                Phase::Switched => self.fail(io, slot, CloseReason::TimedOut, "the peer does not switch"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            link.fill(crate::link::Memory { arena: &arena, staging: &staging }, &mut Default::default());
            let wrong = |kind, request| wrong_over_tcp(&Header::new(kind, request), false, Some(&link));
            assert!(wrong(FrameKind::WriteReply, 5).is_some());
            assert_eq!((wrong(FrameKind::WriteReply, 6), wrong(FrameKind::Write, 5)), (None, None));
        }
        assert!(wrong_over_tcp(&Header::new(FrameKind::Write, 9), true, None).is_some());
    }

    #[test]
    fn a_switch_may_wait_behind_what_was_sent_over_tcp_but_not_for_ever() {
        let to = Some("10.0.0.1:7700".parse().unwrap());
        for (phase, to, signal) in
            [(Phase::Probing, to, Signal::ProbeReply), (Phase::Answered, None, Signal::Probe)]
        {
            crate::scene::scene(phase, to, move |rdma, io, _| {
                let begin = io.now;
                rdma.signal(io, 0, signal);
                io.now = begin.plus_ms(20_000);
                rdma.expire(io);
                assert!(rdma.at(0).is_some(), "{phase:?}: given up early");
                if signal == Signal::Probe {
                    // Another one wins no time.
                    rdma.signal(io, 0, signal);
                }
                io.now = begin.plus_ms(SWITCH_MS);
                rdma.expire(io);
                assert!(rdma.at(0).is_none(), "{phase:?}: never given up");
            });
        }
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
