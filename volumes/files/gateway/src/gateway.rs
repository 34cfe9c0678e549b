//! The gateway's loop, its tasks and timers, and the entry points for calls.

use crate::images::ImageState;
use crate::protocol::volume_of;
use crate::revival::call_reviving;
use crate::snapshot_reader::SnapshotReaders;
use crate::{FilesProtocol, WriteKind};
use client::{AdminDone, AdminError, AdminTicket, ClientCore};
use files_protocol::{
    Answer, Attr, Call, Credentials, Error, FileSystem, Files, Handle, IO_BYTES_MAX, IdempotencyKey, Op,
};
use reactor::backend::Poster;
use reactor::{Env, Event, IoBuf, Mono};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use volume_client::{
    AnswerMailbox, CallMailbox, ChangeLog, ClientConfig, Executor, Hub, METADATA_PING_MS, Promise, TaskId,
    VolumeInfo, VolumeRef, promise,
};
use wire::{ClusterId, ImageId, SessionId};

/// How often idle images and snapshot readers are closed.
const CLEANUP_INTERVAL_MS: u64 = 500;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    deadline: Mono,
    id: u64,
}

/// The catalog's volumes as [`Files::file_systems`] returns them. NFS needs them for each request, so they are converted only once.
struct FileSystemList {
    source: Rc<[VolumeInfo]>,
    file_systems: Rc<[FileSystem]>,
}

pub(crate) struct GatewayState {
    pub hub: Hub<FilesProtocol>,
    pub images: BTreeMap<VolumeRef, ImageState>,
    pub readers: SnapshotReaders,
    timers: BTreeMap<TimerKey, Promise<()>>,
    list: Option<FileSystemList>,
    next_cleanup: Mono,
}

/// Whether a volume is gone for good, or has been rolled back since a mount opened it.
fn is_stale(hub: &Hub<FilesProtocol>, images: &BTreeMap<VolumeRef, ImageState>, volume: VolumeRef) -> bool {
    let state = images.get(&volume).or_else(|| images.get(&VolumeRef::live(volume.image)));
    let Some(image) = state.and_then(ImageState::pinned_handle) else {
        return hub.catalog().is_gone(volume.image);
    };

    let client = hub.event_loop.client();
    let is_live = client.snapshot_of(image).is_none();
    let is_rolled_back = is_live && hub.catalog().generation(volume.image) > client.generation_of(image);
    is_rolled_back || client.info(image).is_none_or(|info| info.removed)
}

impl GatewayState {
    /// Sends the queued calls, sleeps for at most `timeout`, and handles what has arrived.
    fn poll(&mut self, timeout: Duration) -> Result<(), volume_client::Error> {
        let now = self.hub.event_loop.mono();
        let until_deadline = Duration::from_nanos(self.next_deadline().since(now));
        let timeout = self.hub.flush(now).min(until_deadline).min(timeout);
        self.hub.event_loop.poll(timeout)?;

        let now = self.hub.event_loop.mono();
        let has_metadata_changed = self.hub.dispatch(now);
        self.fire_timers(now);

        if has_metadata_changed {
            self.refresh_list();
        }
        if has_metadata_changed || now >= self.next_cleanup {
            self.clean_up(now);
        }
        Ok(())
    }

    fn next_deadline(&self) -> Mono {
        match self.timers.keys().next() {
            Some(timer) => timer.deadline.min(self.next_cleanup),
            None => self.next_cleanup,
        }
    }

    fn fire_timers(&mut self, now: Mono) {
        while let Some(timer) = self.timers.first_entry()
            && timer.key().deadline <= now
        {
            timer.remove().resolve(());
        }
    }

    fn refresh_list(&mut self) {
        let Some(volumes) = self.hub.catalog().volumes() else { return };
        if self.list.as_ref().is_some_and(|list| Rc::ptr_eq(&list.source, volumes)) {
            return;
        }

        let file_systems = volumes
            .iter()
            .map(|volume| FileSystem::new(volume.image, &volume.name, volume.options.clone()))
            .collect();
        self.list = Some(FileSystemList { source: volumes.clone(), file_systems });
    }

    fn clean_up(&mut self, now: Mono) {
        self.next_cleanup = now.plus_ms(CLEANUP_INTERVAL_MS);

        self.timers.retain(|_, promise| promise.is_awaited());
        self.hub.prune_routes(|hub, volume| is_stale(hub, &self.images, volume), Error::Stale);
        self.stop_idle_readers(now);
        self.close_idle_images(now);
    }
}

struct GatewayInner {
    state: RefCell<GatewayState>,
    executor: Executor,
}

/// One thread's access to all file systems of a cluster. Clones refer to the same gateway.
#[derive(Clone)]
pub struct Gateway {
    inner: Rc<GatewayInner>,
}

impl Gateway {
    /// Creates the gateway. It connects to the cluster in its first turn.
    pub fn start(setup: &ClientConfig) -> Result<Self, volume_client::Error> {
        let state = GatewayState {
            hub: Hub::start(setup)?,
            images: BTreeMap::new(),
            readers: SnapshotReaders::default(),
            timers: BTreeMap::new(),
            list: None,
            next_cleanup: Mono(0),
        };
        let inner = GatewayInner { state: RefCell::new(state), executor: Executor::default() };
        Ok(Self { inner: Rc::new(inner) })
    }

    /// The borrow must never be held across an `await`.
    pub(crate) fn state(&self) -> RefMut<'_, GatewayState> {
        self.inner.state.borrow_mut()
    }

    /// Runs the tasks that are ready, sleeps for at most `timeout`, and runs those that are ready then. Tasks must not call it.
    pub fn turn(&self, timeout: Duration) -> Result<(), volume_client::Error> {
        let has_run = self.inner.executor.run_until_stalled();

        let owner_may_have_work = has_run || self.state().hub.has_events();
        let timeout = if owner_may_have_work { Duration::ZERO } else { timeout };
        self.state().poll(timeout)?;

        self.inner.executor.run_until_stalled();
        Ok(())
    }

    /// Takes turns until a future is ready.
    pub fn block_on<T>(
        &self,
        timeout: Duration,
        future: impl Future<Output = T>,
    ) -> Result<T, volume_client::Error> {
        let mut future = std::pin::pin!(future);
        let deadline = self.now().plus_ms(timeout.as_millis() as u64);

        // The future is polled after every turn, so it needs no waker.
        let mut context = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
                return Ok(value);
            }

            let remaining = Duration::from_nanos(deadline.since(self.now()));
            if remaining.is_zero() {
                return Err(volume_client::Error::TimedOut);
            }
            self.turn(remaining)?;
        }
    }

    /// The next event of the owner's listeners and their connections, or message from another thread.
    pub fn next_event(&self) -> Option<Event> {
        self.state().hub.next_event()
    }

    /// Lends the reactor's environment.
    pub fn with_env<R>(&self, call: impl FnOnce(&mut dyn Env) -> R) -> R {
        self.state().hub.event_loop.with(|_, env| call(env))
    }

    /// A handle with which other threads send messages to `next_event`.
    pub fn poster(&self) -> Poster {
        self.state().hub.event_loop.poster()
    }

    /// Tasks are first polled in the order in which they were spawned.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> TaskId {
        self.inner.executor.spawn(Box::pin(task))
    }

    /// Drops a task, unless it has ended.
    pub fn cancel(&self, task: TaskId) {
        self.inner.executor.cancel(task);
    }

    pub async fn sleep(&self, ms: u64) {
        let deadline = self.now().plus_ms(ms);
        let id = self.state().hub.next_id();

        let (promise, elapsed) = promise();
        self.state().timers.insert(TimerKey { deadline, id }, promise);
        elapsed.await;
    }

    /// Completes when the nodes reject this gateway for good, as after a rebuild of the metadata.
    pub async fn wait_for_rejection(&self) -> AdminError {
        loop {
            if let Some(error) = self.state().hub.rejection() {
                return error.clone();
            }
            self.sleep(METADATA_PING_MS).await;
        }
    }

    /// Whether a root that `open` has returned is that of a live file system.
    pub fn is_writable(&self, root: Handle) -> bool {
        root.snapshot.is_none()
    }

    /// The cluster's id, once a node has answered.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state().hub.event_loop.client().cluster()
    }

    /// The session by which leaders know this gateway.
    pub fn session(&self) -> SessionId {
        self.state().hub.session()
    }

    /// The mailbox in which leaders of this process put their answers.
    pub fn local_answers(&self) -> AnswerMailbox<FilesProtocol> {
        self.state().hub.local_answers()
    }

    /// Sends a file system's calls to a leader in this process, or with `None` over the network again.
    pub fn set_local_leader(&self, image: ImageId, leader: Option<CallMailbox<FilesProtocol>>) {
        self.state().hub.set_local_leader(VolumeRef::live(image), leader);
    }

    /// Lends the volatile changes since the last `Op::Sync`. `None` if the file system is gone.
    pub fn with_change_log<T>(
        &self,
        image: ImageId,
        inspect: impl FnOnce(&mut ChangeLog<FilesProtocol>) -> T,
    ) -> Option<T> {
        self.state().hub.change_log(VolumeRef::live(image)).map(inspect)
    }

    /// Starts the client's `open` or `meta`, and waits for the result.
    pub(crate) async fn admin(
        &self,
        request: impl FnOnce(&mut ClientCore, &mut dyn Env) -> AdminTicket,
    ) -> AdminDone {
        let done = self.state().hub.submit_admin(request);
        done.await
    }

    /// Works like [`Files::write_from`], on a copy of the bytes.
    pub async fn write(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: Option<u64>,
        bytes: &[u8],
    ) -> Answer {
        let buf = IoBuf::from_vec(bytes.to_vec()).map_err(|_| Error::Io)?;
        self.write_buffer(credentials, file, offset, buf, WriteKind::Plain).await
    }

    /// Carries a call to its leader, with an idempotency key if it has none yet.
    pub(crate) async fn forward(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        let volume = volume_of(handle);
        let answer = {
            let mut state = self.state();
            if is_stale(&state.hub, &state.images, volume) {
                return Err(Error::Stale);
            }

            let mut call = Call { credentials: credentials.clone(), handle, op };
            if call.credentials.idempotency_key.is_none() {
                call.credentials.idempotency_key = Some(IdempotencyKey(state.hub.next_idempotency_key()));
            }
            state.hub.forward(volume, call)
        };
        answer.await
    }
}

impl Files for Gateway {
    async fn call(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        call_reviving(credentials, handle, op, async |op| self.route_call(credentials, handle, op).await)
            .await
    }

    async fn read(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), Error> {
        self.read_direct(credentials, file, offset, len.min(IO_BYTES_MAX as u32)).await
    }

    async fn write_from(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: Option<u64>,
        buf: IoBuf,
    ) -> Answer {
        self.write_buffer(credentials, file, offset, buf, WriteKind::Plain).await
    }

    fn file_systems(&self) -> Option<Rc<[FileSystem]>> {
        self.state().list.as_ref().map(|list| list.file_systems.clone())
    }

    fn now(&self) -> Mono {
        self.state().hub.event_loop.mono()
    }
}
