//! The threads that answer calls to snapshots. Nothing in a snapshot changes, so each gateway runs a read-only leader of its own.
//!
//! Beyond `READERS_MAX`, snapshots queue for a reader. The invariants:
//!
//! - A reader is never evicted while a call has a ticket for it, so each start serves the calls that have waited for it.
//! - While snapshots wait, a reader gives out tickets only during its time slice. That bounds every wait.

use crate::FilesProtocol;
use crate::gateway::GatewayState;
use client::{ClientCore, ImageHandle, OpenMode};
use files::{Leader, Request};
use files_protocol::Error;
use reactor::Mono;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use volume::{Fault, ReplyTo, VolumeIdentity};
use volume_client::{AnswerMailbox, CallMailbox, ClientConfig, EventLoop, ImageDevice, Mailbox, VolumeRef};

/// The most snapshots that one gateway reads at a time.
const READERS_MAX: usize = 16;
/// A reader is not evicted this soon after a call, because a program needs several calls to read a file.
const LINGER_MS: u64 = 200;
/// How long a busy reader takes new calls while other snapshots wait.
const TIME_SLICE_MS: u64 = 2_000;
/// A reader is stopped after this long without a call.
const IDLE_TIMEOUT_MS: u64 = 30_000;

/// What the gateway and a reader's thread share.
#[derive(Default)]
struct ReaderControl {
    /// The thread sets this once it has opened the snapshot.
    calls: OnceLock<CallMailbox<FilesProtocol>>,
    should_stop: AtomicBool,
}

/// The gateway's handle of a reader's thread. Dropping it stops the thread.
struct SnapshotReader {
    thread: JoinHandle<()>,
    control: Arc<ReaderControl>,
    /// The hub has been given the thread's mailbox.
    is_routed: bool,
    ticket: ReaderTicket,
    last_used: Mono,
    slice_end: Mono,
}

impl SnapshotReader {
    fn is_evictable(&self, now: Mono) -> bool {
        !self.ticket.is_shared() && self.last_used.plus_ms(LINGER_MS).min(self.slice_end) <= now
    }
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        self.control.should_stop.store(true, Ordering::Relaxed);
    }
}

/// Each call keeps a clone of the ticket of its reader, or of its place in the queue, until it ends or is dropped.
#[derive(Clone, Default)]
pub(crate) struct ReaderTicket(Rc<()>);

impl ReaderTicket {
    fn is_shared(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }

    fn is_same(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.0, &other.0)
    }
}

struct QueuedSnapshot {
    snapshot: VolumeRef,
    /// `NAME@SNAPSHOT`.
    name: String,
    ticket: ReaderTicket,
}

#[derive(Default)]
pub(crate) struct SnapshotReaders {
    running: BTreeMap<VolumeRef, SnapshotReader>,
    /// The oldest comes first. A snapshot is listed once, and only while a call waits for it.
    queue: VecDeque<QueuedSnapshot>,
}

impl SnapshotReaders {
    /// Returns `None` if the snapshot has to be queued.
    pub(crate) fn ticket(&self, snapshot: VolumeRef, now: Mono) -> Option<ReaderTicket> {
        if let Some(reader) = self.running.get(&snapshot)
            && (self.queue.is_empty() || now < reader.slice_end)
        {
            return Some(reader.ticket.clone());
        }

        let queued = self.queue.iter().find(|queued| queued.snapshot == snapshot)?;
        Some(queued.ticket.clone())
    }

    pub(crate) fn enqueue(&mut self, snapshot: VolumeRef, name: String, now: Mono) -> ReaderTicket {
        // Another call may have been faster to look up the name.
        if let Some(ticket) = self.ticket(snapshot, now) {
            return ticket;
        }

        let ticket = ReaderTicket::default();
        self.queue.push_back(QueuedSnapshot { snapshot, name, ticket: ticket.clone() });
        ticket
    }

    pub(crate) fn note_answer(&mut self, snapshot: VolumeRef, now: Mono) {
        if let Some(reader) = self.running.get_mut(&snapshot) {
            reader.last_used = now;
        }
    }

    fn find_victim(&self, now: Mono) -> Option<VolumeRef> {
        let evictable = self.running.iter().filter(|(_, reader)| reader.is_evictable(now));
        let (snapshot, _) = evictable.min_by_key(|(_, reader)| reader.last_used)?;
        Some(*snapshot)
    }
}

pub(crate) enum ReaderStatus {
    /// The ticket is void, so the call needs another.
    Absent,
    Queued,
    Starting,
    Ready,
}

struct ReaderThread {
    setup: ClientConfig,
    /// `NAME@SNAPSHOT`.
    name: String,
    snapshot: VolumeRef,
    control: Arc<ReaderControl>,
    answers: AnswerMailbox<FilesProtocol>,
}

impl ReaderThread {
    fn run(self) {
        match self.serve() {
            Ok(()) | Err(volume_client::Error::Cancelled) => {}
            // The snapshot was removed, or the reader was stopped during a read.
            Err(volume_client::Error::Volume(volume::Error::Device(Fault::Lost))) => {}
            Err(error) => tracing::warn!("snapshot {} cannot be read: {error}", self.name),
        }
    }

    fn serve(&self) -> Result<(), volume_client::Error> {
        let control = self.control.clone();
        let should_continue = move || !control.should_stop.load(Ordering::Relaxed);

        let event_loop = Rc::new(RefCell::new(EventLoop::start(&self.setup)?));
        let image_name = placement::files::image_name(&self.name);
        let image = event_loop.borrow_mut().open(&image_name, OpenMode::Maintenance, &should_continue)?;

        // The other fields matter only to a leader that writes.
        let identity = VolumeIdentity {
            image: self.snapshot.image,
            snapshot: self.snapshot.snapshot,
            ..VolumeIdentity::default()
        };
        let device = ImageDevice::boxed(&event_loop, image, should_continue.clone());
        let now = event_loop.borrow_mut().now();
        let mut leader = Leader::open(device, identity, now)?;

        let calls = self.control.calls.get_or_init(|| Mailbox::new(event_loop.borrow().poster()));
        while should_continue() && self.is_own_snapshot(event_loop.borrow().client(), image) {
            self.turn(&mut leader, &event_loop, calls)?;
        }
        Ok(())
    }

    /// Whether the open image still exists and is the right one. It was opened by a name, which may have been reused.
    fn is_own_snapshot(&self, client: &ClientCore, image: ImageHandle) -> bool {
        let Some(info) = client.info(image) else { return false };
        let opened = VolumeRef { image: info.id, snapshot: client.snapshot_of(image) };
        !info.removed && opened == self.snapshot
    }

    /// The leader's device borrows the event loop, so no borrow may last while the leader runs.
    fn turn(
        &self,
        leader: &mut Leader,
        event_loop: &RefCell<EventLoop>,
        calls: &CallMailbox<FilesProtocol>,
    ) -> Result<(), volume_client::Error> {
        // The only events are the mailbox's wakeups.
        while event_loop.borrow_mut().next_event().is_some() {}

        for (id, call) in calls.take() {
            leader.submit(Request { reply_to: ReplyTo { connection: 0, request: id }, gateway: 0, call });
        }
        let now = event_loop.borrow_mut().now();
        leader.turn(now)?;

        // A snapshot needs no hold, so these times pass the leader's check of it.
        let answers = leader.answers(Mono(0), Mono(1));
        self.answers.put(answers.map(|(reply_to, answer)| (reply_to.request, answer)).collect());

        // The wakeups of calls that arrived while the database waited are used up.
        let timeout_ns = if calls.is_empty() { leader.due().since(now.mono) } else { 0 };
        event_loop.borrow_mut().poll(Duration::from_nanos(timeout_ns))
    }
}

impl GatewayState {
    /// Gives readers to the first snapshots in the queue, as far as there is room.
    fn admit_queued(&mut self, now: Mono) -> Result<(), Error> {
        self.readers.queue.retain(|queued| queued.ticket.is_shared());

        while let Some(next) = self.readers.queue.pop_front() {
            if let Some(reader) = self.readers.running.get_mut(&next.snapshot) {
                reader.slice_end = now.plus_ms(TIME_SLICE_MS);
                reader.last_used = now;
                continue;
            }

            if self.readers.running.len() >= READERS_MAX {
                let Some(victim) = self.readers.find_victim(now) else {
                    self.readers.queue.push_front(next);
                    break;
                };
                self.stop_reader(victim);
            }
            self.start_reader(next, now)?;
        }
        Ok(())
    }

    fn start_reader(&mut self, queued: QueuedSnapshot, now: Mono) -> Result<(), Error> {
        let QueuedSnapshot { snapshot, name, ticket } = queued;
        let control = Arc::new(ReaderControl::default());
        let reader = ReaderThread {
            setup: self.hub.setup().clone(),
            name,
            snapshot,
            control: control.clone(),
            answers: self.hub.local_answers(),
        };
        #[allow(clippy::disallowed_methods, reason = "SQLite blocks")]
        let builder = std::thread::Builder::new().name("snapshot".into());
        let thread = builder.spawn(move || reader.run()).map_err(|_| Error::Io)?;

        let slice_end = now.plus_ms(TIME_SLICE_MS);
        let reader = SnapshotReader { thread, control, is_routed: false, ticket, last_used: now, slice_end };
        self.readers.running.insert(snapshot, reader);
        Ok(())
    }

    /// Stops a reader, and returns the error with which its pending calls fail.
    fn stop_reader(&mut self, snapshot: VolumeRef) -> Error {
        let reader = self.readers.running.remove(&snapshot);
        let has_failed_to_open =
            reader.is_some_and(|reader| reader.thread.is_finished() && reader.control.calls.get().is_none());

        let error = if has_failed_to_open { Error::Io } else { Error::Stale };
        self.hub.close_route(snapshot, error);
        error
    }

    /// Whether a snapshot's tenant is suspended. Its reader needs no leader, so holding back the calls does not end it.
    pub(crate) fn is_suspended(&self, snapshot: VolumeRef) -> bool {
        self.hub.catalog().is_suspended(snapshot.image)
    }

    /// Also removes the readers whose threads have ended, and those of suspended tenants.
    pub(crate) fn stop_idle_readers(&mut self, now: Mono) {
        let mut expired = Vec::new();
        for (&snapshot, reader) in &self.readers.running {
            let is_idle = !reader.ticket.is_shared() && reader.last_used.plus_ms(IDLE_TIMEOUT_MS) < now;
            if is_idle || reader.thread.is_finished() || self.is_suspended(snapshot) {
                expired.push(snapshot);
            }
        }

        for snapshot in expired {
            self.stop_reader(snapshot);
        }
    }

    /// Advances the queue, and routes calls to a ticket's reader as soon as that is ready.
    pub(crate) fn poll_reader(
        &mut self,
        snapshot: VolumeRef,
        ticket: &ReaderTicket,
    ) -> Result<ReaderStatus, Error> {
        let now = self.hub.event_loop.mono();
        self.admit_queued(now)?;
        if self.readers.queue.iter().any(|queued| queued.ticket.is_same(ticket)) {
            return Ok(ReaderStatus::Queued);
        }

        let reader = self.readers.running.get_mut(&snapshot).filter(|reader| reader.ticket.is_same(ticket));
        let Some(reader) = reader else { return Ok(ReaderStatus::Absent) };
        if reader.thread.is_finished() {
            return Err(self.stop_reader(snapshot));
        }

        let Some(calls) = reader.control.calls.get() else { return Ok(ReaderStatus::Starting) };
        if !reader.is_routed {
            self.hub.set_local_leader(snapshot, Some(calls.clone()));
            reader.is_routed = true;
            reader.slice_end = now.plus_ms(TIME_SLICE_MS);
        }
        Ok(ReaderStatus::Ready)
    }
}
