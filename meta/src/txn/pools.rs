//! Creating and removing pools, and asking for scrubs of their placement groups.

use super::snapshots::LayerError;
use super::spread::{self, SpreadChange};
use super::{
    AdminError, COPIES_MAX, KNOWN_LISTED_MAX, Keys, absent, check_name, clones, codes, pg_count, put,
};
use placement::layout::Spread;
use placement::{
    FailureDomain, Image, NextId, PgRecord, Pool, ScrubDepth, ScrubPlan, ScrubRecord, key, layers,
};
use wire::control::{Compare, MetaRequest};
use wire::{PgId, PoolId};

/// A pool to be created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSpec {
    pub name: String,
    /// Copies of each object.
    pub copies: u8,
    /// Below this many live copies nothing is served; by default a majority.
    pub min_copies: Option<u8>,
    /// An erasure code in place of copies: `copies` is then not looked at.
    pub code: Option<wire::shard::Code>,
    /// Placement groups; by default by the number of slices.
    pub pg_count: Option<u32>,
    /// What copies may not share.
    pub failure_domain: FailureDomain,
    /// How often its PGs are scrubbed.
    pub scrub: ScrubPlan,
}

impl PoolSpec {
    /// A pool with copies on different hosts, and the defaults.
    pub fn new(name: &str, copies: u8) -> Self {
        Self {
            name: name.to_owned(),
            copies,
            min_copies: None,
            code: None,
            pg_count: None,
            failure_domain: FailureDomain::Host,
            scrub: ScrubPlan::default(),
        }
    }
}

/// The prefixes that `create_pool` reads.
pub fn reads_create_pool() -> Vec<String> {
    [key::GUARD, key::NEXT_ID, key::POOLS, key::NODES, key::LIVE, key::DRAINS, placement::layout::LAYOUT]
        .map(str::to_owned)
        .to_vec()
}

/// Creates a pool. Refused when it could not be placed on the registered nodes.
pub fn create_pool(keys: &Keys, spec: &PoolSpec) -> Result<(Pool, MetaRequest), AdminError> {
    create_pool_on(keys, spec, &SpreadChange::default())
}

/// Like [`create_pool`], with classes, or with another failure domain than `spec` can name.
pub fn create_pool_on(
    keys: &Keys,
    spec: &PoolSpec,
    asked: &SpreadChange,
) -> Result<(Pool, MetaRequest), AdminError> {
    check_name(&spec.name)?;
    let pools: Vec<Pool> = keys.all(key::POOLS)?;
    if pools.iter().any(|pool| pool.name == spec.name) {
        return Err(AdminError::Exists { kind: "pool", name: spec.name.clone() });
    }

    let view = keys.view()?;
    let room = keys.topology()?;
    let next: NextId = keys.get(key::NEXT_ID)?.unwrap_or_default();

    // The defaults of `min_copies` and `pg_count` depend on the spread, and are filled in below.
    let mut pool = Pool {
        id: next.pool,
        name: spec.name.clone(),
        copies: spec.code.map_or(spec.copies, |code| code.width()),
        min_copies: 1,
        code: spec.code,
        pg_count: spec.pg_count.unwrap_or(1),
        failure_domain: spec.failure_domain,
        removing: false,
        scrub: spec.scrub,
    };
    let mut spread = asked.apply(&view, &mut pool, &Spread::default())?;
    if asked.classes.is_none() {
        spread = spread::avoid_mixed_classes(&room, &pool, spread)?;
    }

    let slices = room.for_pool(&spread).spots().len();
    let other_pgs = pools.iter().map(|other| u64::from(other.pg_count)).sum();
    pool.pg_count = spec.pg_count.unwrap_or_else(|| pg_count::usual(slices, pool.copies, other_pgs));
    pool.min_copies = spec.min_copies.unwrap_or_else(|| spread::default_min_copies(&pool, &spread));
    spread.rails = spread::default_rails(&pool);
    asked.apply_rails(&pool, &mut spread)?;

    check_copies(&pool)?;
    spread::check_room(&room, &pool, &spread)?;

    let name_key = key::pool_name(&pool.name);
    let compares = vec![keys.unchanged(key::NEXT_ID.to_owned()), absent(name_key.clone())];
    let next = NextId { pool: PoolId(next.pool.0.saturating_add(1)), ..next };
    let mut writes =
        vec![put(key::NEXT_ID.to_owned(), &next)?, put(key::pool(pool.id), &pool)?, put(name_key, &pool.id)?];
    if let Some(write) = spread::write_if_changed(&view, &pool, &spread)? {
        writes.push(write);
    }
    Ok((pool, keys.guarded(compares, writes)))
}

pub(super) fn check_copies(pool: &Pool) -> Result<(), AdminError> {
    let Pool { copies, min_copies, .. } = *pool;
    if pool.code.is_none() && copies > COPIES_MAX {
        return Err(AdminError::TooManyCopies(copies));
    }
    if (pool.scheme().needed()..=copies.into()).contains(&min_copies.into()) {
        return Ok(());
    }

    match pool.code {
        Some(code) => Err(codes::CodeRefusal::Minimum { code, asked: min_copies }.into()),
        None => Err(AdminError::MinCopies { copies, min_copies }),
    }
}

/// The prefixes that `remove_pool` reads.
pub fn reads_remove_pool() -> Vec<String> {
    [key::NEXT_ID, key::POOLS, key::IMAGES, layers::LAYERS].map(str::to_owned).to_vec()
}

pub(crate) fn find_pool(keys: &Keys, name: &str) -> Result<Pool, AdminError> {
    let pools: Vec<Pool> = keys.all(key::POOLS)?;
    let known = pools.iter().map(|pool| format!("{:?}", pool.name)).take(KNOWN_LISTED_MAX).collect();
    let found = pools.into_iter().find(|pool| pool.name == name);
    found.ok_or_else(|| AdminError::NotFound { kind: "pool", name: name.to_owned(), known })
}

/// Begins to remove an empty pool; the director does the rest.
pub fn remove_pool(keys: &Keys, name: &str) -> Result<MetaRequest, AdminError> {
    let pool = find_pool(keys, name)?;
    let images: Vec<Image> = keys.all(key::IMAGES)?;
    let mut inside = images.iter().filter(|image| image.pools().contains(pool.id));
    if let Some(first) = inside.next() {
        let count = 1 + inside.count();
        return Err(AdminError::NotEmpty { name: name.to_owned(), count, first: first.name.clone() });
    }

    for image in &images {
        if clones::ancestors(keys, image.id)?.iter().any(|parent| parent.pools().contains(pool.id)) {
            return Err(LayerError::PoolOfParent { pool: pool.name, clone: image.name.clone() }.into());
        }
    }

    // Creating an image compares the pool's revision and takes the next number, so none can slip in.
    let compares = vec![keys.unchanged(key::pool(pool.id)), keys.unchanged(key::NEXT_ID.to_owned())];
    let writes = vec![put(key::pool(pool.id), &Pool { removing: true, ..pool })?];
    Ok(MetaRequest::Txn { compares, writes })
}

/// The prefixes that `want_scrub` reads.
pub fn reads_want_scrub(pg: PgId) -> Vec<String> {
    vec![key::pg(pg), key::scrub(pg)]
}

/// Asks the PG's primary to scrub it now. A deep one that is wanted already stays wanted.
pub fn want_scrub(keys: &Keys, pg: PgId, depth: ScrubDepth) -> Result<MetaRequest, AdminError> {
    if keys.get::<PgRecord>(&key::pg(pg))?.is_none() {
        return Err(AdminError::not_found("placement group", pg));
    }

    let mut record: ScrubRecord = keys.get(&key::scrub(pg))?.unwrap_or_default();
    record.wanted = record.wanted.max(Some(depth));

    let compares = vec![keys.unchanged(key::scrub(pg)), Compare::Exists { key: key::pg(pg) }];
    Ok(MetaRequest::Txn { compares, writes: vec![put(key::scrub(pg), &record)?] })
}
