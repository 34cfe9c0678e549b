//! The sockets of NFS: the table of connections, and a task for each request.

mod connection;
mod groups;
mod host;
mod interfaces;
mod local_users;
mod rpcbind;

pub use local_users::LocalUsers;

use connection::{Connection, RequestTask, send_reply};
use files_gateway::{Gateway, TaskId};
use files_nfs::xdr::Writer;
use files_nfs::{Callback, Peer, Request, Server};
use host::NfsHost;
use reactor::{ConnId, Event, Framing, Mono, NetError, Token};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

/// Marks the connections of both listeners. Any value would do that the gateway's client does not use.
const LISTENER: Token = Token((b'N' as u64) << 56);
const CONNECTIONS_MAX: usize = 1024;
/// The most connections from one host. Linux opens up to 16 for each version of NFS.
const HOST_CONNECTIONS_MAX: usize = 64;
const TICK_MS: u64 = 1_000;
/// How soon connections that wait for room are checked again when nothing else happens.
const RETRY_MS: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NfsStats {
    /// The connections that are open now.
    pub connections: u64,
    /// The NFSv4.1 clients that have a lease now.
    pub clients: u64,
    /// The requests of both versions.
    pub requests: u64,
    /// The requests that no export allowed, and the connections beyond the bounds.
    pub refused: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// There are unstable writes or delegations.
    pub needs_draining: bool,
}

#[derive(Default)]
struct ConnectionTable {
    open: BTreeMap<ConnId, Connection>,
    /// The connections that the next flush looks at, because they have something unread or unsent.
    active: BTreeSet<ConnId>,
    /// Invariant: this is the sum of `Connection::memory_bytes` over all open connections.
    memory_bytes: usize,
    last_request_id: u64,
    refused_connections: u64,
    is_retry_scheduled: bool,
    is_stopped: bool,
}

/// What the listener shares with its tasks.
struct NfsState {
    gateway: Gateway,
    server: Server<NfsHost>,
    local_users: LocalUsers,
    table: RefCell<ConnectionTable>,
}

/// Serves NFS on a gateway's event loop.
pub(crate) struct NfsListener {
    state: Rc<NfsState>,
    address: SocketAddr,
    ticker: TaskId,
    registration: Option<rpcbind::Registration>,
}

fn listen(gateway: &Gateway, address: SocketAddr) -> Result<SocketAddr, NetError> {
    gateway.with_env(|env| env.listen(address, Framing::Raw, LISTENER))
}

/// Listens as the portmapper, or else registers with the host's own. NFS also works without either.
fn start_portmapper(
    gateway: &Gateway,
    portmap: SocketAddr,
    nfs: SocketAddr,
) -> Option<rpcbind::Registration> {
    let Err(error) = listen(gateway, portmap) else { return None };

    match rpcbind::register(portmap, nfs) {
        Ok(registration) => Some(registration),
        Err(why) => {
            tracing::warn!(
                "cannot listen for the portmapper at {portmap} ({error}), nor register with the host's rpcbind ({why}): \
                 NFSv3 clients need the options proto=tcp,port={0},mountport={0}",
                nfs.port()
            );
            None
        }
    }
}

fn random_seed(gateway: &Gateway) -> Option<u128> {
    let bytes = gateway.with_env(|env| env.secret_bytes())?;
    Some(u128::from_le_bytes(*bytes.first_chunk()?))
}

impl NfsListener {
    /// Serves NFS and MOUNT at one address, and the portmapper at the other if that is free.
    pub(crate) fn bind(
        gateway: &Gateway,
        nfs: SocketAddr,
        portmap: Option<SocketAddr>,
        local_users: LocalUsers,
    ) -> Result<Self, admin_cluster::Error> {
        let address = listen(gateway, nfs).map_err(|error| {
            let why = format!(
                "{error}; stop the host's own NFS server, or choose another address with --nfs \
                 (in serve.env: DRYSTONE_SERVE_NFS)"
            );
            admin_cluster::Error::refused(format!("listen for NFS at {nfs}"), why)
        })?;
        let registration = portmap.and_then(|portmap| start_portmapper(gateway, portmap, address));

        let Some(seed) = random_seed(gateway) else {
            return Err(admin_cluster::Error::refused("serve NFS", "the kernel gives no random bytes"));
        };
        let server = Server::new(NfsHost::new(gateway.clone()), address.port(), seed);

        let state =
            Rc::new(NfsState { gateway: gateway.clone(), server, local_users, table: RefCell::default() });
        let ticker = gateway.spawn(state.clone().run_ticker());
        Ok(Self { state, address, ticker, registration })
    }

    /// The address of NFS and MOUNT.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Handles an event of the gateway. Those that do not concern NFS are ignored.
    pub(crate) fn on_event(&self, event: Event) {
        let table = &mut *self.state.table.borrow_mut();
        match event {
            Event::Accepted { conn, token: LISTENER, from } => self.state.accept(table, conn, from),
            Event::Bytes { conn, bytes } => {
                if let Some(connection) = table.open.get_mut(&conn) {
                    connection.unread.push(bytes);
                    table.active.insert(conn);
                }
            }
            Event::Closed { conn, .. } => self.state.remove(table, conn),
            _ => {}
        }
    }

    /// Starts the requests that have arrived and have room. Call it after the events of each turn.
    pub(crate) fn flush(&self) {
        self.state.flush();
    }

    /// Begins to write out unstable data, and to take delegations back.
    pub(crate) fn start_draining(&self) {
        self.state.server.start_draining();
    }

    /// Closes all connections and accepts no more. Clients send their unanswered requests again, to whoever has the address then.
    pub(crate) fn stop(&mut self) {
        let table = &mut *self.state.table.borrow_mut();
        table.is_stopped = true;
        while let Some(conn) = table.open.keys().next().copied() {
            self.state.close(table, conn);
        }

        self.state.gateway.cancel(self.ticker);
        drop(self.registration.take());
    }

    pub(crate) fn stats(&self) -> NfsStats {
        let table = self.state.table.borrow();
        let counts = self.state.server.counts();
        NfsStats {
            connections: table.open.len() as u64,
            clients: self.state.server.clients() as u64,
            requests: counts.requests.iter().sum(),
            refused: counts.refused + table.refused_connections,
            read_bytes: counts.read_bytes,
            written_bytes: counts.written_bytes,
            needs_draining: !self.state.server.is_drained(),
        }
    }
}

impl NfsState {
    fn now(&self) -> Mono {
        self.gateway.with_env(|env| env.now())
    }

    fn accept(&self, table: &mut ConnectionTable, conn: ConnId, from: SocketAddr) {
        if let Some(peer) = self.admit(table, conn, from) {
            table.open.insert(conn, Connection::new(peer, self.now()));
            return;
        }

        // Logging ever more rarely keeps a flood of connections out of the log.
        table.refused_connections += 1;
        if table.refused_connections.is_power_of_two() && !table.is_stopped {
            tracing::warn!(%from, CONNECTIONS_MAX, HOST_CONNECTIONS_MAX, "an NFS connection is not taken");
        }
        self.close(table, conn);
    }

    /// Checks the bounds on connections. A full table makes room by evicting a host that no export names.
    fn admit(&self, table: &mut ConnectionTable, conn: ConnId, from: SocketAddr) -> Option<Rc<Peer>> {
        let local_address = self.gateway.with_env(|env| env.own_address(conn))?;
        if !self.local_users.admits(from, local_address) {
            return None;
        }

        let peer = self.server.accept(from, local_address);

        let ip = peer.address().ip();
        let host_connections = table.open.values().filter(|other| other.peer.address().ip() == ip).count();
        if table.is_stopped || host_connections >= HOST_CONNECTIONS_MAX {
            return None;
        }

        if table.open.len() >= CONNECTIONS_MAX {
            let (&victim, _) =
                table.open.iter().find(|(_, other)| self.server.is_unauthorized(&other.peer))?;
            self.close(table, victim);
        }
        Some(peer)
    }

    fn close(&self, table: &mut ConnectionTable, conn: ConnId) {
        self.gateway.with_env(|env| env.close(conn, false));
        self.remove(table, conn);
    }

    fn remove(&self, table: &mut ConnectionTable, conn: ConnId) {
        table.active.remove(&conn);
        let Some(connection) = table.open.remove(&conn) else { return };

        table.memory_bytes -= connection.memory_bytes();
        for request in connection.in_flight.values() {
            self.gateway.cancel(request.task);
        }
    }

    async fn run_ticker(self: Rc<Self>) {
        loop {
            self.gateway.sleep(TICK_MS).await;

            self.server.tick();
            self.spawn_background_work();
            self.close_timed_out();
        }
    }

    fn close_timed_out(&self) {
        let now = self.now();
        let table = &mut *self.table.borrow_mut();

        let timed_out: Vec<ConnId> = table
            .open
            .iter()
            .filter(|(_, connection)| connection.has_timed_out(now))
            .map(|(conn, _)| *conn)
            .collect();
        for conn in timed_out {
            self.close(table, conn);
        }
    }

    fn spawn_background_work(self: &Rc<Self>) {
        while let Some(work) = self.server.next_task() {
            let state = self.clone();
            self.gateway.spawn(async move { state.server.run_task(work).await });
        }
    }

    fn flush(self: &Rc<Self>) {
        self.spawn_background_work();

        let table = &mut *self.table.borrow_mut();
        let mut needs_retry = false;
        for conn in std::mem::take(&mut table.active) {
            if let Err(why) = self.start_requests(table, conn) {
                let client = table.open.get(&conn).map(|connection| connection.peer.address());
                tracing::debug!(?client, "an NFS connection is closed: {why}");
                self.close(table, conn);
            }

            let Some(connection) = table.open.get(&conn) else { continue };
            let is_blocked = connection.blocked.is_some();
            let has_unsent = connection.unsent_bytes > 0;
            if is_blocked || has_unsent {
                table.active.insert(conn);
            }

            // The end of a request causes a turn of the loop, but a client that reads its replies need not.
            needs_retry |= is_blocked && has_unsent;
        }

        self.send_callbacks(table);

        if needs_retry && !table.is_retry_scheduled {
            table.is_retry_scheduled = true;
            self.gateway.spawn(self.clone().flush_later());
        }
    }

    fn send_callbacks(&self, table: &mut ConnectionTable) {
        while let Some(Callback { peer, record }) = self.server.next_callback() {
            let found = table.open.iter().find(|(_, connection)| Rc::ptr_eq(&connection.peer, &peer));
            if let Some((&conn, _)) = found
                && self.gateway.with_env(|env| send_reply(env, conn, &record)).is_err()
            {
                self.close(table, conn);
            }
        }
    }

    async fn flush_later(self: Rc<Self>) {
        self.gateway.sleep(RETRY_MS).await;
        self.table.borrow_mut().is_retry_scheduled = false;
        self.flush();
    }

    /// Starts a connection's requests until none is left, or there is no room. An error says why the connection has to be closed.
    fn start_requests(self: &Rc<Self>, table: &mut ConnectionTable, conn: ConnId) -> Result<(), String> {
        let Some(connection) = table.open.get_mut(&conn) else { return Ok(()) };
        let now = self.now();

        table.memory_bytes -= connection.unsent_bytes;
        connection.unsent_bytes = self.gateway.with_env(|env| env.unsent(conn));
        table.memory_bytes += connection.unsent_bytes;

        while let Some(request) = connection.next_request(&self.server, now)? {
            // The reply to the original also answers its retransmission.
            let identity = request.identity();
            if identity.is_some() && connection.in_flight.values().any(|other| other.identity == identity) {
                continue;
            }

            let bytes = request.weight();
            let has_room = connection.has_room_for(bytes, table.memory_bytes);
            connection.peer.set_congested(!has_room);
            if !has_room {
                connection.blocked = Some(request);
                break;
            }

            table.last_request_id += 1;
            let id = table.last_request_id;
            let task =
                self.gateway.spawn(self.clone().run_request(conn, id, connection.peer.clone(), request));

            connection.in_flight.insert(id, RequestTask { task, identity, bytes });
            connection.in_flight_bytes += bytes;
            table.memory_bytes += bytes;
        }
        Ok(())
    }

    async fn run_request(self: Rc<Self>, conn: ConnId, id: u64, peer: Rc<Peer>, request: Request) {
        let reply = self.server.answer(&peer, request).await;

        self.spawn_background_work();
        self.finish_request(conn, id, &reply);
    }

    fn finish_request(&self, conn: ConnId, id: u64, reply: &Writer) {
        let table = &mut *self.table.borrow_mut();
        let Some(connection) = table.open.get_mut(&conn) else { return };
        connection.last_active = self.now();

        if let Some(request) = connection.in_flight.remove(&id) {
            connection.in_flight_bytes -= request.bytes;
            table.memory_bytes -= request.bytes;
        }

        connection.unsent_bytes += reply.size();
        table.memory_bytes += reply.size();
        table.active.insert(conn);

        if self.gateway.with_env(|env| send_reply(env, conn, reply)).is_err() {
            self.close(table, conn);
        }
    }
}
