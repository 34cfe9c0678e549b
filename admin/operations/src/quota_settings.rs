//! The flags for quotas and for the I/O limits of new images, which the operations on keys and on pools share.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::fields::OrNone;
use admin_cluster::operation::require;
use admin_cluster::plan::Plan;
use admin_cluster::quotas::{amount, usage_in};
use admin_cluster::units::{Burst, ByteRate, ByteSize, Count};
use clap::Args;
use meta::selection::keys_overlapping;
use meta::txn::{AdminError, Keys, quotas, some_of};
use meta::usage::{KeyScope, Resource, Usage};
use placement::quotas::{Account, Quota, QuotaRecord, owns};
use placement::{Limits, Pool, key};
use schemars::JsonSchema;
use serde::Deserialize;
use wire::access::Rights;
use wire::control::MetaRequest;

// It flattens nothing, and only requests flatten it: `deny_unknown_fields` refuses the fields of a second level.
/// The quotas and limits of a key or a pool. One that is not given stays as it is.
#[derive(Clone, Copy, Debug, Default, Args, Deserialize, JsonSchema)]
pub struct QuotaSettings {
    /// The most that its images and their snapshots may store, like 500GiB, or `none`.
    #[arg(long, value_name = "SIZE|none")]
    pub quota: Option<OrNone<ByteSize>>,
    /// The most disks, file systems and stores, or `none`.
    #[arg(long, value_name = "N|none")]
    pub max_images: Option<OrNone<Count>>,
    /// The most snapshots, or `none`.
    #[arg(long, value_name = "N|none")]
    pub max_snapshots: Option<OrNone<Count>>,
    /// The most file systems and stores, or `none`. For a key it replaces the default share.
    #[arg(long, value_name = "N|none")]
    pub max_volumes: Option<OrNone<Count>>,
    /// The most of the cluster's metadata, like 1MiB, or `none`. For a key it replaces the default share.
    #[arg(long, value_name = "SIZE|none")]
    pub max_metadata: Option<OrNone<ByteSize>>,
    /// Operations per second of each new image and clone, or `none`.
    #[arg(long, value_name = "N|none")]
    pub iops: Option<OrNone<Count>>,
    /// Bytes per second of each new image and clone, like 200MiB, or `none`.
    #[arg(long, value_name = "RATE|none")]
    pub bandwidth: Option<OrNone<ByteRate>>,
    /// After a pause, both limits' allowance for this long may be used at once, like 10s.
    #[arg(long, value_name = "TIME")]
    pub burst: Option<Burst>,
}

fn byte_limit(OrNone(size): OrNone<ByteSize>) -> Option<u64> {
    size.map(|size| size.0)
}

fn count_limit(OrNone(count): OrNone<Count>) -> Option<u64> {
    count.map(|count| count.0)
}

impl QuotaSettings {
    /// The quotas that are named, each with its new limit.
    fn given(&self) -> impl Iterator<Item = (Resource, Option<u64>)> {
        let all = [
            (Resource::Bytes, self.quota.map(byte_limit)),
            (Resource::Images, self.max_images.map(count_limit)),
            (Resource::Snapshots, self.max_snapshots.map(count_limit)),
            (Resource::Volumes, self.max_volumes.map(count_limit)),
            (Resource::MetadataBytes, self.max_metadata.map(byte_limit)),
        ];
        all.into_iter().filter_map(|(resource, limit)| Some((resource, limit?)))
    }

    pub fn is_empty(&self) -> bool {
        self.given().next().is_none() && self.keeps_limits()
    }

    fn keeps_limits(&self) -> bool {
        self.iops.is_none() && self.bandwidth.is_none() && self.burst.is_none()
    }

    fn apply_limits(&self, old: Limits) -> Limits {
        let new = Limits {
            iops: self.iops.map_or(old.iops, |iops| iops.or_zero(|count| count.0)),
            bytes_per_second: self
                .bandwidth
                .map_or(old.bytes_per_second, |bandwidth| bandwidth.or_zero(|rate| rate.0)),
            burst_s: self.burst.map_or(old.burst_s, |burst| burst.0),
        };
        if new.is_none() { Limits::default() } else { new }
    }

    fn apply(&self, QuotaRecord { quota: old, limits }: QuotaRecord) -> QuotaRecord {
        let quota = Quota {
            bytes: self.quota.map_or(old.bytes, byte_limit),
            images: self.max_images.map_or(old.images, count_limit),
            snapshots: self.max_snapshots.map_or(old.snapshots, count_limit),
            volumes: self.max_volumes.map_or(old.volumes, count_limit),
            metadata_bytes: self.max_metadata.map_or(old.metadata_bytes, byte_limit),
        };
        QuotaRecord { quota, limits: self.apply_limits(limits) }
    }

    /// Reads `quotas::READS`. A new account does not inherit a record that a removed account has left behind.
    pub fn txn(&self, keys: &Keys, account: &Account, is_new: bool) -> Result<MetaRequest, AdminError> {
        if self.is_empty() && !is_new {
            return Ok(MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() });
        }

        let old = if is_new { None } else { keys.get(&account.key())? };
        quotas::set(keys, account, &self.apply(old.unwrap_or_default()))
    }

    /// Checks the settings, and adds what follows from them to a plan. `rights` are those that a key will have.
    pub fn describe(
        &self,
        cluster: &mut Cluster,
        account: &Account,
        rights: Option<&Rights>,
        plan: &mut Plan,
    ) -> Result<(), Error> {
        if self.is_empty() {
            return Ok(());
        }

        if let Some((resource, _)) = self.given().find(|(_, limit)| *limit == Some(0)) {
            let why =
                format!("0 could mean nothing or no limit: `{} none` removes the limit", resource.flag());
            return Err(Error::refused("set the quota", why));
        }

        let sets_nothing = self.apply(QuotaRecord::default()) == QuotaRecord::default();
        let has_images = rights.is_none_or(|rights| rights.role.is_tenant());
        require(
            has_images || sets_nothing,
            "set quotas or limits",
            "only the roles user and client own images",
        )?;

        let keys = cluster.keys(&quotas::reads_of(account))?;
        self.txn(&keys, account, false)?;

        plan.extend(self.lines());
        if !self.keeps_limits() {
            plan.extend([describe_limits(self.apply(keys.get(&account.key())?.unwrap_or_default()).limits)]);
        }
        if self.given().any(|(_, limit)| limit.is_some()) {
            self.warn_of_usage(&used_by(cluster, account)?, plan);
            if let (Account::Key(name), Some(rights)) = (account, rights) {
                warn_of_overlap(cluster, name, rights, plan)?;
            }
        }
        Ok(())
    }

    /// A phrase for each quota that is named.
    pub(crate) fn lines(&self) -> impl Iterator<Item = String> {
        self.given().map(|(resource, limit)| {
            let limit = limit.map_or("none".to_owned(), |limit| amount(resource, limit));
            format!("quota of {}: {limit}", resource.noun())
        })
    }

    fn warn_of_usage(&self, used: &Usage, plan: &mut Plan) {
        for (resource, limit) in self.given() {
            let used = resource.used(used);
            if limit.is_some_and(|limit| used >= limit) {
                plan.warn(format!(
                    "the quota of {} is reached at once, with {} in use: nothing is deleted, but nothing can be added",
                    resource.noun(),
                    amount(resource, used)
                ));
            }
        }
    }
}

/// Passes on the warnings of a plan that is applied without being shown.
pub(crate) fn note_warnings(context: &dyn Context, plan: &Plan) {
    if !context.is_dry_run() {
        plan.warnings.iter().for_each(|warning| context.note(warning));
    }
}

fn describe_limits(limits: Limits) -> String {
    let iops = (limits.iops > 0).then(|| format!("{} operations", limits.iops));
    let bandwidth = (limits.bytes_per_second > 0).then(|| ByteSize(limits.bytes_per_second).to_string());
    let parts = Vec::from_iter(iops.into_iter().chain(bandwidth));
    if parts.is_empty() {
        return "new disks get no I/O limits from it".to_owned();
    }
    format!("new disks are limited to {} per second; existing ones stay as they are", parts.join(" and "))
}

fn used_by(cluster: &mut Cluster, account: &Account) -> Result<Usage, Error> {
    let (rows, name) = match account {
        Account::Key(name) => (usage_in(cluster, KeyScope::Named(name.clone()))?.keys, Some(name.clone())),
        Account::Pool(id) => (
            usage_in(cluster, KeyScope::Tight)?.pools,
            cluster.value::<Pool>(&key::pool(*id))?.map(|pool| pool.name),
        ),
    };
    Ok(rows.into_iter().find(|row| Some(&row.name) == name.as_ref()).map(|row| row.used).unwrap_or_default())
}

/// A quota holds for a key's images whoever writes them, so one on a key that is too wide would stop other tenants.
fn warn_of_overlap(cluster: &mut Cluster, name: &str, rights: &Rights, plan: &mut Plan) -> Result<(), Error> {
    let pools = cluster.pools()?;
    let is_within = |other: &Rights| {
        let everything = ["*".to_owned()];
        let patterns = if other.images.is_empty() { &everything[..] } else { &other.images };
        let both_own =
            |pool: &Pool, image: &String| owns(other, &pool.name, image) && owns(rights, &pool.name, image);
        pools.iter().any(|pool| patterns.iter().any(|pattern| both_own(pool, pattern)))
    };

    let keys = cluster.keys(&keys_overlapping(rights))?;
    let mut others = Vec::from_iter(meta::txn::access::records(&keys));
    others.retain(|other| other.name != name && !other.rights.read_only && is_within(&other.rights));
    if !others.is_empty() {
        let names = Vec::from_iter(others.into_iter().map(|other| other.name));
        plan.warn(format!(
            "the quota also holds for these keys, in the images that they share with {name}: {}",
            some_of(&names)
        ));
    }
    Ok(())
}
