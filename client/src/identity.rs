//! Who this client is, on every connection that it makes.

use reactor::session::{Identity, Link};
use reactor::{Env, Mono};
use wire::access::{Key, SessionClaim};
use wire::control::Role;
use wire::frame::HELLO_FLAGS;
use wire::{ClusterId, GroupId, SessionId};

/// The least time between two reloads of the key while no connection is made, in milliseconds.
const KEY_RELOAD_MS: u64 = 400;

/// See `ClientCore::set_key`.
type KeySource = Box<dyn Fn(Option<ClusterId>) -> Option<Key>>;

/// What a connection carries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plane {
    /// Metadata, which is encrypted if there is a key.
    Control,
    Data,
}

pub(crate) struct ClientIdentity {
    /// Cluster and metadata group are learned from the first node that answers. They never change once metadata was read.
    identity: Identity<'static>,
    /// The first group was replaced before any of its metadata was read.
    is_rebound: bool,
    key_source: KeySource,
    /// The cluster that has asked for a key. Unlike `identity.cluster` it binds nothing.
    challenger: Option<ClusterId>,
    reload_at: Mono,
    /// Connections made so far. There is one count for all peers, so that it rises for each of them.
    incarnation: u64,
}

impl ClientIdentity {
    pub(crate) fn new() -> Self {
        let plain = Identity::new(None, Role::Client, SessionId(0));
        let identity = Identity { predecessors: Some(&[]), ..plain };
        Self {
            identity,
            key_source: Box::new(|_| None),
            challenger: None,
            is_rebound: false,
            reload_at: Mono(0),
            incarnation: 0,
        }
    }

    pub(crate) fn set_key_source(&mut self, source: KeySource) {
        self.key_source = source;
    }

    pub(crate) fn draw_session(&mut self, env: &mut dyn Env) {
        self.identity.claim = SessionClaim(env.random());
        self.identity.session = self.identity.claim.session();
    }

    pub(crate) fn session(&self) -> SessionId {
        self.identity.session
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.identity.cluster
    }

    pub(crate) fn group(&self) -> Option<GroupId> {
        self.identity.group
    }

    pub(crate) fn key(&self) -> Option<Key> {
        self.identity.key
    }

    pub(crate) fn on(&self, plane: Plane) -> Identity<'static> {
        match plane {
            Plane::Control => Identity { encrypts: true, required: HELLO_FLAGS, ..self.identity },
            Plane::Data => self.identity,
        }
    }

    /// Probers have a session of their own, since a peer keeps only the newest connection of each.
    pub(crate) fn of_probers(&self, plane: Plane) -> Identity<'static> {
        let claim = SessionClaim(!self.identity.claim.0);
        Identity { claim, session: claim.session(), ..self.on(plane) }
    }

    /// Binds the client to what a node has named, unless it is bound already.
    pub(crate) fn bind(&mut self, cluster: Option<ClusterId>, group: Option<GroupId>) {
        self.identity.cluster = self.identity.cluster.or(cluster);
        self.identity.group = self.identity.group.or(group);
    }

    pub(crate) fn rebind(&mut self, group: GroupId) {
        self.identity.group = Some(group);
        self.is_rebound = true;
    }

    pub(crate) fn is_rebound(&self) -> bool {
        self.is_rebound
    }

    /// A node has refused the key. If it has named its cluster, the source may have a key for that.
    pub(crate) fn on_denied(&mut self, now: Mono, cluster: Option<ClusterId>) {
        self.challenger = cluster.or(self.challenger);
        self.reload_key(now);
    }

    pub(crate) fn reload_key_if_due(&mut self, now: Mono) {
        if now >= self.reload_at {
            self.reload_key(now);
        }
    }

    /// A client that has had a key never goes back to having none.
    fn reload_key(&mut self, now: Mono) {
        self.reload_at = now.plus_ms(KEY_RELOAD_MS);
        self.identity.key =
            (self.key_source)(self.identity.cluster.or(self.challenger)).or(self.identity.key);
    }

    /// Says hello on a link that has connected. The receiver then refuses what still arrives on older connections.
    pub(crate) fn greet(&mut self, env: &mut dyn Env, link: &mut Link, plane: Plane) {
        self.reload_key(env.now());
        if link.connected(env, &self.on(plane), self.incarnation + 1) {
            self.incarnation += 1;
        }
    }
}
