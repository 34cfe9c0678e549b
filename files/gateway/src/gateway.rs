//! The gateway's turn, and what it knows of the cluster.

use crate::data::Opened;
use crate::mailbox::Knock;
use crate::route::Route;
use crate::snapshots::Reader;
use crate::tasks::{Promise, Task, Tasks, promise};
use crate::{Answers, Calls, Error, Setup, Station};
use client::{AdminDone, AdminTicket, ClientCore, IoError};
use files_protocol::{
    self as protocol, Answer, Attr, Call, ClientId, FileSystem, Files, Handle, Once, Op, Who,
};
use placement::files::{self, FsOptions, Leader};
use placement::{key, layers};
use reactor::backend::Poster;
use reactor::session::Identity;
use reactor::{Env, Event, IoBuf, Mono};
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use wire::access::SessionClaim;
use wire::control::{Change, Role};
use wire::subscription::key_and_item;
use wire::{ClusterId, ImageId, Layer};

/// How often what is idle is closed, in milliseconds.
const TIDY_MS: u64 = 500;
/// The longest sleep while a call waits for a connection.
const CONNECTING: Duration = Duration::from_millis(20);

/// A file system, or a snapshot of it.
pub(crate) type Tree = (ImageId, Option<Layer>);

/// What the metadata says.
#[derive(Default)]
pub(crate) struct Known {
    pub names: BTreeMap<String, ImageId>,
    options: BTreeMap<String, (ImageId, FsOptions)>,
    leaders: BTreeMap<ImageId, SocketAddr>,
    pub generations: BTreeMap<ImageId, u64>,
    pub all: Option<Rc<[FileSystem]>>,
}

impl Known {
    fn apply(&mut self, changes: &[Change]) {
        let prefix = key::image_name(files::PREFIX);
        let mut is_other = self.all.is_none();
        for (name, item) in changes.iter().map(key_and_item) {
            fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> bool {
                match value {
                    Some(value) => map.insert(key, value).is_some() | true,
                    None => map.remove(&key).is_some(),
                }
            }
            let text = item.map_or("", |item| item.value.as_str());
            if let Some(name) = name.strip_prefix(&prefix) {
                is_other |= set(&mut self.names, name.to_owned(), serde_json::from_str(text).ok());
            } else if name.starts_with(layers::OPTIONS) {
                let options =
                    serde_json::from_str::<layers::ImageOptions>(text).ok().filter(|it| !it.fs.is_none());
                is_other |= set(&mut self.options, name.to_owned(), options.map(|it| (it.image, it.fs)));
            } else if let Some(image) = files::parse_leader_key(name) {
                set(&mut self.leaders, image, serde_json::from_str::<Leader>(text).ok().map(|it| it.address));
            } else if let Some(image) = key::parse_generation(name) {
                set(&mut self.generations, image, text.parse().ok());
            }
        }
        if is_other {
            let options: BTreeMap<_, _> =
                self.options.values().map(|(image, options)| (image, options)).collect();
            let of = |image| options.get(image).map(|it| (*it).clone()).unwrap_or_default();
            self.all = Some(
                self.names.iter().map(|(name, image)| FileSystem::new(*image, name, of(image))).collect(),
            );
        }
    }

    pub(crate) fn find(&self, image: ImageId) -> Option<&FileSystem> {
        self.all.as_ref()?.iter().find(|it| it.image == image)
    }
}

pub(crate) struct State {
    pub station: Station,
    pub setup: Setup,
    pub known: Known,
    pub routes: BTreeMap<Tree, Route>,
    pub opened: BTreeMap<Tree, Opened>,
    pub readers: BTreeMap<Tree, Reader>,
    pub answers: Answers,
    /// Operations on images, each with the memory that it uses.
    pub ios: BTreeMap<u64, (Promise<Result<(), IoError>>, IoBuf)>,
    admin: BTreeMap<AdminTicket, Promise<AdminDone>>,
    sleepers: BTreeMap<(Mono, u64), Promise<()>>,
    events: VecDeque<Event>,
    claim: SessionClaim,
    /// Its name as a client of leaders, and the first half of the names of its changes.
    pub id: ClientId,
    last_id: u64,
    tidy_at: Mono,
}

impl State {
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Whether a tree is gone for good, or is no longer what a mount has opened.
    pub(crate) fn is_stale(&self, tree: Tree) -> bool {
        let client = self.station.client();
        match self.opened.get(&tree).or(self.opened.get(&(tree.0, None))).and_then(Opened::pinned) {
            Some(image) => {
                let now = self.known.generations.get(&tree.0).copied();
                let is_replaced = client.snapshot_of(image).is_none() && now > client.generation_of(image);
                is_replaced || client.info(image).is_none_or(|info| info.removed)
            }
            None => self.known.all.is_some() && self.known.find(tree.0).is_none(),
        }
    }

    fn take_news(&mut self, now: Mono) {
        while let Some(done) = self.station.next_admin() {
            match &done {
                AdminDone::Watch { changes, .. } => {
                    self.known.apply(changes);
                    self.tidy_at = now;
                }
                AdminDone::Opened { ticket, .. } | AdminDone::Meta { ticket, .. } => {
                    self.admin
                        .remove(ticket)
                        .into_iter()
                        .zip([done])
                        .for_each(|(promise, done)| promise.keep(done));
                }
            }
        }
        while let Some(done) = self.station.next_io() {
            self.ios.remove(&done.user).into_iter().for_each(|(promise, _)| promise.keep(done.result));
        }
        while let Some(event) = self.station.next_event() {
            self.event(event, now);
        }
        for (id, answer) in self.answers.take() {
            if let Some(route) = self.routes.values_mut().find(|route| route.has(id)) {
                route.answered(id, answer, now);
            }
        }
        while let Some(first) = self.sleepers.first_entry().filter(|first| first.key().0 <= now) {
            first.remove().keep(());
        }
        if now >= self.tidy_at {
            self.tidy_at = now.plus_ms(TIDY_MS);
            self.tidy(now);
        }
    }

    fn event(&mut self, event: Event, now: Mono) {
        let conn = match &event {
            Event::Mesh { msg, .. } if msg.is::<Knock>() => return,
            Event::Connected { conn } | Event::Frame { conn, .. } | Event::Closed { conn, .. } => Some(*conn),
            _ => None,
        };
        let Some(route) = self.routes.values_mut().find(|route| conn.is_some() && route.link.conn() == conn)
        else {
            return self.events.push_back(event);
        };
        let cluster = self.station.client().cluster();
        let key = route.link.ready().map_or_else(|| self.setup.key.now(cluster), |_| None);
        let plain = Identity::new(cluster, Role::Client, self.claim.session());
        route.event(
            &mut self.station,
            &Identity { key, claim: self.claim, encrypts: true, ..plain },
            event,
            now,
        );
    }

    fn tidy(&mut self, now: Mono) {
        self.sleepers.retain(|_, promise| promise.is_wanted());
        self.routes.values_mut().for_each(Route::drop_unwanted);
        for tree in self.routes.keys().copied().filter(|tree| self.is_stale(*tree)).collect::<Vec<_>>() {
            self.end_route(tree, protocol::Error::Stale);
        }
        self.tidy_readers(now);
        self.tidy_opened(now);
    }

    pub(crate) fn end_route(&mut self, tree: Tree, error: protocol::Error) {
        if let Some(mut route) = self.routes.remove(&tree) {
            route.fail_all(error);
            route.close(&mut self.station);
        }
    }

    /// Sends what can be sent. Returns how long the loop may sleep.
    fn pump(&mut self, now: Mono) -> Duration {
        let first = self.sleepers.keys().next().map_or(self.tidy_at, |(at, _)| self.tidy_at.min(*at));
        let mut wait = Duration::from_nanos(first.since(now));
        for ((image, snapshot), route) in &mut self.routes {
            let leader = self.known.leaders.get(image).copied().filter(|_| snapshot.is_none());
            route.pump(&mut self.station, leader, &mut self.last_id, now);
            wait = if leader.is_some() && route.waits_to_connect() { wait.min(CONNECTING) } else { wait };
        }
        wait
    }
}

/// See the crate. Clones are the same gateway.
#[derive(Clone)]
pub struct Gateway(Rc<(RefCell<State>, Tasks)>);

impl Gateway {
    /// Connecting begins with the first turn.
    pub fn start(setup: &Setup) -> Result<Self, Error> {
        let mut station = Station::start(setup)?;
        let prefixes =
            vec![key::image_name(files::PREFIX), layers::OPTIONS.to_owned(), key::HOLDS.to_owned()];
        let (claim, id) = station.with(|client, env| {
            client.watch(env, prefixes);
            (SessionClaim(env.random()), ClientId(env.random()))
        });
        let (known, routes, opened, readers, ios, admin, sleepers, events, last_id, tidy_at) =
            Default::default();
        let (answers, setup) = (Answers::new(station.poster()), setup.clone());
        let state = State {
            station,
            setup,
            known,
            routes,
            opened,
            readers,
            answers,
            ios,
            admin,
            sleepers,
            events,
            claim,
            id,
            last_id,
            tidy_at,
        };
        Ok(Self(Rc::new((RefCell::new(state), Tasks::default()))))
    }

    /// Never held across an `await`.
    pub(crate) fn state(&self) -> RefMut<'_, State> {
        self.0.0.borrow_mut()
    }

    /// Runs the tasks that are ready, sleeps at most this long, and runs those that are ready then. Not from inside a task.
    pub fn turn(&self, wait: Duration) -> Result<(), Error> {
        let has_run = self.0.1.run();
        {
            let mut state = self.state();
            let now = state.station.mono();
            // The owner may have something to do after a task.
            let wait =
                state.pump(now).min(if has_run || !state.events.is_empty() { Duration::ZERO } else { wait });
            state.station.poll(wait)?;
            let now = state.station.mono();
            state.take_news(now);
        }
        self.0.1.run();
        Ok(())
    }

    /// The next event of the owner's listeners and their connections, or message of the poster.
    pub fn next_event(&self) -> Option<Event> {
        self.state().events.pop_front()
    }

    /// Calls the environment.
    pub fn with_env<R>(&self, call: impl FnOnce(&mut dyn Env) -> R) -> R {
        self.state().station.with(|_, env| call(env))
    }

    /// Sends messages from other threads.
    pub fn poster(&self) -> Poster {
        self.state().station.poster()
    }

    /// Tasks first run in the order of spawning.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> Task {
        self.0.1.spawn(Box::pin(task))
    }

    /// Drops a task, unless it has ended.
    pub fn cancel(&self, task: Task) {
        self.0.1.cancel(task);
    }

    /// Waits for this many milliseconds.
    pub async fn sleep(&self, ms: u64) {
        let (promise, woken) = promise();
        let place = (self.now().plus_ms(ms), self.state().next_id());
        self.state().sleepers.insert(place, promise);
        woken.await;
    }

    /// Takes turns until a future is ready.
    pub fn block_on<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Result<T, Error> {
        let (mut future, end) = (std::pin::pin!(future), self.now().plus_ms(limit.as_millis() as u64));
        loop {
            if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return Ok(value);
            }
            let left = Some(end.since(self.now())).filter(|left| *left > 0).ok_or(Error::TimedOut)?;
            self.turn(Duration::from_nanos(left))?;
        }
    }

    /// Whether what `open` has given is no snapshot.
    pub fn is_writable(&self, root: Handle) -> bool {
        root.snapshot.is_none()
    }

    /// The cluster, once a node has answered.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state().station.client().cluster()
    }

    /// What leaders know it by.
    pub fn session(&self) -> wire::SessionId {
        self.state().claim.session()
    }

    /// Where leaders of this process put their answers.
    pub fn answers(&self) -> Answers {
        self.state().answers.clone()
    }

    /// A file system has a leader in this process, or no longer has.
    pub fn set_local(&self, image: ImageId, leader: Option<Calls>) {
        self.state().routes.entry((image, None)).or_default().set_local(leader);
    }

    /// Asks the client for something, and waits for the result.
    pub(crate) async fn admin(
        &self,
        ask: impl FnOnce(&mut ClientCore, &mut dyn Env) -> AdminTicket,
    ) -> AdminDone {
        let (promise, done) = promise();
        let ticket = self.state().station.with(ask);
        self.state().admin.insert(ticket, promise);
        done.await
    }

    /// Carries a call to its leader as it is.
    pub(crate) async fn forward(&self, who: &Who, at: Handle, op: Op) -> Answer {
        let (promise, answer) = promise();
        {
            let (mut state, tree) = (self.state(), (at.image, at.snapshot));
            if state.is_stale(tree) {
                return Err(protocol::Error::Stale);
            }
            let (id, mut who) = (state.next_id(), who.clone());
            who.once = who.once.or(Some(Once((u128::from(state.id.0) << 64 | u128::from(id)).to_le_bytes())));
            state.routes.entry(tree).or_default().add(id, Call { who, at, op }, promise);
        }
        answer.await
    }
}

impl Files for Gateway {
    async fn call(&self, who: &Who, at: Handle, op: Op) -> Answer {
        self.call_in_any_tree(who, at, op).await
    }

    async fn read(
        &self,
        who: &Who,
        at: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), protocol::Error> {
        self.read_directly(who, at, offset, len.min(protocol::IO_BYTES_MAX as u32)).await
    }

    async fn write(&self, who: &Who, at: Handle, offset: Option<u64>, bytes: &[u8]) -> Answer {
        self.write_either_way(who, at, offset, bytes).await
    }

    fn file_systems(&self) -> Option<Rc<[FileSystem]>> {
        self.state().known.all.clone()
    }

    fn now(&self) -> Mono {
        self.state().station.mono()
    }
}
