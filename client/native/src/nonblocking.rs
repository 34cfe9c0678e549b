//! The client in the caller's thread.

use crate::{KeySource, NodeAddresses};
use client::{
    AdminDone, AdminTicket, ClientCore, Counters, FencingToken, Host, ImageHandle, ImageInfo, ImageScan,
    ImageUsage, IoDone, IoError, Op, OpenMode, Options, Program, ScanResult, ScanWindow, SubmitError, Ticket,
};
use net_rdma::{Choice, Plan};
use net_tcp::TcpTransport;
use reactor::Mono;
use reactor::backend::{CoreError, CoreOptions, CoreStats, ForeignCore, Poster};
use std::io::{self, Write};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Duration;
use support_os::paths::read_system_text;
use wire::control::MetaRequest;

/// How the client sits in its host program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hosting {
    /// The client may be called from different threads, one at a time. Costs a little speed.
    pub movable: bool,
    /// How long a waiting `poll` spins before it sleeps, and eight times as long with operations in flight; zero never spins.
    pub spin: Duration,
    /// RDMA, TCP or whichever works. The default is what the environment variable `DRYSTONE_TRANSPORT` says, or
    /// whichever works.
    pub transport: Choice,
    /// Memory for what does not arrive in the caller's own: replies to reads into heap buffers, and small
    /// pieces. Taken when first used.
    pub arena_bytes: usize,
}

impl Default for Hosting {
    fn default() -> Self {
        let core = CoreOptions::default();
        Self {
            movable: core.movable,
            spin: core.spin,
            transport: Choice::from_environment(),
            arena_bytes: 32 << 20,
        }
    }
}

impl Hosting {
    /// The same for a client whose thread sleeps on `Client::event_fd`. A client that is not movable has an io_uring with
    /// `DEFER_TASKRUN`. When data arrives for such a ring, newer kernels (6.12.114 is one) signal its eventfd only after an RCU
    /// grace period, if at all.
    pub fn for_event_fd(self) -> Self {
        Self { movable: true, ..self }
    }
}

/// Images of one cluster, served by the thread that calls.
///
/// Nothing happens between calls: `submit` accepts operations, `poll` sends them, receives and completes.
/// Unless `Hosting::movable` is set, all calls come from the thread that made it.
pub struct Client {
    core: ForeignCore<ClientCore>,
    stats: Arc<CoreStats>,
}

impl Client {
    /// A client of the cluster to which any of these control addresses belongs. Connecting begins with
    /// the first `poll`; an unreachable cluster shows in `open` and `meta`. Its key is `KeySource::from_environment`.
    pub fn new(addresses: &[SocketAddr], options: Options) -> Result<Self, CoreError> {
        Self::hosted(addresses, options, Hosting::default())
    }

    /// The same with choices about threads and memory.
    pub fn hosted(addresses: &[SocketAddr], options: Options, hosting: Hosting) -> Result<Self, CoreError> {
        Self::with_key(addresses, options, hosting, KeySource::default())
    }

    /// The same with this key. One that cannot be read is a `CoreError::Transport` that holds a `KeySourceError`.
    pub fn with_key(
        addresses: &[SocketAddr],
        options: Options,
        hosting: Hosting,
        key: KeySource,
    ) -> Result<Self, CoreError> {
        key.check().map_err(|error| CoreError::Transport(Box::new(error)))?;
        let key = key.for_cluster_at(addresses);
        let core = CoreOptions {
            arena_bytes: hosting.arena_bytes,
            // TCP has no use for registered memory, and the memlock limit belongs to the host program.
            registered_bytes_max: 0,
            spin: hosting.spin,
            movable: hosting.movable,
            ..CoreOptions::default()
        };
        let stats = core.stats.clone();
        let mut service = ClientCore::new(addresses.to_vec(), options);
        service.set_program(this_program());
        service.set_host(this_host());
        service.declare_private_buffers();
        service.set_fallback_log(log_to_stderr);
        service.set_key(move |cluster| key.now(cluster));
        let plan = Plan { choice: hosting.transport, ..Plan::default() };
        let transport = plan
            .transport(TcpTransport::boxed, TcpTransport::beneath)
            .map_err(|error| CoreError::Transport(Box::new(error)))?;
        Ok(Self { core: ForeignCore::new(core, transport, service)?, stats })
    }

    /// Whenever no node answers, the client takes the addresses that these have by then.
    pub fn follow(&mut self, addresses: &NodeAddresses) {
        let addresses = addresses.clone();
        self.core.service_mut().set_address_source(move || addresses.current());
    }

    /// On images that are opened with `ReadWrite` from now on, a retry never undoes another client's write. A change that cannot
    /// safely be repeated, as after a power cut of the whole cluster, fails with `IoError::OutcomeUnknown`.
    pub fn enable_at_most_once(&mut self) {
        self.core.service_mut().enable_at_most_once();
    }

    /// See `ClientCore::enable_zero_detection`.
    #[doc(hidden)]
    pub fn enable_zero_detection(&mut self) {
        self.core.service_mut().enable_zero_detection();
    }

    /// See `ClientCore::note_space_wait`.
    #[doc(hidden)]
    pub fn note_space_wait(&mut self, image: ImageHandle, count: u32, waited_ms: u64) {
        self.core.service_mut().note_space_wait(image, count, waited_ms);
    }

    /// One turn: sends what is queued and takes what has come. `None` never sleeps; `Some(wait)` sleeps
    /// until something comes or the time is over, in the same system call. Returns how many events came:
    /// zero means that there is nothing more to do now.
    pub fn poll(&mut self, wait: Option<Duration>) -> Result<usize, CoreError> {
        self.core.service_mut().notify_threads();
        self.core.poll(wait)
    }

    /// See `ForeignCore::spin`.
    #[doc(hidden)]
    pub fn spin(&mut self, host_has_work: impl FnMut() -> bool) -> Result<bool, CoreError> {
        self.core.spin(host_has_work)
    }

    /// See `ClientCore::set_channels`.
    #[doc(hidden)]
    pub fn set_channels(&mut self, channels: Box<dyn client::offload::Channels>) {
        self.core.service_mut().set_channels(channels);
    }

    /// Whether the calling thread may use this client: it made it, or `Hosting::movable` is set.
    pub fn admits_caller(&self) -> bool {
        self.core.admits_caller()
    }

    /// Whether the key is less than an administrator's, once a node has answered.
    pub fn is_restricted(&self) -> bool {
        self.core.service().is_restricted()
    }

    /// Has the audit trail record on whose behalf the following changes are made.
    #[doc(hidden)]
    pub fn set_caller(&mut self, caller: Option<std::net::IpAddr>) {
        self.core.with(|client, env| client.set_caller(env, caller));
    }

    /// The time of the loop's clock, for deadlines around `poll`.
    pub fn now(&mut self) -> Mono {
        self.core.now()
    }

    /// Becomes readable when `poll` has something to do. Wait for it, at most `next_due` long, after
    /// `poll` has returned 0. Make the client with `Hosting::for_event_fd`, or replies can be seen milliseconds late.
    pub fn event_fd(&mut self) -> io::Result<BorrowedFd<'_>> {
        self.core.event_fd()
    }

    /// How long until `poll` has to be called even if nothing comes.
    pub fn next_due(&mut self) -> Option<Duration> {
        self.core.next_due()
    }

    /// Wakes a sleeping `poll` from another thread, by posting any message.
    pub fn poster(&self) -> Poster {
        self.core.poster()
    }

    /// Starts opening an image, or `image@snapshot`; `AdminDone::Opened` follows.
    pub fn open(&mut self, name: &str, mode: OpenMode) -> AdminTicket {
        self.core.with(|client, env| client.open(env, name, mode))
    }

    /// See `ClientCore::reopen`.
    pub fn reopen(&mut self, name: &str, mode: OpenMode, token: Option<FencingToken>) -> AdminTicket {
        self.core.with(|client, env| client.reopen(env, name, mode, token))
    }

    /// See `ClientCore::ignore_limits`.
    #[doc(hidden)]
    pub fn ignore_limits(&mut self, image: ImageHandle) {
        self.core.service_mut().ignore_limits(image);
    }

    /// See `ClientCore::borrow_hold`.
    #[doc(hidden)]
    pub fn borrow_hold(&mut self, image: ImageHandle, number: wire::HoldNumber) {
        self.core.service_mut().borrow_hold(image, number);
    }

    /// See `ClientCore::tenure_of`.
    pub fn tenure_of(&self, image: ImageHandle) -> Option<FencingToken> {
        self.core.service().tenure_of(image)
    }

    /// See `ClientCore::fencing_token`.
    pub fn fencing_token(&self, image: ImageHandle) -> Option<FencingToken> {
        self.core.service().fencing_token(image)
    }

    /// Images that are held by a process of which this is true, given its host and number, are taken over from it: it was this
    /// program, and has ended.
    pub fn set_former(&mut self, is_former: impl Fn(&str, u32) -> bool + 'static) {
        self.core.service_mut().set_former(is_former);
    }

    /// Whether images that this client held are being given back.
    pub fn gives_back(&self) -> bool {
        self.core.service().gives_back()
    }

    /// What is done with the images that are open.
    pub fn usages(&self) -> Vec<ImageUsage> {
        self.core.service().usages()
    }

    /// Takes no more operations for an image; those in flight complete.
    pub fn close(&mut self, image: ImageHandle) {
        self.core.with(|client, env| client.close(env, image));
    }

    /// An open image's size and state, following the cluster's changes.
    pub fn info(&self, image: ImageHandle) -> Option<ImageInfo> {
        self.core.service().info(image)
    }

    /// Which snapshot of its image a handle is for, if any.
    pub fn snapshot_of(&self, image: ImageHandle) -> Option<wire::Layer> {
        self.core.service().snapshot_of(image)
    }

    /// Accepts an operation; an `IoDone` with this ticket and `user` follows. It is sent by the next
    /// `poll`. On refusal nothing has happened and the operation comes back.
    pub fn submit(&mut self, image: ImageHandle, op: Op, user: u64) -> Result<Ticket, (SubmitError, Op)> {
        self.core.with(|client, env| client.submit(env, image, op, user))
    }

    /// See `ClientCore::survey`.
    pub fn survey(
        &mut self,
        image: ImageHandle,
        survey: ImageScan,
        user: u64,
    ) -> Result<Ticket, SubmitError> {
        self.core.with(|client, env| client.survey(env, image, survey, user))
    }

    /// See `ClientCore::survey_window`.
    pub fn survey_window(
        &mut self,
        image: ImageHandle,
        scan: ImageScan,
        window: ScanWindow,
        user: u64,
    ) -> Result<Ticket, SubmitError> {
        self.core.with(|client, env| client.survey_window(env, image, scan, window, user))
    }

    /// See `ClientCore::findings`.
    pub fn findings(&mut self, done: &IoDone) -> Result<ScanResult, IoError> {
        self.core.service_mut().findings(done)
    }

    /// The next completed operation, if `poll` has brought one.
    pub fn next_io(&mut self) -> Option<IoDone> {
        self.core.service_mut().poll()
    }

    /// Whether `next_io` has something.
    pub fn has_io(&self) -> bool {
        self.core.service().has_done()
    }

    /// Starts a metadata request; `AdminDone::Meta` follows.
    pub fn meta(&mut self, request: MetaRequest) -> AdminTicket {
        self.core.with(|client, env| client.meta(env, request))
    }

    /// Watches all keys with these prefixes instead of those watched before; `AdminDone::Watch` follows
    /// again and again.
    pub fn watch(&mut self, prefixes: &[&str]) -> AdminTicket {
        let prefixes = prefixes.iter().map(|prefix| (*prefix).to_owned()).collect();
        self.core.with(|client, env| client.watch(env, prefixes))
    }

    /// The next result of `open` or `meta`, or news of the watch, if `poll` has brought one.
    pub fn next_admin(&mut self) -> Option<AdminDone> {
        self.core.service_mut().poll_admin()
    }

    /// Registers memory from which large writes go, and into which large reads come, without a copy over RDMA. Over TCP, and
    /// after an error, all works as without it. Take whole pages that hold nothing else: nodes may read a write's bytes
    /// there while it is in flight, and nothing besides.
    ///
    /// # Safety
    /// The memory stays valid until `unregister` with the same start, or until the client is dropped.
    pub unsafe fn register(&mut self, start: NonNull<u8>, len: usize) -> io::Result<()> {
        // SAFETY: the caller's promise is this function's.
        unsafe { self.core.register(start, len) }
    }

    /// Takes registered memory back. Best when no operation is in flight there: what is would be sent again on new
    /// connections, from the same memory.
    pub fn unregister(&mut self, start: NonNull<u8>) {
        self.core.unregister(start);
    }

    /// Payloads, or parts of large ones, that were copied on their way to or from an RDMA device so far.
    pub fn rdma_copies(&self) -> u64 {
        self.stats.rdma_copies.get()
    }

    /// Whether any operation is in flight.
    pub fn is_busy(&self) -> bool {
        self.core.service().is_busy()
    }

    /// The refusal, while the nodes belong to another metadata group or cluster than this client.
    #[doc(hidden)]
    pub fn rejection(&self) -> Option<&client::AdminError> {
        self.core.service().rejection()
    }

    /// Its session, whose number is also that of its lease.
    #[doc(hidden)]
    pub fn session(&self) -> wire::SessionId {
        self.core.service().session()
    }

    /// Numbers since the start.
    pub fn counters(&self) -> Counters {
        self.core.service().counters()
    }
}

/// A program in C cannot subscribe to `tracing`, and its user must still learn why it hangs.
fn log_to_stderr(line: &str) {
    if std::env::var_os("DRYSTONE_LOG_STALLS").is_none_or(|value| value != "0") {
        // `eprintln!` would panic in a program that has closed its standard error.
        let _ = io::stderr().write_all(format!("drystone: {line}\n").as_bytes());
    }
}

/// The host whose copies this process reads: the one that `DRYSTONE_READ_HOST` names, else this machine, by its name or addresses.
#[doc(hidden)]
pub fn this_host() -> Host {
    match std::env::var("DRYSTONE_READ_HOST").ok().filter(|name| !name.is_empty()).as_deref() {
        Some("none") => Host::default(),
        Some(name) => Host::named(name),
        // Only the machine's own addresses can be bound. Nothing is sent.
        None => Host::named(&this_program().host).or_with_address(|ip| UdpSocket::bind((ip, 0)).is_ok()),
    }
}

/// This process as a person knows it.
#[doc(hidden)]
pub fn this_program() -> Program {
    let read = |path| read_system_text(path).map(|text| text.trim().to_owned()).unwrap_or_default();
    Program {
        host: read("/proc/sys/kernel/hostname"),
        pid: std::process::id(),
        program: read("/proc/self/comm"),
    }
}
