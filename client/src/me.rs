//! Who this client is, on every connection it makes.

use reactor::Env;
use reactor::session::{Identity, Link};
use wire::SessionId;
use wire::control::Role;
use wire::frame::FLAG_CODES;

pub(crate) struct Me {
    /// Cluster and metadata group are learned from the first node that answers.
    pub identity: Identity<'static>,
    /// Connections made so far. One count for all peers, so that it rises for each of them.
    incarnation: u64,
}

impl Me {
    pub(crate) fn new() -> Self {
        let plain = Identity::new(None, Role::Client, SessionId(0));
        Self { identity: Identity { predecessors: Some(&[]), features: FLAG_CODES, ..plain }, incarnation: 0 }
    }

    /// Says hello on a link that has connected. The receiver refuses what still arrives on older connections.
    pub(crate) fn greet(&mut self, env: &mut dyn Env, link: &mut Link) {
        if link.connected(env, &self.identity, self.incarnation + 1) {
            self.incarnation += 1;
        }
    }
}
