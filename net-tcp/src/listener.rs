//! A listening socket. It has one accept in the ring, except while it pauses after an error.

use crate::op::SocketOp;
use crate::socket::{self, RawAddr, SocketKind};
use io_uring::{opcode, types};
use reactor::backend::{TransportIo, open_files};
use reactor::{Framing, Mono, Token};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// How long accepting pauses after an error such as too many open files.
const ACCEPT_PAUSE_MS: u64 = 100;

/// A socket that is ready to become a connection.
pub(crate) struct AcceptedSocket {
    pub(crate) fd: OwnedFd,
    pub(crate) from: SocketAddr,
    pub(crate) framing: Framing,
    pub(crate) token: Token,
}

pub(crate) struct Listener {
    index: u32,
    fd: OwnedFd,
    kind: SocketKind,
    framing: Framing,
    token: Token,
    /// Where the kernel writes the peer's address. It is boxed so that the listener may move.
    peer: Box<RawAddr>,
    resume_at: Option<Mono>,
}

impl Listener {
    pub(crate) fn new(index: u32, fd: OwnedFd, kind: SocketKind, framing: Framing, token: Token) -> Self {
        Self { index, fd, kind, framing, token, peer: Box::new(RawAddr::empty()), resume_at: None }
    }

    /// The end of its pause, when `start_accept` is due.
    pub(crate) fn resume_at(&self) -> Option<Mono> {
        self.resume_at
    }

    pub(crate) fn start_accept(&mut self, io: &mut TransportIo<'_>) {
        self.resume_at = None;
        *self.peer = RawAddr::empty();

        let fd = types::Fd(self.fd.as_raw_fd());
        let accept = opcode::Accept::new(fd, (&raw mut self.peer.storage).cast(), &raw mut self.peer.len);
        let entry = accept.flags(libc::SOCK_CLOEXEC).build();
        // SAFETY: the address is boxed, and the listener lives as long as the transport.
        unsafe { io.ring.push_net(entry, SocketOp::Accept.user_data(self.index)) }
    }

    /// Takes the completion of an accept, and starts the next one.
    pub(crate) fn on_accepted(&mut self, io: &mut TransportIo<'_>, result: i32) -> Option<AcceptedSocket> {
        if result < 0 {
            self.on_error(io, -result);
            return None;
        }

        let from = self.peer.get();
        // SAFETY: a successful accept returns a fresh descriptor that nobody else owns.
        let fd = unsafe { OwnedFd::from_raw_fd(result) };
        self.start_accept(io);

        if self.kind == SocketKind::Unix {
            socket::enlarge_send_buffer(&fd);
        } else if let Err(errno) = socket::tune(&fd) {
            // The service has not seen the connection, so it needs no `Closed`.
            tracing::debug!(errno, %from, "connection died before it was accepted");
            return None;
        }
        Some(AcceptedSocket { fd, from, framing: self.framing, token: self.token })
    }

    fn on_error(&mut self, io: &mut TransportIo<'_>, errno: i32) {
        match errno {
            // The ring is shutting down.
            libc::ECANCELED => return,
            libc::EINTR | libc::EAGAIN | libc::ECONNABORTED => return self.start_accept(io),
            libc::EMFILE | libc::ENFILE => open_files::report_errno(errno),
            _ => tracing::warn!(error = %std::io::Error::from_raw_os_error(errno), "accepting pauses"),
        }
        self.resume_at = Some(io.now.plus_ms(ACCEPT_PAUSE_MS));
    }
}
