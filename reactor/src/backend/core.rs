//! The loop: reap a batch, give it to the service, flush once, submit, and sleep when there is nothing.
//!
//! `CoreEnv` is everything but the service and implements the environment's traits; `Core` joins the two
//! and turns. A turn costs one system call, which submits and waits, and under load a few more (`gather`). Polled drives
//! cost one more while operations are in flight there (`polled`).
//!
//! The loop spins for a short window before it sleeps, and learns when spinning is useless because whoever it waits for needs
//! the same CPU. Messages are small values: checksums of up to four blocks lie in them, longer lists are shared and their
//! memory is reused, so that queues and tables move little. Buffers come from one arena per core that asks for large pages.
//! Queues that run empty start over at their beginning, where the cache has them.
//!
//! # Invariants
//!
//! - `now` never goes back, and is read after reaping: no event is handled at a time from before its arrival.
//! - The loop sleeps only with every source armed, and no longer than until the next timer or deadline.
//! - Each batch of events is followed by exactly one `Service::flush`.
//! - Memory that the kernel may still write to is never freed. If the rings cannot be drained, it is leaked.

pub(super) mod host_queues;

use super::busy::BusyClock;
use super::clock;
use super::disk::Disks;
use super::error::CoreError;
use super::idle::{Awaited, GAP_NS, SpinOutcome, SpinPolicy};
use super::mesh::{MeshEnd, Poster};
use super::open_files;
use super::options::CoreOptions;
use super::polled::PollRing;
use super::ring::{Class, Completion, Ring, RingKind};
use super::rng::RandomStream;
use super::stats::{CoreStats, STALL_NS};
use super::timers::TimerHeap;
use super::transport::{Polled, Transport, TransportIo};
use crate::buf::{Arena, IoBuf};
use crate::env::*;
use crate::limits::{ClientPriority, Shortage};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Duration;
use wire::CoreId;

/// Completions reaped in one batch: bounds the time between two submissions.
const BATCH_COMPLETIONS: usize = 256;
/// Events given to the service in one batch. While this many wait, nothing is taken from disks and transports: whoever sends
/// more than the service handles has to wait, and not our memory to grow.
const BATCH_EVENTS: usize = 512;
/// Time after which a batch ends early, in nanoseconds: a few
/// heavy events, such as those that open a large slice, must not hold up what the others have asked for.
const BATCH_NS: u64 = 1_000_000;
/// A batch reads the clock after every so many events.
const CLOCK_CHECK_EVENTS: usize = 4;
/// Further system calls that a turn makes for what is ready already, and the time after which it makes none, in nanoseconds.
const GATHER_CALLS: usize = 16;
const GATHER_NS: u64 = 250_000;
/// Longest sleep: a safety net, not a clock; everything that matters wakes the ring.
const PARK_MAX: Duration = Duration::from_secs(1);

/// Everything a core has but its service.
pub(crate) struct CoreEnv {
    // The ring is drained and dropped before whatever the kernel may write to: see `Drop`.
    ring: Ring,
    transport: Box<dyn Transport>,
    disks: Disks,
    /// Where the kernel puts the eventfd's count.
    wake_count: Box<u64>,
    /// See `host_queues`.
    watches_host: bool,
    events: VecDeque<Event>,
    /// The completions that were reaped last.
    completions: Vec<Completion>,
    /// How many of `completions` have been handled.
    handled: usize,
    timers: TimerHeap,
    mesh: MeshEnd,
    random: RandomStream,
    arena: Arena,
    now: Mono,
    spin: SpinPolicy,
    busy: BusyClock,
    stats: Arc<CoreStats>,
}

impl CoreEnv {
    fn new(options: CoreOptions, transport: Box<dyn Transport>, mesh: MeshEnd) -> Result<Self, CoreError> {
        let stats = options.stats;
        let arena = Arena::new(options.arena_bytes).map_err(|_| CoreError::Arena(options.arena_bytes))?;

        let kind = RingKind { movable: options.movable, polled: false, backend: options.backend };
        let mut ring = Ring::new(options.ring_entries, kind, stats.clone())?;
        let mut polled = PollRing::new(options.polling, &options.disks, || {
            Ring::new(options.ring_entries, RingKind { polled: true, ..kind }, stats.clone())
        });
        if !options.disks.is_empty() && options.registered_bytes_max > 0 {
            polled.register_arena(&arena, options.registered_bytes_max);
            ring.register_arena(&arena, options.registered_bytes_max);
        }

        let disks = Disks::new(options.disks, options.late_disks, polled, &mut ring, stats.clone())
            .with_timeout(options.disk_timeout);
        let mut env = Self {
            ring,
            transport,
            disks,
            wake_count: Box::new(0),
            watches_host: false,
            events: VecDeque::with_capacity(2 * BATCH_EVENTS),
            completions: Vec::with_capacity(BATCH_COMPLETIONS),
            handled: 0,
            timers: TimerHeap::new(),
            mesh,
            random: RandomStream::seeded().map_err(CoreError::Seed)?,
            arena,
            now: clock::mono(),
            spin: SpinPolicy::new(options.spin.as_nanos() as u64),
            busy: BusyClock::default(),
            stats,
        };
        env.arm_waker();
        Ok(env)
    }

    fn arm_waker(&mut self) {
        let fd = io_uring::types::Fd(self.mesh.waker().fd());
        let into = (&raw mut *self.wake_count).cast::<u8>();
        let entry = io_uring::opcode::Read::new(fd, into, size_of::<u64>() as u32).build();
        // SAFETY: `wake_count` is boxed, lives until the ring is drained, and nobody reads it.
        unsafe { self.ring.push(entry, Class::Wake, 0) }
    }

    fn net<R>(&mut self, call: impl FnOnce(&mut dyn Transport, &mut TransportIo<'_>) -> R) -> R {
        let mut io = TransportIo {
            ring: &mut self.ring,
            arena: &self.arena,
            events: &mut self.events,
            now: self.now,
            stats: &self.stats,
        };
        call(self.transport.as_mut(), &mut io)
    }

    pub(crate) fn refresh_now(&mut self) {
        self.now = self.now.max(clock::mono());
    }

    /// Turns what the service asked for into submissions.
    pub(crate) fn prepare(&mut self) {
        self.net(|transport, io| transport.prepare(io));
    }

    /// When something must happen although nothing arrives.
    pub(crate) fn next_due(&self) -> Option<Mono> {
        match (self.timers.next_due(), self.transport.deadline()) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// Whether a turn would find something without sleeping. No system call.
    fn has_work(&mut self) -> bool {
        !self.events.is_empty()
            || !self.completions.is_empty()
            || self.net(|transport, io| transport.poll(io)) == Polled::Something
            || self.ring.has_completions()
            || self.mesh.waker().pending()
    }

    /// Submits what is queued and, when there is nothing to do, waits for at most `wait`.
    fn enter(&mut self, mut wait: Duration, awaited: Awaited) -> Result<(), CoreError> {
        if self.disks.is_polling() {
            wait = wait.min(self.disks.poll(self.now)?);
        }
        if wait.is_zero() || self.has_work() {
            return self.submit_if_needed();
        }

        wait = wait.min(PARK_MAX);
        if let Some(due) = self.next_due() {
            wait = wait.min(Duration::from_nanos(due.since(self.now)));
        }
        if wait.is_zero() {
            return self.submit_if_needed();
        }

        if self.spin(awaited, wait, || false)? {
            return Ok(());
        }
        self.park(wait)
    }

    /// Enters the kernel without waiting, unless there is nothing to submit and nothing to complete.
    #[inline]
    fn submit_if_needed(&mut self) -> Result<(), CoreError> {
        if self.ring.queued() > 0 || self.ring.has_deferred() {
            self.ring.submit()?;
        }
        Ok(())
    }

    /// Whether `spin` would poll.
    pub(crate) fn may_spin(&mut self, awaited: Awaited) -> bool {
        self.spin.budget(awaited).window() > 0
    }

    /// Polls for as long as that pays, and at most for `limit`. True when something has come, here or for the host program.
    pub(crate) fn spin(
        &mut self,
        awaited: Awaited,
        limit: Duration,
        mut host_has_work: impl FnMut() -> bool,
    ) -> Result<bool, CoreError> {
        let window = Duration::from_nanos(self.spin.budget(awaited).window()).min(limit);
        if window.is_zero() {
            return Ok(false);
        }
        if self.ring.queued() > 0 {
            self.ring.submit()?;
        }

        // What is there at the first check says nothing about polling: whoever the submission woke may have run on this CPU.
        let host_was_ready = host_has_work();
        if self.ring.has_deferred() {
            return self.ring.submit().map(|()| true);
        }
        if host_was_ready || self.has_work() {
            return Ok(true);
        }

        self.refresh_now();
        self.stats.spins.add(1);
        let begun = self.now;
        let until = begun.plus_ns(window.as_nanos() as u64);
        let outcome = loop {
            let found = self.ring.has_deferred() || self.has_work() || host_has_work();
            let before = self.now;
            self.refresh_now();

            let gap_ns = self.now.since(before);
            if gap_ns > GAP_NS && self.spin.was_preempted() {
                break SpinOutcome::Preempted { for_ns: gap_ns };
            } else if found {
                break SpinOutcome::Hit;
            } else if self.now >= until {
                break SpinOutcome::Miss;
            }
            std::hint::spin_loop();
        };
        let preempted_ns = if let SpinOutcome::Preempted { for_ns } = outcome { for_ns } else { 0 };
        self.busy.spun_ns += self.now.since(begun) - preempted_ns;
        self.spin.budget(awaited).learn(outcome);
        self.stats.spin_hits.add(u64::from(outcome == SpinOutcome::Hit));

        if self.ring.has_deferred() {
            self.ring.submit()?;
        }
        Ok(outcome == SpinOutcome::Hit || self.has_work())
    }

    fn park(&mut self, wait: Duration) -> Result<(), CoreError> {
        self.stats.parks.add(1);
        self.stats.arena_used_bytes.set(self.arena.usage().0 as u64);

        let is_armed = self.net(|transport, io| transport.arm(io)) == Polled::Nothing;
        if !is_armed || !self.mesh.waker().park() {
            // Something has arrived since the last check.
            return self.ring.submit();
        }

        let entered = self.ring.enter(1, Some(wait));
        self.mesh.waker().unpark();
        entered
    }

    /// Collects what is ready, without waiting. One call into the kernel may leave some of it behind: a receive takes one
    /// buffer's worth, and newer kernels post only 20 deferred completions at a time. Splitting the batch there would cost a
    /// send on each connection and a commit on each slice.
    fn gather(&mut self) -> Result<(), CoreError> {
        self.collect();
        let until = self.now.plus_ns(GATHER_NS);
        for _ in 0..GATHER_CALLS {
            if self.now >= until || self.events.len() >= BATCH_EVENTS || !self.ring.has_ready() {
                break;
            }
            self.catch_up()?;
        }
        Ok(())
    }

    /// Turns completions, due timers and mesh messages into events. Reads the clock once.
    pub(crate) fn collect(&mut self) {
        if self.events.len() < BATCH_EVENTS {
            if self.completions.is_empty() {
                self.ring.reap(&mut self.completions, BATCH_COMPLETIONS);
                self.disks.reap_polled(&mut self.completions, BATCH_COMPLETIONS, self.now);
                self.stats.completions.add(self.completions.len() as u64);
            }
            self.net(|transport, io| transport.poll(io));
        }

        // After reaping, not before: a process stopped between the two would judge its lease by a time
        // before the requests that it then answers.
        self.refresh_now();
        self.handle_completions();

        let events = &mut self.events;
        let waited = self.mesh.receive(|from, msg| events.push_back(Event::Mesh { from, msg }));
        self.stats.mesh_waiting_max.raise_to(waited);

        while let Some(token) = self.timers.pop_due(self.now) {
            self.events.push_back(Event::Timer { token });
        }
    }

    /// Turns what was reaped into events, until there are enough.
    fn handle_completions(&mut self) {
        let mut completions = std::mem::take(&mut self.completions);
        while self.events.len() < BATCH_EVENTS
            && let Some(completion) = completions.get(self.handled)
        {
            self.handled += 1;
            match completion.class {
                Class::Disk => self.disks.completed(&mut self.ring, &mut self.events, completion),
                Class::Net | Class::ZeroCopy => self.net(|transport, io| {
                    transport.completed(io, completion.data, completion.result, completion.flags);
                }),
                Class::Wake if completion.data == host_queues::HOST_POLL => self.watches_host = false,
                Class::Wake => self.arm_waker(),
                // A cancellation. Its target brings a completion of its own.
                Class::None => {}
            }
        }

        if self.handled == completions.len() {
            completions.clear();
            self.handled = 0;
        }
        self.completions = completions;
    }

    /// Takes what has come already, before `prepare` checks for timeouts.
    pub(crate) fn catch_up(&mut self) -> Result<(), CoreError> {
        self.ring.submit()?;
        self.collect();
        Ok(())
    }

    pub(crate) fn poster(&self) -> Poster {
        self.mesh.poster()
    }

    pub(crate) fn adopt_listener(
        &mut self,
        listener: OwnedFd,
        framing: Framing,
        token: Token,
    ) -> Result<(), NetError> {
        self.net(|transport, io| transport.adopt_listener(io, listener, framing, token))
    }

    pub(crate) fn detach(&mut self, conn: ConnId) -> Option<OwnedFd> {
        self.transport.detach(conn)
    }

    pub(crate) fn adopt(&mut self, socket: OwnedFd) -> Option<ConnId> {
        self.net(|transport, io| transport.adopt(io, socket))
    }

    pub(crate) fn lend(&mut self, start: NonNull<u8>, len: usize) -> io::Result<()> {
        self.transport.lend(start, len)
    }

    pub(crate) fn take_back(&mut self, start: NonNull<u8>) {
        self.net(|transport, io| transport.take_back(io, start));
    }

    pub(crate) fn register_eventfd(&mut self, fd: &OwnedFd) -> io::Result<()> {
        self.mesh.waker().wake_host(fd.try_clone()?);
        self.ring.register_eventfd(fd.as_raw_fd())
    }

    /// See `Ring::waitable`.
    pub(crate) fn waitable<'a>(&'a self, eventfd: BorrowedFd<'a>) -> BorrowedFd<'a> {
        self.ring.waitable(eventfd)
    }

    /// Has the transport's device, and messages from other threads, wake whoever waits for the eventfd, until `disarm`.
    /// False when there is something to do first.
    pub(crate) fn arm(&mut self) -> Result<bool, CoreError> {
        if self.net(|transport, io| transport.arm(io)) == Polled::Something {
            return Ok(false);
        }
        if self.ring.queued() > 0 {
            self.ring.submit()?;
        }
        Ok(!self.ring.has_completions() && self.mesh.waker().park())
    }

    /// Nobody waits for the eventfd now.
    pub(crate) fn disarm(&self) {
        self.mesh.waker().unpark();
    }

    pub(crate) fn is_quiet(&mut self) -> bool {
        let ring_quiet = !self.ring.has_deferred() && self.ring.queued() == 0;
        ring_quiet && !self.has_work() && !self.disks.is_polling()
    }
}

impl Drop for CoreEnv {
    fn drop(&mut self) {
        let polled_ended = self.disks.drain_polled();
        if self.ring.drain() && polled_ended {
            return;
        }

        // The kernel may still write into buffers: better to leak them than to have it write into
        // memory that belongs to somebody else by then.
        tracing::error!("operations did not end in time; their memory is not freed");
        std::mem::forget(self.arena.clone());
        std::mem::forget(std::mem::replace(&mut self.wake_count, Box::new(0)));
        let nothing: Box<dyn Transport> = Box::new(super::NoTransport::default());
        std::mem::forget(std::mem::replace(&mut self.transport, nothing));
        self.disks.leak();
    }
}

/// A service and its environment.
pub(crate) struct Core<S: Service + ?Sized> {
    pub(crate) env: CoreEnv,
    // A box, so that the core can be moved whatever the service's size.
    pub(crate) service: Box<S>,
}

impl<S: Service + ?Sized> Core<S> {
    /// Makes the environment and starts the service in it.
    pub(crate) fn new(
        options: CoreOptions,
        transport: Box<dyn Transport>,
        mesh: MeshEnd,
        service: impl FnOnce() -> Box<S>,
    ) -> Result<Self, CoreError> {
        let mut env = CoreEnv::new(options, transport, mesh)?;
        let mut service = service();
        service.start(&mut env);
        Ok(Self { env, service })
    }

    /// Submits, waits at most `wait` when there is nothing to do, and handles one batch. Returns how many
    /// events it had.
    pub(crate) fn turn(&mut self, wait: Duration) -> Result<usize, CoreError> {
        self.env.prepare();
        self.env.enter(wait, self.awaited())?;
        self.env.gather()?;
        Ok(self.dispatch())
    }

    pub(crate) fn awaited(&self) -> Awaited {
        let is_due = self.env.disks.in_flight() > 0 || self.service.awaits_reply();
        if is_due { Awaited::Reply } else { Awaited::Request }
    }

    /// Gives one batch of events to the service, flushes it, and returns the size of the batch.
    fn dispatch(&mut self) -> usize {
        self.env.stats.iterations.add(1);

        let delivered = self.deliver_events();
        if self.env.events.is_empty() {
            // This rewinds the ring buffer, so that the next batch uses memory which is in the cache.
            self.env.events.clear();
        }

        if delivered > 0 {
            self.service.flush(&mut self.env);
            self.record_batch(delivered);
        }
        delivered
    }

    #[inline]
    fn deliver_events(&mut self) -> usize {
        // What the service causes meanwhile belongs to the next batch.
        let limit = self.env.events.len().min(BATCH_EVENTS);
        if limit > 1 {
            self.service.coming(&self.env.events);
        }

        // The batch's time does not count from `now`, which was read before the frames were parsed.
        let begun = if limit > CLOCK_CHECK_EVENTS { clock::mono() } else { self.env.now };
        let mut delivered = 0;
        while delivered < limit
            && let Some(event) = self.env.events.pop_front()
        {
            self.service.event(&mut self.env, event);
            delivered += 1;
            if delivered % CLOCK_CHECK_EVENTS == 0 && clock::mono().since(begun) > BATCH_NS {
                break;
            }
        }
        delivered
    }

    #[inline]
    fn record_batch(&mut self, events: usize) {
        let reaped_at = self.env.now;
        self.env.refresh_now();
        let lag_ns = self.env.now.since(reaped_at);

        let stats = &self.env.stats;
        stats.events.add(events as u64);
        stats.heap_allocations.set(super::heap::allocations_of_this_thread());
        stats.lag_sum_ns.add(lag_ns);
        stats.lag_max_ns.raise_to(lag_ns);
        if lag_ns > STALL_NS {
            stats.stalls.add(1);
        }
    }

    /// Turns until the service is finished.
    pub(crate) fn run(&mut self) -> Result<(), CoreError> {
        while !self.service.finished() {
            self.turn(PARK_MAX)?;
        }
        Ok(())
    }
}

impl Clock for CoreEnv {
    fn now(&self) -> Mono {
        self.now
    }

    fn wall(&self) -> WallMs {
        clock::wall()
    }

    fn busy_ns(&mut self) -> u64 {
        self.busy.read_ns()
    }
}

impl Rng for CoreEnv {
    fn random(&mut self) -> u64 {
        self.random.next()
    }

    #[allow(clippy::disallowed_methods, reason = "the stream is not fit for keys")]
    fn secret_bytes(&mut self) -> Option<[u8; wire::access::SECRET_BYTES]> {
        let mut bytes = [0; wire::access::SECRET_BYTES];
        getrandom::fill(&mut bytes).ok().map(|()| bytes)
    }
}

impl Timers for CoreEnv {
    fn set_timer(&mut self, at: Mono, token: Token) {
        self.timers.set(at, token);
    }
}

impl Disk for CoreEnv {
    fn disk_info(&self, disk: DiskIndex) -> Option<DiskInfo> {
        self.disks.info(disk)
    }

    fn lacks_space(&self, disk: DiskIndex) -> bool {
        self.disks.lacks_space(disk)
    }

    fn submit(&mut self, disk: DiskIndex, op: DiskOp, token: Token) -> Result<(), (Full, DiskOp)> {
        self.disks.submit(&mut self.ring, &mut self.events, disk, op, token)
    }
}

impl Net for CoreEnv {
    fn listen(&mut self, at: SocketAddr, framing: Framing, token: Token) -> Result<SocketAddr, NetError> {
        self.net(|transport, io| transport.listen(io, at, framing, token))
    }

    fn connect(&mut self, to: SocketAddr, framing: Framing) -> ConnId {
        self.net(|transport, io| transport.connect(io, to, framing))
    }

    fn send(&mut self, conn: ConnId, frame: Frame) -> Result<(), Full> {
        self.net(|transport, io| transport.send(io, conn, frame))
    }

    fn send_bytes(&mut self, conn: ConnId, bytes: IoBuf) -> Result<(), Full> {
        self.net(|transport, io| transport.send_bytes(io, conn, bytes))
    }

    fn close(&mut self, conn: ConnId, after_flush: bool) {
        self.net(|transport, io| transport.close(io, conn, after_flush));
    }

    fn protect(&mut self, conn: ConnId, protection: crate::Protection) {
        self.net(|transport, io| transport.protect(io, conn, protection));
    }

    fn expect(&mut self, conn: ConnId, request: u64, into: IoBuf) {
        self.transport.expect(conn, request, into);
    }

    fn delivery(&self, conn: ConnId) -> Option<Delivery> {
        self.transport.delivery(conn)
    }

    fn own_address(&self, conn: ConnId) -> Option<SocketAddr> {
        self.transport.own_address(conn)
    }

    fn peer_process(&self, conn: ConnId) -> Option<u32> {
        self.transport.peer_process(conn)
    }

    fn unsent(&self, conn: ConnId) -> usize {
        self.transport.unsent(conn)
    }

    fn admit_client(&mut self, priority: ClientPriority, core_connections: usize) -> bool {
        open_files::admit_client(priority, core_connections)
    }

    fn shortage(&self) -> Option<Shortage> {
        open_files::shortage(self.now)
    }

    fn lacks_descriptors(&self) -> bool {
        open_files::is_exhausted(self.now)
    }
}

impl Mesh for CoreEnv {
    fn core(&self) -> CoreId {
        self.mesh.core()
    }

    fn post(&mut self, to: CoreId, msg: MeshMsg) -> Result<(), (Full, MeshMsg)> {
        self.mesh.post(to, msg).inspect_err(|_| self.stats.mesh_refusals.add(1))
    }
}

impl Buffers for CoreEnv {
    fn arena(&self) -> &Arena {
        &self.arena
    }
}

#[cfg(test)]
pub(super) mod tests;
