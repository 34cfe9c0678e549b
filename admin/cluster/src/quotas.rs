//! What the images of each key and pool take, as the nodes count it for quotas.

use crate::Error;
use crate::cluster::Cluster;
use crate::state::ClusterState;
use crate::units::ByteSize;
use meta::selection::owners_of;
use meta::space::PoolSpace;
use meta::txn::{access, tenants};
use meta::usage::{AccountUsage, UsageReport};
use meta::view::View;
use placement::quotas::{USAGE, owns};
use placement::{Image, Limits, Pool, key};
use wire::ImageId;

pub use meta::usage::{KeyScope, amount, used_of_limit};

/// What limits say, for a person.
pub fn describe_limits(limits: &Limits) -> String {
    let mut words = Vec::new();
    if limits.iops > 0 {
        words.push(format!("{} operations/s", limits.iops));
    }
    if limits.bytes_per_second > 0 {
        words.push(format!("{}/s", ByteSize(limits.bytes_per_second)));
    }

    if words.is_empty() {
        return "no limits".to_owned();
    }

    if limits.burst_s > 1 {
        words.push(format!("bursts of {} s", limits.burst_s));
    }
    words.join(", ")
}

/// The usage of all keys and pools that the caller may see.
pub fn usage(cluster: &mut Cluster) -> Result<UsageReport, Error> {
    usage_in(cluster, KeyScope::All)
}

/// Like [`usage`], with at least the keys of a scope.
pub fn usage_in(cluster: &mut Cluster, scope: KeyScope) -> Result<UsageReport, Error> {
    let mut report = cluster.usage_report(scope)?;

    // Without a quota or a tenant's key, nodes report the bytes of whole placement groups only.
    if report.keys.is_empty() && !cluster.rights()?.role.is_tenant() && !cluster.has_keys_below(USAGE)? {
        let ClusterState { view, reports, .. } = ClusterState::of_hardware(cluster)?;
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
    if key.is_none() && pool.is_none() {
        return usage(cluster);
    }
    let mut report = usage_in(cluster, KeyScope::Named(key.unwrap_or_default().to_owned()))?;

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
    Ok(tightest_quota(cluster, &pool, &image.name)?.is_some_and(|quota| quota.bytes_left == 0))
}

/// The names of the keys that own an image. Only an administrator sees any.
pub fn owners(cluster: &mut Cluster, view: &View, image: ImageId) -> Result<Vec<String>, Error> {
    let Some((_, pool, name)) = view.names_of(image) else { return Ok(Vec::new()) };

    owners_by_name(cluster, pool, name)
}

pub fn owners_by_name(cluster: &mut Cluster, pool: &str, image: &str) -> Result<Vec<String>, Error> {
    let keys = cluster.keys(&[owners_of(image)])?;
    let owners = access::records(&keys).filter(|key| tenants::owns(&keys, key, pool, image));
    Ok(owners.map(|key| key.name).collect())
}

/// A quota of bytes that holds for an image.
pub struct SpaceQuota {
    /// `pool NAME` or `key NAME`.
    pub owner: String,
    pub bytes_left: u64,
}

/// Says which limit keeps an image from taking more data, if the caller can see one.
pub fn limit_met(cluster: &mut Cluster, image: &Image) -> Result<Option<String>, Error> {
    for id in image.pools().iter() {
        let Some(pool) = cluster.value::<Pool>(&key::pool(id))? else { continue };
        if cluster.is_full(id)? {
            return Ok(Some(format!("pool {} is full", pool.name)));
        }

        if id == image.pool
            && let Some(SpaceQuota { owner, bytes_left: 0 }) = tightest_quota(cluster, &pool, &image.name)?
        {
            return Ok(Some(format!("{owner} has reached its quota of space (--quota)")));
        }
    }
    Ok(None)
}

/// Of the quotas that the caller can see, the one that leaves least to an image of this name in this pool.
pub fn tightest_quota(cluster: &mut Cluster, pool: &Pool, image: &str) -> Result<Option<SpaceQuota>, Error> {
    // A tenant cannot read its key's record, and the report has no other key.
    let rights = cluster.rights()?;
    let scope = if rights.role.is_tenant() { KeyScope::All } else { KeyScope::Named(String::new()) };
    let UsageReport { keys, pools, .. } = cluster.usage_report(scope)?;

    let mut accounts = Vec::new();
    if owns(&rights, &pool.name, image) {
        accounts.extend(keys);
    }
    for owner in owners_by_name(cluster, &pool.name, image)? {
        let report = cluster.usage_report(KeyScope::Named(owner.clone()))?;
        accounts.extend(report.keys.into_iter().filter(|row| row.name == owner));
    }

    let quota_of = |kind: &str, row: &AccountUsage| {
        Some(SpaceQuota { owner: format!("{kind} {}", row.name), bytes_left: row.bytes_left()? })
    };
    let of_pool = pools.iter().filter(|row| row.name == pool.name).filter_map(|row| quota_of("pool", row));
    let of_keys = accounts.iter().filter_map(|row| quota_of("key", row));
    Ok(of_pool.chain(of_keys).min_by_key(|quota| quota.bytes_left))
}

/// A sentence for each quota that is nearly or wholly used.
pub fn tight_quotas(report: &UsageReport) -> Vec<String> {
    let problems = meta::problems::of_quotas(&View::default(), report);
    problems.into_iter().map(|problem| problem.sentence).collect()
}
