//! Writes and reads the S3 requests and traffic of tenants: see `meta::s3_traffic`.

use admin_cluster::cluster::{Cluster, decode};
use admin_cluster::{Error, quotas};
use meta::s3_traffic::{S3_TRAFFIC, S3Traffic, TrafficRecord, UpdateNumber, traffic_key};
use meta::txn::put;
use meta::usage::UsageReport;
use placement::tenants::{SUSPENDED, TENANTS, mark_of, suspension_of};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, MetaReply, Write};
use wire::{Revision, SessionId};

/// The most records that one transaction changes.
pub const TENANTS_PER_TXN: usize = 32;
/// How often a transaction is tried in one round, if other services change the same records.
const ATTEMPTS_MAX: usize = 4;

/// What S3 clients have done with one tenant's stores, since the tenant was created.
#[derive(Serialize, JsonSchema)]
pub struct TenantTraffic {
    /// The tenant's name.
    pub tenant: String,
    #[serde(flatten)]
    pub total: S3Traffic,
}

/// The usage of the keys and pools that the caller may see.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "UsageReport")]
pub struct Bill {
    #[serde(flatten)]
    pub usage: UsageReport,
    /// The S3 requests and traffic of each tenant that has had any, also of a removed one.
    pub s3_traffic: Vec<TenantTraffic>,
}

impl Bill {
    /// Like `quotas::usage_of`. A removed tenant is found even if only its traffic is left.
    pub fn read(cluster: &mut Cluster, key: Option<&str>, pool: Option<&str>) -> Result<Self, Error> {
        let mut s3_traffic =
            if key.is_some() || pool.is_none() { read(cluster, key.unwrap_or(""))? } else { Vec::new() };
        s3_traffic.retain(|row| key.is_none_or(|key| key == row.tenant));

        let usage = match quotas::usage_of(cluster, key, pool) {
            Err(Error::NotFound { .. }) if pool.is_none() && !s3_traffic.is_empty() => {
                UsageReport { complete: true, ..UsageReport::default() }
            }
            usage => usage?,
        };
        Ok(Self { usage, s3_traffic })
    }
}

/// The totals of the tenants that the caller may see, and whose names begin like this.
pub fn read(cluster: &mut Cluster, prefix: &str) -> Result<Vec<TenantTraffic>, Error> {
    let mut rows = Vec::new();
    for item in cluster.range(&traffic_key(prefix))? {
        if let Some(tenant) = item.key.strip_prefix(S3_TRAFFIC) {
            rows.push(TenantTraffic {
                tenant: tenant.to_owned(),
                total: decode::<TrafficRecord>(&item)?.total,
            });
        }
    }
    Ok(rows)
}

/// Deletes the records of former tenants whose names are open again.
fn remove_orphans(cluster: &mut Cluster) -> Result<(), Error> {
    let mut names_below = |prefix: &str| -> Result<BTreeSet<String>, Error> {
        let items = cluster.range(prefix)?;
        Ok(items.iter().filter_map(|item| item.key.strip_prefix(prefix)).map(str::to_owned).collect())
    };
    let recorded = names_below(S3_TRAFFIC)?;
    let tenants = names_below(TENANTS)?;
    let closed = names_below(SUSPENDED)?;

    let orphans = recorded.iter().filter(|name| !tenants.contains(*name) && !closed.contains(*name));
    let absent = |key| Compare::ModRevision { key, revision: Revision(0) };
    for name in orphans {
        let compares = vec![absent(mark_of(name)), absent(suspension_of(name))];
        cluster.txn(compares, vec![Write::Delete { key: traffic_key(name) }])?;
    }
    Ok(())
}

#[derive(Default)]
struct Pending {
    /// All that is not known to be in the record.
    amount: S3Traffic,
    /// The part of it that the last transaction had, with the update that this would have been.
    attempt: Option<(S3Traffic, UpdateNumber)>,
}

impl Pending {
    /// Settles the last attempt by the record as it was just read, and adds the next attempt to it.
    fn attempt_on(&mut self, record: &mut TrafficRecord, session: SessionId) {
        let amount = match self.attempt {
            Some((amount, update)) if record.includes(session, update) => self.amount.since(amount),
            // That transaction may still arrive, and the record would not tell which of the two it has.
            Some((amount, update)) if record.next_update() == update => {
                record.add(session, amount);
                return;
            }
            _ => self.amount,
        };
        *self = Self { amount, attempt: Some((amount, record.add(session, amount))) };
    }

    /// Notes that the last attempt was made, and returns whether something is left.
    fn confirm(&mut self) -> bool {
        if let Some((amount, _)) = self.attempt.take() {
            self.amount = self.amount.since(amount);
        }
        !self.amount.is_zero()
    }
}

/// Adds one service's amounts to the records, each of them once.
pub struct TrafficWriter {
    session: SessionId,
    pending: BTreeMap<String, Pending>,
    /// A record has been created since orphans were removed. Only that makes the records more.
    has_created: bool,
}

impl TrafficWriter {
    pub fn new(session: SessionId) -> Self {
        Self { session, pending: BTreeMap::new(), has_created: false }
    }

    pub fn add(&mut self, tenant: String, traffic: S3Traffic) {
        let pending = self.pending.entry(tenant).or_default();
        pending.amount = pending.amount.plus(traffic);
    }

    pub fn pending_tenants(&self) -> usize {
        self.pending.len()
    }

    /// Writes what is pending. What it cannot write stays for the next call.
    pub fn write(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let tenants = Vec::from_iter(self.pending.keys().cloned());
        for batch in tenants.chunks(TENANTS_PER_TXN) {
            for _ in 0..ATTEMPTS_MAX {
                if self.try_write(cluster, batch)? {
                    break;
                }
            }
        }

        if self.has_created {
            remove_orphans(cluster)?;
            self.has_created = false;
        }
        Ok(())
    }

    /// Returns whether the transaction was applied.
    fn try_write(&mut self, cluster: &mut Cluster, tenants: &[String]) -> Result<bool, Error> {
        let mut compares = Vec::new();
        let mut writes = Vec::new();
        for tenant in tenants {
            let Some(pending) = self.pending.get_mut(tenant) else { continue };
            let key = traffic_key(tenant);
            let stored = cluster.item(&key)?;
            self.has_created |= stored.is_none();

            // A damaged record is reset, so that it does not keep the other tenants from being billed.
            let mut record: TrafficRecord =
                stored.as_ref().and_then(|item| decode(item).ok()).unwrap_or_default();
            pending.attempt_on(&mut record, self.session);

            let revision = stored.map_or(Revision(0), |item| item.mod_revision);
            compares.push(Compare::ModRevision { key: key.clone(), revision });
            writes.push(put(key, &record)?);
        }

        let is_applied = matches!(cluster.txn(compares, writes)?, MetaReply::Applied { .. });
        if is_applied {
            self.pending.retain(|tenant, pending| !tenants.contains(tenant) || pending.confirm());
        }
        Ok(is_applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: S3Traffic = S3Traffic { requests: 1, received_bytes: 0, sent_bytes: 0 };
    const SESSION: SessionId = SessionId(1);

    /// Every sequence of six events. A transaction is applied only to the state of the record that it was made from.
    #[test]
    fn every_request_is_counted_once_whichever_transactions_are_lost_or_late() {
        for case in 0..5_u32.pow(6) {
            let mut stored = TrafficRecord::default();
            let mut pending = Pending::default();
            let mut in_flight: Vec<(UpdateNumber, TrafficRecord)> = Vec::new();
            let mut requests = 0;

            for event in (0..6).map(|step| case / 5_u32.pow(step) % 5).chain([4, 4]) {
                let mut record = stored.clone();
                match event {
                    0 => pending.amount = pending.amount.plus(ONE),
                    1 => _ = stored.add(SessionId(2), ONE),
                    2 => {
                        pending.attempt_on(&mut record, SESSION);
                        in_flight.push((stored.next_update(), record));
                    }
                    3 => {
                        let late = in_flight.iter().find(|(update, _)| *update == stored.next_update());
                        stored = late.map_or(record, |(_, record)| record.clone());
                    }
                    _ => {
                        pending.attempt_on(&mut record, SESSION);
                        stored = record;
                        pending.confirm();
                    }
                }
                requests += u64::from(event < 2);
            }
            assert_eq!(stored.total.requests, requests, "case {case}");
        }
    }
}
