//! What a transaction would set in motion: placement, run on the map as it would be.

use super::{AdminError, Keys};
use crate::healing::{Ledger, Occupancy};
use crate::placing::{assigner_of, fits};
pub use crate::reports::NodeReports;
use crate::view::View;
use placement::{NodeStats, Pool, Topology, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::control::MetaRequest;
use wire::{DiskUuid, NodeId, OBJECT_BLOCKS, PgId, SliceId};

/// How fast a disk is assumed to be filled beside clients. Drives and networks differ tenfold: durations are rough.
pub const FILL_BYTES_PER_SECOND: u64 = 100 << 20;

impl NodeReports {
    /// Reads `key::STATS`. A node that is primary of very many PGs reports in several pieces.
    pub fn of(keys: &Keys) -> Result<Self, AdminError> {
        let mut whole: BTreeMap<NodeId, NodeStats> = BTreeMap::new();
        for name in keys.names(key::STATS) {
            let Some(mut piece) = keys.get::<NodeStats>(name)? else { continue };
            let Some(node) = name.split('+').next().and_then(key::parse_node) else { continue };
            whole.entry(node).and_modify(|stats| stats.pgs.append(&mut piece.pgs)).or_insert(piece);
        }
        Ok(Self(whole))
    }
}

/// What is to be done until all copies are where placement wants them, moves that are in progress included.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, JsonSchema)]
pub struct Forecast {
    /// Copies or shards of PGs that are to be made.
    pub copies: usize,
    /// Further copies or shards that wait, because the node of their target or of their only source is down.
    pub waiting: usize,
    /// PGs that stay degraded, because their recovery would take the room that clients need.
    pub lacking_room: usize,
    /// The approximate size of the copies that do not wait.
    pub bytes: u64,
    /// Roughly how long that takes: the busiest disk's part at 100 MiB/s, or all of it at `recovery_rate`.
    pub seconds: u64,
    /// The setting `recovery_rate`, if it is slower than the disks.
    #[serde(skip)]
    pub limit_bytes_per_second: Option<u64>,
    /// PGs that have fewer complete copies up than their pool's minimum until then.
    pub below_minimum: usize,
    /// Pools that lack failure domains, and why: their missing copies cannot be made.
    pub unplaced: Vec<(String, String)>,
    /// The node whose slice all copies would fill furthest past `backfillfull`, and to how many percent.
    pub too_full: Option<(NodeId, u64)>,
    /// All nodes with such a slice, each with the percent of its fullest.
    #[serde(skip)]
    pub too_full_nodes: BTreeMap<NodeId, u64>,
}

impl Forecast {
    /// The forecast for the map as a transaction would leave it. Reads `reads_map`.
    pub fn of(keys: &Keys, request: &MetaRequest) -> Result<Self, AdminError> {
        let view = keys.after(request).view()?;
        Ok(Self::now(&view, &NodeReports::of(keys)?))
    }

    /// The forecast for the map as it is.
    pub fn now(view: &View, reports: &NodeReports) -> Self {
        Self::without(view, reports, &BTreeSet::new())
    }

    /// The forecast if these slices were lost for good.
    pub fn without(view: &View, reports: &NodeReports, lost: &BTreeSet<SliceId>) -> Self {
        let room = Arc::new(view.room().only(|spot| !lost.contains(&spot.slice)));
        let occupancy = Occupancy::of(reports);
        let ledger = Ledger::new(view, &room, &occupancy).without(lost.clone());
        let mut forecaster = Forecaster {
            view,
            reports,
            room: &room,
            unlimited: ledger.clone(),
            ledger,
            receivers: BTreeSet::new(),
            object_bytes: reports.object_bytes(),
            incoming_bytes: BTreeMap::new(),
            limited_bytes: 0,
            forecast: Self::default(),
        };

        for pool in view.pools().values().filter(|pool| !pool.removing) {
            forecaster.add_pool(pool);
        }
        forecaster.finish()
    }
}

struct Forecaster<'a> {
    view: &'a View,
    reports: &'a NodeReports,
    room: &'a Arc<Topology>,
    /// It has the copies that the director admits.
    ledger: Ledger<'a>,
    /// It has all that placement wants.
    unlimited: Ledger<'a>,
    /// The slices that are to get one of those.
    receivers: BTreeSet<SliceId>,
    /// The size of the average object, for PGs that report no bytes.
    object_bytes: u64,
    /// What each slice is to receive.
    incoming_bytes: BTreeMap<SliceId, u64>,
    /// What counts against `recovery_rate`: each copy, and the data of a coded PG once.
    limited_bytes: u64,
    forecast: Forecast,
}

impl Forecaster<'_> {
    fn note_wanted(&mut self, pool: &Pool, targets: &[Vec<SliceId>]) {
        for (pg, entry) in self.view.pgs_of_pool(pool.id) {
            let Some(target) = targets.get(pg.index as usize).filter(|_| self.pg_bytes(*pg) > 0) else {
                continue;
            };
            self.unlimited.retarget(*pg, target);

            let lacking = target.iter().filter(|slice| !entry.record.in_sync.contains(slice));
            self.receivers.extend(lacking.filter(|slice| self.view.serves(**slice)));
        }
    }

    fn add_pool(&mut self, pool: &Pool) {
        let view = self.view;
        let scheme = pool.scheme();
        if let Err(error) = fits(self.room, pool) {
            self.forecast.unplaced.push((pool.name.clone(), error.to_string()));
        }

        // A pool that cannot be placed has no targets, so nothing of it moves.
        let mut targets = Vec::new();
        let mut positions = Vec::new();
        if let Ok(mut assigner) = assigner_of(view, pool, self.room.clone()) {
            targets = assigner.finish();
            positions = assigner.positions();
        }
        self.note_wanted(pool, &targets);
        self.forecast.lacking_room += self.ledger.admit(pool, &mut targets).degraded_pgs;

        for (pg, entry) in view.pgs_of_pool(pool.id) {
            let in_sync = &entry.record.in_sync;
            let complete = scheme
                .count(&entry.record, in_sync.iter().copied().filter(|slice| self.ledger.serves(*slice)));
            if complete < usize::from(pool.min_copies) {
                self.forecast.below_minimum += 1;
            }

            let Some(target) = targets.get(pg.index as usize) else { continue };
            let pg_bytes = self.pg_bytes(*pg);
            let mut copies: u64 = 0;
            // A member outside the room only keeps a vacancy.
            for slice in
                target.iter().filter(|slice| !in_sync.contains(slice) && self.room.spot(**slice).is_some())
            {
                let is_excluded =
                    view.home(*slice).is_some_and(|home| view.connectivity.is_excluded(home.node));
                if complete < scheme.needed() || !view.serves(*slice) || is_excluded {
                    self.forecast.waiting += 1;
                    continue;
                }

                let position = positions.get(pg.index as usize).and_then(|of_pg| of_pg.get(slice));
                let bytes = pg_bytes.saturating_mul(scheme.blocks(position.copied())) / OBJECT_BLOCKS as u64;
                copies += 1;
                self.forecast.bytes += bytes;
                *self.incoming_bytes.entry(*slice).or_default() += bytes;
            }

            self.forecast.copies += copies as usize;
            self.limited_bytes += pg_bytes * if pool.code.is_some() { copies.min(1) } else { copies };
        }
    }

    fn pg_bytes(&self, pg: PgId) -> u64 {
        let Some(stat) = self.reports.latest(pg) else { return 0 };
        stat.bytes.unwrap_or(stat.objects * self.object_bytes)
    }

    /// Finds the fullest slice and the busiest disk.
    fn finish(mut self) -> Forecast {
        let limit_percent = u64::from(self.view.settings().backfillfull_percent);
        for spot in self.receivers.iter().filter_map(|slice| self.room.spot(*slice)) {
            let projected_bytes = self.unlimited.projected_bytes(spot.slice);
            let percent = projected_bytes.saturating_mul(100) / self.unlimited.size_bytes(spot.slice).max(1);
            if percent >= limit_percent {
                let worst_percent = self.forecast.too_full_nodes.entry(spot.node).or_default();
                *worst_percent = percent.max(*worst_percent);
            }
        }

        let too_full = self.forecast.too_full_nodes.iter().map(|(node, percent)| (*node, *percent));
        self.forecast.too_full = too_full.max_by_key(|(_, percent)| *percent);

        let mut by_disk: BTreeMap<DiskUuid, u64> = BTreeMap::new();
        for (slice, bytes) in self.incoming_bytes {
            if let Some(spot) = self.room.spot(slice) {
                *by_disk.entry(spot.disk).or_default() += bytes;
            }
        }

        let busiest_bytes = by_disk.into_values().max().unwrap_or(0);
        self.forecast.seconds = busiest_bytes.div_ceil(FILL_BYTES_PER_SECOND);

        let limit = self.view.settings().recovery_rate;
        let limited_seconds = self.limited_bytes.checked_div(limit).unwrap_or(0);
        if limited_seconds > self.forecast.seconds {
            self.forecast.seconds = limited_seconds;
            self.forecast.limit_bytes_per_second = Some(limit);
        }
        self.forecast
    }
}

#[cfg(test)]
mod tests;
