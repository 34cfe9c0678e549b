//! The flags for quotas and for the I/O limits of new images, which the operations on keys and on pools share.

use super::require;
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use crate::quotas::{amount, usage_in};
use crate::units::typed::from_text;
use crate::units::{ByteRate, ByteSize, SizeError};
use clap::Args;
use meta::txn::{AdminError, Keys, quotas, some_of};
use meta::usage::{KeyScope, Resource, Usage};
use placement::access::{KEYS, KeyRecord};
use placement::quotas::{Account, Quota, QuotaRecord, owns};
use placement::{Limits, Pool, key};
use schemars::JsonSchema;
use serde::Deserialize;
use std::str::FromStr;
use wire::access::Rights;
use wire::control::MetaRequest;

/// The longest burst, in seconds.
pub(super) const BURST_MAX_S: u32 = 3600;

/// A size, or `none`.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimit(pub Option<u64>);

/// A whole number, or `none`.
#[derive(Clone, Copy, Debug)]
pub struct CountLimit(pub Option<u64>);

fn is_none(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("none")
}

impl FromStr for SizeLimit {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Self, SizeError> {
        if is_none(text) { Ok(Self(None)) } else { Ok(Self(Some(text.parse::<ByteSize>()?.0))) }
    }
}

impl FromStr for CountLimit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if is_none(text) {
            return Ok(Self(None));
        }
        text.trim().parse().map(|count| Self(Some(count))).or(Err("write a whole number, or `none`"))
    }
}

from_text!(SizeLimit);
from_text!(CountLimit);

// It flattens nothing, and only requests flatten it: `deny_unknown_fields` refuses the fields of a second level.
/// The quotas and limits of a key or a pool. One that is not given stays as it is.
#[derive(Clone, Copy, Debug, Default, Args, Deserialize, JsonSchema)]
pub struct QuotaSettings {
    /// The most that its images and their snapshots may store, like 500GiB; `none` removes the quota.
    #[arg(long, value_name = "SIZE")]
    pub quota: Option<SizeLimit>,
    /// The most disks, file systems and stores, or `none`.
    #[arg(long, value_name = "N")]
    pub max_images: Option<CountLimit>,
    /// The most snapshots, or `none`.
    #[arg(long, value_name = "N")]
    pub max_snapshots: Option<CountLimit>,
    /// The most file systems and stores, or `none`. For a key it replaces the default share.
    #[arg(long, value_name = "N")]
    pub max_volumes: Option<CountLimit>,
    /// The most of the cluster's metadata, like 1MiB, or `none`. For a key it replaces the default share.
    #[arg(long, value_name = "SIZE")]
    pub max_metadata: Option<SizeLimit>,
    /// Operations per second of each new image and clone; 0 removes the limit.
    #[arg(long, value_name = "N")]
    pub iops: Option<u64>,
    /// Bytes per second of each new image and clone, like 200MiB; 0 removes the limit.
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<ByteRate>,
    /// Seconds' worth of both limits that may be used at once after a pause.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=i64::from(BURST_MAX_S)))]
    pub burst: Option<u32>,
}

impl QuotaSettings {
    /// The quotas that are named, each with its new limit.
    fn given(&self) -> impl Iterator<Item = (Resource, Option<u64>)> {
        let all = [
            (Resource::Bytes, self.quota.map(|limit| limit.0)),
            (Resource::Images, self.max_images.map(|limit| limit.0)),
            (Resource::Snapshots, self.max_snapshots.map(|limit| limit.0)),
            (Resource::Volumes, self.max_volumes.map(|limit| limit.0)),
            (Resource::MetadataBytes, self.max_metadata.map(|limit| limit.0)),
        ];
        all.into_iter().filter_map(|(resource, limit)| Some((resource, limit?)))
    }

    pub fn is_empty(&self) -> bool {
        self.given().next().is_none() && self.keeps_limits()
    }

    fn keeps_limits(&self) -> bool {
        self.iops.is_none() && self.bandwidth.is_none() && self.burst.is_none()
    }

    /// Refuses in a request to the API what the flags' parser refuses.
    fn check_limits(&self) -> Result<(), Error> {
        let is_burst_valid = self.burst.is_none_or(|burst| (1..=BURST_MAX_S).contains(&burst));
        require(is_burst_valid, "limit new images", "a burst lasts from a second to an hour")
    }

    fn apply_limits(&self, old: Limits) -> Limits {
        let new = Limits {
            iops: self.iops.unwrap_or(old.iops),
            bytes_per_second: self.bandwidth.map_or(old.bytes_per_second, |bandwidth| bandwidth.0),
            burst_s: self.burst.unwrap_or(old.burst_s),
        };
        if new.is_none() { Limits::default() } else { new }
    }

    fn apply(&self, QuotaRecord { quota: old, limits }: QuotaRecord) -> QuotaRecord {
        let quota = Quota {
            bytes: self.quota.map_or(old.bytes, |limit| limit.0),
            images: self.max_images.map_or(old.images, |limit| limit.0),
            snapshots: self.max_snapshots.map_or(old.snapshots, |limit| limit.0),
            volumes: self.max_volumes.map_or(old.volumes, |limit| limit.0),
            metadata_bytes: self.max_metadata.map_or(old.metadata_bytes, |limit| limit.0),
        };
        QuotaRecord { quota, limits: self.apply_limits(limits) }
    }

    /// Reads `quotas::READS`. A new account does not inherit the record that an older command has left behind.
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

        self.check_limits()?;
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
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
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
pub(super) fn note_warnings(context: &dyn Context, plan: &Plan) {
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

    let mut others: Vec<KeyRecord> = cluster.list(KEYS)?;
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
