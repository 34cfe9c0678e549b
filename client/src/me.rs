//! Who this client is, on every connection it makes.

use placement::Feature;
use reactor::session::{Identity, Link};
use reactor::{Env, Mono};
use wire::access::Key;
use wire::control::Role;
use wire::{ClusterId, SessionId};

/// Least time between two looks at the key while no connection is made, in milliseconds.
const LOOK_MS: u64 = 400;

/// See `ClientCore::set_key`.
pub(crate) type KeyOf = Box<dyn Fn(Option<ClusterId>) -> Option<Key>>;

pub(crate) struct ClientIdentity {
    /// On data connections. Cluster and metadata group are learned from the first node that answers.
    pub identity: Identity<'static>,
    pub key_of: KeyOf,
    /// The cluster that has asked for a key. Unlike `identity.cluster` it binds nothing.
    pub asking: Option<ClusterId>,
    look_at: Mono,
    /// Connections made so far. One count for all peers, so that it rises for each of them.
    incarnation: u64,
}

impl ClientIdentity {
    pub(crate) fn new() -> Self {
        let plain = Identity::new(None, Role::Client, SessionId(0));
        let identity = Identity {
            predecessors: Some(&[]),
            features: Feature::hello_bits([Feature::ErasureCodes, Feature::Splits, Feature::NamesPools]),
            ..plain
        };
        Self { identity, key_of: Box::new(|_| None), asking: None, look_at: Mono(0), incarnation: 0 }
    }

    /// Who it is on control connections.
    pub(crate) fn for_control(&self) -> Identity<'static> {
        Identity { encrypts: true, ..self.identity }
    }

    /// Takes a new key, if it is time to look. It never goes back to having none.
    pub(crate) fn look_at_key(&mut self, now: Mono) {
        if now >= self.look_at {
            self.look_at_key_now(now);
        }
    }

    pub(crate) fn look_at_key_now(&mut self, now: Mono) {
        self.look_at = now.plus_ms(LOOK_MS);
        self.identity.key = (self.key_of)(self.identity.cluster.or(self.asking)).or(self.identity.key);
    }

    /// Says hello on a link that has connected. The receiver refuses what still arrives on older connections.
    pub(crate) fn greet(&mut self, env: &mut dyn Env, link: &mut Link, is_control: bool) {
        self.look_at_key_now(env.now());
        if link.connected(env, &Identity { encrypts: is_control, ..self.identity }, self.incarnation + 1) {
            self.incarnation += 1;
        }
    }
}
