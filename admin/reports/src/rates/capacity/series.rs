//! The stored time series of used space: their format, their downsampling and their trend.

use meta::date::DAY_S;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::PoolId;

/// How many of the newest points of a series are all kept.
const HOURS_MAX: usize = 48;
/// How many older points are kept, one for each day.
const DAYS_MAX: usize = 90;
/// Only this many pools have a history, the oldest ones. So all series fit into one value, even with the largest numbers.
const POOLS_MAX: usize = 16;
/// The trend is taken over this window.
const TREND_WINDOW_S: u64 = 21 * DAY_S;
/// Growth over a shorter time never counts as steady.
const STEADY_SPAN_S_MIN: u64 = 3 * DAY_S;
/// Growth is steady if in each third of the window it was within this factor of the average.
const STEADY_FACTOR: f64 = 3.0;
/// A forecast reaches at most this many times as far ahead as its points reach back.
const HORIZON_FACTOR: f64 = 20.0;

/// A point of a series. To save space it is stored as an array of its three fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "[u64; 3]", into = "[u64; 3]")]
pub(super) struct StoredPoint {
    /// The cluster's running time.
    pub time_s: u64,
    pub used_bytes: u64,
    pub capacity_bytes: u64,
}

impl From<[u64; 3]> for StoredPoint {
    fn from([time_s, used_bytes, capacity_bytes]: [u64; 3]) -> Self {
        Self { time_s, used_bytes, capacity_bytes }
    }
}

impl From<StoredPoint> for [u64; 3] {
    fn from(point: StoredPoint) -> Self {
        [point.time_s, point.used_bytes, point.capacity_bytes]
    }
}

/// The value of the key `CAPACITY_HISTORY`. In each series the oldest point comes first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredHistory {
    pub cluster: Vec<StoredPoint>,
    pub pools: BTreeMap<PoolId, Vec<StoredPoint>>,
}

impl StoredHistory {
    /// Drops pools and points until the history fits into one value of the metadata.
    pub(super) fn trim(&mut self) {
        while self.pools.len() > POOLS_MAX {
            self.pools.pop_last();
        }

        downsample(&mut self.cluster);
        for series in self.pools.values_mut() {
            downsample(series);
        }
    }
}

/// Appends a point. Points that are not older than it, which a restore of the metadata may have left, are dropped.
pub(super) fn append(series: &mut Vec<StoredPoint>, now: StoredPoint) {
    series.retain(|point| point.time_s < now.time_s);
    series.push(now);
}

fn downsample(series: &mut Vec<StoredPoint>) {
    let hourly = series.split_off(series.len().saturating_sub(HOURS_MAX));

    series.dedup_by_key(|point| point.time_s / DAY_S);
    let expired = series.len().saturating_sub(DAYS_MAX);
    series.drain(..expired);

    series.extend(hourly);
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Trend {
    pub bytes_per_day: f64,
    /// This is `None` if the growth is not steady, or if the day is too far ahead.
    pub full_in_days: Option<f64>,
}

/// The trend of a series whose last point is the present. It needs at least a day of points.
pub(super) fn trend(series: &[StoredPoint], full_percent: u8) -> Option<Trend> {
    let now = series.last()?;
    let start = first_point_from(series, now.time_s.saturating_sub(TREND_WINDOW_S))?;
    let bytes_per_day = growth_per_day(start, now, DAY_S)?;

    // If gaps in the history shorten a third to less than half of its length, the growth does not count as steady.
    let span_s = now.time_s - start.time_s;
    let third_s = span_s / 3;
    let one_third = first_point_from(series, start.time_s + third_s)?;
    let two_thirds = first_point_from(series, start.time_s + 2 * third_s)?;
    let steady_range = bytes_per_day / STEADY_FACTOR..=bytes_per_day * STEADY_FACTOR;
    let is_steady_between =
        |from, to| growth_per_day(from, to, third_s / 2).is_some_and(|growth| steady_range.contains(&growth));
    let is_steady = bytes_per_day > 0.0
        && span_s >= STEADY_SPAN_S_MIN
        && is_steady_between(start, one_third)
        && is_steady_between(one_third, two_thirds)
        && is_steady_between(two_thirds, now);

    let usable_bytes = now.capacity_bytes as f64 * f64::from(full_percent) / 100.0;
    let free_bytes = (usable_bytes - now.used_bytes as f64).max(0.0);
    let days_left = free_bytes / bytes_per_day;
    let horizon_days = HORIZON_FACTOR * span_s as f64 / DAY_S as f64;

    let full_in_days = if is_steady && days_left <= horizon_days { Some(days_left) } else { None };
    Some(Trend { bytes_per_day, full_in_days })
}

fn first_point_from(series: &[StoredPoint], time_s: u64) -> Option<&StoredPoint> {
    series.iter().find(|point| point.time_s >= time_s)
}

/// The growth in bytes per day between two points, if they are at least `min_span_s` apart.
fn growth_per_day(from: &StoredPoint, to: &StoredPoint, min_span_s: u64) -> Option<f64> {
    let span_s = to.time_s.checked_sub(from.time_s)?;
    if span_s < min_span_s {
        return None;
    }

    let growth_bytes = to.used_bytes as f64 - from.used_bytes as f64;
    Some(growth_bytes * DAY_S as f64 / span_s as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meta::date::HOUR_S;

    const START_S: u64 = 1_800_000_000;

    /// What services have stored after these days, with the bytes used at each hour.
    fn after(days: u64, used: impl Fn(u64) -> u64) -> Vec<StoredPoint> {
        let mut series = Vec::new();
        for hour in 0..=days * 24 {
            let time_s = START_S + hour * HOUR_S;
            append(&mut series, StoredPoint { time_s, used_bytes: used(hour), capacity_bytes: 100_000 });
            downsample(&mut series);
        }
        series
    }

    #[test]
    fn a_year_leaves_two_days_of_hours_and_three_months_of_days_in_one_value() {
        let series = after(365, |_| 0);
        assert_eq!(series.len(), HOURS_MAX + DAYS_MAX);
        assert!((90..=92).contains(&((series.last().unwrap().time_s - series[0].time_s) / DAY_S)));

        let largest = Vec::from_iter(series.iter().map(|point| StoredPoint {
            used_bytes: 1 << 59,
            capacity_bytes: 1 << 59,
            ..*point
        }));
        let pools = (0..POOLS_MAX as u32).map(|pool| (PoolId(pool), largest.clone())).collect();
        let text = serde_json::to_string(&StoredHistory { cluster: largest, pools }).unwrap();
        assert!(text.len() <= consensus::bounds::VALUE_BYTES_MAX, "{}", text.len());
    }

    #[test]
    fn only_steady_growth_has_a_forecast() {
        let days = |series: &[StoredPoint]| trend(series, 100).unwrap().full_in_days.map(f64::round);
        assert_eq!(
            trend(&after(10, |hour| hour * 100), 96),
            Some(Trend { bytes_per_day: 2400.0, full_in_days: Some(30.0) })
        );
        assert_eq!(days(&after(10, |hour| hour * 100 + hour % 24 * 50)), Some(32.0), "a daily cycle");
        assert_eq!(trend(&after(1, |hour| hour)[1..], 100), None, "less than a day");
        assert_eq!(
            trend(&after(2, |hour| hour * 1000), 100),
            Some(Trend { bytes_per_day: 24_000.0, full_in_days: None }),
            "less than three"
        );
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
        append(&mut series, StoredPoint { time_s: START_S + HOUR_S + 1, used_bytes: 7, capacity_bytes: 7 });
        assert_eq!(Vec::from_iter(series.iter().map(|point| point.used_bytes)), [0, 1, 7]);
    }
}
