//! The service's end of the [control socket](crate::protocol). No caller can hold up the thread by sending nothing.

use super::super::socket::Claimed;
use crate::Error;
use crate::protocol::{Request, SocketError, control_socket};
use serde_json::Value;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;
use support_os::deadline::Deadline;

/// Connections whose requests are being read. Further ones wait in the listener's queue.
const CALLERS_MAX: usize = 64;
/// Longest request: it has one name.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// How long a caller may take to send its request.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// How long a caller may leave a reply unread that does not fit into its socket.
const REPLY_LIMIT: Duration = Duration::from_secs(2);

pub type Reply = Result<Value, SocketError>;

struct Caller {
    stream: UnixStream,
    request: Vec<u8>,
    deadline: Deadline,
}

impl Caller {
    /// Fails with `WouldBlock` while the request is incomplete.
    fn serve(&mut self, reply_to: &mut impl FnMut(Request) -> Reply) -> io::Result<()> {
        let room = REQUEST_BYTES_MAX - self.request.len();
        (&self.stream).take(room as u64).read_to_end(&mut self.request)?;

        let request = serde_json::from_slice(&self.request).map_err(|error| {
            SocketError::Failed(format!("the attach service does not understand the request: {error}"))
        });
        let reply = serde_json::to_vec(&request.and_then(reply_to))?;

        self.stream.set_nonblocking(false)?;
        self.stream.set_write_timeout(Some(REPLY_LIMIT))?;
        self.stream.write_all(&reply).map_err(io::Error::other)
    }
}

/// The control socket, with its connections.
pub struct Requests {
    listener: UnixListener,
    _claimed: Claimed,
    callers: Vec<Caller>,
}

impl Requests {
    /// Listens beside the service's socket.
    pub fn listen(socket: &Path) -> Result<Self, Error> {
        let (listener, _claimed) = Claimed::nonblocking(&control_socket(socket))?;
        Ok(Self { listener, _claimed, callers: Vec::new() })
    }

    /// Answers the requests that have arrived.
    pub fn answer(&mut self, mut reply_to: impl FnMut(Request) -> Reply) {
        while self.callers.len() < CALLERS_MAX
            && let Ok((stream, _)) = self.listener.accept()
        {
            if stream.set_nonblocking(true).is_ok() {
                self.callers.push(Caller {
                    stream,
                    request: Vec::new(),
                    deadline: Deadline::after(REQUEST_LIMIT),
                });
            }
        }

        self.callers.retain_mut(|caller| {
            let served = caller.serve(&mut reply_to);
            served.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) && !caller.deadline.passed()
        });
    }

    /// What becomes readable when `answer` has work.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let listener = (self.callers.len() < CALLERS_MAX).then(|| self.listener.as_fd());
        self.callers.iter().map(|caller| caller.stream.as_fd()).chain(listener)
    }
}
