//! What all gateways have, whatever they translate: a client of images, what the metadata says of volumes, and the ways to their
//! leaders. Its futures work with any executor on its thread.

use crate::mailbox::Knock;
use crate::route::Route;
use crate::tasks::{Promise, promise};
use crate::{AnswerOf, Error, EventLoop, Mailbox, Protocol, Setup};
use client::{AdminDone, AdminError, AdminTicket, ClientCore, ImageHandle, IoError};
use files_protocol::FileSystem;
use placement::files::{self, FsOptions, Kind, Leader};
use placement::{key, layers};
use reactor::session::Identity;
use reactor::{Env, Event, IoBuf, Mono};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use wire::access::SessionClaim;
use wire::control::{Change, MetaRequest, Role};
use wire::subscription::key_and_item;
use wire::{ImageId, Layer, SessionId, Status};

/// The longest sleep while a call waits for a connection.
const CONNECTING: Duration = Duration::from_millis(20);
/// How often it asks the metadata something while calls wait, in milliseconds. A client that asks nothing stays with a dead node
/// for 6 s, and so long it would not hear of the next leader.
pub(crate) const TOUCH_MS: u64 = 1_000;

/// A volume, or a snapshot of it.
pub type Tree = (ImageId, Option<Layer>);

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
    fn apply(&mut self, kind: Kind, changes: &[Change]) {
        let prefix = key::image_name(kind.prefix());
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

/// See the module.
pub struct Hub<P: Protocol> {
    /// Its loop.
    pub station: EventLoop,
    pub(crate) setup: Setup,
    pub(crate) known: Known,
    pub(crate) routes: BTreeMap<Tree, Route<P>>,
    pub(crate) answers: Mailbox<(u64, AnswerOf<P>)>,
    /// Those that are not the hub's.
    pub(crate) events: VecDeque<Event>,
    /// Operations on images, each with the memory that it uses.
    ios: BTreeMap<u64, (Promise<Result<(), IoError>>, IoBuf)>,
    admin: BTreeMap<AdminTicket, Promise<AdminDone>>,
    claim: SessionClaim,
    /// Drawn at random: the first half of the names of its changes.
    pub(crate) id: u64,
    last_id: u64,
    touch_at: Mono,
    /// The nodes have other metadata than those that it has known.
    pub(crate) refusal: Option<AdminError>,
}

impl<P: Protocol> Hub<P> {
    /// Connecting begins with the station's first poll.
    pub fn start(setup: &Setup) -> Result<Self, Error> {
        let mut station = EventLoop::start_for(setup, P::SLEEPS_ELSEWHERE)?;
        let prefixes =
            vec![key::image_name(P::KIND.prefix()), layers::OPTIONS.to_owned(), key::HOLDS.to_owned()];
        let (claim, id) = station.with(|client, env| {
            client.watch(env, prefixes);
            (SessionClaim(env.random()), env.random())
        });
        let (known, routes, events, ios, admin, last_id, touch_at, refusal) = Default::default();
        let (answers, setup) = (Mailbox::new(station.poster()), setup.clone());
        Ok(Self {
            station,
            setup,
            known,
            routes,
            answers,
            events,
            ios,
            admin,
            claim,
            id,
            last_id,
            touch_at,
            refusal,
        })
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// A name that no other change has.
    pub fn next_once(&mut self) -> [u8; 16] {
        (u128::from(self.id) << 64 | u128::from(self.next_id())).to_le_bytes()
    }

    /// What leaders know it by.
    pub fn session(&self) -> SessionId {
        self.claim.session()
    }

    /// The volumes of its kind that its key may see; `None` until the cluster has answered.
    pub fn volumes(&self) -> Option<&Rc<[FileSystem]>> {
        self.known.all.as_ref()
    }

    /// Where leaders of this process put their answers.
    pub fn answers(&self) -> Mailbox<(u64, AnswerOf<P>)> {
        self.answers.clone()
    }

    /// A volume has a leader in this process, or no longer has.
    pub fn set_local(&mut self, image: ImageId, leader: Option<Mailbox<(u64, P::Call)>>) {
        self.routes.entry((image, None)).or_default().set_local(leader);
    }

    /// Carries a call to its leader, again after a takeover. Dropping the future ends the wait.
    pub fn forward(&mut self, tree: Tree, call: P::Call) -> impl Future<Output = AnswerOf<P>> + use<P> {
        let ((promise, answer), id) = (promise(), self.next_id());
        self.routes.entry(tree).or_default().add(id, call, promise);
        answer
    }

    /// Asks the client for something.
    pub fn admin<F: FnOnce(&mut ClientCore, &mut dyn Env) -> AdminTicket>(
        &mut self,
        ask: F,
    ) -> impl Future<Output = AdminDone> + use<P, F> {
        let (promise, done) = promise();
        self.admin.insert(self.station.with(ask), promise);
        done
    }

    /// Starts an operation on an image. `memory` is kept until it has ended, whether or not somebody waits.
    pub fn io(
        &mut self,
        image: ImageHandle,
        op: client::Op,
        memory: &IoBuf,
    ) -> impl Future<Output = Result<(), IoError>> + use<P> {
        let ((promise, done), id) = (promise(), self.next_id());
        self.ios.insert(id, (promise, memory.clone()));
        self.station.submit(image, op, id);
        done
    }

    /// Takes what the station's last poll has brought. Returns whether the metadata has changed.
    pub fn take_news(&mut self, now: Mono) -> bool {
        let mut has_changed = false;
        while let Some(done) = self.station.next_admin() {
            if let AdminDone::Meta { result: Err(error), .. } = &done
                && matches!(
                    error,
                    AdminError::Refused { status: Status::OtherGroup | Status::WrongCluster, .. }
                )
            {
                self.refusal = Some(error.clone());
            }
            match &done {
                AdminDone::Watch { changes, .. } => {
                    self.known.apply(P::KIND, changes);
                    has_changed = true;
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
        has_changed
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

    /// Forgets the calls that nobody waits for, and fails all calls to the trees that are gone.
    pub fn tidy(&mut self, is_gone: impl Fn(&Self, Tree) -> bool, error: P::Error) {
        self.routes.values_mut().for_each(Route::drop_unwanted);
        for tree in self.routes.keys().copied().filter(|tree| is_gone(self, *tree)).collect::<Vec<_>>() {
            self.end_route(tree, error);
        }
    }

    pub(crate) fn end_route(&mut self, tree: Tree, error: P::Error) {
        if let Some(mut route) = self.routes.remove(&tree) {
            route.fail_all(error);
            route.close(&mut self.station);
        }
    }

    /// Sends what can be sent. Returns how long the loop may sleep.
    pub fn pump(&mut self, now: Mono) -> Duration {
        if now >= self.touch_at && self.routes.values().any(|route| !route.is_idle()) {
            self.touch_at = now.plus_ms(TOUCH_MS);
            self.station.with(|client, env| client.meta(env, MetaRequest::Voters));
        }
        let mut wait = Duration::MAX;
        for ((image, snapshot), route) in &mut self.routes {
            let leader = self.known.leaders.get(image).copied().filter(|_| snapshot.is_none());
            route.pump(&mut self.station, leader, &mut self.last_id, now);
            wait = if leader.is_some() && route.waits_to_connect() { CONNECTING } else { wait };
        }
        wait
    }
}
