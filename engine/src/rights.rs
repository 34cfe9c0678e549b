//! What a restricted key may do on a data core. Other callers cost one comparison for each request; a restricted one costs a few,
//! and a lookup when it turns to another image.

use crate::hash::Table;
use crate::session::Conn;
use crate::shared::Shared;
use placement::FIRST_DATA_OBJECT;
use reactor::{ConnId, Env};
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::access::{Caller, Denial, Keyring, Right, Rights};
use wire::frame::{FLAG_BACKGROUND, FLAG_FULL};
use wire::layers::Question;
use wire::{FrameKind, Header, HoldNumber, ImageId, Layer, PoolId, Status};

/// The names by which a key's rights to an image are decided.
#[derive(Debug)]
pub struct ImageName {
    /// Its pool.
    pub pool: PoolId,
    /// That pool's name.
    pub pool_name: String,
    /// The image's name.
    pub name: String,
    /// Its tenant is suspended or removed, so no restricted key reads or writes it.
    pub is_suspended: bool,
    /// The exceptions to that: snapshots from which others' clones inherit.
    pub open_snapshots: BTreeSet<Layer>,
}

impl ImageName {
    /// Whether a request names a snapshot that stays readable although its tenant is suspended.
    fn has_open_snapshot(&self, header: &Header) -> bool {
        header.snapshot().is_some_and(|layer| self.open_snapshots.contains(&layer))
    }
}

/// The names of all images, once the cluster has a restricted key.
pub(crate) type ImageNames = Table<ImageId, Arc<ImageName>>;

/// A key's right to one image, and the pool in which it holds.
#[derive(Clone, Copy, Default)]
struct Grant {
    pool: PoolId,
    right: Right,
    /// The objects before this one are closed to the key. They are a store's database, which has the secrets of its access keys.
    first_object: u64,
}

impl Grant {
    fn new(rights: &Rights, named: &ImageName, right: Right) -> Self {
        let hides_database = rights.hides_secrets_of(&named.pool_name, &named.name);
        Self { pool: named.pool, right, first_object: if hides_database { FIRST_DATA_OBJECT } else { 0 } }
    }

    #[inline]
    fn reaches(&self, header: &Header) -> bool {
        header.object.index >= self.first_object || header.kind == FrameKind::List
    }
}

/// What is known of one connection's rights. It is emptied when a name or a key changes.
#[derive(Default)]
pub(crate) struct RightsCache {
    last_image: ImageId,
    last_grant: Grant,
    /// The images that the connection has asked for, and has a right to.
    known: Table<ImageId, Grant>,
}

impl RightsCache {
    /// Whether the grant for the previous request covers this one, too.
    #[inline]
    pub(crate) fn covers(&self, header: &Header) -> bool {
        header.object.image == self.last_image
            && header.object.pool == self.last_grant.pool
            && required_right(header).is_some_and(|needed| needed <= self.last_grant.right)
            && self.last_grant.reaches(header)
    }
}

/// The right that a request needs; `None` if no restricted key may send it.
#[inline]
fn required_right(header: &Header) -> Option<Right> {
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
        let image = header.object.image;
        let settings = &self.cluster_settings;

        let right = match (inbound.accepted.caller(), &mut inbound.scope) {
            (Caller::Key(key), _) if image == placement::layers::ALL_IMAGES => {
                if key.rights.sees_all_of(pool_name) { Right::See } else { Right::None }
            }
            (Caller::Key(key), Some(scope)) => {
                let grant = match (scope.known.get(&image), settings.names.get(&image)) {
                    (Some(known), _) => *known,
                    (None, Some(named)) => {
                        let granted = key.rights.to_image(&named.pool_name, &named.name);
                        let is_closed = named.is_suspended && !key.rights.role.ignores_suspensions();
                        let right = if is_closed { granted.min(Right::See) } else { granted };
                        Grant::new(&key.rights, named, right)
                    }
                    (None, None) if settings.images.was_removed(image) => return Err(Status::NotFound),
                    (None, None) => Grant::default(),
                };

                // The right to a volume extends to its names.
                let pool = names_pool.unwrap_or(grant.pool);
                if grant.right > Right::None {
                    scope.known.insert(image, grant);
                    scope.last_image = image;
                    scope.last_grant = Grant { pool, ..grant };
                }

                // This depends on the request, so it is not cached.
                let inherited = settings.names.get(&image).filter(|named| named.has_open_snapshot(header));
                let right = inherited.map_or(grant.right, |named| {
                    key.rights.to_image(&named.pool_name, &named.name).min(Right::Read)
                });
                if pool == header.object.pool && grant.reaches(header) { right } else { Right::None }
            }
            _ => Right::None,
        };

        if required_right(header).is_some_and(|needed| needed <= right) {
            return Ok(());
        }
        self.gate.denials.add(Denial::NoRight, inbound.accepted.from());
        Err(Status::DENIED)
    }

    /// Applies a `ToData::Names`.
    pub(crate) fn update_names(&mut self, names: &[(ImageId, Option<Arc<ImageName>>)]) {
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
    pub(crate) fn update_keyring(&mut self, env: &mut dyn Env, keyring: Arc<Keyring>) {
        self.gate.keyring = keyring;

        let mut ended = Vec::new();
        for (id, conn) in &mut self.conns {
            if let Conn::Inbound(inbound) = conn {
                if !self.gate.review(&mut inbound.accepted) {
                    ended.push(*id);
                }
                inbound.forget_rights();
            }
        }

        ended.sort_unstable();
        for conn in ended {
            self.drop_inbound(env, conn);
        }

        for conn in self.peers.iter().filter_map(|peer| peer.link.outdated(self.gate.keyring.own)) {
            env.close(conn, false);
        }
    }
}
