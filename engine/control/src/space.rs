//! How much a pool holds, has promised, and can still take.
//!
//! Writes spread evenly over a pool's PGs, and fail once one slice is full. So what fits is bounded by the slice that fills first,
//! not by the sum of all.

use crate::admin::forecast::Reports;
use crate::mirror::Mirror;
use crate::stats::Stats;
use crate::view::{View, parse};
use placement::{NodeStats, Pool, SliceStat, key};
use prometheus::{GaugeVec, Opts, Registry};
use serde::Serialize;
use std::cell::RefCell;
use std::collections::BTreeMap;
use wire::{OBJECT_BLOCKS, PgId, PoolId, SliceId};

/// Reports that one scrape parses. In a larger cluster they take turns.
const PARSED_MAX: usize = 8;

/// In bytes of images: copies and parity are not counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PoolSpace {
    /// What fits in all: the next two together.
    pub capacity_bytes: u64,
    /// What is written.
    pub used_bytes: u64,
    /// What can be written besides, if no other pool takes the space first.
    pub available_bytes: u64,
    /// The sum of its images' sizes.
    pub provisioned_bytes: u64,
    /// By how much that exceeds what fits.
    pub overcommitted_bytes: u64,
}

impl PoolSpace {
    /// Of every pool, by the reports of the nodes that are up.
    pub fn of_all(view: &View, reports: &Reports) -> BTreeMap<PoolId, Self> {
        let (provisioned, object_bytes) = (view.provisioned(), reports.object_bytes());
        let of = |pool: &Pool| {
            let stats = view.pgs_of_pool(pool.id).filter_map(|(pg, _)| reports.latest(*pg));
            let used_bytes = stats.map(|stat| stat.bytes.unwrap_or(stat.objects * object_bytes)).sum();
            let slices = reports.0.values().flat_map(|stats| &stats.slices);
            let slices = slices.filter_map(|(slice, stat)| Some((slice.parse().ok()?, stat)));
            let available_bytes = available(view, pool, slices).unwrap_or(0);
            let provisioned_bytes = provisioned.get(&pool.id).copied().unwrap_or(0);
            Self {
                capacity_bytes: used_bytes + available_bytes,
                used_bytes,
                available_bytes,
                provisioned_bytes,
                overcommitted_bytes: provisioned_bytes.saturating_sub(used_bytes + available_bytes),
            }
        };
        view.pools().values().map(|pool| (pool.id, of(pool))).collect()
    }
}

/// What a pool can take until the first of these slices is full; `None` if it lies on none of them.
fn available<'a>(
    view: &View,
    pool: &Pool,
    slices: impl Iterator<Item = (SliceId, &'a SliceStat)>,
) -> Option<u64> {
    available_below(view.settings().full_percent, view, pool, slices)
}

/// The same until it has reached any threshold.
pub fn available_below<'a>(
    percent: u8,
    view: &View,
    pool: &Pool,
    slices: impl Iterator<Item = (SliceId, &'a SliceStat)>,
) -> Option<u64> {
    let until_full = |(slice, stat): (SliceId, &SliceStat)| {
        let blocks = |pg: PgId| {
            let record = &view.pgs().get(&pg).filter(|_| pg.pool == pool.id)?.record;
            record
                .target
                .contains(&slice)
                .then(|| pool.scheme().blocks(record.positions.get(&slice).copied()))
        };
        let limit = stat.size_bytes / 100 * u64::from(percent);
        let per_pg = limit
            .saturating_sub(stat.used_bytes)
            .saturating_mul(OBJECT_BLOCKS as u64)
            .checked_div(view.pgs_of_slice(slice).filter_map(blocks).sum())?;
        Some(per_pg.saturating_mul(pool.pg_count.into()))
    };
    slices.filter(|(_, stat)| stat.is_open()).filter_map(until_full).min()
}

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
    /// By the reports' keys, each with its place in the order in which they were made.
    digests: RefCell<BTreeMap<String, (u64, Digest)>>,
}

impl SpaceMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str| {
            let gauge = GaugeVec::new(Opts::new(name, help), &["pool"])?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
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
        Ok(Self { gauges, digests: RefCell::default() })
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
        self.gauges.iter().for_each(GaugeVec::reset);
        let knows_all = self.refresh(view, mirror);
        let provisioned = view.provisioned();
        for pool in view.pools().values() {
            let promised = provisioned.get(&pool.id).copied().unwrap_or(0);
            let beyond =
                self.capacity(pool.id).filter(|_| knows_all).map(|fits| promised.saturating_sub(fits));
            let values =
                [Some(own.pool_bytes(pool.id)), available(view, pool, own.slices()), Some(promised), beyond];
            for (gauge, bytes) in
                self.gauges.iter().zip(values).filter_map(|(gauge, bytes)| Some((gauge, bytes?)))
            {
                gauge.with_label_values(&[&pool.name]).set(bytes as f64);
            }
        }
    }
}
