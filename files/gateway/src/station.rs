//! One thread's loop: a client of images, and beside it connections of the owner's own.

use crate::Error;
use client::{
    AdminDone, ClientCore, ImageHandle, IoDone, IoError, Op, OpenMode, Options, Program, SubmitError,
};
use drystone::{KeySource, TransportChoice};
use files::Now;
use net_tcp::TcpTransport;
use reactor::backend::{CoreError, CoreOptions, ForeignCore, Poster};
use reactor::{ConnId, Env, Event, Mono, Service};
use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

/// Memory for what arrives. Taken when first used.
const ARENA_BYTES: usize = 64 << 20;

/// How to reach the cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Control addresses of any of its nodes.
    pub addresses: Vec<SocketAddr>,
    /// For data.
    pub transport: TransportChoice,
    /// The name under which it has images open.
    pub program: String,
    /// Its key.
    pub key: KeySource,
}

impl Setup {
    /// With the transport and the key of the environment.
    pub fn new(addresses: Vec<SocketAddr>, program: impl Into<String>) -> Self {
        let (transport, key) = (TransportChoice::from_environment(), KeySource::default());
        Self { addresses, transport, program: program.into(), key }
    }
}

struct Wiring {
    client: ClientCore,
    /// Connections that are not the client's.
    own: BTreeSet<ConnId>,
    events: VecDeque<Event>,
}

impl Service for Wiring {
    fn start(&mut self, env: &mut dyn Env) {
        self.client.start(env);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let is_own = match &event {
            Event::Accepted { conn, .. } => self.own.insert(*conn),
            Event::Closed { conn, .. } => self.own.remove(conn),
            Event::Connected { conn } | Event::Frame { conn, .. } | Event::Bytes { conn, .. } => {
                self.own.contains(conn)
            }
            Event::Mesh { .. } => true,
            Event::Timer { .. } | Event::DiskDone { .. } => false,
        };
        if is_own { self.events.push_back(event) } else { self.client.event(env, event) }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.client.flush(env);
    }
}

/// See the module.
pub struct EventLoop {
    core: ForeignCore<Wiring>,
    /// Operations for which the client had no room, in order.
    backlog: VecDeque<(ImageHandle, Op, u64)>,
    refused: VecDeque<IoDone>,
}

impl EventLoop {
    /// Connecting begins with the first `poll`.
    pub fn start(setup: &Setup) -> Result<Self, Error> {
        Self::start_for(setup, false)
    }

    /// The same for an owner that may sleep elsewhere, and waits for `event_fd`.
    pub(crate) fn start_for(setup: &Setup, sleeps_elsewhere: bool) -> Result<Self, Error> {
        let failed = |error: Box<dyn std::error::Error + Send + Sync>| CoreError::Transport(error);
        setup.key.check().map_err(|error| failed(error.into()))?;
        let mut client = ClientCore::new(setup.addresses.clone(), Options::default());
        client.set_program(Program { program: setup.program.clone(), ..drystone::this_program() });
        client.set_host(drystone::this_host());
        let key = setup.key.clone();
        client.set_key(move |cluster| key.now(cluster));
        let plan = net_rdma::Plan { choice: setup.transport, ..net_rdma::Plan::default() };
        let transport = plan
            .transport(TcpTransport::boxed, TcpTransport::beneath)
            .map_err(|error| failed(error.into()))?;
        let options = CoreOptions {
            arena_bytes: ARENA_BYTES,
            registered_bytes_max: 0,
            spin: Duration::ZERO,
            // A ring that defers its work to one thread signals the descriptor milliseconds late when data arrives.
            movable: sleeps_elsewhere,
            ..CoreOptions::default()
        };
        let core = ForeignCore::new(
            options,
            transport,
            Wiring { client, own: BTreeSet::new(), events: VecDeque::new() },
        )?;
        Ok(Self { core, backlog: VecDeque::new(), refused: VecDeque::new() })
    }

    /// Sends what is queued, and takes what has come. It sleeps only while nothing waits to be taken.
    pub fn poll(&mut self, wait: Duration) -> Result<(), Error> {
        self.resubmit();
        let is_idle = self.refused.is_empty() && !self.client().has_done();
        self.core.poll(Some(wait).filter(|wait| is_idle && !wait.is_zero()))?;
        Ok(())
    }

    /// For an owner that sleeps elsewhere: it becomes readable when `step` has something to do.
    pub fn event_fd(&mut self) -> std::io::Result<std::os::fd::OwnedFd> {
        self.core.event_fd()?.try_clone_to_owned()
    }

    /// As `poll`, and never sleeps. Returns how long the owner may wait for the descriptor before the next step.
    pub fn step(&mut self) -> Result<Duration, Error> {
        self.resubmit();
        let events = self.core.poll(None)?;
        Ok(if events > 0 { Duration::ZERO } else { self.core.next_due().unwrap_or(Duration::MAX) })
    }

    /// The client.
    pub fn client(&self) -> &ClientCore {
        &self.core.service().client
    }

    /// Calls the client, or the environment.
    pub fn with<R>(&mut self, call: impl FnOnce(&mut ClientCore, &mut dyn Env) -> R) -> R {
        self.core.with(|wiring, env| call(&mut wiring.client, env))
    }

    /// The events of this connection are the owner's.
    pub(crate) fn claim(&mut self, conn: ConnId) {
        self.core.service_mut().own.insert(conn);
    }

    /// The next event of the owner's connections, or message from another thread.
    pub fn next_event(&mut self) -> Option<Event> {
        self.core.service_mut().events.pop_front()
    }

    /// Whether `next_event` has something.
    pub fn has_events(&self) -> bool {
        !self.core.service().events.is_empty()
    }

    /// The next result of the client's `open`, `meta` or `watch`.
    pub fn next_admin(&mut self) -> Option<AdminDone> {
        self.core.service_mut().client.poll_admin()
    }

    /// Wakes `poll`.
    pub fn poster(&self) -> Poster {
        self.core.poster()
    }

    /// The monotonic clock.
    pub fn mono(&mut self) -> Mono {
        self.core.now()
    }

    /// Both clocks.
    #[allow(clippy::disallowed_methods, reason = "the times of files have nanoseconds")]
    pub fn now(&mut self) -> Now {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Now { mono: self.mono(), wall: volume::WallTime::new(since.as_secs() as i64, since.subsec_nanos()) }
    }

    /// Opens an image, and waits for that. Other results of the client are dropped meanwhile.
    pub fn open(
        &mut self,
        name: &str,
        mode: OpenMode,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<ImageHandle, Error> {
        self.with(|client, env| client.open(env, name, mode));
        while goes_on() {
            match self.next_admin() {
                Some(AdminDone::Opened { result, .. }) => return Ok(result?),
                Some(_) => {}
                None => self.poll(Duration::from_millis(100))?,
            }
        }
        Err(Error::Cancelled)
    }

    /// Starts an operation, now or when there is room. A refusal comes as a completion.
    pub(crate) fn submit(&mut self, image: ImageHandle, op: Op, user: u64) {
        self.backlog.push_back((image, op, user));
        self.resubmit();
    }

    fn resubmit(&mut self) {
        while let Some((image, op, user)) = self.backlog.pop_front() {
            let error = match self.with(|client, env| client.submit(env, image, op, user)) {
                Ok(_) => continue,
                Err((SubmitError::Busy, op)) => return self.backlog.push_front((image, op, user)),
                Err((SubmitError::NotOpen | SubmitError::NotAllowed, _)) => IoError::FENCED,
                Err((SubmitError::ImageRemoved, _)) => IoError::ImageRemoved,
                Err(_) => IoError::Invalid,
            };
            self.refused.push_back(IoDone { ticket: client::Ticket(0), user, result: Err(error), buf: None });
        }
    }

    pub(crate) fn next_io(&mut self) -> Option<IoDone> {
        self.refused.pop_front().or_else(|| self.core.service_mut().client.poll())
    }
}
