//! The used space of the cluster and its pools over the last months, and where it is heading.
//!
//! Services add a point every hour to one key of the metadata, by compare-and-swap, so several of them make one history. Points
//! are dated by the cluster's running time (`meta::clock`), which no wall clock moves.

use crate::Error;
use crate::cluster::Cluster;
use meta::clock::{CLOCK, Time};
use meta::rates::CAPACITY_HISTORY;
use meta::space::PoolSpace;
use meta::txn::forecast::Reports;
use meta::txn::{Keys, put};
use meta::view::View;
use placement::key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::deadline::wall_ms;
use wire::PoolId;

const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;
/// The newest points of a series, which are all kept.
const HOURS_MAX: usize = 48;
/// Older ones, of which one a day is kept.
const DAYS_MAX: usize = 90;
/// Pools that have a history: the oldest. With the largest numbers all series still fit into one value.
const POOLS_MAX: usize = 16;
/// How soon a point is tried again that could not be made.
pub(super) const RETRY: Duration = Duration::from_secs(60);
/// The trend is that of the last three weeks.
const TREND_S: u64 = 21 * DAY_S;
/// Growth is steady if in each third of that time it was within this factor of the average.
const STEADY_FACTOR: f64 = 3.0;
/// A forecast reaches at most this many times as far ahead as its points reach back.
const REACH_FACTOR: f64 = 20.0;

/// The running time in seconds, the used bytes, and the capacity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Point(u64, u64, u64);

/// The value of `CAPACITY_HISTORY`. Each series is oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Stored {
    cluster: Vec<Point>,
    pools: BTreeMap<PoolId, Vec<Point>>,
}

/// Drops what is not older than `now`, which a restore may have left, and adds that.
fn append(series: &mut Vec<Point>, now: Point) {
    series.retain(|point| point.0 < now.0);
    series.push(now);
}

fn thin(series: &mut Vec<Point>) {
    let hours = series.split_off(series.len().saturating_sub(HOURS_MAX));
    series.dedup_by_key(|point| point.0 / DAY_S);
    series.drain(..series.len().saturating_sub(DAYS_MAX));
    series.extend(hours);
}

/// Used space at one time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct CapacityPoint {
    /// For how long the cluster has run since.
    pub age_ms: u64,
    /// The cluster's date less that age, in milliseconds since 1970.
    pub time_ms: u64,
    /// What was written.
    pub used_bytes: u64,
    /// What fitted in all.
    pub capacity_bytes: u64,
}

/// Used space over time.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct CapacitySeries {
    /// Oldest first; the last one is now.
    pub points: Vec<CapacityPoint>,
    /// The average of the last three weeks; null with less than a day of points, or while figures are missing.
    pub growth_bytes_per_day: Option<f64>,
    /// When it will be full at that rate; null unless it has grown steadily for three days or more.
    pub full_in_days: Option<f64>,
}

/// The same of a pool, in bytes of images.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct PoolCapacity {
    /// Its name.
    pub pool: String,
    /// Its points and trend.
    #[serde(flatten)]
    pub series: CapacitySeries,
}

/// See the module.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct CapacityHistory {
    /// The cluster's date, in milliseconds since 1970.
    pub time_ms: u64,
    /// In bytes of the disks that serve.
    pub cluster: CapacitySeries,
    /// Every pool.
    pub pools: Vec<PoolCapacity>,
}

/// Bytes per day between two points, if they are at least `least_s` apart.
fn growth(from: &Point, to: &Point, least_s: u64) -> Option<f64> {
    let seconds = to.0.checked_sub(from.0).filter(|seconds| *seconds >= least_s)?;
    Some((to.1 as f64 - from.1 as f64) * DAY_S as f64 / seconds as f64)
}

/// The growth per day, and the days until `percent` of the capacity are used. The last point is now.
fn trend(series: &[Point], percent: u8) -> Option<(f64, Option<f64>)> {
    let now = series.last()?;
    let from = |time_s: u64| series.iter().find(|point| point.0 >= time_s);
    let first = from(now.0.saturating_sub(TREND_S))?;
    let (per_day, span_s) = (growth(first, now, DAY_S)?, now.0 - first.0);
    let borders = [first, from(first.0 + span_s / 3)?, from(first.0 + span_s / 3 * 2)?, now];
    let usual = per_day / STEADY_FACTOR..=per_day * STEADY_FACTOR;
    let is_usual = |(from, to): (&&Point, &&Point)| {
        growth(from, to, span_s / 6).is_some_and(|part| usual.contains(&part))
    };
    let is_steady =
        per_day > 0.0 && span_s >= 3 * DAY_S && borders.iter().zip(borders.iter().skip(1)).all(is_usual);
    let days = (now.2 as f64 * f64::from(percent) / 100.0 - now.1 as f64).max(0.0) / per_day;
    let is_near = days <= REACH_FACTOR * span_s as f64 / DAY_S as f64;
    Some((per_day, (is_steady && is_near).then_some(days)))
}

/// The cluster as it is now, with its history.
struct Look {
    keys: Keys,
    view: View,
    /// As the leader stored it last, at most a minute ago.
    time: Option<Time>,
    /// Every node that is not out has reported, and so has every placement group.
    is_complete: bool,
    /// With a last point for now.
    series: Stored,
}

fn time_and_history(keys: &Keys) -> (Option<Time>, Stored) {
    // A value that cannot be read is replaced.
    (keys.get(CLOCK).ok().flatten(), keys.get(CAPACITY_HISTORY).ok().flatten().unwrap_or_default())
}

impl Look {
    fn of(cluster: &mut Cluster) -> Result<Self, Error> {
        use key::{DISKS, LIVE, NODES, OUT, PGS, POOLS, SETTINGS, STATS};
        let reads = [CAPACITY_HISTORY, CLOCK, SETTINGS, NODES, OUT, DISKS, POOLS, LIVE, STATS, PGS];
        let keys = cluster.keys(&reads.map(str::to_owned))?;
        let (view, reports) = (keys.view()?, Reports::of(&keys)?);
        let (time, mut stored) = time_and_history(&keys);
        let now_s = time.map_or(0, |time| time.running_ms / 1000);
        let slices =
            || reports.0.values().flat_map(|node| node.slices.values()).filter(|slice| slice.is_open());
        let (used, size) =
            (slices().map(|one| one.used_bytes).sum(), slices().map(|one| one.size_bytes).sum());
        append(&mut stored.cluster, Point(now_s, used, size));
        stored.pools.retain(|pool, _| view.pools().contains_key(pool));
        for (pool, space) in PoolSpace::of_all(&view, &reports) {
            append(
                stored.pools.entry(pool).or_default(),
                Point(now_s, space.used_bytes, space.capacity_bytes),
            );
        }
        let is_complete =
            view.nodes().keys().all(|node| reports.0.contains_key(node) || view.out().contains(node))
                && view.pgs().keys().all(|pg| reports.latest(*pg).is_some());
        Ok(Self { keys, view, time, is_complete, series: stored })
    }
}

impl CapacityHistory {
    /// Reads it. A user's key sees too little for that.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        let look = Look::of(cluster)?;
        let time_ms = look.time.map_or_else(wall_ms, |time| time.date_ms);
        let series = |series: &[Point], percent: u8| {
            let now_s = series.last().map_or(0, |now| now.0);
            let point = |&Point(time_s, used_bytes, capacity_bytes): &Point| {
                let age_ms = now_s.saturating_sub(time_s).saturating_mul(1000);
                CapacityPoint { age_ms, time_ms: time_ms.saturating_sub(age_ms), used_bytes, capacity_bytes }
            };
            let (growth_bytes_per_day, days) = trend(series, percent).filter(|_| look.is_complete).unzip();
            CapacitySeries {
                points: series.iter().map(point).collect(),
                growth_bytes_per_day,
                full_in_days: days.flatten(),
            }
        };
        // A pool's capacity already ends where it is full.
        let pool = |pool: &placement::Pool| {
            Some(PoolCapacity {
                pool: pool.name.clone(),
                series: series(look.series.pools.get(&pool.id)?, 100),
            })
        };
        Ok(Self {
            time_ms,
            cluster: series(&look.series.cluster, look.view.settings().full_percent),
            pools: look.view.pools().values().filter_map(pool).collect(),
        })
    }
}

/// Adds a point if one is due, and says when to call again. That takes an administrator's key.
pub fn record(cluster: &mut Cluster) -> Result<Duration, Error> {
    let due_in = |keys: &Keys| {
        let (time, stored) = time_and_history(keys);
        let age_s = (time?.running_ms / 1000).checked_sub(stored.cluster.last()?.0)?;
        HOUR_S
            .checked_sub(age_s)
            .filter(|left_s| *left_s > 0)
            .map(|left_s| Duration::from_secs(left_s).max(RETRY))
    };
    if let Some(wait) = due_in(&cluster.keys(&[CAPACITY_HISTORY, CLOCK].map(str::to_owned))?) {
        return Ok(wait);
    }
    let Look { keys, view, time, is_complete, mut series } = Look::of(cluster)?;
    // An older node would put each write into the audit trail.
    let is_known =
        view.live().keys().all(|node| view.nodes().get(node).is_some_and(|node| node.is_at_least(0, 7)));
    if time.is_some() && is_complete && is_known && due_in(&keys).is_none() {
        series.pools = series.pools.into_iter().take(POOLS_MAX).collect();
        series.pools.values_mut().chain([&mut series.cluster]).for_each(thin);
        let write = put(CAPACITY_HISTORY.to_owned(), &series)?;
        cluster.txn(vec![keys.unchanged(CAPACITY_HISTORY.to_owned())], vec![write])?;
    }
    Ok(RETRY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_S: u64 = 1_800_000_000;

    /// What services have stored after these days, with the bytes used at each hour.
    fn after(days: u64, used: impl Fn(u64) -> u64) -> Vec<Point> {
        let mut series = Vec::new();
        for hour in 0..=days * 24 {
            append(&mut series, Point(START_S + hour * HOUR_S, used(hour), 100_000));
            thin(&mut series);
        }
        series
    }

    #[test]
    fn a_year_leaves_two_days_of_hours_and_three_months_of_days_in_one_value() {
        let series = after(365, |_| 0);
        assert_eq!(series.len(), HOURS_MAX + DAYS_MAX);
        assert!((90..=92).contains(&((series.last().unwrap().0 - series[0].0) / DAY_S)));
        let largest = Vec::from_iter(series.iter().map(|point| Point(point.0, 1 << 59, 1 << 59)));
        let pools = (0..POOLS_MAX as u32).map(|pool| (PoolId(pool), largest.clone())).collect();
        let text = serde_json::to_string(&Stored { cluster: largest, pools }).unwrap();
        assert!(text.len() <= consensus::bounds::VALUE_BYTES_MAX, "{}", text.len());
    }

    #[test]
    fn only_steady_growth_has_a_forecast() {
        let days = |series: &[Point]| trend(series, 100).unwrap().1.map(f64::round);
        assert_eq!(trend(&after(10, |hour| hour * 100), 96), Some((2400.0, Some(30.0))));
        assert_eq!(days(&after(10, |hour| hour * 100 + hour % 24 * 50)), Some(32.0), "a daily cycle");
        assert_eq!(trend(&after(1, |hour| hour)[1..], 100), None, "less than a day");
        assert_eq!(trend(&after(2, |hour| hour * 1000), 100), Some((24_000.0, None)), "less than three");
        assert_eq!(days(&after(10, |_| 5)), None, "no growth");
        assert_eq!(days(&after(10, |hour| 50_000 - hour)), None, "shrinking");
        assert_eq!(days(&after(10, |hour| hour)), None, "eleven years from ten days");
        for import in [10, 120, 230] {
            assert_eq!(days(&after(10, |hour| hour + u64::from(hour > import) * 50_000)), None, "one import");
        }
        let mut gap = after(10, |hour| hour * 100);
        gap.drain(1..gap.len() - 3);
        assert_eq!(days(&gap), None, "no service for most of the time");
    }

    #[test]
    fn points_from_after_a_restored_time_go() {
        let mut series = after(1, |hour| hour);
        append(&mut series, Point(START_S + HOUR_S + 1, 7, 7));
        assert_eq!(Vec::from_iter(series.iter().map(|point| point.1)), [0, 1, 7]);
    }
}
