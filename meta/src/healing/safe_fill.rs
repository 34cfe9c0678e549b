//! How much a pool may hold for the loss of any one disk or host to be healed.
//!
//! `status` asks all the time, so this runs no placement. It gives each slice that would be left its share of PGs, rounded up, and leaves
//! margins for uneven placement and for PGs of unequal size. So it errs on the safe side, and `Forecast::without` has the exact answer for one loss.

use crate::placing::rule_of;
use crate::reports::NodeReports;
use crate::scatter::{Caution, PgSizes};
use crate::view::View;
use placement::layout::Location;
use placement::{FailureDomain, Pool, Spot, TOLERANCE_PERCENT, Topology, pgs_per_slice};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::shard::Position;
use wire::{DiskUuid, OBJECT_BLOCKS, PoolId, SliceId};

/// What a pool may hold, in bytes of images, while the other pools stay as they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SafeLevel {
    /// For the loss of a disk. `None` if the pool has no other place for the copies of any disk, however little it holds.
    pub disk_bytes: Option<u64>,
    /// The same for the loss of a host.
    pub host_bytes: Option<u64>,
}

impl SafeLevel {
    /// What is safe against every loss that can be healed at all.
    pub fn bytes(self) -> Option<u64> {
        self.disk_bytes.into_iter().chain(self.host_bytes).min()
    }
}

/// A disk or a host that stands for all that are like it.
struct Loss {
    domain: FailureDomain,
    slices: BTreeSet<SliceId>,
}

/// What each slice would hold of one pool.
struct PoolShares {
    pool: PoolId,
    /// The pool lies on the lost slices, outlasts their loss, and has other places for their copies.
    is_healed: bool,
    /// The bytes that a slice stores for one byte of images.
    parts: Vec<(SliceId, f64)>,
}

/// The estimate in progress. Each step passes over the slices a few times.
pub struct SafeFill {
    losses: Vec<Loss>,
    /// The pools that have been placed without the last of `losses`.
    shares: Vec<PoolShares>,
    levels: BTreeMap<PoolId, SafeLevel>,
}

impl SafeFill {
    /// `room` is `View::room`.
    pub fn new(view: &View, room: &Topology) -> Self {
        Self { losses: distinct_losses(view, room), shares: Vec::new(), levels: BTreeMap::new() }
    }

    /// Takes one step. The last returns the result. `sizes_of` says what a pool holds.
    pub fn step(
        &mut self,
        view: &View,
        room: &Topology,
        reports: &NodeReports,
        sizes_of: &dyn Fn(PoolId) -> PgSizes,
    ) -> Option<BTreeMap<PoolId, SafeLevel>> {
        let Some(loss) = self.losses.last() else { return Some(std::mem::take(&mut self.levels)) };

        let last_placed = self.shares.last().map(|shares| shares.pool);
        match view.pools().values().find(|pool| Some(pool.id) > last_placed && !pool.removing) {
            Some(pool) => self.shares.push(PoolShares::without(loss, room, pool)),
            None => self.finish_loss(view, room, reports, sizes_of),
        }
        None
    }

    fn finish_loss(
        &mut self,
        view: &View,
        room: &Topology,
        reports: &NodeReports,
        sizes_of: &dyn Fn(PoolId) -> PgSizes,
    ) {
        let Some(loss) = self.losses.pop() else { return };
        let shares = std::mem::take(&mut self.shares);
        let used_bytes = |pool| sizes_of(pool).total_bytes;
        let factor = overhead(view, reports, &used_bytes) * (100 + TOLERANCE_PERCENT) as f64 / 100.0;

        let usable_bytes = |spot: &Spot| {
            reports.slice(spot.node, spot.slice).map_or(spot.size_bytes, |stat| stat.size_bytes)
        };
        let limit = f64::from(view.settings().backfillfull_percent) / 100.0;
        let mut free_bytes: BTreeMap<SliceId, f64> = room
            .spots()
            .iter()
            .map(|spot| (spot.slice, usable_bytes(spot) as f64 * limit / factor))
            .collect();
        for PoolShares { pool, parts, .. } in &shares {
            let pool_bytes = used_bytes(*pool) as f64;
            for (slice, part) in parts {
                *free_bytes.entry(*slice).or_default() -= pool_bytes * part;
            }
        }

        for PoolShares { pool, parts, .. } in shares.iter().filter(|shares| shares.is_healed) {
            let Some(record) = view.pools().get(pool) else { continue };
            let sizes = sizes_of(*pool);
            let level_for = |(slice, part): &(SliceId, f64)| {
                let even_bytes = sizes.total_bytes as f64 + free_bytes.get(slice)? / part;
                Some(sizes.discount(record, even_bytes, part / shard_ratio(record), Caution::Safe))
            };
            let Some(safe_bytes) = parts.iter().filter_map(level_for).min() else { continue };

            let level = self.levels.entry(*pool).or_default();
            let known = match loss.domain {
                FailureDomain::Disk => &mut level.disk_bytes,
                FailureDomain::Host => &mut level.host_bytes,
            };
            *known = Some(known.map_or(safe_bytes, |known| known.min(safe_bytes)));
        }
    }
}

impl PoolShares {
    fn without(loss: &Loss, room: &Topology, pool: &Pool) -> Self {
        let rule = rule_of(pool, &room.spread(pool.id));
        let now = pgs_per_slice(room, &rule).unwrap_or_default();
        let is_affected = now.iter().any(|(slice, _)| loss.slices.contains(slice));

        let healed = pgs_per_slice(&room.only(|spot| !loss.slices.contains(&spot.slice)), &rule);
        let has_redundancy = usize::from(pool.copies) > pool.scheme().needed();
        let is_healed = is_affected && has_redundancy && healed.is_ok();
        let counts = healed.unwrap_or(now).into_iter().filter(|(_, pgs)| *pgs > 0);

        let of_one_pg = shard_ratio(pool) / f64::from(pool.pg_count);
        let parts = counts.map(|(slice, pgs)| (slice, pgs as f64 * of_one_pg)).collect();
        Self { pool: pool.id, is_healed, parts }
    }
}

/// The part of its PG's bytes that the largest member stores.
fn shard_ratio(pool: &Pool) -> f64 {
    pool.scheme().blocks(Some(Position(0))) as f64 / OBJECT_BLOCKS as f64
}

/// How many times as much the slices hold as their pools' bytes explain. Small writes to coded pools cause most of that.
fn overhead(view: &View, reports: &NodeReports, used_bytes: &dyn Fn(PoolId) -> u64) -> f64 {
    // What is being erased is not overhead, and may outweigh all else.
    const OVERHEAD_MAX: f64 = 2.0;
    // The first few blocks say nothing about the rest, so the excess is spread over at least this part of the space.
    const SAMPLE_PART_MIN: f64 = 0.05;

    let stored_bytes = |pool: &Pool| used_bytes(pool.id) as f64 * f64::from(pool.copies) * shard_ratio(pool);
    let explained_bytes: f64 = view.pools().values().map(stored_bytes).sum();
    let held_bytes: u64 = reports.slices().map(|(_, stat)| stat.used_bytes).sum();
    if explained_bytes == 0.0 {
        return 1.0;
    }

    let size_bytes: u64 = reports.slices().map(|(_, stat)| stat.size_bytes).sum();
    let sample_bytes = explained_bytes.max(size_bytes as f64 * SAMPLE_PART_MIN);
    (1.0 + (held_bytes as f64 - explained_bytes) / sample_bytes).clamp(1.0, OVERHEAD_MAX)
}

/// Where a host is, and the class and size of each of its disks.
type HostShape<'a> = (Option<&'a Location>, Vec<(Option<&'a str>, u64)>);

/// One host of each shape, and its largest disk of each class. Most clusters have few shapes, however many hosts they have.
fn distinct_losses(view: &View, room: &Topology) -> Vec<Loss> {
    let mut hosts: BTreeMap<u32, Vec<&Spot>> = BTreeMap::new();
    for spot in room.spots() {
        hosts.entry(spot.domain(FailureDomain::Host)).or_default().push(spot);
    }

    let mut shapes: Vec<HostShape<'_>> = Vec::new();
    let mut losses = Vec::new();
    for spots in hosts.values() {
        let mut sizes: BTreeMap<(Option<&str>, DiskUuid), u64> = BTreeMap::new();
        for spot in spots {
            *sizes.entry((room.class(spot), spot.disk)).or_default() += spot.weighted_bytes();
        }
        let mut disks: Vec<_> =
            sizes.into_iter().map(|((class, disk), bytes)| (class, bytes, disk)).collect();
        disks.sort_unstable();

        let location = spots.first().and_then(|spot| view.layout.nodes.get(&spot.node));
        let shape = (location, disks.iter().map(|(class, bytes, _)| (*class, *bytes)).collect());
        if shapes.contains(&shape) {
            continue;
        }
        shapes.push(shape);

        losses.push(Loss {
            domain: FailureDomain::Host,
            slices: spots.iter().map(|spot| spot.slice).collect(),
        });
        for of_class in disks.chunk_by(|one, other| one.0 == other.0) {
            let largest = of_class.last().map(|(_, _, disk)| *disk);
            let slices = spots.iter().filter(|spot| Some(spot.disk) == largest).map(|spot| spot.slice);
            losses.push(Loss { domain: FailureDomain::Disk, slices: slices.collect() });
        }
    }
    losses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{Cluster, THREE_COPIES};

    #[test]
    fn the_overhead_of_a_pool_that_is_nearly_empty_counts_little() {
        // The slices hold half as much again as the pool's bytes explain.
        let overhead_at = |fill| {
            let cluster = Cluster::new(3, 2, THREE_COPIES).filled(fill);
            let used_bytes = cluster.pg_bytes * u64::from(cluster.pool.pg_count) * 2 / 3;
            overhead(&cluster.view, &cluster.reports(), &|_| used_bytes)
        };

        assert!((1.0..1.1).contains(&overhead_at(1)), "{}", overhead_at(1));
        assert!((1.49..1.51).contains(&overhead_at(30)), "{}", overhead_at(30));
    }
}
