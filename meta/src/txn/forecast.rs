//! What a transaction would set in motion: placement, run on the map as it would be.

use super::{AdminError, Keys};
use crate::placing::{assigner_of, fits};
use crate::view::View;
use placement::{NodeStats, PgRecord, PgStat, SliceStat, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::control::MetaRequest;
use wire::{DiskUuid, NodeId, OBJECT_BLOCKS, OBJECT_BYTES, PgId, SliceId};

/// How fast a disk is assumed to be filled beside clients. Drives and networks differ tenfold: durations are rough.
pub const FILL_BYTES_PER_SECOND: u64 = 100 << 20;

/// What the nodes report of themselves.
#[derive(Clone, Debug, Default)]
pub struct Reports(pub BTreeMap<NodeId, NodeStats>);

impl Reports {
    /// What is reported of all slices.
    pub fn slices(&self) -> impl Iterator<Item = (SliceId, &SliceStat)> {
        let named = self.0.values().flat_map(|stats| &stats.slices);
        named.filter_map(|(slice, stat)| Some((slice.parse().ok()?, stat)))
    }

    /// From `key::STATS`. A node that is primary of very many PGs reports in several pieces.
    pub fn of(keys: &Keys) -> Result<Self, AdminError> {
        let mut whole: BTreeMap<NodeId, NodeStats> = BTreeMap::new();
        for name in keys.names(key::STATS) {
            let node = name.split('+').next().and_then(key::parse_node);
            if let Some((node, mut piece)) = node.zip(keys.get::<NodeStats>(name)?) {
                whole.entry(node).and_modify(|stats| stats.pgs.append(&mut piece.pgs)).or_insert(piece);
            }
        }
        Ok(Self(whole))
    }

    /// The latest report of a PG, of whichever epoch.
    pub fn latest(&self, pg: PgId) -> Option<&PgStat> {
        let name = pg.to_string();
        self.0.values().filter_map(|stats| stats.pgs.get(&name)).max_by_key(|stat| stat.epoch)
    }

    /// What the primary of this very record reports.
    pub fn pg(&self, pg: PgId, record: &PgRecord) -> Option<&PgStat> {
        self.latest(pg).filter(|stat| stat.epoch == record.epoch && record.primary.is_some())
    }

    /// What a slice's node reports.
    pub fn slice(&self, node: NodeId, slice: SliceId) -> Option<&SliceStat> {
        self.0.get(&node)?.slices.get(&slice.to_string())
    }

    /// Bytes of the average object: few are written in full.
    pub fn object_bytes(&self) -> u64 {
        let sum = |part: fn(&SliceStat) -> u64| {
            self.0.values().flat_map(|stats| stats.slices.values()).map(part).sum::<u64>()
        };
        (sum(|stat| stat.used_bytes) / sum(|stat| stat.objects).max(1)).min(OBJECT_BYTES as u64)
    }
}

/// What is to be done until all copies are where placement wants them, moves that are in progress included.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, JsonSchema)]
pub struct Forecast {
    /// Copies or shards of PGs that are to be made.
    pub copies: usize,
    /// Further ones that wait for a node that is down: their place, or their only source.
    pub waiting: usize,
    /// The size of those that do not wait, roughly.
    pub bytes: u64,
    /// How long the busiest disk needs for its part, at `FILL_BYTES_PER_SECOND`.
    pub seconds: u64,
    /// PGs that have fewer complete copies up than their pool's minimum until then.
    pub below_minimum: usize,
    /// Pools that lack failure domains, and why: their missing copies cannot be made.
    pub unplaced: Vec<(String, String)>,
    /// The node whose slice would be filled furthest past `backfillfull`, and to how many percent.
    pub too_full: Option<(NodeId, u64)>,
}

impl Forecast {
    /// After a transaction. Reads `reads_map`.
    pub fn of(keys: &Keys, request: &MetaRequest) -> Result<Self, AdminError> {
        Ok(Self::now(&keys.after(request).view()?, &Reports::of(keys)?))
    }

    /// For a map as it is.
    pub fn now(view: &View, reports: &Reports) -> Self {
        let (room, object_bytes) = (Arc::new(view.room()), reports.object_bytes());
        let mut forecast = Self::default();
        let mut gains: BTreeMap<SliceId, u64> = BTreeMap::new();
        for pool in view.pools().values().filter(|pool| !pool.removing) {
            forecast
                .unplaced
                .extend(fits(&room, pool).err().map(|error| (pool.name.clone(), error.to_string())));
            let placed = assigner_of(view, pool, room.clone())
                .map(|mut assigner| (assigner.finish(), assigner.positions()));
            let (scheme, (targets, positions)) = (pool.scheme(), placed.unwrap_or_default());
            for (pg, entry) in view.pgs_of_pool(pool.id) {
                let in_sync = &entry.record.in_sync;
                let complete =
                    scheme.count(&entry.record, in_sync.iter().copied().filter(|slice| view.serves(*slice)));
                forecast.below_minimum += usize::from(complete < usize::from(pool.min_copies));
                let bytes =
                    reports.latest(*pg).map_or(0, |stat| stat.bytes.unwrap_or(stat.objects * object_bytes));
                let target = targets.get(pg.index as usize).into_iter().flatten();
                for slice in target.filter(|slice| !in_sync.contains(slice)) {
                    if complete < scheme.needed() || !view.serves(*slice) {
                        forecast.waiting += 1;
                        continue;
                    }
                    let position = positions.get(pg.index as usize).and_then(|dealt| dealt.get(slice));
                    let bytes = bytes.saturating_mul(scheme.blocks(position.copied())) / OBJECT_BLOCKS as u64;
                    forecast.copies += 1;
                    forecast.bytes += bytes;
                    *gains.entry(*slice).or_default() += bytes;
                }
            }
        }
        let mut by_disk: BTreeMap<DiskUuid, u64> = BTreeMap::new();
        for (spot, bytes) in gains.iter().filter_map(|(slice, bytes)| Some((room.spot(*slice)?, *bytes))) {
            *by_disk.entry(spot.disk).or_default() += bytes;
            let used = reports.slice(spot.node, spot.slice).map_or(0, |stat| stat.used_bytes);
            let percent = (used + bytes).saturating_mul(100) / spot.size_bytes.max(1);
            let limit =
                forecast.too_full.map_or(view.settings().backfillfull_percent.into(), |(_, most)| most);
            if bytes > 0 && percent >= limit {
                forecast.too_full = Some((spot.node, percent));
            }
        }
        forecast.seconds = by_disk.into_values().max().unwrap_or(0).div_ceil(FILL_BYTES_PER_SECOND);
        forecast
    }
}
