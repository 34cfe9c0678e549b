//! The threads that answer calls to snapshots. Nothing in a snapshot changes, so each gateway runs a read-only leader of its own.

use crate::FilesProtocol;
use crate::gateway::GatewayState;
use client::{ClientCore, ImageHandle, OpenMode};
use files::{Leader, Request};
use files_protocol::Error;
use reactor::Mono;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use volume::{Fault, ReplyTo, VolumeIdentity};
use volume_client::{AnswerMailbox, CallMailbox, ClientConfig, EventLoop, ImageDevice, Mailbox, VolumeRef};

/// The most snapshots that one gateway reads at a time. Beyond that, the reader that has been idle longest is evicted.
const READERS_MAX: usize = 16;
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
pub(crate) struct SnapshotReader {
    thread: JoinHandle<()>,
    control: Arc<ReaderControl>,
    /// The hub has been given the thread's mailbox.
    is_routed: bool,
    last_used: Mono,
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        self.control.should_stop.store(true, Ordering::Relaxed);
    }
}

pub(crate) enum ReaderStatus {
    Absent,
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
    /// Does nothing if the snapshot has a reader already, or if there is no room for one. The caller tries again then.
    pub(crate) fn start_reader(&mut self, snapshot: VolumeRef, name: String) -> Result<(), Error> {
        if self.readers.contains_key(&snapshot) {
            return Ok(());
        }
        if self.readers.len() >= READERS_MAX {
            let Some(victim) = self.longest_idle_reader() else { return Ok(()) };
            self.stop_reader(victim);
        }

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

        let last_used = self.hub.event_loop.mono();
        self.readers.insert(snapshot, SnapshotReader { thread, control, is_routed: false, last_used });
        Ok(())
    }

    fn longest_idle_reader(&self) -> Option<VolumeRef> {
        let idle = self.readers.iter().filter(|(snapshot, _)| !self.hub.has_pending_calls(**snapshot));
        let (snapshot, _) = idle.min_by_key(|(_, reader)| reader.last_used)?;
        Some(*snapshot)
    }

    /// Stops a reader, and returns the error with which its pending calls fail.
    fn stop_reader(&mut self, snapshot: VolumeRef) -> Error {
        let reader = self.readers.remove(&snapshot);
        let has_failed_to_open =
            reader.is_some_and(|reader| reader.thread.is_finished() && reader.control.calls.get().is_none());

        let error = if has_failed_to_open { Error::Io } else { Error::Stale };
        self.hub.close_route(snapshot, error);
        error
    }

    /// Also removes the readers whose threads have ended.
    pub(crate) fn stop_idle_readers(&mut self, now: Mono) {
        let mut expired = Vec::new();
        for (&snapshot, reader) in &self.readers {
            let is_idle =
                !self.hub.has_pending_calls(snapshot) && reader.last_used.plus_ms(IDLE_TIMEOUT_MS) < now;
            if is_idle || reader.thread.is_finished() {
                expired.push(snapshot);
            }
        }

        for snapshot in expired {
            self.stop_reader(snapshot);
        }
    }

    /// Marks a snapshot's reader as used, and routes calls to it as soon as it is ready.
    pub(crate) fn poll_reader(&mut self, snapshot: VolumeRef) -> Result<ReaderStatus, Error> {
        let Some(reader) = self.readers.get_mut(&snapshot) else { return Ok(ReaderStatus::Absent) };
        if reader.thread.is_finished() {
            return Err(self.stop_reader(snapshot));
        }
        reader.last_used = self.hub.event_loop.mono();

        let Some(calls) = reader.control.calls.get() else { return Ok(ReaderStatus::Starting) };
        if !reader.is_routed {
            self.hub.set_local_leader(snapshot, Some(calls.clone()));
            reader.is_routed = true;
        }
        Ok(ReaderStatus::Ready)
    }
}
