//! The space of pools and the quotas that are reached, for Prometheus.

use crate::metrics::registered;
use crate::mirror::Mirror;
use crate::space::available;
use crate::stats::Stats;
use crate::view::{View, parse};
use meta::usage::Resource;
use placement::{NodeStats, key};
use prometheus::{GaugeVec, Opts, Registry};
use std::cell::RefCell;
use std::collections::BTreeMap;
use wire::PoolId;

/// Reports that one scrape parses. In a larger cluster they take turns.
const PARSED_MAX: usize = 8;

/// What one report says of each pool: the bytes that are used, and those that are available.
type Digest = BTreeMap<PoolId, (u64, Option<u64>)>;

fn digest(view: &View, report: &NodeStats) -> Digest {
    let slices = || report.slices.iter().filter_map(|(slice, stat)| Some((slice.parse().ok()?, stat)));
    let mut digest: Digest =
        view.pools().values().map(|pool| (pool.id, (0, available(view, pool, slices())))).collect();
    for (pool, bytes) in
        report.pgs.iter().filter_map(|(pg, stat)| Some((pg.split_once('.')?.0.parse().ok()?, stat.bytes?)))
    {
        digest.entry(pool).or_default().0 += bytes;
    }
    digest
}

/// A node's part of the same figures, for Prometheus to add up; and the overcommitment, which takes the reports of all.
pub(crate) struct SpaceMetrics {
    gauges: [GaugeVec; 4],
    quotas_reached: GaugeVec,
    /// By the reports' keys, each with its place in the order in which they were made.
    digests: RefCell<BTreeMap<String, (u64, Digest)>>,
}

impl SpaceMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge =
            |name: &str, help: &str| registered(registry, GaugeVec::new(Opts::new(name, help), &["pool"])?);
        let gauges = [
            gauge(
                "drystone_pool_used_bytes",
                "Bytes written in the PGs that this node leads. Take the sum of all nodes.",
            )?,
            gauge(
                "drystone_pool_available_bytes",
                "Bytes that fit until a slice of this node is full. Take the minimum of all nodes.",
            )?,
            gauge("drystone_pool_provisioned_bytes", "Sum of the images' sizes. The same on all nodes.")?,
            gauge(
                "drystone_pool_overcommitted_bytes",
                "By how much the images' sizes exceed what fits. The same on all nodes.",
            )?,
        ];

        let opts = Opts::new("drystone_quotas_reached", "Keys and pools at a quota. The same on all nodes.");
        let quotas_reached = registered(registry, GaugeVec::new(opts, &["kind", "resource"])?)?;
        Ok(Self { gauges, quotas_reached, digests: RefCell::default() })
    }

    /// It names no key, as the endpoint may be open to tenants.
    fn set_quotas(&self, view: &View, mirror: &Mirror) {
        let report = mirror.accounts.report(view, None);
        for (kind, rows) in [("key", &report.keys), ("pool", &report.pools)] {
            for resource in Resource::ALL {
                let count = rows.iter().filter(|row| row.reached.contains(&resource)).count();
                self.quotas_reached.with_label_values(&[kind, resource.name()]).set(count as f64);
            }
        }
    }

    /// Renews the oldest digests; whether every report has one.
    fn refresh(&self, view: &View, mirror: &Mirror) -> bool {
        let (mut digests, mut reports) =
            (self.digests.borrow_mut(), Vec::from_iter(mirror.range(key::STATS)));
        digests.retain(|name, _| mirror.get(name).is_some());
        reports.sort_by_key(|item| digests.get(&item.key).map(|(made, _)| *made));
        let turn = digests.values().map(|(made, _)| made + 1).max().unwrap_or(0);
        for item in reports.iter().take(PARSED_MAX) {
            let digest = parse(item).map(|report| digest(view, &report)).unwrap_or_default();
            digests.insert(item.key.clone(), (turn, digest));
        }
        digests.len() == reports.len()
    }

    fn capacity(&self, pool: PoolId) -> Option<u64> {
        let digests = self.digests.borrow();
        let parts = || digests.values().filter_map(|(_, digest)| digest.get(&pool));
        Some(
            parts().filter_map(|(_, available)| *available).min()?
                + parts().map(|(used, _)| used).sum::<u64>(),
        )
    }

    pub(crate) fn set(&self, view: &View, own: &Stats, mirror: &Mirror) {
        self.set_quotas(view, mirror);

        self.gauges.iter().for_each(GaugeVec::reset);
        let knows_all = self.refresh(view, mirror);
        let provisioned = view.provisioned();
        for pool in view.pools().values() {
            let sizes = provisioned.get(&pool.id).copied().unwrap_or(0);
            let beyond = self.capacity(pool.id).filter(|_| knows_all).map(|fits| sizes.saturating_sub(fits));
            let values =
                [Some(own.pool_bytes(pool.id)), available(view, pool, own.slices()), Some(sizes), beyond];
            for (gauge, bytes) in
                self.gauges.iter().zip(values).filter_map(|(gauge, bytes)| Some((gauge, bytes?)))
            {
                gauge.with_label_values(&[&pool.name]).set(bytes as f64);
            }
        }
    }
}
