//! What a restricted key sees of the metadata, which images it opens, and the only transactions that it sends by itself. All its
//! other changes are edits: `txn::edit`.

#[cfg(test)]
mod tests;

use crate::backup::{BACKUP_SECRETS, REPLICAS};
use crate::key::{CLOCK, CLUSTER_NAME, LOSSES, NOTES, POOL_LOSSES, SEND_HISTORY, SENDING};
use crate::s3_endpoint::S3_ENDPOINT;
use crate::s3_traffic::S3_TRAFFIC;
use crate::view::View;
use placement::access::{self, MayOpen};
use placement::key::{self, Key};
use placement::layers::{self, ANCESTORS_MAX};
use placement::{Hold, Successor, USERS, files, restored, tenants, trouble};
use serde_json::from_str;
use std::ops::RangeInclusive;
use wire::access::{KeyRole, Right, Rights};
use wire::control::{Compare, Write};
use wire::{HoldNumber, ImageId, PoolId, SessionId};

/// Why a key with the role `client` is denied a change.
pub const CLIENT_DENIED: &str =
    "the role client only uses disks, file systems and stores, and cannot manage them";

/// What a monitor does not see.
const SECRET: [&str; 5] = [BACKUP_SECRETS, access::KEYS, access::KEY_USES, key::JOIN_TOKENS, access::SECRETS];
/// The keys that every user sees.
const COMMON_KEYS: [&str; 13] = [
    key::CLUSTER,
    S3_ENDPOINT,
    CLUSTER_NAME,
    key::SETTINGS,
    CLOCK,
    LOSSES,
    POOL_LOSSES,
    placement::losses::VOLUME_LOSSES,
    placement::losses::LOSS_INDEX,
    placement::connectivity::NETWORK_VERDICT,
    restored::RESTORED,
    access::ACCESS,
    USERS,
];
/// The prefixes that every user sees.
const COMMON_PREFIXES: [&str; 6] =
    [key::NODES, key::LIVE, placement::layout::DISKS, layers::SEEN, files::SERVICES, files::ADDRESS];
/// The prefixes after which an image's number stands.
const IMAGE_PREFIXES: [&str; 14] = [
    key::IMAGES,
    key::HOLDS,
    layers::LAYERS,
    layers::SNAPSHOTS,
    layers::SNAPSHOT_NAMES,
    layers::OPTIONS,
    layers::FLATTENING,
    trouble::STALLED,
    SENDING,
    SEND_HISTORY,
    NOTES,
    REPLICAS,
    // How long an image stays in the trash: see `control::expiry`.
    "/countdowns/image-options/",
    USERS,
];
/// Digits of an image's number in a key.
const IMAGE_DIGITS: usize = 20;
/// Writes of one transaction on a hold: the hold, its sign of life, the former hosts, the successor.
const HOLD_WRITES_MAX: usize = 4;
/// Longest value of such a write, in bytes: 32 former hosts with the longest names.
const HOLD_BYTES_MAX: usize = 10 << 10;
/// How often an image may have changed hands without this node having heard of it.
const HOLD_SLACK: u64 = 16;

/// The image whose number a key has.
pub fn image_of_key(key: &str) -> Option<ImageId> {
    let after_prefix = IMAGE_PREFIXES.iter().find_map(|prefix| key.strip_prefix(prefix))?;
    let (number, rest) = after_prefix.split_at_checked(IMAGE_DIGITS)?;

    let is_whole_segment = rest.is_empty() || rest.starts_with('/');
    if !is_whole_segment || !number.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    number.parse().ok()
}

/// Whether a key with these rights sees a key of the metadata.
pub fn sees(view: &View, rights: &Rights, key: &str) -> bool {
    let is_below = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix));
    match rights.role {
        KeyRole::Admin => return !key.starts_with(access::SECRETS),
        KeyRole::Monitor => return !is_below(&SECRET),
        KeyRole::Backup => {
            let Some(name) = key.strip_prefix(access::KEYS) else { return !is_below(&SECRET) };
            return view.access.rights_of(name).is_some_and(|rights| rights.role.is_copied());
        }
        _ => {}
    }

    let pool_name = |pool: PoolId| view.pools().get(&pool).map(|pool| pool.name.as_str());
    if let Some(image) = image_of_key(key).or_else(|| view.image_at(key)) {
        view.right(rights, image) >= Right::See
    } else if let Some(Key::Pool(pool) | Key::Pg(wire::PgId { pool, .. })) = Key::of(key) {
        sees_pool(view, rights, pool)
    } else if let Some(pool) = key.strip_prefix(placement::layout::POOLS) {
        pool.parse().is_ok_and(|pool| sees_pool(view, rights, pool))
    } else if let Some(name) = key.strip_prefix(key::POOL_NAMES) {
        rights.sees_pool(name)
    } else if let Some(pg) = trouble::parse_lost_key(key) {
        pool_name(pg.pool).is_some_and(|name| rights.sees_all_of(name))
    } else if let Some(tenant) = key.strip_prefix(tenants::SUSPENDED) {
        sees_suspension(rights, tenant)
    } else if let Some(tenant) = key.strip_prefix(S3_TRAFFIC) {
        rights.images == tenants::patterns(tenant)
    } else {
        COMMON_KEYS.contains(&key) || is_below(&COMMON_PREFIXES)
    }
}

/// Whether a key learns that a tenant is suspended: one for all names does, and one whose patterns name that tenant. Nodes and
/// leaders refuse the others all the same.
fn sees_suspension(rights: &Rights, tenant: &str) -> bool {
    let mut patterns = rights.images.iter().chain(&rights.also_read);
    rights.images.is_empty()
        || patterns.any(|pattern| pattern == "*" || tenants::tenant_in(pattern) == Some(tenant))
}

/// Whether a key sees a pool: one that its rights name, or the names pool of a volume that it sees.
fn sees_pool(view: &View, rights: &Rights, pool: PoolId) -> bool {
    let mut volumes = view.names_pools().iter().filter(|(_, names_pool)| **names_pool == pool);
    view.pools().get(&pool).is_some_and(|pool| rights.sees_pool(&pool.name))
        || volumes.any(|(volume, _)| view.right(rights, *volume) >= Right::See)
}

/// Whether a key may read all that an image inherits. The suspension of an ancestor's tenant does not close the image.
pub(crate) fn reads_ancestors(view: &View, rights: &Rights, mut image: ImageId) -> bool {
    for _ in 0..=ANCESTORS_MAX {
        let parent = match view.layers.images.get(&image) {
            // A damaged record may hide a parent.
            Some(None) => return false,
            Some(Some(record)) => record.parent,
            None => None,
        };
        match parent {
            None => return true,
            Some(parent) if view.granted_right(rights, parent.image) >= Right::Read => image = parent.image,
            Some(_) => return false,
        }
    }
    false
}

/// How a key may open an image.
pub fn may_open(view: &View, rights: &Rights, image: ImageId) -> MayOpen {
    match view.granted_right(rights, image) {
        Right::None | Right::See => MayOpen::No,
        _ if view.right(rights, image) < Right::Read => MayOpen::Suspended,
        _ if !reads_ancestors(view, rights, image) => MayOpen::NotItsParent,
        Right::Read => MayOpen::Read,
        Right::Write => MayOpen::Write,
    }
}

/// Whether this is a transaction by which the client library takes, renews or gives back an image that the key may change.
pub fn may_hold(
    view: &View,
    rights: &Rights,
    session: SessionId,
    compares: &[Compare],
    writes: &[Write],
) -> bool {
    let [Compare::ModRevision { key: hold_key, revision }, others @ ..] = compares else { return false };
    let Some(image) = image_of_key(hold_key).filter(|image| *hold_key == key::hold(*image)) else {
        return false;
    };

    // The destination of a migration also compares the admission that it rewrites.
    match others {
        [] => {}
        [Compare::ModRevision { key, .. }] if *key == key::successor(image) => {}
        _ => return false,
    }

    let last = view.hold(image).map_or(0, |(number, _)| number.0);
    let numbers = match revision.cmp(&view.hold_revision(image)) {
        // Somebody was faster, and the comparison will say so.
        std::cmp::Ordering::Less => 0..=last.saturating_add(1),
        std::cmp::Ordering::Equal => last..=last.saturating_add(1),
        std::cmp::Ordering::Greater => last..=last.saturating_add(1 + HOLD_SLACK),
    };

    // The holder of a suspended tenant's disk has to be able to give it back.
    view.granted_right(rights, image) == Right::Write
        && (1..=HOLD_WRITES_MAX).contains(&writes.len())
        && writes.iter().all(|write| is_hold_write(write, hold_key, session, &numbers))
}

/// Whether the client library would make this write for a hold of `session` with one of these numbers.
fn is_hold_write(write: &Write, hold_key: &str, session: SessionId, numbers: &RangeInclusive<u64>) -> bool {
    match write {
        Write::Put { value, .. } if value.len() > HOLD_BYTES_MAX => false,
        Write::Put { key, value, lease } => match (key.strip_prefix(hold_key), lease) {
            (Some(""), None) => from_str::<Hold>(value)
                .is_ok_and(|hold| hold.session == session && numbers.contains(&hold.number.0)),
            (Some("/alive"), Some(lease)) => *lease == session.0 && *value == session.to_string(),
            (Some("/was"), None) => from_str::<Vec<(String, HoldNumber)>>(value).is_ok(),
            (Some("/successor"), None) => from_str::<Successor>(value).is_ok(),
            _ => false,
        },
        Write::Delete { key } => matches!(key.strip_prefix(hold_key), Some("/alive" | "/successor")),
        Write::DeletePrefix { .. } => false,
    }
}
