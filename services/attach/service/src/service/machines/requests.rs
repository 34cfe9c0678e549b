//! The service's end of the [control socket](crate::protocol). No caller can hold up the thread by sending nothing.

use super::super::socket::Claimed;
use super::listener::accept;
use crate::Error;
use crate::protocol::{Request, SocketError, control_socket};
use serde_json::Value;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::spawn_thread;

/// Connections whose requests are being read or worked on. Further ones wait in the listener's queue.
const CALLERS_MAX: usize = 64;
/// Longest request: it has one name.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// How long a caller may take to send its request.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// How long a caller may leave a reply unread that does not fit into its socket.
const REPLY_LIMIT: Duration = Duration::from_secs(2);

pub type Reply = Result<Value, SocketError>;

pub enum Answer {
    Now(Reply),
    /// It needs the cluster, so a thread of its own works it out.
    Later(Box<dyn FnOnce() -> Reply + Send>),
}

fn send(mut stream: &UnixStream, reply: &Reply) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(REPLY_LIMIT))?;
    stream.write_all(&serde_json::to_vec(reply)?).map_err(io::Error::other)
}

struct Caller {
    stream: UnixStream,
    request: Vec<u8>,
    deadline: Deadline,
}

impl Caller {
    /// Fails with `WouldBlock` while the request is incomplete. Returns the thread that is to answer, if any.
    fn serve(&mut self, reply_to: &mut impl FnMut(Request) -> Answer) -> io::Result<Option<JoinHandle<()>>> {
        let room = REQUEST_BYTES_MAX - self.request.len();
        (&self.stream).take(room as u64).read_to_end(&mut self.request)?;

        let request = serde_json::from_slice(&self.request).map_err(|error| {
            SocketError::Failed(format!("the attach service does not understand the request: {error}"))
        });
        match request.map_or_else(|error| Answer::Now(Err(error)), reply_to) {
            Answer::Now(reply) => send(&self.stream, &reply).map(|()| None),
            Answer::Later(work) => {
                let stream = self.stream.try_clone()?;
                // A caller that has gone needs no reply.
                let thread = spawn_thread("request", move || drop(send(&stream, &work())));
                thread.map(Some).map_err(io::Error::other)
            }
        }
    }
}

/// The control socket, with its connections.
pub struct Requests {
    listener: UnixListener,
    _claimed: Claimed,
    callers: Vec<Caller>,
    workers: Vec<JoinHandle<()>>,
}

impl Requests {
    /// Listens beside the service's socket.
    pub fn listen(socket: &Path) -> Result<Self, Error> {
        let (listener, _claimed) = Claimed::nonblocking(&control_socket(socket))?;
        Ok(Self { listener, _claimed, callers: Vec::new(), workers: Vec::new() })
    }

    fn has_room(&self) -> bool {
        self.callers.len() + self.workers.len() < CALLERS_MAX
    }

    /// Answers the requests that have arrived.
    pub fn answer(&mut self, mut reply_to: impl FnMut(Request) -> Answer) {
        self.workers.retain(|worker| !worker.is_finished());
        while self.has_room()
            && let Some(stream) = accept(&self.listener)
        {
            if stream.set_nonblocking(true).is_ok() {
                self.callers.push(Caller {
                    stream,
                    request: Vec::new(),
                    deadline: Deadline::after(REQUEST_LIMIT),
                });
            }
        }

        self.callers.retain_mut(|caller| match caller.serve(&mut reply_to) {
            Ok(worker) => {
                self.workers.extend(worker);
                false
            }
            Err(error) => error.kind() == ErrorKind::WouldBlock && !caller.deadline.passed(),
        });
    }

    /// What becomes readable when `answer` has work.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let listener = self.has_room().then(|| self.listener.as_fd());
        self.callers.iter().map(|caller| caller.stream.as_fd()).chain(listener)
    }
}
