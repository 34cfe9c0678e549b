//! The loop in somebody else's thread: how a client lives inside fio, QEMU or a tool.

use super::core::Core;
use super::core::host_queues::HostQueues;
use super::error::CoreError;
use super::eventfd;
use super::host_thread::ThreadAffinity;
use super::mesh::{MeshEnd, Poster};
use super::options::CoreOptions;
use super::transport::Transport;
use crate::env::{Clock, ConnId, Env, Framing, Mono, NetError, Service, Token};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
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
    affinity: ThreadAffinity,
    eventfd: Option<OwnedFd>,
    /// When the host polled last.
    polled: Mono,
}

impl<S: Service> ForeignCore<S> {
    /// Makes the environment in the calling thread and starts `service` in it.
    pub fn new(options: CoreOptions, transport: Box<dyn Transport>, service: S) -> Result<Self, CoreError> {
        let mesh = MeshEnd::alone(CoreId(0)).map_err(CoreError::Waker)?;
        let affinity = ThreadAffinity::here(options.movable);
        let core = Core::new(options, transport, mesh, || Box::new(service))?;
        let polled = core.env.now();
        Ok(Self { core, affinity, eventfd: None, polled })
    }

    /// Whether the calling thread may call the rest: it made this core, or the core is movable. For hosts
    /// that cannot rule out the mistake, such as C programs.
    pub fn admits_caller(&self) -> bool {
        self.affinity.admits_caller()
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
        self.catch_up_if_away()?;
        let events = self.turn(wait);
        self.polled = self.core.env.now();
        events
    }

    /// As `poll` with a wait, which also ends when the host's own queues have work. Not for a core with an eventfd.
    pub fn poll_beside(&mut self, wait: Duration, host: &mut dyn HostQueues) -> Result<usize, CoreError> {
        self.catch_up_if_away()?;
        let events = self.core.turn_beside(wait, host);
        self.polled = self.core.env.now();
        events
    }

    #[inline]
    fn catch_up_if_away(&mut self) -> Result<(), CoreError> {
        if self.now() >= self.polled.plus_ms(AWAY_MS) {
            self.core.env.catch_up()?;
        }
        Ok(())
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
            // Cleared before the check, so that what arrives later signals it again, and an idle host does not wake in a loop.
            self.clear_eventfd();
            if wait.is_none() && self.is_quiet() && self.core.env.arm()? {
                return Ok(0);
            }
            let events = self.core.turn(wait.take().unwrap_or(Duration::ZERO))?;
            if events > 0 {
                return Ok(events);
            }
        }

        // Work is left, so the host must not sleep.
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
    /// is not a batch. What is submitted goes out with the next `poll`.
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

    /// The service, for reading.
    pub fn service(&self) -> &S {
        &self.core.service
    }

    /// The service, for calls that need neither the environment nor the time.
    pub fn service_mut(&mut self) -> &mut S {
        &mut self.core.service
    }

    /// A descriptor that becomes readable when `poll` has something to do: wait for it together with other
    /// descriptors, at most `next_due` long, after `poll` has returned 0. `poll` empties it.
    pub fn event_fd(&mut self) -> io::Result<BorrowedFd<'_>> {
        let fd = match self.eventfd.take() {
            Some(fd) => fd,
            None => {
                // It begins readable, as work may be waiting already.
                let fd = eventfd::create(1, libc::EFD_NONBLOCK)?;
                self.core.env.register_eventfd(&fd)?;
                fd
            }
        };
        let fd: &OwnedFd = self.eventfd.insert(fd);
        Ok(self.core.env.waitable(fd.as_fd()))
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
            eventfd::signal(fd);
        }
    }

    fn clear_eventfd(&self) {
        if let Some(fd) = &self.eventfd {
            eventfd::clear(fd);
        }
    }
}

#[cfg(test)]
mod tests;
