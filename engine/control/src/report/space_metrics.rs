//! The space of pools and the quotas that are reached, for Prometheus.

use crate::observe::mirror::Mirror;
use crate::observe::stats::Stats;
use crate::report::metrics::registered;
use crate::space::likely_available;
use crate::view::View;
use meta::problems::Assessment;
use meta::usage::Resource;
use prometheus::{GaugeVec, Opts, Registry};

/// A node's part of each pool's figures, for Prometheus to add up; and the overcommitment, which takes the reports of all.
pub(crate) struct SpaceMetrics {
    used: GaugeVec,
    available: GaugeVec,
    provisioned: GaugeVec,
    overcommitted: GaugeVec,
    safe: GaugeVec,
    quotas_reached: GaugeVec,
}

impl SpaceMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge =
            |name: &str, help: &str| registered(registry, GaugeVec::new(Opts::new(name, help), &["pool"])?);
        let opts = Opts::new("drystone_quotas_reached", "Keys and pools at a quota. The same on all nodes.");

        Ok(Self {
            used: gauge(
                "drystone_pool_used_bytes",
                "Bytes written in the PGs that this node leads. Take the sum of all nodes.",
            )?,
            available: gauge(
                "drystone_pool_available_bytes",
                "Bytes that fit until a slice of this node is full, or the pool at its quota. Take the minimum of all nodes.",
            )?,
            provisioned: gauge(
                "drystone_pool_provisioned_bytes",
                "Sum of the images' sizes. The same on all nodes.",
            )?,
            overcommitted: gauge(
                "drystone_pool_overcommitted_bytes",
                "By how much the images' sizes exceed what fits. The same on all nodes.",
            )?,
            safe: gauge(
                "drystone_pool_safe_bytes",
                "What a pool may hold for the loss of a disk or host to be healed. The same on all nodes.",
            )?,
            quotas_reached: registered(registry, GaugeVec::new(opts, &["kind", "resource"])?)?,
        })
    }

    /// It names no key, as the endpoint may be open to tenants.
    fn set_quotas(&self, view: &View, mirror: &Mirror) {
        let report = mirror.accounts.report(view, meta::usage::KeyScope::Tight);
        for (kind, rows) in [("key", &report.keys), ("pool", &report.pools)] {
            for resource in Resource::ALL {
                let count = rows.iter().filter(|row| row.reached.contains(&resource)).count();
                self.quotas_reached.with_label_values(&[kind, resource.name()]).set(count as f64);
            }
        }
    }

    pub(crate) fn set(&self, view: &View, own: &Stats, mirror: &Mirror, assessment: Option<&Assessment>) {
        self.set_quotas(view, mirror);

        for gauge in [&self.used, &self.available, &self.provisioned, &self.overcommitted, &self.safe] {
            gauge.reset();
        }

        for pool in view.pools().values() {
            let space = assessment.and_then(|found| found.spaces.get(&pool.id));
            let quota_left = view
                .pool_quota(pool.id)
                .zip(space)
                .map(|(quota, space)| quota.saturating_sub(space.used_bytes));

            let set = |gauge: &GaugeVec, bytes: u64| gauge.with_label_values(&[&pool.name]).set(bytes as f64);
            set(&self.used, own.pool_bytes(pool.id));
            if let Some(free) = likely_available(view, pool, own.slices()) {
                set(&self.available, free.min(quota_left.unwrap_or(u64::MAX)));
            }
            if let Some(assessment) = assessment {
                set(&self.provisioned, assessment.provisioned.get(&pool.id).copied().unwrap_or(0));
            }

            if let Some(space) = space {
                set(&self.overcommitted, space.overcommitted_bytes);
            }
            if let Some(bytes) = assessment.and_then(|found| found.safe_levels.get(&pool.id)?.bytes()) {
                set(&self.safe, bytes);
            }
        }
    }
}
