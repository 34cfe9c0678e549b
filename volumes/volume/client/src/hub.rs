//! The core of every gateway: a client of images, the catalog of volumes, and a route to each of their leaders.

use crate::mailbox::Wakeup;
use crate::openings::{OpeningGuard, Openings};
use crate::route::Route;
use crate::{
    AnswerMailbox, AnswerOf, CallMailbox, Catalog, ChangeLog, ClientConfig, Error, EventLoop, IdCounter,
    Mailbox, Promise, Protocol, VolumeRef, follow_losses, promise,
};
use client::{AdminDone, AdminError, AdminTicket, ClientCore, ImageHandle, IoDone, IoError, LeaderNote};
use placement::losses::Ledger;
use reactor::session::Identity;
use reactor::{Env, Event, IoBuf, Mono};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use wire::access::SessionClaim;
use wire::control::{MetaRequest, Role};
use wire::query::Query;
use wire::{ImageId, SessionId, Status};

/// The longest sleep while a call waits for a connection.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the hub sends a request to the metadata while calls wait. A silent client stays with a dead node for 6 s, and would
/// not hear of the next leader for that long.
pub const METADATA_PING_MS: u64 = 1_000;
/// How often the client is told how long calls wait for their leaders.
const LEADER_NOTE_MS: u64 = 200;

struct PendingIo {
    promise: Promise<Result<(), IoError>>,
    /// Keeps the operation's buffer alive, even if its caller has stopped waiting.
    _memory: IoBuf,
}

/// Its owner calls `flush`, polls the event loop, and calls `dispatch`, over and over. The futures that it returns work with any
/// executor on the same thread.
pub struct Hub<P: Protocol> {
    pub event_loop: EventLoop,
    setup: ClientConfig,
    catalog: Catalog,
    routes: BTreeMap<VolumeRef, Route<P>>,
    local_answers: AnswerMailbox<P>,
    /// The events that belong to no route.
    owner_events: VecDeque<Event>,
    pending_io: BTreeMap<u64, PendingIo>,
    pending_owned: BTreeMap<u64, Promise<IoDone>>,
    /// The ledgers of the open images in which zeroes were read: see `losses`.
    pub(crate) ledgers: BTreeMap<ImageHandle, Rc<Ledger>>,
    pending_admin: BTreeMap<AdminTicket, Promise<AdminDone>>,
    openings: Openings,
    claim: SessionClaim,
    instance_id: u64,
    ids: IdCounter,
    next_ping: Mono,
    next_leader_note: Mono,
    rejection: Option<AdminError>,
}

impl<P: Protocol> Hub<P> {
    /// Creates the hub. It connects to the cluster with the first poll of its event loop.
    pub fn start(setup: &ClientConfig) -> Result<Self, Error> {
        let mut event_loop = EventLoop::with_wait_mode(setup, P::WAIT_MODE)?;
        event_loop
            .with(|client, env| client.watch(env, Catalog::watched_prefixes(P::KIND, setup.is_command)));

        let claim = SessionClaim(event_loop.with(|_, env| env.random()));
        let instance_id = event_loop.with(|_, env| env.random());
        let local_answers = Mailbox::new(event_loop.poster());

        Ok(Self {
            event_loop,
            setup: setup.clone(),
            catalog: Catalog::default(),
            routes: BTreeMap::new(),
            local_answers,
            owner_events: VecDeque::new(),
            pending_io: BTreeMap::new(),
            pending_owned: BTreeMap::new(),
            ledgers: BTreeMap::new(),
            pending_admin: BTreeMap::new(),
            openings: Openings::default(),
            claim,
            instance_id,
            ids: IdCounter::default(),
            next_ping: Mono(0),
            next_leader_note: Mono(0),
            rejection: None,
        })
    }

    pub fn setup(&self) -> &ClientConfig {
        &self.setup
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The session by which leaders know this gateway.
    pub fn session(&self) -> SessionId {
        self.claim.session()
    }

    /// A random number that tells this hub from all others.
    pub fn instance_id(&self) -> u64 {
        self.instance_id
    }

    /// A number that this hub has not used before.
    pub fn next_id(&mut self) -> u64 {
        self.ids.allocate()
    }

    /// A key that no other change in the cluster has.
    pub fn next_idempotency_key(&mut self) -> [u8; 16] {
        let key = (u128::from(self.instance_id) << 64) | u128::from(self.next_id());
        key.to_le_bytes()
    }

    /// The error with which the nodes reject this client for good, because their metadata is not the one that it has known.
    pub fn rejection(&self) -> Option<&AdminError> {
        self.rejection.as_ref()
    }

    /// The next event of the owner's listeners and their connections, or message from another thread.
    pub fn next_event(&mut self) -> Option<Event> {
        self.owner_events.pop_front()
    }

    pub fn has_events(&self) -> bool {
        !self.owner_events.is_empty()
    }

    /// The mailbox in which leaders of this process put their answers.
    pub fn local_answers(&self) -> AnswerMailbox<P> {
        self.local_answers.clone()
    }

    /// Sends a volume's calls to a leader in this process, or with `None` over the network again.
    pub fn set_local_leader(&mut self, volume: VolumeRef, leader: Option<CallMailbox<P>>) {
        self.route(volume).set_local_leader(leader);
    }

    fn route(&mut self, volume: VolumeRef) -> &mut Route<P> {
        self.routes.entry(volume).or_insert_with(Route::new)
    }

    /// `None` before the first call, and when the volume is gone.
    pub fn change_log(&mut self, volume: VolumeRef) -> Option<&mut ChangeLog<P>> {
        self.routes.get_mut(&volume).map(|route| &mut route.calls.changes)
    }

    /// Carries a call to its leader, and again to the next one after a takeover. Dropping the future ends the wait.
    pub fn forward(
        &mut self,
        volume: VolumeRef,
        call: P::Call,
    ) -> impl Future<Output = AnswerOf<P>> + use<P> {
        let (promise, answer) = promise();
        let id = self.next_id();
        self.route(volume).calls.enqueue(id, call, promise);
        answer
    }

    /// Starts the client's `open` or `meta`.
    pub fn submit_admin<F: FnOnce(&mut ClientCore, &mut dyn Env) -> AdminTicket>(
        &mut self,
        request: F,
    ) -> impl Future<Output = AdminDone> + use<P, F> {
        let (promise, done) = promise();
        let ticket = self.event_loop.with(request);
        self.pending_admin.insert(ticket, promise);
        done
    }

    /// Starts an operation on an image. `memory` is kept until the operation has ended, even if the future is dropped.
    pub fn submit_io(
        &mut self,
        image: ImageHandle,
        op: client::Op,
        memory: &IoBuf,
    ) -> impl Future<Output = Result<(), IoError>> + use<P> {
        let (promise, done) = promise();
        let id = self.next_id();
        self.pending_io.insert(id, PendingIo { promise, _memory: memory.clone() });
        self.event_loop.submit(image, op, id);
        done
    }

    /// Starts an operation that owns its buffer, which comes back with the completion.
    pub(crate) fn submit_owned(
        &mut self,
        image: ImageHandle,
        op: client::Op,
    ) -> impl Future<Output = IoDone> + use<P> {
        let (promise, done) = promise();
        let id = self.next_id();
        self.pending_owned.insert(id, promise);
        self.event_loop.submit(image, op, id);
        done
    }

    /// Handles all that the event loop's last poll has received. Returns whether the metadata has changed.
    pub fn dispatch(&mut self, now: Mono) -> bool {
        let mut has_metadata_changed = false;
        while let Some(done) = self.event_loop.next_admin() {
            match &done {
                AdminDone::Watch { changes, .. } => {
                    self.catalog.apply(P::KIND, changes);
                    if follow_losses(&mut self.catalog.losses, changes) {
                        self.catalog.loss_updates += 1;
                        self.ledgers.clear();
                    }
                    has_metadata_changed = true;
                }
                AdminDone::Opened { ticket, .. } | AdminDone::Meta { ticket, .. } => {
                    self.on_admin_done(*ticket, done)
                }
            }
        }

        while let Some(done) = self.event_loop.next_io() {
            if let Some(io) = self.pending_io.remove(&done.user) {
                io.promise.resolve(done.result);
            } else if let Some(promise) = self.pending_owned.remove(&done.user) {
                promise.resolve(done);
            }
        }

        while let Some(event) = self.event_loop.next_event() {
            self.on_event(event, now);
        }

        for (id, answer) in self.local_answers.take() {
            if let Some(route) = self.routes.values_mut().find(|route| route.calls.is_pending(id)) {
                route.calls.on_answer(id, answer, now);
            }
        }
        has_metadata_changed
    }

    fn on_admin_done(&mut self, ticket: AdminTicket, done: AdminDone) {
        if let AdminDone::Meta { result: Err(error), .. } = &done
            && let AdminError::Refused { status: Status::OtherGroup | Status::WrongCluster, .. } = error
        {
            self.rejection = Some(error.clone());
        }

        if let Some(promise) = self.pending_admin.remove(&ticket) {
            promise.resolve(done);
        }
    }

    fn on_event(&mut self, event: Event, now: Mono) {
        let route = match &event {
            Event::Mesh { msg, .. } if msg.is::<Wakeup>() => return,
            Event::Connected { conn } | Event::Frame { conn, .. } | Event::Closed { conn, .. } => {
                self.routes.values_mut().find(|route| route.uses_connection(*conn))
            }
            _ => None,
        };
        let Some(route) = route else {
            self.owner_events.push_back(event);
            return;
        };

        // Only the handshake needs the key, so it is not looked up for each answer.
        let cluster = self.event_loop.client().cluster();
        let key = if route.is_connected() { None } else { self.setup.key.now(cluster) };
        let keyless = Identity::new(cluster, Role::Client, self.claim.session());
        let identity = Identity { key, claim: self.claim, encrypts: true, ..keyless };

        route.on_event(&mut self.event_loop, &identity, event, now);
    }

    /// Drops the calls that nobody waits for, and closes the routes of the volumes that are gone with this error.
    pub fn prune_routes(&mut self, is_gone: impl Fn(&Self, VolumeRef) -> bool, error: P::Error) {
        for route in self.routes.values_mut() {
            route.calls.drop_cancelled_calls();
        }

        let gone: Vec<VolumeRef> =
            self.routes.keys().copied().filter(|volume| is_gone(self, *volume)).collect();
        for volume in gone {
            self.close_route(volume, error);
        }
    }

    /// Fails all calls to a volume, and disconnects from its leader.
    pub fn close_route(&mut self, volume: VolumeRef, error: P::Error) {
        if let Some(mut route) = self.routes.remove(&volume) {
            route.calls.fail_all(error);
            route.disconnect(&mut self.event_loop);
        }
    }

    /// Times a request while it waits for an image to open, however often that is tried.
    pub fn begin_opening(&mut self, image: ImageId) -> OpeningGuard {
        self.openings.begin(self.ids.allocate(), image)
    }

    fn has_waiting_requests(&self) -> bool {
        self.routes.values().any(|route| route.calls.has_pending_calls()) || !self.openings.is_empty()
    }

    /// Has the client log and report the stalled requests that it does not see by itself.
    fn sample_stalls(&mut self, now: Mono) {
        let mut notes = self.openings.sample_stalls(now);
        for (volume, route) in &mut self.routes {
            notes.extend(route.sample_stalls(volume.image, self.catalog.leader_address(*volume), now));
        }

        notes.retain(|note| !self.catalog.is_suspended(note.image));
        for mut note in notes {
            note.name = self.catalog.find(note.image).map(|volume| P::KIND.image_name(&volume.name));
            self.event_loop.with(|client, _| client.note_stall(now, note));
        }
    }

    /// Has the client probe the leaders for which calls wait.
    fn note_leaders(&mut self, now: Mono) {
        for (volume, route) in self.routes.iter_mut().filter(|(volume, _)| volume.snapshot.is_none()) {
            if self.catalog.is_suspended(volume.image) {
                continue;
            }

            let leader = self.catalog.leader(*volume).map(|leader| (leader.host.as_str(), leader.address));
            let note = LeaderNote { volume: volume.image, leader, waited_ms: route.sample_wait(now) };
            self.event_loop.with(|client, env| client.note_leader(env, note));
        }
    }

    /// Connects to leaders and sends the queued calls. Returns how long the event loop may sleep.
    pub fn flush(&mut self, now: Mono) -> Duration {
        if now >= self.next_ping && self.has_waiting_requests() {
            self.next_ping = now.plus_ms(METADATA_PING_MS);
            self.event_loop.with(|client, env| client.meta(env, MetaRequest::Voters));
            self.sample_stalls(now);
        }
        if now >= self.next_leader_note {
            self.next_leader_note = now.plus_ms(LEADER_NOTE_MS);
            self.note_leaders(now);
        }

        let mut timeout = Duration::MAX;
        // The leader of a closed volume serves no tenant's key at all.
        let may_settle = !self.event_loop.client().is_restricted();
        for (volume, route) in &mut self.routes {
            let is_live = volume.snapshot.is_none();
            let is_closed = is_live && self.catalog.is_suspended(volume.image);
            if is_closed && route.calls.refuse_unsent(|call| may_settle && P::settles_state(call), P::DENIED)
            {
                timeout = Duration::ZERO;
            }

            // Calls wait until the catalog tells whether their volume is closed.
            if (is_live && self.catalog.volumes().is_none()) || (is_closed && !may_settle) {
                route.disconnect(&mut self.event_loop);
                continue;
            }

            let leader = self.catalog.leader_address(*volume);
            route.flush(&mut self.event_loop, leader, &mut self.ids, now);

            if leader.is_none() && volume.snapshot.is_none() && route.demands_leader(now) {
                let demand = MetaRequest::Range { prefix: Query::WantLeader.with(volume.image), limit: 1 };
                self.event_loop.with(|client, env| client.meta(env, demand));
            }

            if leader.is_some() && route.is_waiting_for_connection() {
                timeout = timeout.min(CONNECT_POLL_INTERVAL);
            } else if route.oldest_remote_call().is_some() {
                timeout = timeout.min(Duration::from_nanos(self.next_leader_note.since(now)));
            }
        }
        timeout
    }
}
