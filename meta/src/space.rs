//! How much of a pool is used, provisioned and still available.
//!
//! Writes spread over a pool's PGs (`scatter`), and fail once one slice is full. So what fits is bounded by the slice that fills first,
//! not by the sum of all.

use crate::scatter::{Caution, PgSizes};
use crate::txn::forecast::NodeReports;
use crate::view::View;
use placement::{Pool, SliceStat};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::shard::Position;
use wire::{OBJECT_BLOCKS, PoolId, SliceId};

/// The space of a pool, in bytes of images: copies and parity are not counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PoolSpace {
    /// The sum of the used and the available bytes, but no more than the pool's quota.
    pub capacity_bytes: u64,
    /// The bytes that are written.
    pub used_bytes: u64,
    /// What can be written besides, within the pool's quota, if no other pool takes the space first.
    pub available_bytes: u64,
    /// The sum of the sizes of the pool's images.
    pub provisioned_bytes: u64,
    /// By how much the provisioned bytes exceed the capacity.
    pub overcommitted_bytes: u64,
}

impl PoolSpace {
    /// `free_bytes` is what the disks have room for.
    pub fn new(used_bytes: u64, free_bytes: u64, provisioned_bytes: u64, quota_bytes: Option<u64>) -> Self {
        let allowed_bytes = quota_bytes.map_or(u64::MAX, |quota| quota.saturating_sub(used_bytes));
        let available_bytes = free_bytes.min(allowed_bytes);
        let capacity_bytes = (used_bytes + available_bytes).min(quota_bytes.unwrap_or(u64::MAX));
        let overcommitted_bytes = provisioned_bytes.saturating_sub(capacity_bytes);

        Self { capacity_bytes, used_bytes, available_bytes, provisioned_bytes, overcommitted_bytes }
    }

    /// The space of every pool, by the reports of the nodes that are up.
    pub fn of_all(view: &View, reports: &NodeReports) -> BTreeMap<PoolId, Self> {
        let provisioned = view.provisioned();
        let object_bytes = reports.object_bytes();

        let mut spaces = BTreeMap::new();
        for pool in view.pools().values() {
            let stats = view.pgs_of_pool(pool.id).filter_map(|(pg, _)| reports.latest(*pg));
            let used_bytes = stats.map(|stat| stat.bytes.unwrap_or(stat.objects * object_bytes)).sum();
            let available_bytes = likely_available(view, pool, reports.slices()).unwrap_or(0);
            let provisioned_bytes = provisioned.get(&pool.id).copied().unwrap_or(0);
            let space = Self::new(used_bytes, available_bytes, provisioned_bytes, view.pool_quota(pool.id));
            spaces.insert(pool.id, space);
        }
        spaces
    }
}

/// What a pool will probably take until the first of these slices is full; `None` if it lies on none of them.
pub fn likely_available<'a>(
    view: &View,
    pool: &Pool,
    slices: impl Iterator<Item = (SliceId, &'a SliceStat)>,
) -> Option<u64> {
    let rooms = rooms_below(view.settings().full_percent, view, pool, slices);
    rooms
        .map(|room| PgSizes::default().discount(pool, room.even_bytes as f64, room.share, Caution::Likely))
        .min()
}

/// The same if the writes spread evenly. More does not fit, so refusals go by this.
pub fn available<'a>(
    view: &View,
    pool: &Pool,
    slices: impl Iterator<Item = (SliceId, &'a SliceStat)>,
) -> Option<u64> {
    available_below(view.settings().full_percent, view, pool, slices)
}

/// Like [`available`], until the first slice is `percent` full.
pub fn available_below<'a>(
    percent: u8,
    view: &View,
    pool: &Pool,
    slices: impl Iterator<Item = (SliceId, &'a SliceStat)>,
) -> Option<u64> {
    rooms_below(percent, view, pool, slices).map(|room| room.even_bytes).min()
}

/// What one slice leaves a pool.
struct SliceRoom {
    /// What the pool can take, in equal parts for all PGs, until the slice reaches a threshold.
    even_bytes: u64,
    /// The part of the pool's PGs that the slice has.
    share: f64,
}

fn rooms_below<'a>(
    percent: u8,
    view: &View,
    pool: &Pool,
    slices: impl Iterator<Item = (SliceId, &'a SliceStat)>,
) -> impl Iterator<Item = SliceRoom> {
    // A full slice continues refusing data until it is a percent below the threshold.
    let refusing = view.full();
    let blocks_of_all_pgs = pool.scheme().blocks(Some(Position(0))) * u64::from(pool.pg_count);

    slices.filter(|(_, stat)| stat.is_open()).filter_map(move |(slice, stat)| {
        let limit = if refusing.contains(&slice) { 0 } else { stat.size_bytes / 100 * u64::from(percent) };
        let free_bytes = limit.saturating_sub(stat.used_bytes);
        let blocks = blocks_on(view, pool, slice);
        let bytes_per_pg = free_bytes.saturating_mul(OBJECT_BLOCKS as u64).checked_div(blocks)?;

        let even_bytes = bytes_per_pg.saturating_mul(pool.pg_count.into());
        Some(SliceRoom { even_bytes, share: blocks as f64 / blocks_of_all_pgs as f64 })
    })
}

/// The blocks that a slice gets when one whole object is written to each PG of a pool.
fn blocks_on(view: &View, pool: &Pool, slice: SliceId) -> u64 {
    let mut blocks = 0;
    for pg in view.pgs_of_slice(slice).filter(|pg| pg.pool == pool.id) {
        if let Some(entry) = view.pgs().get(&pg)
            && entry.record.target.contains(&slice)
        {
            blocks += pool.scheme().blocks(entry.record.positions.get(&slice).copied());
        }
    }
    blocks
}
