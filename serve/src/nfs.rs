//! The sockets of NFS: connections, the bounds on what they have in flight, and a task for each request.

mod groups;
mod interfaces;
mod rpcbind;

use files_gateway::{Gateway, Task};
use files_nfs::xdr::Writer;
use files_nfs::{Peer, RECORD_BYTES_MAX, Records, Request, Server};
use groups::Groups;
use reactor::{ConnId, Env, Event, Framing, IoBuf, Mono, Token};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

const LISTENER: Token = Token(0x4e << 56);
const CONNECTIONS_MAX: usize = 1024;
/// Linux opens up to 16 for each version.
const HOST_CONNECTIONS_MAX: usize = 64;
/// Requests in flight on one connection.
const REQUESTS_MAX: usize = 128;
/// The memory of those, and of the replies that the client has not taken.
const CONNECTION_BYTES_MAX: usize = 16 << 20;
/// The same for all connections. Beyond it each goes on with one request at a time.
const ALL_BYTES_MAX: usize = 256 << 20;
/// What is kept of a request from a host that no export names: enough to refuse it.
const STRANGER_BYTES_MAX: usize = 4096;
/// A connection is closed after so long without a byte in the middle of a request.
const STALL_MS: u64 = 30_000;
/// The same between requests. Clients connect again when they need to.
const IDLE_MS: u64 = 360_000;
const TICK_MS: u64 = 1_000;
/// How soon connections that wait for room are looked at again when nothing else happens.
const RETRY_MS: u64 = 5;

/// For the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Open now.
    pub connections: u64,
    /// NFSv4.1 clients that have a lease now.
    pub clients: u64,
    /// Of NFSv3, and of NFSv4.1.
    pub requests: [u64; 2],
    /// Requests that no export allowed, and connections beyond the bounds.
    pub refused: u64,
    /// File data.
    pub read_bytes: u64,
    /// File data.
    pub written_bytes: u64,
}

struct Host {
    gateway: Gateway,
    groups: Groups,
}

impl files_nfs::Host for Host {
    type Files = Gateway;

    fn files(&self) -> &Gateway {
        &self.gateway
    }

    fn cluster(&self) -> Option<wire::ClusterId> {
        self.gateway.cluster()
    }

    async fn groups(&self, uid: u32) -> Option<Vec<u32>> {
        self.groups.of(&self.gateway, uid).await
    }

    fn own_address_beside(&self, address: IpAddr) -> Option<IpAddr> {
        match interfaces::addresses() {
            Ok(all) => interfaces::beside(&all, address),
            Err(error) => {
                tracing::warn!(
                    "cannot list this host's addresses, so exports see its mounts as {address}: {error}"
                );
                None
            }
        }
    }

    async fn sleep(&self, ms: u64) {
        self.gateway.sleep(ms).await;
    }
}

/// A request in flight.
struct Running {
    task: Task,
    identity: Option<[u32; 3]>,
    weight: usize,
}

struct Connection {
    peer: Rc<Peer>,
    records: Records,
    /// What has come and is not taken yet. While it is held, the client waits.
    unread: Vec<IoBuf>,
    /// A request that waits for room.
    next: Option<Request>,
    running: BTreeMap<u64, Running>,
    /// The weight of those.
    running_bytes: usize,
    /// Bytes of replies that were still held for the client when that was last looked at.
    unsent: usize,
    last_active: Mono,
}

#[derive(Default)]
struct Connections {
    open: BTreeMap<ConnId, Connection>,
    /// Those that have something unread or unsent.
    watched: BTreeSet<ConnId>,
    /// The sum of all `running_bytes` and `unsent`.
    bytes: usize,
    /// Requests so far.
    begun: u64,
    refused: u64,
    is_retry_due: bool,
    is_stopped: bool,
}

struct Shared {
    gateway: Gateway,
    server: Server<Host>,
    connections: RefCell<Connections>,
}

/// A gateway's NFS service.
pub struct Nfs {
    shared: Rc<Shared>,
    address: SocketAddr,
    ticker: Task,
    registration: RefCell<Option<rpcbind::Registration>>,
}

impl Nfs {
    /// Serves NFS and MOUNT at one address, and the portmapper at the other if that can be had.
    pub fn listen(
        gateway: &Gateway,
        nfs: SocketAddr,
        portmap: Option<SocketAddr>,
    ) -> Result<Self, admin::Error> {
        let listen = |at| gateway.with_env(|env| env.listen(at, Framing::Raw, LISTENER));
        let address = listen(nfs).map_err(|error| {
            let why =
                format!("{error}; stop the host's own NFS server, or choose another address with --nfs");
            admin::Error::refused(format!("listen for NFS at {nfs}"), why)
        })?;
        let mut registration = None;
        match portmap.map(|at| (at, listen(at))) {
            None | Some((_, Ok(_))) => {}
            Some((at, Err(error))) => match rpcbind::register(at, address) {
                Ok(made) => registration = Some(made),
                Err(why) => tracing::warn!(
                    "cannot listen for the portmapper at {at} ({error}), nor register with the host's rpcbind ({why}): \
                     NFSv3 clients need the options proto=tcp,port={0},mountport={0}",
                    address.port()
                ),
            },
        }
        let seed = gateway.with_env(|env| env.secret_bytes()).and_then(|bytes| bytes.first_chunk().copied());
        let seed =
            seed.ok_or_else(|| admin::Error::refused("serve NFS", "the kernel gives no random bytes"))?;
        let host = Host { gateway: gateway.clone(), groups: Groups::default() };
        let server = Server::new(host, address.port(), u128::from_le_bytes(seed));
        let shared = Rc::new(Shared { gateway: gateway.clone(), server, connections: RefCell::default() });
        let ticker = gateway.spawn(shared.clone().tick());
        Ok(Self { shared, address, ticker, registration: RefCell::new(registration) })
    }

    /// Where NFS and MOUNT are.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Takes an event of the gateway. Those of others are ignored.
    pub fn event(&self, event: Event) {
        let (shared, all) = (&self.shared, &mut *self.shared.connections.borrow_mut());
        match event {
            Event::Accepted { conn, token: LISTENER, from } => shared.accept(all, conn, from),
            Event::Bytes { conn, bytes } => {
                if let Some(connection) = all.open.get_mut(&conn) {
                    connection.unread.push(bytes);
                    all.watched.insert(conn);
                }
            }
            Event::Closed { conn, .. } => shared.forget(all, conn),
            _ => {}
        }
    }

    /// Begins the requests that have come and have room. To be called after the events of each turn.
    pub fn flush(&self) {
        self.shared.flush();
    }

    /// Closes all connections and takes no more. Clients send again, to whoever has the address then, what was not answered.
    pub fn stop(&self) {
        let all = &mut *self.shared.connections.borrow_mut();
        all.is_stopped = true;
        while let Some(conn) = all.open.keys().next().copied() {
            self.shared.close(all, conn);
        }
        self.shared.gateway.cancel(self.ticker);
        self.registration.take();
    }

    /// See there.
    pub fn counts(&self) -> Counts {
        let (server, all) = (&self.shared.server, self.shared.connections.borrow());
        let files_nfs::Counts { requests, refused, read_bytes, written_bytes, .. } = server.counts();
        let (connections, clients) = (all.open.len() as u64, server.clients() as u64);
        Counts { connections, clients, requests, refused: refused + all.refused, read_bytes, written_bytes }
    }
}

impl Shared {
    fn now(&self) -> Mono {
        self.gateway.with_env(|env| env.now())
    }

    fn accept(&self, all: &mut Connections, conn: ConnId, from: SocketAddr) {
        let own = self.gateway.with_env(|env| env.own_address(conn));
        let peer = own.map(|own| self.server.accept(from, own)).filter(|peer| {
            let of_host = all.open.values().filter(|it| it.peer.address().ip() == peer.address().ip());
            !all.is_stopped && of_host.count() < HOST_CONNECTIONS_MAX
        });
        if peer.is_some()
            && all.open.len() >= CONNECTIONS_MAX
            && let Some((stranger, _)) = all.open.iter().find(|(_, it)| self.server.is_stranger(&it.peer))
        {
            self.close(all, *stranger);
        }
        let Some(peer) = peer.filter(|_| all.open.len() < CONNECTIONS_MAX) else {
            all.refused += 1;
            if all.refused.is_power_of_two() && !all.is_stopped {
                tracing::warn!(%from, CONNECTIONS_MAX, HOST_CONNECTIONS_MAX, "an NFS connection is not taken");
            }
            return self.close(all, conn);
        };
        let connection = Connection {
            peer,
            records: Records::default(),
            unread: Vec::new(),
            next: None,
            running: BTreeMap::new(),
            running_bytes: 0,
            unsent: 0,
            last_active: self.now(),
        };
        all.open.insert(conn, connection);
    }

    fn close(&self, all: &mut Connections, conn: ConnId) {
        self.gateway.with_env(|env| env.close(conn, false));
        self.forget(all, conn);
    }

    fn forget(&self, all: &mut Connections, conn: ConnId) {
        all.watched.remove(&conn);
        if let Some(connection) = all.open.remove(&conn) {
            all.bytes -= connection.running_bytes + connection.unsent;
            connection.running.into_values().for_each(|running| self.gateway.cancel(running.task));
        }
    }

    async fn tick(self: Rc<Self>) {
        loop {
            self.gateway.sleep(TICK_MS).await;
            self.server.tick();
            self.begin_chores();
            let (now, all) = (self.now(), &mut *self.connections.borrow_mut());
            let is_over = |it: &Connection| {
                let patience = if it.records.is_amid() { STALL_MS } else { IDLE_MS };
                it.running.is_empty() && it.next.is_none() && now >= it.last_active.plus_ms(patience)
            };
            let over: Vec<_> = all.open.iter().filter(|(_, it)| is_over(it)).map(|(conn, _)| *conn).collect();
            over.into_iter().for_each(|conn| self.close(all, conn));
        }
    }

    fn begin_chores(self: &Rc<Self>) {
        while let Some(chore) = self.server.next_chore() {
            let shared = self.clone();
            self.gateway.spawn(async move { shared.server.do_chore(chore).await });
        }
    }

    fn flush(self: &Rc<Self>) {
        self.begin_chores();
        let all = &mut *self.connections.borrow_mut();
        let mut is_anyone_waiting = false;
        for conn in std::mem::take(&mut all.watched) {
            if let Err(why) = self.read_on(all, conn) {
                let client = all.open.get(&conn).map(|it| it.peer.address());
                tracing::debug!(?client, "an NFS connection is closed: {why}");
                self.close(all, conn);
            }
            if let Some(connection) = all.open.get(&conn).filter(|it| it.next.is_some() || it.unsent > 0) {
                // The end of a request brings a turn; that a client takes its replies need not.
                is_anyone_waiting |= connection.next.is_some() && connection.unsent > 0;
                all.watched.insert(conn);
            }
        }
        if is_anyone_waiting && !std::mem::replace(&mut all.is_retry_due, true) {
            let shared = self.clone();
            self.gateway.spawn(async move {
                shared.gateway.sleep(RETRY_MS).await;
                shared.connections.borrow_mut().is_retry_due = false;
                shared.flush();
            });
        }
    }

    /// Begins a connection's requests until none is left, or no room.
    fn read_on(self: &Rc<Self>, all: &mut Connections, conn: ConnId) -> Result<(), String> {
        let Some(connection) = all.open.get_mut(&conn) else { return Ok(()) };
        let (now, unsent) = self.gateway.with_env(|env| (env.now(), env.unsent(conn)));
        all.bytes = all.bytes - std::mem::replace(&mut connection.unsent, unsent) + unsent;
        loop {
            if let Some(request) = connection.next.take() {
                let (identity, weight) = (request.identity(), request.weight());
                if identity.is_some() && connection.running.values().any(|it| it.identity == identity) {
                    continue;
                }
                let own = connection.running_bytes + unsent;
                let has_room = connection.running.len() < REQUESTS_MAX
                    && own + weight <= CONNECTION_BYTES_MAX
                    && (own == 0 || all.bytes + weight <= ALL_BYTES_MAX);
                connection.peer.set_congested(!has_room);
                if !has_room {
                    connection.next = Some(request);
                    return Ok(());
                }
                all.begun += 1;
                all.bytes += weight;
                connection.running_bytes += weight;
                let (shared, peer, number) = (self.clone(), connection.peer.clone(), all.begun);
                let task = self.gateway.spawn(async move {
                    let reply = shared.server.answer(&peer, request).await;
                    shared.finish(conn, number, &reply);
                });
                connection.running.insert(number, Running { task, identity, weight });
            }
            let Some(buffer) = connection.unread.first_mut() else { return Ok(()) };
            let is_cut = buffer.len() > STRANGER_BYTES_MAX || connection.records.is_amid();
            let keep = match is_cut && self.server.is_stranger(&connection.peer) {
                true => STRANGER_BYTES_MAX,
                false => RECORD_BYTES_MAX,
            };
            let mut rest = buffer.as_slice();
            let record = connection.records.take(&mut rest, keep).map_err(|error| error.to_string())?;
            match rest.len() {
                0 => drop(connection.unread.remove(0)),
                left => *buffer = buffer.slice(buffer.len() - left, left),
            }
            connection.last_active = now;
            connection.next =
                record.map(|it| Request::parse(it).ok_or("a message is no RPC call")).transpose()?;
        }
    }

    fn finish(self: &Rc<Self>, conn: ConnId, number: u64, reply: &Writer) {
        self.begin_chores();
        let all = &mut *self.connections.borrow_mut();
        let Some(connection) = all.open.get_mut(&conn) else { return };
        let weight = connection.running.remove(&number).map_or(0, |running| running.weight);
        connection.running_bytes -= weight;
        connection.unsent += reply.size();
        connection.last_active = self.now();
        all.bytes = all.bytes - weight + reply.size();
        all.watched.insert(conn);
        if self.gateway.with_env(|env| send(env, conn, reply)).is_none() {
            self.close(all, conn);
        }
    }
}

/// `None`: the client does not take its replies.
fn send(env: &mut dyn Env, conn: ConnId, reply: &Writer) -> Option<()> {
    // All file systems need the arena: slow clients may not hold much of it.
    let (used, all) = env.arena().usage();
    let is_scarce = used > all / 2;
    for (small, data) in reply.pieces() {
        if !small.is_empty() {
            let mut copy = if is_scarce { None } else { env.alloc(small.len()).ok() };
            copy = copy.or_else(|| IoBuf::heap(small.len()).ok());
            copy.as_mut()?.as_mut_slice()?.copy_from_slice(small);
            env.send_bytes(conn, copy?).ok()?;
        }
        match data {
            Some(data) if is_scarce && data.is_arena() => {
                env.send_bytes(conn, IoBuf::copy_of(data.as_slice()).ok()?).ok()?
            }
            Some(data) => env.send_bytes(conn, data.clone()).ok()?,
            None => {}
        }
    }
    Some(())
}
