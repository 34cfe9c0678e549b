//! The service: connections of NBD clients on one side, the client library on the other.

mod devices;
mod exports;
mod handover;
mod secured;
mod storage;

pub use devices::DEVICE_USER;
pub use handover::Handover;

use crate::bitmaps::Lookup;
use crate::handshake::{Export, Handshake, Next, Refused};
use crate::inbox::Inbox;
use crate::limits::{CONNECTIONS_MAX, HANDSHAKE_MS};
use crate::listing::Listing;
use crate::outbox::Outbox;
use crate::problem::{DenialLog, Problem};
use crate::routes::{Route, Routes};
use crate::tls::{TlsServer, Tunnel};
use crate::tokens::{Origin, TokenStore, UNFENCE_ADVICE, User, why_refused};
use crate::transmission::{Piece, Progress, Transmission};
use client::{
    AdminDone, AdminError, AdminTicket, ClientCore, ImageHandle, IoDone, OpenMode, Options, Pin, UserHistory,
};
use devices::ForDevices;
use placement::key;
use reactor::{CloseReason, ConnId, Env, Event, Framing, Mono, NetError, Service, Token};
use secured::TLS_LISTENER;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use storage::Attached;
use wire::control::{KeyValue, MetaReply};

/// The token of every listener whose connections are NBD clients.
pub const LISTENER: Token = Token(0xa7 << 56);
/// The service's own timer. The client library has another.
const TICK: Token = Token(0xa7 << 56 | 1);
/// How soon connections that found no room are looked at again when nothing else happens, in milliseconds.
const RETRY_MS: u64 = 2;
/// How often it is looked for clients that do not choose an image, in milliseconds.
const CHECK_MS: u64 = 1_000;

/// Ends the refusal of an export name that has a pin.
const NEW_PIN: &str = ", with the export name that `drystone attach show IMAGE --for nbd --pin` prints";

/// What a connection is doing.
enum Phase {
    /// The client chooses an image.
    Choosing(Handshake),
    /// It uses one.
    Using { image: ImageHandle, read_only: bool, transmission: Transmission },
    /// The last answers are being sent.
    Closing,
}

/// A connection. It keeps its place until the last operation has ended, also when the client has gone.
struct Peer {
    conn: ConnId,
    /// There is a connection still.
    connected: bool,
    from: SocketAddr,
    since: Mono,
    /// It has to start TLS.
    needs_tls: bool,
    /// It has done so.
    tunnel: Option<Tunnel>,
    inbox: Inbox,
    out: Outbox,
    phase: Phase,
    /// The search for snapshots that its handshake waits for.
    lookup: Option<Lookup>,
    /// The list of images that it waits for.
    listing: Option<Listing>,
    /// Whose fencing token ends when the client closes this connection.
    user: Option<User>,
    /// The name of its export, if it is the connection of a mapped device.
    mapped_export: Option<String>,
    denials: DenialLog,
    /// Of the image that it has named last.
    route: Option<Route>,
    /// The step of its handshake that waits for it to reach that image's thread.
    deferred: Option<Next>,
}

impl Peer {
    fn new(env: &dyn Env, conn: ConnId, from: SocketAddr, handshake: Handshake) -> Self {
        Self {
            conn,
            connected: true,
            from,
            since: env.now(),
            needs_tls: false,
            tunnel: None,
            inbox: Inbox::default(),
            out: Outbox::default(),
            phase: Phase::Choosing(handshake),
            lookup: None,
            listing: None,
            user: None,
            mapped_export: None,
            denials: DenialLog::default(),
            route: None,
            deferred: None,
        }
    }
}

/// Serves the images of one cluster to NBD clients.
pub struct Attach {
    client: ClientCore,
    mode: OpenMode,
    peers: Vec<Option<Box<Peer>>>,
    places: BTreeMap<ConnId, u16>,
    /// Who asked for an image, for the list of them, or for snapshots.
    asked: BTreeMap<AdminTicket, ConnId>,
    /// Places that something has happened to.
    dirty: VecDeque<u16>,
    /// Places whose requests found no room.
    stalled: Vec<u16>,
    armed: Option<Mono>,
    stopping: bool,
    tokens: Option<Box<dyn TokenStore>>,
    tls: Option<Box<dyn TlsServer>>,
    /// When the log has last warned of a client that failed in TLS.
    tls_warned: Option<Mono>,
    routes: Routes,
    /// Which of the service's threads this is.
    thread: usize,
    leaving: Vec<(ConnId, Handover)>,
    devices: ForDevices,
}

impl Attach {
    /// Serves images of the cluster that any of these control addresses belongs to, opened in this mode.
    pub fn new(cluster: Vec<SocketAddr>, options: Options, mode: OpenMode) -> Self {
        let mut client = ClientCore::new(cluster, options);
        client.enable_fair_sharing();

        Self {
            client,
            mode,
            peers: Vec::new(),
            places: BTreeMap::new(),
            asked: BTreeMap::new(),
            dirty: VecDeque::new(),
            stalled: Vec::new(),
            armed: None,
            stopping: false,
            tokens: None,
            tls: None,
            tls_warned: None,
            routes: Routes::new(1),
            thread: 0,
            leaving: Vec::new(),
            devices: ForDevices::default(),
        }
    }

    /// Its client, to be set up.
    pub fn client(&mut self) -> &mut ClientCore {
        &mut self.client
    }

    /// Keeps fenced clients fenced through restarts of the service.
    pub fn set_token_store(&mut self, tokens: impl TokenStore + 'static) {
        self.tokens = Some(Box::new(tokens));
    }

    /// Takes clients at an address, too. Sockets that are listening already are adopted with the token `LISTENER`.
    pub fn listen(&mut self, env: &mut dyn Env, at: SocketAddr) -> Result<SocketAddr, NetError> {
        env.listen(at, Framing::Raw, LISTENER)
    }

    /// Takes no more requests, answers those in flight, and closes the connections. `finished` says when that is done.
    /// Clients that connect again somewhere else send again what was not answered.
    pub fn stop(&mut self, env: &mut dyn Env) {
        self.stopping = true;
        for place in 0..self.peers.len() as u16 {
            if let Some(Some(peer)) = self.peers.get_mut(usize::from(place)) {
                match &mut peer.phase {
                    Phase::Using { image, transmission, .. } => {
                        if peer.connected && !transmission.has_disconnected() {
                            self.client.expect_reopening(*image);
                        }
                        transmission.end();
                    }
                    Phase::Choosing(_) => {
                        env.close(peer.conn, true);
                        peer.phase = Phase::Closing;
                    }
                    Phase::Closing => {}
                }
                self.dirty.push_back(place);
            }
        }
        self.work(env);
    }

    fn peer(&mut self, place: u16) -> Option<&mut Peer> {
        self.peers.get_mut(usize::from(place))?.as_deref_mut()
    }

    fn accepted(&mut self, env: &mut dyn Env, conn: ConnId, from: SocketAddr, needs_tls: bool) {
        let mut out = Outbox::default();
        let handshake = match needs_tls {
            true => Handshake::requiring_tls(&mut out.small),
            false => Handshake::new(&mut out.small),
        };
        let peer = Peer { needs_tls, out, ..Peer::new(env, conn, from, handshake) };
        self.admit(env, peer);
    }

    /// Gives a connection a place, or closes it.
    fn admit(&mut self, env: &mut dyn Env, peer: Peer) {
        let Peer { conn, from, .. } = peer;
        let mut free = self.peers.iter().position(Option::is_none);
        if free.is_none() && self.peers.len() >= CONNECTIONS_MAX {
            free = self.displace_stranger(env);
        }
        let place = free.unwrap_or(self.peers.len());
        if self.stopping || place >= CONNECTIONS_MAX {
            tracing::warn!(%from, CONNECTIONS_MAX, stopping = self.stopping, "a client is not taken");
            return env.close(conn, false);
        }
        if place == self.peers.len() {
            self.peers.push(None);
        }
        if let Some(free) = self.peers.get_mut(place) {
            *free = Some(Box::new(peer));
        }
        self.places.insert(conn, place as u16);
        self.dirty.push_back(place as u16);
        self.arm(env, CHECK_MS);
    }

    fn closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        let Some(place) = self.places.remove(&conn) else { return };
        // A client that was sent away reconnects.
        if let Some(user) = self.peer(place).and_then(|peer| peer.user.take())
            && !self.stopping
            && reason != CloseReason::TimedOut
            && self.peers.iter().flatten().all(|peer| peer.user.as_ref() != Some(&user))
            && let Some(tokens) = &self.tokens
        {
            tokens.forget(&user);
        }
        if let Some(Some(peer)) = self.peers.get_mut(usize::from(place)) {
            peer.connected = false;
            peer.inbox.clear();
            if let Phase::Using { image, transmission, .. } = &mut peer.phase {
                transmission.end();
                if reason == CloseReason::TimedOut {
                    self.client.expect_reopening(*image);
                }
                if !transmission.has_disconnected() {
                    self.client.abandon(env, *image);
                }
            }
            self.dirty.push_back(place);
        }
    }

    /// Passes on what the client library has completed, and continues wherever something has happened.
    fn work(&mut self, env: &mut dyn Env) {
        self.dirty.extend(self.stalled.drain(..));
        loop {
            while let Some(done) = self.client.poll() {
                self.io_done(done);
            }
            while let Some(done) = self.client.poll_admin() {
                self.admin_done(env, done);
            }
            let Some(place) = self.dirty.pop_front() else { break };
            self.go_on(env, place);
        }
        if !self.stalled.is_empty() {
            self.arm(env, RETRY_MS);
        }
        self.client.notify_threads();
    }

    fn io_done(&mut self, done: IoDone) {
        if done.user & DEVICE_USER != 0 {
            return self.devices.io.push_back(done);
        }

        let place = (done.user >> 32) as u16;
        let piece = Piece { request: (done.user >> 16) as u16, part: done.user as u16 };
        let Some(peer) = self.peer(place) else { return };
        peer.denials.see(done.result);
        if let Phase::Using { transmission, .. } = &mut peer.phase {
            transmission.done(piece, done.result.map_err(Problem::from), done.buf, &mut peer.out);
        }
        if self.dirty.back() != Some(&place) {
            self.dirty.push_back(place);
        }
    }

    fn admin_done(&mut self, env: &mut dyn Env, done: AdminDone) {
        match done {
            AdminDone::Opened { ticket, .. } | AdminDone::Meta { ticket, .. }
                if !self.asked.contains_key(&ticket) =>
            {
                self.devices.admin.push_back(done);
            }
            AdminDone::Opened { ticket, result } => self.opened(env, ticket, result),
            AdminDone::Meta { ticket, result } => {
                let Some((place, peer)) = self.who_asked(ticket) else { return };
                if let Some(listing) = peer.listing.take() {
                    return self.list_answered(env, place, listing, result);
                }
                if let Phase::Choosing(handshake) = &mut peer.phase {
                    match (peer.lookup.take(), items(result).map_err(|why| Refused::Denied(why.to_string())))
                    {
                        (None, _) => {}
                        (Some(_), Err(refused)) => handshake.found(Err(refused), &mut peer.out.small),
                        (Some(mut lookup), Ok(items)) => {
                            lookup.answered(&items);
                            self.look_up(env, place, lookup);
                        }
                    }
                }
                self.dirty.push_back(place);
            }
            AdminDone::Watch { .. } => {}
        }
    }

    /// Asks the next question of a search, or gives the handshake its result.
    fn look_up(&mut self, env: &mut dyn Env, place: u16, lookup: Lookup) {
        let Some(Some(peer)) = self.peers.get_mut(usize::from(place)) else { return };
        if let Some(request) = lookup.request() {
            self.asked.insert(self.client.meta(env, request), peer.conn);
            peer.lookup = Some(lookup);
        } else if let Phase::Choosing(handshake) = &mut peer.phase {
            handshake.found(Ok(lookup), &mut peer.out.small);
        }
        self.dirty.push_back(place);
    }

    /// The connection that waits for this, if it still does.
    fn who_asked(&mut self, ticket: AdminTicket) -> Option<(u16, &mut Peer)> {
        let conn = self.asked.remove(&ticket)?;
        let place = *self.places.get(&conn)?;
        Some((place, self.peer(place)?))
    }

    fn opened(&mut self, env: &mut dyn Env, ticket: AdminTicket, result: Result<ImageHandle, AdminError>) {
        let info = result.as_ref().ok().and_then(|image| self.client.info(*image));
        let read_only = self.mode == OpenMode::ReadOnly
            || result.as_ref().is_ok_and(|image| self.client.snapshot_of(*image).is_some());
        let mut unused = result.as_ref().ok().copied();
        let (token, mut begun) = (unused.and_then(|image| self.client.fencing_token(image)), None);
        let place = self.asked.remove(&ticket).and_then(|conn| self.places.get(&conn).copied());
        if let Some(place) = place
            && let Some(Some(peer)) = self.peers.get_mut(usize::from(place))
            && let Phase::Choosing(handshake) = &mut peer.phase
        {
            let user = user_of(env, peer.conn, peer.from, handshake);
            let name = handshake.chosen().map_or("", |(name, _)| name);
            let mapped_export = handshake.is_mapped_device().then(|| name.to_owned());
            let known = user
                .as_ref()
                .filter(|user| self.tokens.as_ref().is_some_and(|tokens| tokens.get(user).is_some()));
            let stale = result.as_ref().err().and_then(|error| explain_staleness(error, name, known));
            let export = match (&result, info, stale) {
                (_, _, Some(why)) => {
                    // QEMU does not show why it cannot reconnect.
                    tracing::warn!(
                        name,
                        origin = ?user.as_ref().map(|user| user.origin),
                        "a client is refused: {why}"
                    );
                    Err(Refused::Denied(why))
                }
                (Ok(_), Some(info), _) if handshake.has_bitmaps_of_other(info.id) => {
                    Err(Refused::Denied("another image has taken the name meanwhile".to_owned()))
                }
                (Ok(_), Some(info), _) => Ok(Export { size_bytes: info.disk_bytes, read_only }),
                (Err(why), ..) if *why != AdminError::NotFound => Err(Refused::Denied(why.to_string())),
                _ => Err(Refused::Unknown(AdminError::NotFound.to_string())),
            };
            match (handshake.opened(export, &mut peer.out.small), unused) {
                (Next::Transmit(agreed), Some(image)) => {
                    peer.phase = Phase::Using { image, read_only, transmission: Transmission::new(agreed) };
                    unused = None;
                    peer.user.clone_from(&user);
                    peer.mapped_export = mapped_export;
                    begun = user.zip(token);
                }
                (Next::Refuse(why), _) => {
                    tracing::info!(why, "a client is refused");
                    env.close(peer.conn, false);
                    peer.phase = Phase::Closing;
                }
                _ => {}
            }
            self.dirty.push_back(place);
        }
        if let (Some((user, token)), Some(tokens)) = (begun, &self.tokens) {
            tokens.keep(&user, token);
        }
        if let Some(image) = unused {
            self.client.close(env, image);
        }
    }

    /// Takes what has come from a client, and sends what there is for it.
    fn go_on(&mut self, env: &mut dyn Env, place: u16) {
        let Some((before, [Some(peer), after @ ..])) = self.peers.split_at_mut_checked(usize::from(place))
        else {
            return;
        };
        let next = peer.step_handshake(&self.routes, self.thread);
        let Peer { conn, connected, from, inbox, out, phase, .. } = &mut **peer;
        let (conn, connected) = (*conn, *connected);
        let mut refused = None;
        let (mut ended, mut starts_tls) = (false, false);
        match phase {
            Phase::Choosing(_) if !connected => {}
            Phase::Choosing(handshake) => match next {
                Next::Open(name) if name.is_empty() || placement::files::is_volume(&name) => {
                    let why = match name.is_empty() {
                        true => Refused::Unknown(
                            "no image was named: an export has the name of its image".to_owned(),
                        ),
                        false if placement::files::Kind::of(&name) == Some(placement::files::Kind::Store) => {
                            Refused::Denied("that is a store, not a disk: S3's clients use it".to_owned())
                        }
                        false => Refused::Denied(
                            "that is a file system, not a disk: see `drystone fs mount`".to_owned(),
                        ),
                    };
                    if let Next::Refuse(why) = handshake.opened(Err(why), &mut out.small) {
                        refused = Some(why);
                    }
                    self.dirty.push_back(place);
                }
                Next::Open(name) => {
                    let uses = handshake.chosen().is_some_and(|(_, uses)| uses);
                    let mode = if uses { self.mode.for_name(&name) } else { OpenMode::ReadOnly };
                    // While a user's last connection is open, a further one may be a new program's.
                    let is_connected = |user: &User| {
                        before.iter().chain(&*after).flatten().any(|other| other.user.as_ref() == Some(user))
                    };
                    let returning = user_of(env, conn, *from, handshake)
                        .filter(|user| is_one_program(user, handshake) || !is_connected(user));
                    let history = match (returning, &self.tokens) {
                        (Some(user), Some(tokens)) => history_of(&user, handshake, tokens.as_ref()),
                        _ => UserHistory::Unknown,
                    };
                    let ticket = self.client.reopen(env, &name, mode, history);
                    self.asked.insert(ticket, conn);
                }
                Next::List => return self.list(env, place, Ok(Listing::new())),
                Next::Reconnect(name) => return self.reconnect(place, &name),
                Next::Release(name) => return self.release(place, &name),
                Next::Unused(name) => return self.note_unused(place, &name),
                Next::Find(lookup) => return self.look_up(env, place, lookup),
                Next::StartTls => starts_tls = true,
                Next::End => ended = true,
                Next::Refuse(why) => refused = Some(why),
                Next::Bytes | Next::Transmit(_) => {}
            },
            Phase::Using { image, read_only, transmission } => {
                let (client, read_only) = (&mut self.client, *read_only);
                let mut storage = Attached {
                    client,
                    env: &mut *env,
                    conn,
                    image: *image,
                    read_only,
                    place,
                    others: [before, after],
                };
                match transmission.step(inbox, &mut storage, out) {
                    Progress::Taken => {}
                    Progress::Stalled if self.stalled.contains(&place) => {}
                    Progress::Stalled => self.stalled.push(place),
                    Progress::Refuse(why) => {
                        transmission.end();
                        refused = Some(why);
                    }
                }
                ended = transmission.has_ended();
                if ended {
                    self.client.close(env, *image);
                }
            }
            Phase::Closing => inbox.clear(),
        }
        if !connected {
            peer.out.clear();
            if ended || !matches!(peer.phase, Phase::Using { .. }) {
                self.free(place);
            }
            return;
        }
        let sent = match &mut peer.tunnel {
            None => peer.out.send(env, conn),
            Some(tunnel) => {
                if !tunnel.read_on(&peer.inbox) && !ended && !matches!(peer.phase, Phase::Closing) {
                    refused = refused.or(Some("its TLS has ended"));
                }
                tunnel.send(env, conn, &mut peer.out, ended)
            }
        };
        if sent.is_err() {
            refused = Some("it does not take its answers");
        }
        if let Some(why) = refused {
            peer.user = None;
            tracing::info!(why, "a client's connection is closed");
            env.close(conn, false);
        } else if ended {
            env.close(conn, true);
        }
        if ended || (refused.is_some() && !matches!(peer.phase, Phase::Using { .. })) {
            peer.phase = Phase::Closing;
        } else if starts_tls {
            self.start_tls(env, place);
        } else if peer.deferred.is_some() && matches!(peer.phase, Phase::Choosing(_)) {
            self.hand_over(env, place);
        }
    }

    fn free(&mut self, place: u16) {
        if let Some(peer) = self.peers.get_mut(usize::from(place)) {
            *peer = None;
        }
    }

    /// Has the timer come in this many milliseconds, or earlier.
    fn arm(&mut self, env: &mut dyn Env, ms: u64) {
        let at = env.now().plus_ms(ms);
        if self.armed.is_none_or(|armed| at < armed) {
            self.armed = Some(at);
            env.set_timer(at, TICK);
        }
    }

    /// Closes the connections of those who have chosen no image for too long.
    fn check_patience(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let mut choosing = false;
        for peer in self.peers.iter_mut().flatten() {
            if !matches!(peer.phase, Phase::Choosing(_)) {
                continue;
            }
            if now >= peer.since.plus_ms(HANDSHAKE_MS) {
                tracing::info!("a client that chose no image is sent away");
                env.close(peer.conn, false);
                peer.phase = Phase::Closing;
            } else {
                choosing = true;
            }
        }
        if choosing {
            self.arm(env, CHECK_MS);
        }
    }
}

/// Who is choosing an image. Not for `drystone map`, which connects all devices, and fences each by itself.
fn user_of(env: &dyn Env, conn: ConnId, from: SocketAddr, handshake: &Handshake) -> Option<User> {
    let (image, uses) = handshake.chosen().filter(|_| !handshake.is_mapped_device())?;
    let origin = env.peer_process(conn).map_or(Origin::Address(from.ip()), Origin::Process);
    let user = User { origin, image: image.to_owned() };
    (uses || is_one_program(&user, handshake)).then_some(user)
}

/// An address may stand for several programs. So may a process with simple replies, which hands its connections to the kernel.
fn is_one_program(user: &User, handshake: &Handshake) -> bool {
    matches!(user.origin, Origin::Process(_)) && handshake.is_structured()
}

/// A new process with simple replies may be reconnecting a device of the kernel, so it is not known to be a new user.
fn history_of(user: &User, handshake: &Handshake, tokens: &dyn TokenStore) -> UserHistory {
    match user.origin {
        Origin::Process(_) if !handshake.is_structured() => tokens.get(user).into(),
        _ => tokens.history(user),
    }
}

/// Why an export is no longer the disk that its pin names, or that a `known` user had.
fn explain_staleness(error: &AdminError, export: &str, known: Option<&User>) -> Option<String> {
    let is_pinned = Pin::split(export).1.is_some();
    let mut why = why_refused(error).filter(|_| is_pinned || known.is_some())?;
    if is_pinned {
        why += NEW_PIN;
    }
    if let Some(User { origin: Origin::Address(_), .. }) = known {
        why += UNFENCE_ADVICE;
    }
    Some(why)
}

/// The keys of an answer: no more than one list holds.
fn items(reply: Result<MetaReply, AdminError>) -> Result<Vec<KeyValue>, AdminError> {
    let MetaReply::Range { items, more, .. } = reply? else {
        return Err(AdminError::Malformed { key: key::IMAGES.to_owned() });
    };
    if more && items.len() > 1 {
        tracing::warn!(listed = items.len(), "a client that asked for all bitmaps is not told of all");
    }
    Ok(items)
}

impl Service for Attach {
    fn start(&mut self, env: &mut dyn Env) {
        self.client.start(env);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Accepted { conn, token: LISTENER, from } => self.accepted(env, conn, from, false),
            Event::Accepted { conn, token: TLS_LISTENER, from } => self.accepted(env, conn, from, true),
            Event::Bytes { conn, bytes } => {
                let Some(place) = self.places.get(&conn).copied() else { return };
                self.received(env, place, bytes);
            }
            Event::Closed { conn, reason } if self.places.contains_key(&conn) => {
                self.closed(env, conn, reason)
            }
            Event::Timer { token: TICK } => {
                if self.armed.is_some_and(|due| due <= env.now()) {
                    self.armed = None;
                    self.check_patience(env);
                }
            }
            other => self.client.event(env, other),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.client.flush(env);
        self.work(env);
    }

    fn awaits_reply(&self) -> bool {
        self.client.awaits_reply()
    }

    fn finished(&self) -> bool {
        self.stopping && self.peers.iter().all(Option::is_none) && !self.client.gives_back()
    }
}
