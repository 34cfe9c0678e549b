//! The loop in somebody else's thread: how a client lives inside fio, QEMU or a tool.

use super::core::host_queues::HostQueues;
use super::core::{Core, CoreError, CoreOptions};
use super::host_thread::Home;
use super::mesh::{MeshEnd, Poster};
use super::transport::Transport;
use crate::env::{Clock, ConnId, Env, Framing, Mono, NetError, Service, Token};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;
use std::time::Duration;
use wire::CoreId;

/// A host that has not polled for this long, in milliseconds, was away: what came in time meanwhile must not be judged by
/// when it is looked at. Shorter than any time that a transport gives somebody.
const AWAY_MS: u64 = 100;
/// Turns without an event after which `poll` returns to a host that may wait for the eventfd next: far more than follow
/// each other when a device completes what was sent.
const SILENT_TURNS_MAX: usize = 64;

/// A core that turns only when `poll` is called.
///
/// All calls come from the thread that made it, unless `CoreOptions::movable` is set. There is no mesh;
/// messages from other threads come through a `Poster`.
pub struct ForeignCore<S: Service> {
    core: Core<S>,
    home: Home,
    eventfd: Option<OwnedFd>,
    /// When the host polled last.
    polled: Mono,
}

impl<S: Service> ForeignCore<S> {
    /// Makes the environment in the calling thread and starts `service` in it.
    pub fn new(options: CoreOptions, transport: Box<dyn Transport>, service: S) -> Result<Self, CoreError> {
        let mesh = MeshEnd::alone(CoreId(0)).map_err(CoreError::Waker)?;
        let home = Home::here(options.movable);
        let core = Core::new(options, transport, mesh, || Box::new(service))?;
        let polled = core.env.now();
        Ok(Self { core, home, eventfd: None, polled })
    }

    /// Whether the calling thread may call the rest: it made this core, or the core is movable. For hosts
    /// that cannot rule out the mistake, such as C programs.
    pub fn admits_caller(&self) -> bool {
        self.home.admits_caller()
    }

    /// The time, read now.
    pub fn now(&mut self) -> Mono {
        self.core.env.refresh_now();
        self.core.env.now()
    }

    /// One turn: submits what is queued, handles what has come, and returns how many events that were.
    ///
    /// `None` never sleeps, and makes no system call when nothing is queued and nothing has come.
    /// `Some(wait)` sleeps until something comes or the time is over; submitting and sleeping are one
    /// system call. What the service submits while events are handled goes out with the next turn: poll
    /// until it returns 0 before waiting for anything else.
    pub fn poll(&mut self, wait: Option<Duration>) -> Result<usize, CoreError> {
        if self.now() >= self.polled.plus_ms(AWAY_MS) {
            self.core.env.catch_up()?;
        }
        let events = self.turn(wait);
        self.polled = self.core.env.now();
        events
    }

    /// As `poll` with a wait, which also ends when the host's own queues have work. Not for a core with an eventfd.
    pub fn poll_beside(&mut self, wait: Duration, host: &mut dyn HostQueues) -> Result<usize, CoreError> {
        if self.now() >= self.polled.plus_ms(AWAY_MS) {
            self.core.env.catch_up()?;
        }
        let events = self.core.turn_beside(wait, host);
        self.polled = self.core.env.now();
        events
    }

    fn turn(&mut self, mut wait: Option<Duration>) -> Result<usize, CoreError> {
        if self.eventfd.is_none() {
            return match wait {
                None if self.is_quiet() => Ok(0),
                wait => self.core.turn(wait.unwrap_or(Duration::ZERO)),
            };
        }
        self.core.env.disarm();
        // Somebody may wait for the eventfd next: nothing may be left to do then, and whatever comes has to signal it.
        for _ in 0..SILENT_TURNS_MAX {
            // Before looking, also when there turns out to be nothing: whoever waits for it next would wake at once, again
            // and again. What comes after this signals again.
            self.clear_eventfd();
            if wait.is_none() && self.is_quiet() && self.core.env.arm()? {
                return Ok(0);
            }
            let events = self.core.turn(wait.take().unwrap_or(Duration::ZERO))?;
            if events > 0 {
                return Ok(events);
            }
        }
        self.signal_eventfd();
        Ok(0)
    }

    /// For a host that is about to wait for the eventfd: polls this core and the host's own queues, for as long as that pays. True
    /// when the host must not sleep.
    pub fn spin(&mut self, host_has_work: impl FnMut() -> bool) -> Result<bool, CoreError> {
        let awaited = self.core.awaited();
        if !self.core.env.may_spin(awaited) {
            return Ok(false);
        }

        self.core.env.disarm();
        let limit = self.next_due().unwrap_or(Duration::MAX);
        Ok(self.core.env.spin(awaited, limit, host_has_work)? || !self.core.env.arm()?)
    }

    /// Whether a turn would find nothing to do.
    fn is_quiet(&mut self) -> bool {
        self.core.env.prepare();
        self.core.env.is_quiet() && !self.is_due()
    }

    /// Calls the service between turns. Time is refreshed first; `Service::flush` is not called, as this
    /// is no batch. What is submitted goes out with the next `poll`.
    pub fn with<R>(&mut self, call: impl FnOnce(&mut S, &mut dyn Env) -> R) -> R {
        self.core.env.refresh_now();
        call(&mut self.core.service, &mut self.core.env)
    }

    /// Takes connections from a socket that listens already, such as a unix socket: `Event::Accepted` with this token follows
    /// for each. Peers without an IP address come from `0.0.0.0:0`.
    pub fn adopt_listener(
        &mut self,
        listener: OwnedFd,
        framing: Framing,
        token: Token,
    ) -> Result<(), NetError> {
        self.core.env.refresh_now();
        self.core.env.adopt_listener(listener, framing, token)
    }

    /// See `Transport::detach`.
    pub fn detach(&mut self, conn: ConnId) -> Option<OwnedFd> {
        self.core.env.detach(conn)
    }

    /// See `Transport::adopt`.
    pub fn adopt(&mut self, socket: OwnedFd) -> Option<ConnId> {
        self.core.env.adopt(socket)
    }

    /// The service, to look at.
    pub fn service(&self) -> &S {
        &self.core.service
    }

    /// The service, for calls that need neither the environment nor the time.
    pub fn service_mut(&mut self) -> &mut S {
        &mut self.core.service
    }

    /// An eventfd that becomes readable when `poll` has something to do: wait for it together with other
    /// descriptors, at most `next_due` long, after `poll` has returned 0. `poll` empties it.
    pub fn event_fd(&mut self) -> io::Result<BorrowedFd<'_>> {
        let fd = match self.eventfd.take() {
            Some(fd) => fd,
            None => {
                // SAFETY: plain system call; the result is checked before it becomes an owned descriptor.
                let fd = unsafe { libc::eventfd(1, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
                if fd < 0 {
                    return Err(io::Error::last_os_error());
                }
                // SAFETY: `fd` is a fresh descriptor that nobody else owns.
                let fd = unsafe { OwnedFd::from_raw_fd(fd) };
                self.core.env.register_eventfd(&fd)?;
                fd
            }
        };
        let fd: &OwnedFd = self.eventfd.insert(fd);
        Ok(std::os::fd::AsFd::as_fd(fd))
    }

    /// How long until a timer wants `poll` to be called; `None` when no timer runs.
    pub fn next_due(&mut self) -> Option<Duration> {
        let now = self.now();
        self.core.env.next_due().map(|due| Duration::from_nanos(due.since(now)))
    }

    /// Lets the network's device read and write memory of the host program, so that payloads that lie there travel without
    /// a copy. Without this, or after an error, they are copied where the device needs it.
    ///
    /// # Safety
    /// The memory stays valid until `unregister` with the same start, or until this core is dropped.
    pub unsafe fn register(&mut self, start: NonNull<u8>, len: usize) -> io::Result<()> {
        self.core.env.lend(start, len)
    }

    /// Takes back memory that was registered; nothing touches it afterwards. Connections that still use it end.
    pub fn unregister(&mut self, start: NonNull<u8>) {
        self.core.env.refresh_now();
        self.core.env.take_back(start);
    }

    /// Posts messages to the service from other threads.
    pub fn poster(&self) -> Poster {
        self.core.env.poster()
    }

    /// Whether a timer is due.
    fn is_due(&self) -> bool {
        self.core.env.next_due().is_some_and(|due| due <= self.core.env.now())
    }

    fn signal_eventfd(&self) {
        if let Some(fd) = &self.eventfd {
            let one = 1u64.to_ne_bytes();
            // SAFETY: writes eight bytes from a live array; the descriptor does not block.
            unsafe { libc::write(fd.as_raw_fd(), one.as_ptr().cast(), one.len()) };
        }
    }

    fn clear_eventfd(&self) {
        if let Some(fd) = &self.eventfd {
            let mut count = [0u8; 8];
            // SAFETY: reads eight bytes into a live array; the descriptor does not block.
            unsafe { libc::read(fd.as_raw_fd(), count.as_mut_ptr().cast(), count.len()) };
        }
    }
}

#[cfg(test)]
mod tests;
