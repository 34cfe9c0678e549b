//! The used space of the cluster and its pools over the last months, with a forecast.
//!
//! Every hour a service adds a point to one key of the metadata. It does so by compare-and-swap, so several services build one
//! history. Points are dated by the cluster's running time (`meta::clock`), which no wall clock moves.

mod series;

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::clock::{CLOCK, ClusterTime};
use meta::date::HOUR_S;
use meta::rates::CAPACITY_HISTORY;
use meta::space::PoolSpace;
use meta::txn::forecast::NodeReports;
use meta::txn::{Keys, put};
use meta::view::View;
use placement::key;
use placement::quotas::POOL_QUOTAS;
use schemars::JsonSchema;
use serde::Serialize;
use series::{StoredHistory, StoredPoint};
use std::time::Duration;
use support_os::deadline::wall_ms;

/// The pause after an attempt to record a point.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// A pool is full at its whole capacity, because that already ends where writes begin to fail.
const POOL_FULL_PERCENT: u8 = 100;

/// The used space at one time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct CapacityPoint {
    /// For how long the cluster has run since this point, in milliseconds.
    pub age_ms: u64,
    /// The cluster's current time minus `age_ms`, in milliseconds since 1970.
    pub time_ms: u64,
    /// The used space, in bytes.
    pub used_bytes: u64,
    /// The total capacity, in bytes.
    pub capacity_bytes: u64,
}

/// The used space over time, with its trend.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct CapacitySeries {
    /// The points, the oldest first. The last one is the present.
    pub points: Vec<CapacityPoint>,
    /// The average growth over the last three weeks. Null with less than a day of history, or while reports are missing.
    pub growth_bytes_per_day: Option<f64>,
    /// The days until the space is full at that rate. Null unless it has grown steadily for three days or more, and also if
    /// that day is too far ahead for the length of the history.
    pub full_in_days: Option<f64>,
}

/// A pool's used space over time, in bytes of image data.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct PoolCapacity {
    /// The pool's name.
    pub pool: String,
    #[serde(flatten)]
    pub series: CapacitySeries,
}

/// The used space of the cluster and its pools: a point every hour for two days, and one a day for three months.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct CapacityHistory {
    /// The cluster's current time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The whole cluster, in raw bytes of the disks that serve.
    pub cluster: CapacitySeries,
    /// One series for each pool.
    pub pools: Vec<PoolCapacity>,
}

impl CapacityHistory {
    /// Reads the history. A user's key sees too little for that.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        let state = CapacityState::read(cluster)?;
        let time_ms = state.time.map_or_else(wall_ms, |time| time.date_ms);

        let mut pools = Vec::new();
        for pool in state.view.pools().values() {
            if let Some(points) = state.history.pools.get(&pool.id) {
                let series = state.series(points, POOL_FULL_PERCENT, time_ms);
                pools.push(PoolCapacity { pool: pool.name.clone(), series });
            }
        }

        let full_percent = state.view.settings().full_percent;
        Ok(Self { time_ms, cluster: state.series(&state.history.cluster, full_percent, time_ms), pools })
    }
}

/// The stored history together with the present.
struct CapacityState {
    keys: Keys,
    view: View,
    /// The cluster's time as the leader last stored it, at most a minute ago.
    time: Option<ClusterTime>,
    /// Whether every node that is not out has reported, and every placement group too.
    is_complete: bool,
    /// Each series ends with a point for the present.
    history: StoredHistory,
}

impl CapacityState {
    fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        use key::{DISKS, LIVE, NODES, OUT, PGS, POOLS, SETTINGS, STATS};
        let prefixes =
            [CAPACITY_HISTORY, CLOCK, SETTINGS, NODES, OUT, DISKS, POOLS, POOL_QUOTAS, LIVE, STATS, PGS];
        let keys = cluster.keys(&prefixes.map(str::to_owned))?;
        let view = keys.view()?;
        let reports = NodeReports::of(&keys)?;

        let time = stored_time(&keys);
        let time_s = time.map_or(0, |time| time.running_ms / 1000);

        let mut history = stored_history(&keys);
        series::append(&mut history.cluster, cluster_point(&reports, time_s));
        history.pools.retain(|pool, _| view.pools().contains_key(pool));
        for (pool, space) in PoolSpace::of_all(&view, &reports) {
            let point =
                StoredPoint { time_s, used_bytes: space.used_bytes, capacity_bytes: space.capacity_bytes };
            series::append(history.pools.entry(pool).or_default(), point);
        }

        let has_all_nodes =
            view.nodes().keys().all(|node| reports.0.contains_key(node) || view.out().contains(node));
        let is_complete = has_all_nodes && view.pgs().keys().all(|pg| reports.latest(*pg).is_some());
        Ok(Self { keys, view, time, is_complete, history })
    }

    /// Converts stored points to the API's form. `now_ms` is the date of the last point.
    fn series(&self, stored: &[StoredPoint], full_percent: u8, now_ms: u64) -> CapacitySeries {
        let now_s = stored.last().map_or(0, |point| point.time_s);

        let mut points = Vec::new();
        for &StoredPoint { time_s, used_bytes, capacity_bytes } in stored {
            let age_ms = now_s.saturating_sub(time_s).saturating_mul(1000);
            points.push(CapacityPoint {
                age_ms,
                time_ms: now_ms.saturating_sub(age_ms),
                used_bytes,
                capacity_bytes,
            });
        }

        let trend = if self.is_complete { series::trend(stored, full_percent) } else { None };
        CapacitySeries {
            points,
            growth_bytes_per_day: trend.map(|trend| trend.bytes_per_day),
            full_in_days: trend.and_then(|trend| trend.full_in_days),
        }
    }
}

fn cluster_point(reports: &NodeReports, time_s: u64) -> StoredPoint {
    let mut point = StoredPoint { time_s, used_bytes: 0, capacity_bytes: 0 };
    for stat in reports.0.values().flat_map(|report| report.slices.values()) {
        if stat.is_open() {
            point.used_bytes += stat.used_bytes;
            point.capacity_bytes += stat.size_bytes;
        }
    }
    point
}

/// A malformed time counts as none, and then no point is recorded.
fn stored_time(keys: &Keys) -> Option<ClusterTime> {
    keys.get(CLOCK).ok().flatten()
}

/// A malformed history counts as empty, so that the next point replaces it.
fn stored_history(keys: &Keys) -> StoredHistory {
    keys.get(CAPACITY_HISTORY).ok().flatten().unwrap_or_default()
}

/// Returns `None` if a point is due now.
fn time_until_next_point(keys: &Keys) -> Option<Duration> {
    let now_s = stored_time(keys)?.running_ms / 1000;
    let last_point_s = stored_history(keys).cluster.last()?.time_s;

    let age_s = now_s.checked_sub(last_point_s)?;
    if age_s >= HOUR_S {
        return None;
    }
    Some(Duration::from_secs(HOUR_S - age_s).max(RETRY_INTERVAL))
}

/// Records a point if one is due, and returns the time until the next call. It needs an administrator's key.
pub fn record(cluster: &mut Cluster) -> Result<Duration, Error> {
    // Two keys tell whether it is worth reading the whole map.
    let keys = cluster.keys(&[CAPACITY_HISTORY, CLOCK].map(str::to_owned))?;
    if let Some(pause) = time_until_next_point(&keys) {
        return Ok(pause);
    }

    let CapacityState { keys, time, is_complete, mut history, .. } = CapacityState::read(cluster)?;
    let is_still_due = time_until_next_point(&keys).is_none();

    if time.is_some() && is_complete && is_still_due {
        history.trim();
        let write = put(CAPACITY_HISTORY.to_owned(), &history)?;
        // If the comparison fails, another service has just recorded the point.
        cluster.txn(vec![keys.unchanged(CAPACITY_HISTORY.to_owned())], vec![write])?;
    }
    Ok(RETRY_INTERVAL)
}
