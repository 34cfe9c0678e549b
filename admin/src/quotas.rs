//! What the images of each key and pool take, as the nodes count it for quotas.

use crate::Error;
use crate::cluster::Cluster;
use crate::state::ClusterState;
use meta::space::PoolSpace;
use meta::txn::quotas;
use meta::usage::{AccountUsage, UsageReport};
use meta::view::View;
use placement::access::{KEYS, KeyRecord, key_of};
use placement::quotas::{ASK_USAGE, USAGE, owns};
use placement::{Feature, Image, Pool, key};
use wire::ImageId;

pub use meta::usage::{amount, used_of_limit};

/// The usage of all keys and pools that the caller may see.
pub fn usage(cluster: &mut Cluster) -> Result<UsageReport, Error> {
    let Some(mut report) = cluster.value::<UsageReport>(ASK_USAGE)? else {
        cluster.keys(&quotas::READS.map(str::to_owned))?.require(Feature::Tenants)?;
        return Err(Error::refused("show the usage", "the node that was asked runs an older release"));
    };

    // Without a quota or a tenant's key, nodes report the bytes of whole placement groups only.
    if report.keys.is_empty() && cluster.range(USAGE)?.is_empty() {
        let ClusterState { view, reports, .. } = ClusterState::read(cluster)?;
        for (pool, space) in view.pools().values().zip(PoolSpace::of_all(&view, &reports).into_values()) {
            if let Some(row) = report.pools.iter_mut().find(|row| row.name == pool.name) {
                row.used.bytes = space.used_bytes;
            }
        }
        report.complete = view.pgs().keys().all(|pg| reports.latest(*pg).is_some());
    }
    Ok(report)
}

/// Like [`usage`]. If a key or a pool is named, all others are left out.
pub fn usage_of(cluster: &mut Cluster, key: Option<&str>, pool: Option<&str>) -> Result<UsageReport, Error> {
    let mut report = usage(cluster)?;
    if key.is_none() && pool.is_none() {
        return Ok(report);
    }

    let pool_kind = if cluster.is_restricted()? { "wholly owned pool" } else { "pool" };
    for (kind, name, rows) in [("tenant's key", key, &mut report.keys), (pool_kind, pool, &mut report.pools)]
    {
        rows.retain(|row| Some(row.name.as_str()) == name);
        if let Some(name) = name.filter(|_| rows.is_empty()) {
            return Err(Error::not_found(kind, name));
        }
    }
    Ok(report)
}

/// Whether an image's pool, or a key that owns it, has reached its quota of bytes, as far as the caller can see.
pub fn is_at_quota(cluster: &mut Cluster, image: &Image) -> Result<bool, Error> {
    let Some(pool) = cluster.value::<Pool>(&key::pool(image.pool))? else { return Ok(false) };
    Ok(bytes_left(cluster, &pool, &image.name)? == Some(0))
}

/// The names of the keys that own an image. Only an administrator sees any.
pub(crate) fn owners(cluster: &mut Cluster, view: &View, image: ImageId) -> Result<Vec<String>, Error> {
    let Some((_, pool, name)) = view.names_of(image) else { return Ok(Vec::new()) };

    let keys: Vec<KeyRecord> = cluster.list(KEYS)?;
    Ok(keys.into_iter().filter(|key| owns(&key.rights, pool, name)).map(|key| key.name).collect())
}

/// What the tightest quota that the caller can see leaves to an image of this name in this pool.
pub(crate) fn bytes_left(cluster: &mut Cluster, pool: &Pool, image: &str) -> Result<Option<u64>, Error> {
    let UsageReport { keys, pools, .. } = cluster.value(ASK_USAGE)?.unwrap_or_default();
    let mut accounts = Vec::from_iter(pools.iter().filter(|row| row.name == pool.name));

    for row in keys.iter().filter(|row| row.quota.bytes.is_some()) {
        // A tenant cannot read its key's record.
        let rights = match cluster.value::<KeyRecord>(&key_of(&row.name))? {
            Some(record) => record.rights,
            None => cluster.rights()?,
        };
        if owns(&rights, &pool.name, image) {
            accounts.push(row);
        }
    }
    Ok(accounts.into_iter().filter_map(AccountUsage::bytes_left).min())
}

/// A sentence for each quota that is nearly or wholly used.
pub fn tight_quotas(report: &UsageReport) -> Vec<String> {
    let problems = meta::problems::of_quotas(&View::default(), report);
    problems.into_iter().map(|problem| problem.sentence).collect()
}
