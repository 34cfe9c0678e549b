//! One connection's life, from `connect` or `accept` to the one `Closed`.
//!
//! # Invariants
//!
//! - At most one connect, one receive and one send are in the ring, and each completion belongs to one of them.
//! - The connection has ended only when none of them is left, since the kernel holds pointers into it. It does not wait for the
//!   notifications of zero-copy sends, whose memory is the transport's.
//! - Its phase only moves forward, and the reason of the first `begin_close` is the one that is reported.

use crate::info::TcpInfo;
use crate::op::SocketOp;
use crate::recv::{OfferPolicy, ParseOutcome, Receiver};
use crate::send::Sender;
use crate::socket::{self, RawAddr, SharedSocket, UserTimeout};
use crate::zero_copy::{ConnZeroCopy, PinnedSends, SendUpdate};
use io_uring::{cqueue, opcode, types};
use reactor::backend::open_files::ConnectionGuard;
use reactor::backend::{SocketRef, TransportIo};
use reactor::invariant::holds;
use reactor::{CloseReason, ConnId, Event, FRAME_STALL_MS, Frame, Framing, Full, IoBuf, Mono, Protection};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use wire::{BlockCrcs, FrameKind, Header, HeaderError, Status, prelude};

/// How long a side that has shut down its sending waits for the peer to do the same.
const LINGER_MS: u64 = 1_000;
/// After reading has paused for this long, the socket is polled for a hangup at this interval.
const HANGUP_AFTER_MS: u64 = 1_000;
const HANGUP_EVERY_MS: u64 = 20;

/// Which side has made a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    Inbound,
    Outbound,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ConnPhase {
    Connecting,
    Open,
    /// It closes when everything queued has been sent.
    Draining(CloseReason),
    /// Our side is shut down, and waits for the end of the peer's stream.
    Lingering(CloseReason),
    /// It waits for its operations in the ring.
    Closing(CloseReason),
}

pub(crate) struct Conn {
    id: ConnId,
    slot: u32,
    /// The table of links has a weak reference, which it upgrades only for a query.
    socket: Arc<SharedSocket>,
    _counted: ConnectionGuard,
    framing: Framing,
    direction: Direction,
    phase: ConnPhase,
    receiver: Receiver,
    sender: Sender,
    /// The address that an outbound connection goes to.
    target: RawAddr,
    is_connecting: bool,
    is_receiving: bool,
    is_sending: bool,
    /// It is listed for the next `flush`.
    is_dirty: bool,
    /// Parsing waits for buffers.
    is_starved: bool,
    /// Parsing waits until the session layer has judged the peer's proof.
    awaits_protection: bool,
    /// When to poll for a hangup, while reading is paused.
    hangup_check: Option<Mono>,
    /// When the present phase times out.
    deadline: Option<Mono>,
    /// When bytes last came, while the rest of a frame is missing.
    partial_since: Option<Mono>,
    /// The kernel may still hold bytes for the peer.
    has_backlog: bool,
    user_timeout: UserTimeout,
    zero_copy: ConnZeroCopy,
}

impl Conn {
    pub(crate) fn new(id: ConnId, slot: u32, fd: OwnedFd, direction: Direction, receiver: Receiver) -> Self {
        Self {
            id,
            slot,
            socket: Arc::new(SharedSocket(fd)),
            _counted: ConnectionGuard::acquire(),
            framing: receiver.framing(),
            direction,
            phase: match direction {
                Direction::Inbound => ConnPhase::Open,
                Direction::Outbound => ConnPhase::Connecting,
            },
            receiver,
            sender: Sender::new(),
            target: RawAddr::empty(),
            is_connecting: false,
            is_receiving: false,
            is_sending: false,
            is_dirty: false,
            is_starved: false,
            awaits_protection: false,
            hangup_check: None,
            deadline: None,
            partial_since: None,
            has_backlog: false,
            user_timeout: UserTimeout::DeadHost,
            zero_copy: ConnZeroCopy::default(),
        }
    }

    pub(crate) fn id(&self) -> ConnId {
        self.id
    }

    pub(crate) fn fd(&self) -> &OwnedFd {
        &self.socket.0
    }

    fn raw_fd(&self) -> RawFd {
        self.fd().as_raw_fd()
    }

    pub(crate) fn is_raw(&self) -> bool {
        self.framing == Framing::Raw
    }

    pub(crate) fn is_inbound(&self) -> bool {
        self.direction == Direction::Inbound
    }

    pub(crate) fn is_open(&self) -> bool {
        self.phase == ConnPhase::Open
    }

    /// Whether the service may still use it.
    pub(crate) fn is_usable(&self) -> bool {
        matches!(self.phase, ConnPhase::Connecting | ConnPhase::Open)
    }

    fn is_closing(&self) -> bool {
        matches!(self.phase, ConnPhase::Closing(_))
    }

    /// Another descriptor of the socket, if the connection is open and has nothing in the ring or in its queue.
    pub(crate) fn socket_at_rest(&self) -> Option<OwnedFd> {
        if !self.is_open() || self.is_receiving || self.is_sending || !self.sender.is_empty() {
            return None;
        }
        self.fd().try_clone().ok()
    }
}

/// Opening.
impl Conn {
    pub(crate) fn connect(&mut self, io: &mut TransportIo<'_>, to: SocketAddr, deadline: Mono) {
        self.target = RawAddr::of(to);
        self.deadline = Some(deadline);
        self.start_connect(io);
    }

    fn start_connect(&mut self, io: &mut TransportIo<'_>) {
        let entry =
            opcode::Connect::new(types::Fd(self.raw_fd()), self.target.as_ptr(), self.target.len).build();
        self.is_connecting = true;
        // SAFETY: the address lies in this boxed connection, which lives until the operation has completed.
        unsafe { io.ring.push_net(entry, SocketOp::Connect.user_data(self.slot)) }
    }

    pub(crate) fn on_connected(&mut self, io: &mut TransportIo<'_>, result: i32) {
        holds(self.is_connecting);
        self.is_connecting = false;
        if self.phase != ConnPhase::Connecting {
            // It has timed out, or the service has closed it.
            return holds(self.is_closing());
        }

        match -result {
            0 => {
                self.phase = ConnPhase::Open;
                self.deadline = None;
                self.publish_link(io, self.target.get());
                io.events.push_back(Event::Connected { conn: self.id });
                self.start_recv(io);
            }
            libc::EINTR | libc::EAGAIN => self.start_connect(io),
            errno => self.begin_close(io, close_reason(errno)),
        }
    }

    /// Enters it in the table of links, if it carries frames.
    pub(crate) fn publish_link(&self, io: &TransportIo<'_>, peer: SocketAddr) {
        if !self.is_raw() {
            let socket = Arc::downgrade(&self.socket);
            io.stats.links.opened(self.id, peer, !self.is_inbound(), SocketRef::new(socket));
        }
    }

    /// Applies what the session layer knows of the peer. Returns whether parsing has waited for that, and has to continue.
    pub(crate) fn protect(&mut self, io: &mut TransportIo<'_>, protection: Protection) -> bool {
        if matches!(protection, Protection::Pending) {
            if let Err(error) = self.receiver.require_proof() {
                self.refuse(io, error);
            }
            return false;
        }

        self.receiver.accept_proof();
        let has_waited = std::mem::take(&mut self.awaits_protection);
        if let Protection::Encrypted(ciphers) = protection {
            if has_waited {
                self.sender.encrypt(ciphers.send);
                self.receiver.decrypt(ciphers.receive);
            } else {
                // Unauthenticated frames may be on their way to the service.
                self.begin_close(io, CloseReason::Local);
            }
        }
        has_waited
    }
}

/// Receiving.
impl Conn {
    pub(crate) fn start_recv(&mut self, io: &mut TransportIo<'_>) {
        if self.is_receiving || matches!(self.phase, ConnPhase::Connecting | ConnPhase::Closing(_)) {
            return;
        }

        let entry = self.receiver.prepare(self.raw_fd());
        self.is_receiving = true;
        self.hangup_check = None;
        if self.receiver.socket_has_more() {
            io.ring.note_ready();
        }

        // SAFETY: the entry points into this boxed connection's receiver and into buffers that it holds.
        // Both stay until the operation has completed, and nothing else touches them meanwhile.
        unsafe { io.ring.push_net(entry, SocketOp::Recv.user_data(self.slot)) }
    }

    /// Returns whether there are new bytes to parse.
    #[inline]
    pub(crate) fn on_received(&mut self, io: &mut TransportIo<'_>, result: i32, flags: u32) -> bool {
        holds(self.is_receiving);
        self.is_receiving = false;

        match self.phase {
            ConnPhase::Closing(_) => {}
            ConnPhase::Draining(reason @ CloseReason::Protocol(_)) | ConnPhase::Lingering(reason) => {
                self.discard_input(io, result, reason);
            }
            _ if result > 0 => {
                self.receiver.on_received(result as usize, cqueue::sock_nonempty(flags), self.id, io.events);
                return true;
            }
            _ if result == 0 => self.begin_close(io, CloseReason::Peer),
            _ if is_transient(-result) => self.start_recv(io),
            _ => self.begin_close(io, close_reason(-result)),
        }
        false
    }

    /// Reads on until the peer's stream ends. A socket that is closed with unread bytes resets, which could lose our last frames.
    #[cold]
    fn discard_input(&mut self, io: &mut TransportIo<'_>, result: i32, reason: CloseReason) {
        if result > 0 {
            self.receiver = Receiver::new(OfferPolicy::Decline);
            self.start_recv(io);
        } else {
            self.begin_close(io, reason);
        }
    }

    /// Delivers what has come, and receives on if nothing stands in the way.
    #[inline]
    pub(crate) fn parse(&mut self, io: &mut TransportIo<'_>) -> ParseOutcome {
        let outcome = self.receiver.parse(io.arena, self.id, io.events);
        match outcome {
            ParseOutcome::NeedsBytes => {
                self.partial_since = self.receiver.has_partial_frame().then_some(io.now);
                self.start_recv(io);
            }
            // In these two cases it is our side that pauses, so the peer's time does not run.
            ParseOutcome::Starved => {
                self.partial_since = None;
                self.is_starved = true;
            }
            ParseOutcome::Proved => {
                self.partial_since = None;
                self.awaits_protection = true;
            }
            ParseOutcome::Refused(error) => self.refuse(io, error),
            ParseOutcome::Offered(_) => {}
        }
        outcome
    }

    /// Ends its wait for buffers. Returns whether it has to be parsed again.
    pub(crate) fn take_starved(&mut self) -> bool {
        std::mem::take(&mut self.is_starved) && !self.is_closing()
    }

    /// Whether the peer has gone during a long pause in reading, which would hide the end of its stream.
    pub(crate) fn poll_hangup(&mut self, now: Mono) -> bool {
        let due = *self.hangup_check.get_or_insert(now.plus_ms(HANGUP_AFTER_MS));
        if now < due {
            return false;
        }

        self.hangup_check = Some(now.plus_ms(HANGUP_EVERY_MS));
        socket::has_hung_up(self.fd())
    }

    /// When more of a partial frame must have come.
    pub(crate) fn stall_deadline(&self) -> Option<Mono> {
        self.partial_since.map(|since| since.plus_ms(FRAME_STALL_MS))
    }

    pub(crate) fn close_stalled(&mut self, io: &mut TransportIo<'_>) {
        self.partial_since = None;
        self.begin_close(io, CloseReason::TimedOut);
    }

    #[inline]
    pub(crate) fn expect(&mut self, request: u64, into: IoBuf) {
        self.receiver.expect(request, into);
    }

    /// Frees what it needs no more once both sides have switched to another transport.
    pub(crate) fn release_buffers(&mut self) {
        self.receiver.forget_expected();
        self.sender.shrink_when_empty();
    }
}

/// Sending.
impl Conn {
    #[inline]
    pub(crate) fn push_frame(&mut self, io: &TransportIo<'_>, frame: Frame) -> Result<(), Full> {
        self.sender.push_frame(frame).inspect_err(|_| io.stats.send_refusals.add(1))?;
        io.stats.send_queue_max.raise_to(self.sender.len() as u64);
        Ok(())
    }

    pub(crate) fn push_bytes(&mut self, bytes: IoBuf) -> Result<(), Full> {
        self.sender.push_bytes(bytes)
    }

    fn push_header(&mut self, header: Header) -> Result<(), Full> {
        self.sender.push_frame(Frame { header, crcs: BlockCrcs::default(), payload: None })
    }

    pub(crate) fn decline_offer(&mut self, offer: &Header) -> Result<(), Full> {
        self.push_header(offer.reply(FrameKind::LinkReply, Status::Invalid))
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.sender.payload_bytes()
    }

    /// Adds its slot to the list of connections to flush, unless it is there.
    #[inline]
    pub(crate) fn mark_dirty(&mut self, dirty: &mut Vec<u32>) {
        if !self.is_dirty {
            self.is_dirty = true;
            dirty.push(self.slot);
        }
    }

    pub(crate) fn needs_flush(&self) -> bool {
        !self.sender.is_empty() || matches!(self.phase, ConnPhase::Draining(_))
    }

    fn may_send(&self) -> bool {
        matches!(self.phase, ConnPhase::Open | ConnPhase::Draining(_))
    }

    /// Sends what is queued, unless a send is in flight.
    pub(crate) fn flush(&mut self, io: &mut TransportIo<'_>, pinned: &mut PinnedSends) {
        self.is_dirty = false;
        if self.is_sending || !self.may_send() {
            return;
        }

        let Some(send) = self.sender.prepare(self.raw_fd()) else { return self.finish_drain(io.now) };
        self.is_sending = true;
        self.has_backlog = true;

        if !send.is_short()
            && !self.zero_copy.is_paused(io.now)
            && let Some(bytes) = self.sender.zero_copy_bytes(&send)
            && pinned.has_room_for(bytes)
        {
            let (index, memory) = pinned.insert(self.id, bytes, io.stats);
            let entry = self.sender.prepare_zero_copy(self.raw_fd(), &send, memory);
            self.zero_copy.pinned += 1;
            // SAFETY: the entry points into this boxed connection's sender, which stays until the result has come. The bytes belong
            // to `pinned` until the notification, and only a sole handle can change a payload.
            return unsafe { io.ring.push_net_zero_copy(entry, SocketOp::ZeroCopySend.user_data(index)) };
        }

        let data = SocketOp::Send.user_data(self.slot);
        // SAFETY: the entry points into this boxed connection's sender and the buffers that it holds.
        // Both stay until the operation has completed.
        unsafe {
            if send.is_short() {
                io.ring.push_net_inline(send.entry, data)
            } else {
                io.ring.push_net(send.entry, data)
            }
        }
    }

    #[inline]
    pub(crate) fn on_sent(&mut self, io: &mut TransportIo<'_>, result: i32) {
        holds(self.is_sending);
        self.is_sending = false;

        if result >= 0 {
            self.sender.advance(result as usize);
        } else if !is_transient(-result) {
            self.begin_close(io, close_reason(-result));
        }
    }

    pub(crate) fn on_zero_copy_update(&mut self, io: &mut TransportIo<'_>, update: &SendUpdate) {
        if update.pauses {
            self.zero_copy.pause(io.now);
        }
        if update.is_released {
            self.zero_copy.pinned -= 1;
        }
        if let Some(result) = update.result {
            self.on_sent(io, result);
        }
    }

    pub(crate) fn is_sending_replies(&self) -> bool {
        self.is_inbound() && self.is_sending
    }

    /// Closes it if the peer reads too slowly. Returns whether another check is needed.
    pub(crate) fn check_slow_reader(&mut self, io: &mut TransportIo<'_>) -> bool {
        if self.sender.poll_overdue(io.now) {
            self.begin_close(io, CloseReason::TimedOut);
            return false;
        }
        self.update_user_timeout() || !self.sender.is_empty()
    }

    /// Keeps the kernel from taking a peer that does not read for dead. Returns whether the kernel may still hold bytes.
    fn update_user_timeout(&mut self) -> bool {
        if !self.has_backlog || !self.may_send() {
            return false;
        }
        // A unix socket has no such timeout.
        let Some(info) = TcpInfo::of(self.fd()) else { return false };

        let timeout = if info.waits_for_window() { UserTimeout::SlowReader } else { UserTimeout::DeadHost };
        if self.user_timeout != timeout {
            self.user_timeout = timeout;
            socket::set_user_timeout(self.fd(), timeout);
        }

        self.has_backlog = self.is_sending || info.has_backlog();
        self.has_backlog
    }
}

/// Closing.
impl Conn {
    /// Ends a connection whose peer breaks the protocol.
    fn refuse(&mut self, io: &mut TransportIo<'_>, error: HeaderError) {
        // A peer of another version gets ours, or it would take this node for dead. Only the listening side does that, since two
        // sides that answered each other would never end.
        let owes_farewell = matches!(error, HeaderError::Protocol(_)) && self.is_inbound() && self.is_open();

        if owes_farewell && self.push_header(prelude::farewell()).is_ok() {
            self.begin_drain(CloseReason::Protocol(error));
            self.partial_since = None;
            self.start_recv(io);
        } else {
            self.begin_close(io, CloseReason::Protocol(error));
        }
    }

    /// Closes an open connection once its queue has been sent.
    pub(crate) fn begin_drain(&mut self, reason: CloseReason) {
        holds(self.is_open());
        self.phase = ConnPhase::Draining(reason);
    }

    fn finish_drain(&mut self, now: Mono) {
        let ConnPhase::Draining(reason) = self.phase else { return };
        // `release_pinned` would discard what the peer has not acknowledged.
        if self.zero_copy.pinned > 0 {
            return;
        }

        // The kernel delivers the last replies when `update_user_timeout` runs no more.
        let timeout = if self.is_inbound() { UserTimeout::SlowReader } else { UserTimeout::DeadHost };
        socket::set_user_timeout(self.fd(), timeout);
        socket::shutdown(self.fd(), libc::SHUT_WR);

        self.phase = ConnPhase::Lingering(reason);
        self.deadline = Some(now.plus_ms(LINGER_MS));
    }

    pub(crate) fn linger_deadline(&self) -> Option<Mono> {
        if matches!(self.phase, ConnPhase::Lingering(_)) { self.deadline } else { None }
    }

    /// Closes it, unless the deadline was that of an earlier phase.
    pub(crate) fn on_deadline(&mut self, io: &mut TransportIo<'_>, deadline: Mono) {
        if self.deadline != Some(deadline) {
            return;
        }

        if let ConnPhase::Lingering(reason) = self.phase {
            self.begin_close(io, reason);
        } else {
            holds(self.phase == ConnPhase::Connecting);
            self.begin_close(io, CloseReason::TimedOut);
        }
    }

    /// Makes its operations in the ring complete.
    pub(crate) fn begin_close(&mut self, io: &mut TransportIo<'_>, reason: CloseReason) {
        if self.is_closing() {
            return;
        }

        self.phase = ConnPhase::Closing(reason);
        self.deadline = None;
        self.receiver.forget_expected();

        if self.is_connecting {
            io.ring.cancel_net(SocketOp::Connect.user_data(self.slot));
        } else if self.is_receiving || self.is_sending {
            socket::shutdown(self.fd(), libc::SHUT_RDWR);
        }
    }

    /// Why it has ended, once it is closing and has nothing in the ring.
    pub(crate) fn end_reason(&self) -> Option<CloseReason> {
        match self.phase {
            ConnPhase::Closing(reason) if !self.is_connecting && !self.is_receiving && !self.is_sending => {
                Some(reason)
            }
            _ => None,
        }
    }

    /// Has the kernel discard the zero-copy sends when the socket is closed. It would hold our buffers for as long as it tries to
    /// deliver them.
    pub(crate) fn release_pinned(&self) {
        if self.zero_copy.pinned > 0 {
            socket::reset_on_close(self.fd());
        }
    }

    /// Reports its end to the table of links and to the service.
    pub(crate) fn publish_end(&self, io: &mut TransportIo<'_>, reason: CloseReason) {
        if !self.is_raw() {
            let target = (!self.is_inbound()).then(|| self.target.get());
            io.stats.links.closed(self.id, target, reason);
        }
        io.events.push_back(Event::Closed { conn: self.id, reason });
    }
}

/// Whether a send or receive that has failed with this error is tried again.
fn is_transient(errno: i32) -> bool {
    matches!(errno, libc::EINTR | libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM)
}

fn close_reason(errno: i32) -> CloseReason {
    match errno {
        libc::ECONNREFUSED => CloseReason::Refused,
        libc::ETIMEDOUT => CloseReason::TimedOut,
        errno => CloseReason::Broken(errno),
    }
}
