//! Recognises the clients before 0.6.0, which cannot follow the split of a pool.

use super::{Server, Session};
use crate::observe::mirror::Mirror;
use crate::txn::NAME_BYTES_MAX;
use placement::split::{NAMED_MAX, OldClient};
use placement::{Feature, key};
use wire::PoolId;
use wire::control::Role;

impl Session {
    /// Whether it is a client that follows the PGs of this pool, and would not follow their split.
    pub(super) fn cannot_follow(&self, pool: PoolId) -> bool {
        self.accepted.role() == Some(Role::Client)
            && !self.accepted.knows(Feature::Splits.hello_bit())
            && self.subscribed
            && wire::subscription::is_covered(&key::pgs_of(pool), &self.prefixes)
    }
}

impl Server {
    /// The clients that a split of this pool has to wait for.
    pub(crate) fn old_clients(&self, mirror: &Mirror, pool: PoolId) -> impl Iterator<Item = OldClient> {
        let old = self.sessions.values().filter(move |session| session.cannot_follow(pool));
        old.map(move |Session { uses, .. }| OldClient {
            address: uses.from,
            program: uses.program.clone().filter(|own| own.host.len() + own.program.len() <= NAME_BYTES_MAX),
            images: uses.images(mirror).map(|(image, _)| image).take(NAMED_MAX).collect(),
        })
    }
}
