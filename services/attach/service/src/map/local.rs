//! A connection of an NBD device that leads to this process instead of the service. A device needs one while it cannot have its image:
//!
//! - The kernel fails the requests of a device that has had no connection for its reconnect timeout. That limit is meant for a service
//!   that is gone, not for an outage of the cluster, nor for an idle device. Their requests get no answer here, and the kernel sends
//!   them again on the next connection, as it does after a crash.
//! - The requests of a fenced device are to fail at once. A disconnected device's number would go to another image while paths still
//!   lead to it.

use super::export::Export;
use super::kernel::Kernel;
use crate::Error;
use crate::device::{self, Backend, Device};
use attach_nbd::problem::Problem;
use attach_nbd::proto::{self, Command, Cookie, Request};
use client::IoError;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::poll_until;
use support_os::process::spawn_thread;

/// How long the kernel may take to notice that a connection has ended, and to set a size.
const KERNEL_LIMIT: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(2);

/// What becomes of requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Requests {
    Wait,
    Fail,
}

struct Shared {
    stream: UnixStream,
    /// The cookies of the requests without an answer: at most as many as the device's queue holds.
    waiting: Mutex<Vec<Cookie>>,
}

impl Shared {
    fn waiting(&self) -> MutexGuard<'_, Vec<Cookie>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends when the kernel closes its side. Requests must be read: a send that blocks in the kernel would hold up `unmap --force`.
    fn read_requests(&self, requests: Requests) -> io::Result<()> {
        let mut stream = &self.stream;
        loop {
            let mut head = [0; proto::REQUEST_BYTES];
            stream.read_exact(&mut head)?;
            let request = Request::decode(&head).ok_or(io::ErrorKind::InvalidData)?;
            match request.command {
                Command::Disconnect => return Ok(()),
                Command::Write => _ = io::copy(&mut stream.take(request.len.into()), &mut io::sink())?,
                _ => {}
            }

            self.waiting().push(request.cookie);
            if requests == Requests::Fail {
                self.fail_waiting()?;
            }
        }
    }

    fn fail_waiting(&self) -> io::Result<()> {
        let mut waiting = self.waiting();
        let mut replies = Vec::new();
        for cookie in waiting.drain(..) {
            proto::put_simple(&mut replies, cookie, Problem::Io(IoError::FENCED).errno());
        }
        (&self.stream).write_all(&replies)
    }
}

/// Our end of it. Dropping it ends the connection, and the kernel then reports a dead link.
pub struct LocalConnection {
    shared: Arc<Shared>,
    reader: JoinHandle<()>,
}

impl LocalConnection {
    /// Our end, and the kernel's.
    pub fn new(requests: Requests) -> Result<(Self, UnixStream), Error> {
        let (stream, theirs) = UnixStream::pair().map_err(|source| Error::io("make a socket", source))?;
        let shared = Arc::new(Shared { stream, waiting: Mutex::default() });

        let own = shared.clone();
        let reader = spawn_thread("local", move || drop(own.read_requests(requests)))?;
        Ok((Self { shared, reader }, theirs))
    }

    /// The kernel takes it only if the device's own connection has ended. Otherwise it ends at once.
    pub fn connect(
        kernel: &mut Kernel,
        device: Device,
        backend: &Backend,
        requests: Requests,
    ) -> Result<Self, Error> {
        let (ours, connection) = Self::new(requests)?;
        let export = Export { connection, size_bytes: device::size_bytes(device), flags: 0 };
        kernel.reconnect(device, &export, backend)?;
        Ok(ours)
    }

    pub fn has_ended(&self) -> bool {
        self.reader.is_finished()
    }

    pub fn has_requests(&self) -> bool {
        !self.shared.waiting().is_empty()
    }

    /// Fails the requests that wait.
    pub fn fail_requests(&self) {
        // Those of a connection that has ended come again on the next.
        let _ = self.shared.fail_waiting();
    }

    /// Gives the device another size. The kernel waits for the requests in flight, and meanwhile connects no device. So one that has come
    /// at this very moment has to fail.
    pub fn resize(
        &self,
        kernel: &mut Kernel,
        device: Device,
        backend: &Backend,
        bytes: u64,
    ) -> Result<(), Error> {
        std::thread::scope(|scope| {
            let resizing = scope.spawn(|| kernel.resize(device, backend, bytes));
            while !poll_until(KERNEL_LIMIT, LOOK, || resizing.is_finished()) {
                self.fail_requests();
            }
            Ok(resizing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
        })
    }

    /// Ends it, and waits until the kernel has noticed and so takes another.
    pub fn close(self) {
        let _ = self.shared.stream.shutdown(Shutdown::Write);
        poll_until(KERNEL_LIMIT, LOOK, || self.has_ended());
    }
}

impl Drop for LocalConnection {
    fn drop(&mut self) {
        let _ = self.shared.stream.shutdown(Shutdown::Both);
    }
}
