//! `files_nfs`: NFS versions 3 and 4.1, MOUNT and the portmapper, as functions from a request's bytes to the reply's.
//!
//! There is no socket, clock or thread here. Whoever has those cuts a connection's bytes into [`Records`], makes a [`Request`] of
//! each, and awaits [`Server::answer`] for as many at a time as it likes. It may drop any of these futures. It calls
//! [`Server::tick`] every second, and runs each of [`Server::next_chore`] as a task of its own.

mod caller;
mod handle;
mod mount;
mod patience;
mod peer;
pub mod portmap;
mod record;
mod retransmit;
pub mod rpc;
mod status;
mod v3;
mod v4;
pub mod xdr;

pub use peer::Peer;
pub use record::{BadRecord, FRAGMENTS_MAX, RECORD_BYTES_MAX, Records};
pub use status::Status;
pub use v3::procedure;
pub use v4::{Chore, operation};

use caller::Caller;
use files_protocol::{Files, IO_BYTES_MAX};
use reactor::{IoBuf, Mono};
use retransmit::{History, Tag};
use rpc::{Head, MOUNT, NFS, PORTMAP, Refusal};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use xdr::{Reader, Writer};

/// About the most that a reply takes beside the data of a read. It bounds listings.
const SMALL_REPLY_BYTES: usize = 64 << 10;
/// The log has one warning of a kind in this time.
const WARNING_MS: u64 = 10_000;
/// How often a request looks whether a gateway that has just started knows the file systems.
const START_POLL_MS: u64 = 20;

/// What the server needs of the program that it runs in.
#[allow(async_fn_in_trait, reason = "the futures never leave their thread")]
pub trait Host {
    /// See there.
    type Files: Files;

    /// The file systems.
    fn files(&self) -> &Self::Files;

    /// Known as soon as the file systems are.
    fn cluster(&self) -> Option<wire::ClusterId>;

    /// All groups of a user; `None` if the user is unknown, or the answer takes too long.
    async fn groups(&self, uid: u32) -> Option<Vec<u32>>;

    /// If this host holds an address as the service address: its own one in that network.
    fn own_address_beside(&self, address: IpAddr) -> Option<IpAddr>;

    /// Waits.
    async fn sleep(&self, ms: u64);
}

/// A call that has come.
#[derive(Debug)]
pub struct Request {
    record: IoBuf,
    head: Head,
    arguments_at: usize,
    room: usize,
}

impl Request {
    /// `None`: the message is no call, so that nothing can be answered.
    pub fn parse(record: Vec<u8>) -> Option<Self> {
        let from = &mut Reader(&record);
        let head = Head::read(from).ok()?;
        let arguments_at = record.len() - from.0.len();
        let wanted = match (head.program, head.version) {
            (NFS, 3) => v3::wanted(head.procedure, from),
            (NFS, 4) => v4::wanted(from),
            _ => Ok(0),
        };
        let room = SMALL_REPLY_BYTES + (wanted.unwrap_or(0) as usize).min(IO_BYTES_MAX);
        Some(Self { record: IoBuf::from_vec(record).ok()?, head, arguments_at, room })
    }

    /// The memory that it and its reply may take.
    pub fn weight(&self) -> usize {
        self.record.len() + self.room
    }

    /// What an NFSv3 call has in common with its retransmissions. NFSv4.1 has its sessions for that.
    pub fn identity(&self) -> Option<[u32; 3]> {
        let Head { xid, program, version, procedure, .. } = self.head;
        ((program, version) == (NFS, 3)).then_some([xid, procedure, self.record.len() as u32])
    }
}

/// What a server has done since it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Of NFSv3, and of NFSv4.1.
    pub requests: [u64; 2],
    /// Those that no export allowed.
    pub refused: u64,
    /// File data.
    pub read_bytes: u64,
    /// File data.
    pub written_bytes: u64,
}

/// One gateway's NFS.
pub struct Server<H> {
    host: H,
    port: u16,
    counts: Cell<Counts>,
    refusal_warned: Cell<Option<Mono>>,
    twin_warned: Cell<Option<Mono>>,
    patience: patience::Patience,
    peers: RefCell<BTreeMap<Tag, Weak<Peer>>>,
    /// The file systems that are known to have the second format.
    migrated: RefCell<BTreeSet<wire::ImageId>>,
    /// Who has mounted which path.
    mounts: RefCell<BTreeSet<(IpAddr, Vec<u8>)>>,
    /// Never borrowed across an `await`.
    state: RefCell<v4::State>,
}

impl<H: Host> Server<H> {
    /// NFS and MOUNT are at this port; at any other there is only the portmapper. The seed is random and secret.
    pub fn new(host: H, port: u16, seed: u128) -> Self {
        Self {
            host,
            port,
            counts: Cell::default(),
            refusal_warned: Cell::default(),
            twin_warned: Cell::default(),
            patience: patience::Patience::default(),
            peers: RefCell::default(),
            migrated: RefCell::default(),
            mounts: RefCell::default(),
            state: RefCell::new(v4::State::new(seed)),
        }
    }

    /// Takes a connection with its two ends.
    pub fn accept(&self, from: SocketAddr, own: SocketAddr) -> Rc<Peer> {
        let [from, own] = [from, own].map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
        // Towards an address of its own, Linux takes that address as the source.
        let host = if from.ip() == own.ip() { self.host.own_address_beside(own.ip()) } else { None };

        let tag = Tag::new(from.port(), self.state.borrow_mut().draw());
        let peer = Rc::new(Peer::new(from, own, host.unwrap_or(from.ip()), History::new(tag, self.now())));
        self.peers.borrow_mut().insert(tag, Rc::downgrade(&peer));
        peer
    }

    fn is_open(&self, connection: Tag) -> bool {
        self.peers.borrow().get(&connection).is_some_and(|peer| peer.strong_count() > 0)
    }

    /// See there.
    pub fn counts(&self) -> Counts {
        self.counts.get()
    }

    /// NFSv4.1 clients that have a lease.
    pub fn clients(&self) -> usize {
        self.state.borrow().confirmed_clients()
    }

    /// Whether it is certain that no export lets this peer in.
    pub fn is_stranger(&self, peer: &Peer) -> bool {
        self.host.files().file_systems().is_some_and(|all| all.iter().all(|it| peer.export(it).is_err()))
    }

    /// Ends and renews leases, and sends back calls that wait in vain.
    pub fn tick(&self) {
        self.patience.tick(self.now());
        self.state.borrow_mut().tick(self.now());
        self.peers.borrow_mut().retain(|_, peer| peer.strong_count() > 0);
        if let Some(all) = self.host.files().file_systems() {
            self.migrated.borrow_mut().retain(|image| all.iter().any(|it| it.image == *image));
        }
    }

    /// The reply, as a record.
    pub async fn answer(&self, peer: &Rc<Peer>, request: Request) -> Writer {
        let mut out = Writer::new();
        let start = out.gap();
        let verdict = out.words(&[request.head.xid, 1]).mark();
        if let Err(refusal) = self.dispatch(peer, &request, out.words(&rpc::ACCEPTED)).await {
            out.rewind(verdict);
            refusal.write(&mut out);
        }
        rpc::seal(&mut out, start);
        out
    }

    async fn dispatch(&self, peer: &Rc<Peer>, request: &Request, out: &mut Writer) -> Result<(), Refusal> {
        // The first requests after a start are retransmissions. Told to try later, their clients would make them anew.
        while self.host.files().file_systems().is_none() {
            self.host.sleep(START_POLL_MS).await;
        }

        let Request { record, head, arguments_at, room } = request;
        let caller = Caller {
            server: self,
            peer,
            record,
            user: head.user.clone()?,
            xid: head.xid,
            room: *room,
            form: Cell::default(),
        };
        let args = &mut Reader(record.as_slice().get(*arguments_at..).unwrap_or_default());
        match (head.program, head.version, head.procedure) {
            (PORTMAP, ..) => portmap::answer(head, peer, self.port, args, out),
            _ if peer.own.port() != self.port => Err(Refusal::Program),
            (NFS, 3 | 4, 0) | (MOUNT, 3, 0) => Ok(()),
            (NFS, 3, procedure) => {
                self.count(|counts| counts.requests[0] += 1);
                caller.v3(procedure, args, out).await
            }
            (NFS, 4, 1) => {
                self.count(|counts| counts.requests[1] += 1);
                peer.note_v4();
                // Boxed, or every request's future would be as large as this one.
                Ok(Box::pin(v4::compound(&caller, record.len(), args, out)).await?)
            }
            (NFS, 4, _) => Err(Refusal::Procedure),
            (NFS, ..) => Err(Refusal::Version(3, 4)),
            (MOUNT, 3, procedure) => caller.mount(procedure, args, out).await,
            (MOUNT, ..) => Err(Refusal::Version(3, 3)),
            _ => Err(Refusal::Program),
        }
    }

    fn now(&self) -> Mono {
        self.host.files().now()
    }

    fn count(&self, change: impl FnOnce(&mut Counts)) {
        let mut counts = self.counts.get();
        change(&mut counts);
        self.counts.set(counts);
    }

    fn may_warn(&self, last: &Cell<Option<Mono>>) -> bool {
        let is_due = last.get().is_none_or(|at| self.now() >= at.plus_ms(WARNING_MS));
        last.set(if is_due { Some(self.now()) } else { last.get() });
        is_due
    }
}

/// The first bytes of the SHA-256 of these parts, of which only the last may vary in length.
fn digest<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().first_chunk().copied().unwrap_or([0; N])
}

/// An address of either family, at one length.
fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}
