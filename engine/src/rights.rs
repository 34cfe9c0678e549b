//! What a restricted key may do on a data core. Other callers cost one comparison for each request; a restricted one costs a few,
//! and a lookup when it turns to another image.

use crate::hash::Table;
use crate::session::Conn;
use crate::shared::Shared;
use reactor::{ConnId, Env};
use std::sync::Arc;
use wire::access::{Caller, Denial, Keyring, Right};
use wire::frame::{FLAG_BACKGROUND, FLAG_FULL};
use wire::layers::Question;
use wire::{FrameKind, Header, HoldNumber, ImageId, PoolId, Status};

/// What rights go by.
#[derive(Debug)]
pub struct ImageName {
    /// Its pool.
    pub pool: PoolId,
    /// That pool's name.
    pub pool_name: String,
    /// Its own.
    pub name: String,
}

/// Of all images, once the cluster has a restricted key.
pub(crate) type ImageNames = Table<ImageId, Arc<ImageName>>;

/// What is known of one connection's rights. It is emptied when a name or a key changes.
#[derive(Default)]
pub(crate) struct Scope {
    last: (ImageId, PoolId, Right),
    /// The images that it has a right to and has asked for.
    known: Table<ImageId, (PoolId, Right)>,
}

impl Scope {
    /// Whether the request is allowed like the one before.
    #[inline]
    pub(crate) fn repeats(&self, header: &Header) -> bool {
        let (image, pool, right) = self.last;
        (header.object.image, header.object.pool) == (image, pool)
            && needed(header).is_some_and(|it| it <= right)
    }
}

/// The right that a request needs; `None` if no restricted key may send it.
#[inline]
fn needed(header: &Header) -> Option<Right> {
    match header.kind {
        FrameKind::List if header.question() == Question::Space => Some(Right::See),
        FrameKind::List => Some(Right::Read),
        // A read with a holder's number fences all writers below it.
        FrameKind::Read if header.hold() == HoldNumber(0) => Some(Right::Read),
        // Flattening writes past holds and the image's end, and a file system's leader past `full`.
        FrameKind::Read | FrameKind::Write | FrameKind::Zero | FrameKind::Delete => {
            (header.flags & (FLAG_BACKGROUND | FLAG_FULL) == 0).then_some(Right::Write)
        }
        _ => None,
    }
}

impl Shared {
    /// Checks a restricted key's request. `pool_name` is that of the placement group that it names.
    pub(crate) fn check_right(
        &mut self,
        conn: ConnId,
        header: &Header,
        pool_name: &str,
    ) -> Result<(), Status> {
        let names_pool = self.names_pool_of(header.object.image).filter(|pool| *pool == header.object.pool);
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return Err(Status::DENIED) };
        let (image, settings) = (header.object.image, &self.cluster_settings);
        let right = match (inbound.accepted.caller(), &mut inbound.scope) {
            (Caller::Key(key), _) if image == placement::layers::ALL_IMAGES => {
                if key.rights.sees_all_of(pool_name) { Right::See } else { Right::None }
            }
            (Caller::Key(key), Some(scope)) => {
                let (pool, right) = match (scope.known.get(&image), settings.names.get(&image)) {
                    (Some(known), _) => *known,
                    (None, Some(named)) => (named.pool, key.rights.to_image(&named.pool_name, &named.name)),
                    (None, None) if settings.images.was_removed(image) => return Err(Status::NotFound),
                    (None, None) => (PoolId(0), Right::None),
                };
                // The right to a volume extends to its names.
                let allowed_pool = names_pool.unwrap_or(pool);
                if right > Right::None {
                    scope.known.insert(image, (pool, right));
                    scope.last = (image, allowed_pool, right);
                }
                if allowed_pool == header.object.pool { right } else { Right::None }
            }
            _ => Right::None,
        };
        if needed(header).is_some_and(|needed| needed <= right) {
            return Ok(());
        }
        self.gate.denials.add(Denial::NoRight, inbound.accepted.from());
        Err(Status::DENIED)
    }

    /// Images have other names, or are gone.
    pub(crate) fn told_names(&mut self, names: &[(ImageId, Option<Arc<ImageName>>)]) {
        for (image, name) in names {
            match name {
                Some(name) => self.cluster_settings.names.insert(*image, name.clone()),
                None => self.cluster_settings.names.remove(image),
            };
        }
        for conn in self.conns.values_mut() {
            if let Conn::Inbound(inbound) = conn {
                inbound.forget_rights();
            }
        }
    }

    /// Keys or the cluster's secret have changed. Connections that would not be made now are closed.
    pub(crate) fn told_keyring(&mut self, env: &mut dyn Env, keyring: Arc<Keyring>) {
        self.gate.keyring = keyring;
        let mut ended = Vec::new();
        for (id, conn) in &mut self.conns {
            if let Conn::Inbound(inbound) = conn {
                ended.extend((!self.gate.review(&mut inbound.accepted)).then_some(*id));
                inbound.forget_rights();
            }
        }
        ended.sort_unstable();
        ended.into_iter().for_each(|conn| self.drop_inbound(env, conn, false));
        for conn in self.peers.iter().filter_map(|peer| peer.link.outdated(self.gate.keyring.own)) {
            env.close(conn, false);
        }
    }
}
