//! One connection's life, from `connect` or `accept` to the one `Closed`.

use crate::info::Info;
use crate::recv::Receiver;
use crate::send::Sender;
use crate::socket::{self, RawAddr, Stream};
use reactor::backend::open_files::ConnectionGuard;
use reactor::backend::{SocketRef, TransportIo};
use reactor::{CloseReason, ConnId, Frame, Framing, Mono};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use wire::{BlockCrcs, HeaderError, prelude};

/// How long a side that has sent all and said so waits for the other's end, in milliseconds.
pub(crate) const LINGER_MS: u64 = 1_000;
/// How long we may not read before we look whether the peer has gone, and how often we look from then on, in milliseconds.
const HANGUP_AFTER_MS: u64 = 1_000;
const HANGUP_EVERY_MS: u64 = 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// `connect` is in progress.
    Connecting,
    /// Established.
    Open,
    /// To be closed, for this reason, when everything queued has been sent.
    Draining(CloseReason),
    /// Everything is sent and our end said so; waits for the peer's end.
    Lingering(CloseReason),
    /// Waits for outstanding operations, then is no more.
    Closing(CloseReason),
}

/// Operations of a connection in the ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Op {
    Accept = 1,
    Connect = 2,
    Recv = 3,
    Send = 4,
}

/// User data of an operation: what, and whose.
pub(crate) fn user_data(op: Op, slot: u32) -> u64 {
    (op as u64) << 32 | u64::from(slot)
}

pub(crate) struct Conn {
    pub(crate) id: ConnId,
    pub(crate) slot: u32,
    /// Held by nobody else, but for moments by who asks about the connection.
    stream: Arc<Stream>,
    _counted: ConnectionGuard,
    pub(crate) framing: Framing,
    /// The peer made it, not we.
    pub(crate) accepted: bool,
    pub(crate) phase: Phase,
    pub(crate) recv: Receiver,
    pub(crate) send: Sender,
    pub(crate) addr: RawAddr,
    pub(crate) connecting: bool,
    pub(crate) receiving: bool,
    pub(crate) sending: bool,
    /// In the transport's list of connections with something to send.
    pub(crate) dirty: bool,
    /// In the transport's list of connections that wait for buffers.
    pub(crate) starved: bool,
    /// It reads no more until the session layer has judged the peer's proof.
    pub(crate) awaits_verdict: bool,
    /// When to look whether the peer has gone, while the service keeps us from reading on.
    pub(crate) hangup_check: Option<Mono>,
    /// When the present phase ends by itself.
    pub(crate) deadline: Option<Mono>,
    /// When bytes last came, while we wait for the rest of a frame.
    pub(crate) amid_frame: Option<Mono>,
    /// The kernel may still hold bytes for the peer.
    backlog: bool,
    /// The peer's window was closed at the last look.
    patient: bool,
}

impl Conn {
    pub(crate) fn new(
        id: ConnId,
        slot: u32,
        fd: OwnedFd,
        framing: Framing,
        phase: Phase,
        passes_offers: bool,
    ) -> Self {
        Self {
            id,
            slot,
            stream: Arc::new(Stream(fd)),
            _counted: ConnectionGuard::acquire(),
            framing,
            accepted: phase == Phase::Open,
            phase,
            recv: Receiver::new(passes_offers),
            send: Sender::new(),
            addr: RawAddr::empty(),
            connecting: false,
            receiving: false,
            sending: false,
            dirty: false,
            starved: false,
            awaits_verdict: false,
            hangup_check: None,
            deadline: None,
            amid_frame: None,
            backlog: false,
            patient: false,
        }
    }

    fn raw(&self) -> RawFd {
        self.stream.0.as_raw_fd()
    }

    pub(crate) fn own_address(&self) -> Option<SocketAddr> {
        socket::local(&self.stream.0).ok()
    }

    pub(crate) fn peer_process(&self) -> Option<u32> {
        socket::peer_process(&self.stream.0)
    }

    /// Another descriptor of the socket, if the connection is open and has nothing in the ring or in its queue.
    pub(crate) fn socket_at_rest(&self) -> Option<OwnedFd> {
        if self.phase != Phase::Open || self.receiving || self.sending || !self.send.is_empty() {
            return None;
        }
        self.stream.0.try_clone().ok()
    }

    /// For the table of links.
    pub(crate) fn socket(&self) -> SocketRef {
        let stream = Arc::downgrade(&self.stream);
        SocketRef::new(stream)
    }

    /// Where we connected to, if we did.
    pub(crate) fn to(&self) -> Option<SocketAddr> {
        (!self.accepted).then(|| self.addr.get())
    }

    /// Whether what still comes means nothing to anybody.
    pub(crate) fn is_deaf(&self) -> bool {
        matches!(self.phase, Phase::Draining(CloseReason::Protocol(_)) | Phase::Lingering(_))
    }

    /// Ends a connection whose peer sends what is no frame of ours.
    pub(crate) fn refuse(&mut self, io: &mut TransportIo<'_>, error: HeaderError) {
        if self.says_farewell(error) {
            self.phase = Phase::Draining(CloseReason::Protocol(error));
            self.amid_frame = None;
            self.start_recv(io);
        } else {
            self.begin_close(io, CloseReason::Protocol(error));
        }
    }

    /// Whoever connects with another version is told ours, or it would take this node for dead. Only listeners do
    /// that: two sides that answered each other would never end.
    fn says_farewell(&mut self, error: HeaderError) -> bool {
        if !matches!(error, HeaderError::Protocol(_)) || !self.accepted || self.phase != Phase::Open {
            return false;
        }
        let farewell = Frame { header: prelude::farewell(), crcs: BlockCrcs::default(), payload: None };
        self.send.push_frame(farewell).is_ok()
    }

    /// Whether the peer has gone during a long pause in reading, which would hide the end of its stream.
    pub(crate) fn has_hung_up(&mut self, now: Mono) -> bool {
        if now < *self.hangup_check.get_or_insert(now.plus_ms(HANGUP_AFTER_MS)) {
            return false;
        }
        self.hangup_check = Some(now.plus_ms(HANGUP_EVERY_MS));
        let mut entry = libc::pollfd { fd: self.raw(), events: 0, revents: 0 };
        // SAFETY: one live entry, and no wait.
        unsafe { libc::poll(&mut entry, 1, 0) > 0 && entry.revents & libc::POLLHUP != 0 }
    }

    /// Whether frames are still taken for sending.
    pub(crate) fn takes(&self) -> bool {
        matches!(self.phase, Phase::Connecting | Phase::Open)
    }

    pub(crate) fn start_connect(&mut self, io: &mut TransportIo<'_>) {
        let fd = io_uring::types::Fd(self.raw());
        let entry = io_uring::opcode::Connect::new(fd, self.addr.as_ptr(), self.addr.len).build();
        self.connecting = true;
        // SAFETY: the address lies in this boxed connection, which lives until the operation ended.
        unsafe { io.ring.push_net(entry, user_data(Op::Connect, self.slot)) }
    }

    pub(crate) fn start_recv(&mut self, io: &mut TransportIo<'_>) {
        if self.receiving || matches!(self.phase, Phase::Connecting | Phase::Closing(_)) {
            return;
        }
        let entry = self.recv.next(self.raw());
        (self.receiving, self.hangup_check) = (true, None);
        if self.recv.more {
            io.ring.note_ready();
        }
        // SAFETY: the entry points into this boxed connection's receiver and into buffers that it holds;
        // both stay until the operation ended, and nothing else touches them meanwhile.
        unsafe { io.ring.push_net(entry, user_data(Op::Recv, self.slot)) }
    }

    /// Sends what is queued, unless a send is in flight.
    pub(crate) fn start_send(&mut self, io: &mut TransportIo<'_>) {
        if self.sending || !matches!(self.phase, Phase::Open | Phase::Draining(_)) {
            return;
        }
        match self.send.next(self.raw()) {
            Some((entry, short)) => {
                (self.sending, self.backlog) = (true, true);
                let data = user_data(Op::Send, self.slot);
                // SAFETY: the entry points into this boxed connection's sender and the buffers that it
                // holds; both stay until the operation ended.
                unsafe {
                    if short { io.ring.push_net_inline(entry, data) } else { io.ring.push_net(entry, data) }
                }
            }
            None => {
                if let Phase::Draining(reason) = self.phase {
                    // The kernel delivers the last answers when nobody watches the window any more.
                    socket::set_patient(&self.stream.0, self.accepted);
                    socket::shut(&self.stream.0, libc::SHUT_WR);
                    self.phase = Phase::Lingering(reason);
                    self.deadline = Some(io.now.plus_ms(LINGER_MS));
                }
            }
        }
    }

    /// Keeps the kernel from taking a peer that does not read for dead. True while there is reason to look again.
    pub(crate) fn watch_window(&mut self) -> bool {
        if !self.backlog || !matches!(self.phase, Phase::Open | Phase::Draining(_)) {
            return false;
        }
        let Some(info) = Info::of(&self.stream.0) else { return false };
        if self.patient != info.waits_for_window() {
            self.patient = !self.patient;
            socket::set_patient(&self.stream.0, self.patient);
        }
        self.backlog = self.sending || info.has_backlog();
        self.backlog
    }

    /// Starts the end. The first reason counts.
    pub(crate) fn begin_close(&mut self, io: &mut TransportIo<'_>, reason: CloseReason) {
        if matches!(self.phase, Phase::Closing(_)) {
            return;
        }
        self.phase = Phase::Closing(reason);
        self.deadline = None;
        self.recv.forget_expected();
        if self.connecting {
            io.ring.cancel_net(user_data(Op::Connect, self.slot));
        } else if self.receiving || self.sending {
            socket::shut(&self.stream.0, libc::SHUT_RDWR);
        }
    }

    /// Whether it is closing and the kernel has let go of everything.
    pub(crate) fn ended(&self) -> Option<CloseReason> {
        match self.phase {
            Phase::Closing(reason) if !self.connecting && !self.receiving && !self.sending => Some(reason),
            _ => None,
        }
    }
}

/// What an errno means for a connection.
pub(crate) fn reason_of(errno: i32) -> CloseReason {
    match errno {
        libc::ECONNREFUSED => CloseReason::Refused,
        libc::ETIMEDOUT => CloseReason::TimedOut,
        errno => CloseReason::Broken(errno),
    }
}
