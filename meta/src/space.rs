//! How much of a pool is used, provisioned and still available.
//!
//! Writes spread evenly over a pool's PGs, and fail once one slice is full. So what fits is bounded by the slice that fills first,
//! not by the sum of all.

use crate::txn::forecast::Reports;
use crate::view::View;
use placement::{Pool, SliceStat};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use wire::{OBJECT_BLOCKS, PgId, PoolId, SliceId};

/// In bytes of images: copies and parity are not counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, JsonSchema)]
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
            let available_bytes = available(view, pool, reports.slices()).unwrap_or(0);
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
pub fn available<'a>(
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
    // A full slice goes on refusing data until it is a percent below the threshold.
    let refusing = view.full();
    let until_full = |(slice, stat): (SliceId, &SliceStat)| {
        let blocks = |pg: PgId| {
            let record = &view.pgs().get(&pg).filter(|_| pg.pool == pool.id)?.record;
            record
                .target
                .contains(&slice)
                .then(|| pool.scheme().blocks(record.positions.get(&slice).copied()))
        };
        let limit = if refusing.contains(&slice) { 0 } else { stat.size_bytes / 100 * u64::from(percent) };
        let per_pg = limit
            .saturating_sub(stat.used_bytes)
            .saturating_mul(OBJECT_BLOCKS as u64)
            .checked_div(view.pgs_of_slice(slice).filter_map(blocks).sum())?;
        Some(per_pg.saturating_mul(pool.pg_count.into()))
    };
    slices.filter(|(_, stat)| stat.is_open()).filter_map(until_full).min()
}
