//! `files_nfs`: NFS versions 3, 4.1 and 4.2, MOUNT and the portmapper, as functions from a request's bytes to the reply's.
//!
//! There is no socket, clock or thread here. The embedding program cuts a connection's bytes into [`RecordDecoder`], makes a [`Request`] of
//! each, and awaits [`Server::answer`] for as many at a time as it likes. It may drop any of these futures. It calls
//! [`Server::tick`] every second, and runs each of [`Server::next_task`] on its own. It sends each of [`Server::next_callback`], and
//! offers every record to [`Server::accept_reply`] first.

#![forbid(unsafe_code)]

mod caller;
mod handle;
mod mount;
mod nested;
mod peer;
pub mod portmap;
mod pseudo;
mod record;
mod retransmit;
pub mod rpc;
mod status;
mod subtree;
mod unstable;
mod v3;
mod v4;
mod wait_queues;
mod wakers;
mod write_buffers;
pub mod xdr;

pub use peer::Peer;
pub use record::{BadRecord, FRAGMENTS_MAX, RECORD_BYTES_MAX, RecordDecoder};
pub use status::Status;
pub use v3::procedure;
pub use v4::{Callback, operation};

use caller::Caller;
use files_protocol::{Answer, Credentials, Files, Handle, IO_BYTES_MAX};
use reactor::{IoBuf, Mono};
use retransmit::{ConnectionHistory, ConnectionTag};
use rpc::{CallHeader, MOUNT, MOUNT_V3, NFS, NFS_V3, NFS_V4, NULLPROC, PORTMAP, RpcError};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use wait_queues::WaitQueues;
use write_buffers::{Chunk, WriteBuffers};
use xdr::{Reader, Writer};

/// Roughly the most that a reply takes beside the data of a read. It bounds listings.
const SMALL_REPLY_BYTES: usize = 64 << 10;
/// The shortest time between two warnings of one kind.
const WARNING_INTERVAL_MS: u64 = 10_000;
/// How often a request checks whether a gateway that has just started knows the file systems.
const START_POLL_MS: u64 = 20;

// The indexes of `Counts::requests`.
const V3_REQUESTS: usize = 0;
const V4_REQUESTS: usize = 1;

/// What the server needs of the program that it runs in.
#[allow(async_fn_in_trait, reason = "the futures never leave their thread")]
pub trait Host {
    type Files: Files;

    fn files(&self) -> &Self::Files;

    /// Works like [`Files::write_from`], but sends the change as an `Op::Flush`.
    async fn flush(&self, credentials: &Credentials, file: Handle, offset: u64, buf: IoBuf) -> Answer;

    /// The cluster's id, which is known as soon as the file systems are.
    fn cluster(&self) -> Option<wire::ClusterId>;

    /// All groups of a user; `None` if the user is unknown, or the answer takes too long.
    async fn groups(&self, uid: u32) -> Option<Vec<u32>>;

    /// If this host holds `address` as the service address, returns the host's own address in that network.
    fn own_address_beside(&self, address: IpAddr) -> Option<IpAddr>;

    async fn sleep(&self, ms: u64);
}

/// An RPC call whose header has been decoded.
#[derive(Debug)]
pub struct Request {
    record: IoBuf,
    header: CallHeader,
    arguments_offset: usize,
    reply_budget: usize,
}

impl Request {
    /// Returns `None` if the message is not a call, so that nothing can be answered.
    pub fn parse(record: Vec<u8>) -> Option<Self> {
        let mut reader = Reader(&record);
        let header = CallHeader::read(&mut reader).ok()?;
        let arguments_offset = record.len() - reader.0.len();

        let read_count = match (header.program, header.version) {
            (NFS, NFS_V3) => v3::peek_read_count(header.procedure, &mut reader),
            (NFS, NFS_V4) => v4::peek_read_count(&mut reader),
            _ => Ok(0),
        };
        // Malformed arguments are reported when the call is executed, and that reply is small.
        let read_count = read_count.unwrap_or(0) as usize;
        let reply_budget = SMALL_REPLY_BYTES + read_count.min(IO_BYTES_MAX);

        Some(Self { record: IoBuf::from_vec(record).ok()?, header, arguments_offset, reply_budget })
    }

    /// The memory that the request and its reply may take.
    pub fn weight(&self) -> usize {
        self.record.len() + self.reply_budget
    }

    /// What an NFSv3 call has in common with its retransmissions. NFSv4.1 has its sessions for that.
    pub fn identity(&self) -> Option<[u32; 3]> {
        let CallHeader { xid, program, version, procedure, .. } = self.header;
        if program != NFS || version != NFS_V3 {
            return None;
        }
        Some([xid, procedure, self.record.len() as u32])
    }
}

/// What a server has done since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// The number of NFSv3 requests, then that of NFSv4.1 requests.
    pub requests: [u64; 2],
    /// Requests that no export allowed.
    pub refused: u64,
    /// Bytes of file data that clients have read.
    pub read_bytes: u64,
    /// Bytes of file data that clients have written.
    pub written_bytes: u64,
}

/// Background work, which belongs to no request.
#[derive(Debug)]
pub struct Task(TaskKind);

#[derive(Debug)]
enum TaskKind {
    WriteBack(Chunk),
    Lease(v4::LeaseTask),
    Delegation(v4::DelegationTask),
    AwaitLock(v4::LockWaiter),
}

/// Lets one warning through in each `WARNING_INTERVAL_MS`.
#[derive(Default)]
struct WarningLimiter {
    last_warning: Cell<Option<Mono>>,
}

impl WarningLimiter {
    fn try_acquire(&self, now: Mono) -> bool {
        let is_due = self.last_warning.get().is_none_or(|last| now >= last.plus_ms(WARNING_INTERVAL_MS));
        if is_due {
            self.last_warning.set(Some(now));
        }
        is_due
    }
}

/// The NFS server of one gateway.
pub struct Server<H> {
    host: H,
    port: u16,
    counts: Cell<Counts>,
    refusal_warnings: WarningLimiter,
    duplicate_name_warnings: WarningLimiter,
    write_back_warnings: WarningLimiter,
    wait_queues: WaitQueues,
    buffers: RefCell<WriteBuffers>,
    is_draining: Cell<bool>,
    peers: RefCell<BTreeMap<ConnectionTag, Weak<Peer>>>,
    mounts: RefCell<BTreeSet<mount::MountEntry>>,
    /// This is never borrowed across an `await`.
    state: RefCell<v4::StateTable>,
}

impl<H: Host> Server<H> {
    /// NFS and MOUNT are served at `port`; at any other there is only the portmapper. The seed must be random and secret.
    pub fn new(host: H, port: u16, seed: u128) -> Self {
        Self {
            host,
            port,
            counts: Cell::default(),
            refusal_warnings: WarningLimiter::default(),
            duplicate_name_warnings: WarningLimiter::default(),
            write_back_warnings: WarningLimiter::default(),
            wait_queues: WaitQueues::default(),
            buffers: RefCell::new(WriteBuffers::new(u64::from_be_bytes(digest(&[&seed.to_be_bytes()])))),
            is_draining: Cell::new(false),
            peers: RefCell::default(),
            mounts: RefCell::default(),
            state: RefCell::new(v4::StateTable::new(seed)),
        }
    }

    /// Registers a new connection.
    pub fn accept(&self, remote: SocketAddr, local: SocketAddr) -> Rc<Peer> {
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        let local = SocketAddr::new(local.ip().to_canonical(), local.port());

        // When it connects to an address of its own, Linux takes that address as the source.
        let mut client_host = remote.ip();
        if remote.ip() == local.ip()
            && let Some(address) = self.host.own_address_beside(local.ip())
        {
            client_host = address;
        }

        let tag = ConnectionTag::new(remote.port(), self.state.borrow_mut().generate_id());
        let peer = Rc::new(Peer::new(remote, local, client_host, ConnectionHistory::new(tag, self.now())));
        self.peers.borrow_mut().insert(tag, Rc::downgrade(&peer));
        peer
    }

    fn is_open(&self, connection: ConnectionTag) -> bool {
        self.peers.borrow().get(&connection).is_some_and(|peer| peer.strong_count() > 0)
    }

    pub fn counts(&self) -> Counts {
        self.counts.get()
    }

    /// The number of NFSv4.1 clients that have a lease.
    pub fn clients(&self) -> usize {
        self.state.borrow().confirmed_clients()
    }

    /// Whether it is certain that no export admits this peer.
    pub fn is_unauthorized(&self, peer: &Peer) -> bool {
        let Some(file_systems) = self.host.files().file_systems() else { return false };
        file_systems.iter().all(|fs| peer.check_admitted(fs).is_err())
    }

    /// Expires and renews leases, and sends back calls that wait for an unresponsive file system.
    pub fn tick(&self) {
        self.wait_queues.tick(self.now());
        for file in self.buffers.borrow_mut().tick(self.now()) {
            self.queue_lease_return(file);
        }
        self.state.borrow_mut().tick(self.now());

        self.peers.borrow_mut().retain(|_, peer| peer.strong_count() > 0);
    }

    /// Tasks must be started in this order, and before any request that arrives later.
    pub fn next_task(&self) -> Option<Task> {
        let chunk = self.buffers.borrow_mut().next_chunk();
        chunk
            .map(TaskKind::WriteBack)
            .or_else(|| self.next_lease_task().map(TaskKind::Lease))
            .or_else(|| self.next_delegation_task().map(TaskKind::Delegation))
            .or_else(|| self.next_lock_waiter().map(TaskKind::AwaitLock))
            .map(Task)
    }

    /// Runs a task, which must not be dropped while the server is in use.
    pub async fn run_task(&self, task: Task) {
        match task.0 {
            TaskKind::WriteBack(chunk) => self.write_back(chunk).await,
            TaskKind::Lease(task) => self.run_lease_task(task).await,
            TaskKind::Delegation(task) => self.run_delegation_task(task).await,
            TaskKind::AwaitLock(waiter) => self.await_lock(waiter).await,
        }
    }

    /// Prepares an orderly stop: from now on writes are stable, and all delegations are recalled.
    pub fn start_draining(&self) {
        if !self.is_draining.replace(true) {
            self.wake_subscriptions();
        }
    }

    /// Whether a stop would lose no unstable data, and leave no lease for others to wait out.
    pub fn is_drained(&self) -> bool {
        self.buffers.borrow().is_empty() && !self.has_subscriptions()
    }

    /// Executes a request, and returns its reply as a record.
    pub async fn answer(&self, peer: &Rc<Peer>, request: Request) -> Writer {
        let mut out = Writer::new();
        let record_mark = out.reserve_word();
        out.words(&[request.header.xid, rpc::REPLY]);

        let reply_body = out.mark();
        rpc::write_success(&mut out);
        if let Err(error) = self.dispatch(peer, &request, &mut out).await {
            out.rewind(reply_body);
            error.write(&mut out);
        }

        rpc::finish_record(&mut out, record_mark);
        out
    }

    async fn dispatch(&self, peer: &Rc<Peer>, request: &Request, out: &mut Writer) -> Result<(), RpcError> {
        // The first requests after a start are retransmissions. Told to try later, their clients would send them as new requests.
        while self.host.files().file_systems().is_none() {
            self.host.sleep(START_POLL_MS).await;
        }

        let Request { record, header, arguments_offset, reply_budget } = request;
        let caller = Caller {
            server: self,
            peer,
            record,
            user: header.user.clone()?,
            xid: header.xid,
            reply_budget: *reply_budget,
            handle_format: Cell::default(),
            located: Cell::default(),
            resolved: Cell::default(),
        };
        let args = &mut Reader(record.as_slice().get(*arguments_offset..).ok_or(RpcError::GarbageArgs)?);

        match (header.program, header.version, header.procedure) {
            (PORTMAP, ..) => portmap::answer(header, peer, self.port, args, out),
            _ if peer.local.port() != self.port => Err(RpcError::ProgUnavail),
            (NFS, NFS_V3 | NFS_V4, NULLPROC) | (MOUNT, MOUNT_V3, NULLPROC) => Ok(()),
            (NFS, NFS_V3, procedure) => {
                self.count(|counts| counts.requests[V3_REQUESTS] += 1);
                caller.answer_v3(procedure, args, out).await
            }
            (NFS, NFS_V4, v4::NFSPROC4_COMPOUND) => {
                self.count(|counts| counts.requests[V4_REQUESTS] += 1);
                peer.note_v4();
                // Without the box, every request's future would be as large as this one.
                Ok(Box::pin(v4::answer_compound(&caller, args, out)).await?)
            }
            (NFS, NFS_V4, _) => Err(RpcError::ProcUnavail),
            (NFS, ..) => Err(RpcError::ProgMismatch { low: NFS_V3, high: NFS_V4 }),
            (MOUNT, MOUNT_V3, procedure) => caller.answer_mount(procedure, args, out).await,
            (MOUNT, ..) => Err(RpcError::ProgMismatch { low: MOUNT_V3, high: MOUNT_V3 }),
            _ => Err(RpcError::ProgUnavail),
        }
    }

    fn now(&self) -> Mono {
        self.host.files().now()
    }

    fn count(&self, update: impl FnOnce(&mut Counts)) {
        let mut counts = self.counts.get();
        update(&mut counts);
        self.counts.set(counts);
    }
}

/// The first bytes of the SHA-256 of these parts, of which only the last may vary in length.
fn digest<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    const { assert!(N <= ring::digest::SHA256_OUTPUT_LEN) };

    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for part in parts {
        context.update(part);
    }

    let mut prefix = [0; N];
    prefix.copy_from_slice(&context.finish().as_ref()[..N]);
    prefix
}

/// The bytes of an address, at the same length for both families.
fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}
