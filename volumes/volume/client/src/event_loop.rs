//! One thread's event loop. It drives a client of images, and queues the events of all other connections for its owner.

use crate::Error;
use client::{
    AdminDone, ClientCore, ImageHandle, IoDone, IoError, Op, OpenMode, Options, Program, SubmitError,
};
use drystone::{KeySource, NodeAddresses, TransportChoice};
use net_tcp::TcpTransport;
use reactor::backend::{CoreOptions, ForeignCore, Poster};
use reactor::{ConnId, Env, Event, Mono, Service};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::OwnedFd;
use std::time::{Duration, SystemTime};
use volume::{Now, WallTime};
use wire::control::{KeyValue, MetaReply, MetaRequest};

/// The memory for received data. Its pages are allocated when they are first used.
pub const ARENA_BYTES: usize = 64 << 20;
const READ_KEY_MS: u64 = 5_000;
/// How often a blocking wait checks whether it has been cancelled.
pub(crate) const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How to reach the cluster.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The control addresses of any of the cluster's nodes.
    pub addresses: NodeAddresses,
    /// The transport for data.
    pub transport: TransportChoice,
    /// The name under which this program is listed as a user of images.
    pub program: String,
    pub key: KeySource,
    /// A command works on the volumes of suspended tenants too, if its key may. A gateway that serves clients does not.
    pub is_command: bool,
}

impl ClientConfig {
    /// Takes the transport and the key from the environment.
    pub fn new(addresses: impl Into<NodeAddresses>, program: impl Into<String>) -> Self {
        Self {
            addresses: addresses.into(),
            transport: TransportChoice::from_environment(),
            program: program.into(),
            key: KeySource::default(),
            is_command: false,
        }
    }
}

/// Where the thread of an event loop sleeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitMode {
    /// In [`EventLoop::poll`].
    Poll,
    /// In another runtime, which watches [`EventLoop::event_fd`] and calls [`EventLoop::step`].
    EventFd,
}

/// Divides the reactor's events between the client and the loop's owner.
struct Dispatcher {
    client: ClientCore,
    owner_connections: BTreeSet<ConnId>,
    owner_events: VecDeque<Event>,
}

impl Service for Dispatcher {
    fn start(&mut self, env: &mut dyn Env) {
        self.client.start(env);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let is_for_owner = match &event {
            Event::Accepted { conn, .. } => self.owner_connections.insert(*conn),
            Event::Closed { conn, .. } => self.owner_connections.remove(conn),
            Event::Connected { conn } | Event::Frame { conn, .. } | Event::Bytes { conn, .. } => {
                self.owner_connections.contains(conn)
            }
            Event::Mesh { .. } => true,
            Event::Timer { .. } | Event::DiskDone { .. } => false,
        };

        if is_for_owner {
            self.owner_events.push_back(event);
        } else {
            self.client.event(env, event);
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.client.flush(env);
    }
}

struct QueuedIo {
    op: Op,
    user_data: u64,
}

pub struct EventLoop {
    core: ForeignCore<Dispatcher>,
    /// The operations for which the client had no room, in order. Each image has its own queue, so that a volume whose pool is
    /// stopped holds up no other.
    backlog: BTreeMap<ImageHandle, VecDeque<QueuedIo>>,
    /// The completions of operations that the client has refused, and those that were put back.
    refused: VecDeque<IoDone>,
    /// The results that have come while `read_keys` waited for its own.
    deferred_admin: VecDeque<AdminDone>,
}

fn new_client(setup: &ClientConfig) -> Result<ClientCore, Error> {
    setup.key.check().map_err(Error::transport)?;

    let addresses = setup.addresses.clone();
    let mut client = ClientCore::new(addresses.current(), Options::default());
    client.set_address_source(move || addresses.current());
    client.set_program(Program { program: setup.program.clone(), ..drystone::this_program() });
    client.set_host(drystone::this_host());
    client.enable_fair_sharing();
    client.declare_private_buffers();

    let key = setup.key.clone();
    client.set_key(move |cluster| key.now(cluster));
    Ok(client)
}

impl EventLoop {
    /// Creates the loop. It connects to the cluster with the first `poll`.
    pub fn start(setup: &ClientConfig) -> Result<Self, Error> {
        Self::with_wait_mode(setup, WaitMode::Poll)
    }

    pub(crate) fn with_wait_mode(setup: &ClientConfig, wait_mode: WaitMode) -> Result<Self, Error> {
        let client = new_client(setup)?;
        let dispatcher =
            Dispatcher { client, owner_connections: BTreeSet::new(), owner_events: VecDeque::new() };

        let plan = net_rdma::Plan { choice: setup.transport, ..net_rdma::Plan::default() };
        let transport =
            plan.transport(TcpTransport::boxed, TcpTransport::beneath).map_err(Error::transport)?;

        let options = CoreOptions {
            arena_bytes: ARENA_BYTES,
            registered_bytes_max: 0,
            spin: Duration::ZERO,
            // A ring that defers its work to one thread signals the descriptor milliseconds late when data arrives.
            movable: wait_mode == WaitMode::EventFd,
            ..CoreOptions::default()
        };
        let core = ForeignCore::new(options, transport, dispatcher)?;
        Ok(Self { core, backlog: BTreeMap::new(), refused: VecDeque::new(), deferred_admin: VecDeque::new() })
    }

    /// Sends what is queued, and receives what has arrived. It sleeps only if no completion is waiting to be taken.
    pub fn poll(&mut self, timeout: Duration) -> Result<(), Error> {
        self.submit_backlog();

        let has_completions = !self.refused.is_empty() || self.client().has_done();
        let sleep = if has_completions || timeout.is_zero() { None } else { Some(timeout) };
        self.core.poll(sleep)?;
        Ok(())
    }

    /// A descriptor that becomes readable when `step` has something to do.
    pub fn event_fd(&mut self) -> std::io::Result<OwnedFd> {
        self.core.event_fd()?.try_clone_to_owned()
    }

    /// Polls without sleeping. Returns how long the owner may wait for `event_fd` before the next step.
    pub fn step(&mut self) -> Result<Duration, Error> {
        self.submit_backlog();

        let event_count = self.core.poll(None)?;
        if event_count > 0 {
            return Ok(Duration::ZERO);
        }
        Ok(self.core.next_due().unwrap_or(Duration::MAX))
    }

    pub fn client(&self) -> &ClientCore {
        &self.core.service().client
    }

    /// Lends the client and the reactor's environment.
    pub fn with<R>(&mut self, call: impl FnOnce(&mut ClientCore, &mut dyn Env) -> R) -> R {
        self.core.with(|dispatcher, env| call(&mut dispatcher.client, env))
    }

    /// Directs the events of an outgoing connection to `next_event`.
    pub(crate) fn claim_connection(&mut self, conn: ConnId) {
        self.core.service_mut().owner_connections.insert(conn);
    }

    /// The next event of the owner's connections, or message from another thread.
    pub fn next_event(&mut self) -> Option<Event> {
        self.core.service_mut().owner_events.pop_front()
    }

    pub fn has_events(&self) -> bool {
        !self.core.service().owner_events.is_empty()
    }

    /// The next result of the client's `open`, `meta` or `watch`.
    pub fn next_admin(&mut self) -> Option<AdminDone> {
        self.deferred_admin.pop_front().or_else(|| self.core.service_mut().client.poll_admin())
    }

    /// Reads the first keys below a prefix, and blocks for at most `READ_KEY_MS`. All other events stay queued.
    pub fn read_keys(&mut self, prefix: &str, limit: u32) -> Result<Vec<KeyValue>, Error> {
        let own = self
            .with(|client, env| client.meta(env, MetaRequest::Range { prefix: prefix.to_owned(), limit }));

        let deadline = self.mono().plus_ms(READ_KEY_MS);
        while self.mono() < deadline {
            match self.core.service_mut().client.poll_admin() {
                Some(AdminDone::Meta { ticket, result }) if ticket == own => {
                    let MetaReply::Range { items, .. } = result? else { break };
                    return Ok(items);
                }
                Some(other) => self.deferred_admin.push_back(other),
                None => self.poll(CANCEL_CHECK_INTERVAL)?,
            }
        }
        Err(Error::Cancelled)
    }

    /// A handle with which other threads send messages to this loop, and so wake it.
    pub fn poster(&self) -> Poster {
        self.core.poster()
    }

    /// Reads the monotonic clock.
    pub fn mono(&mut self) -> Mono {
        self.core.now()
    }

    /// Reads the monotonic clock and the wall clock. A date before 1970 counts as the start of that year.
    #[allow(clippy::disallowed_methods, reason = "the times of files have nanoseconds")]
    pub fn now(&mut self) -> Now {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let wall = WallTime::new(since_epoch.as_secs() as i64, since_epoch.subsec_nanos());
        Now { mono: self.mono(), wall }
    }

    /// Opens an image, and blocks until it is open. Other results of the client are dropped meanwhile.
    pub fn open(
        &mut self,
        name: &str,
        mode: OpenMode,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<ImageHandle, Error> {
        self.with(|client, env| client.open(env, name, mode));

        while should_continue() {
            match self.next_admin() {
                Some(AdminDone::Opened { result, .. }) => return Ok(result?),
                Some(_) => {}
                None => self.poll(CANCEL_CHECK_INTERVAL)?,
            }
        }
        Err(Error::Cancelled)
    }

    /// Starts an operation, now or when the client has room. A refusal arrives as a completion.
    pub(crate) fn submit(&mut self, image: ImageHandle, op: Op, user_data: u64) {
        let io = QueuedIo { op, user_data };
        if let Some(queue) = self.backlog.get_mut(&image) {
            queue.push_back(io);
        } else if let Err(io) = self.try_submit(image, io) {
            self.backlog.insert(image, VecDeque::from([io]));
        }
    }

    fn submit_backlog(&mut self) {
        if self.backlog.is_empty() {
            return;
        }

        let mut backlog = std::mem::take(&mut self.backlog);
        backlog.retain(|image, queue| {
            while let Some(io) = queue.pop_front() {
                if let Err(io) = self.try_submit(*image, io) {
                    queue.push_front(io);
                    break;
                }
            }
            !queue.is_empty()
        });
        self.backlog = backlog;
    }

    /// Returns the operation if the client has no room for it.
    fn try_submit(&mut self, image: ImageHandle, io: QueuedIo) -> Result<(), QueuedIo> {
        let QueuedIo { op, user_data } = io;
        let error = match self.with(|client, env| client.submit(env, image, op, user_data)) {
            Ok(_) => return Ok(()),
            Err((SubmitError::Busy, op)) => return Err(QueuedIo { op, user_data }),
            Err((SubmitError::NotOpen | SubmitError::NotAllowed, _)) => IoError::FENCED,
            Err((SubmitError::ImageRemoved, _)) => IoError::ImageRemoved,
            Err(_) => IoError::Invalid,
        };

        let done = IoDone { ticket: client::Ticket(0), user: user_data, result: Err(error), buf: None };
        self.refused.push_back(done);
        Ok(())
    }

    /// Has `next_io` return these completions again.
    pub(crate) fn put_back(&mut self, completions: Vec<IoDone>) {
        self.refused.extend(completions);
    }

    pub(crate) fn next_io(&mut self) -> Option<IoDone> {
        self.refused.pop_front().or_else(|| self.core.service_mut().client.poll())
    }
}
