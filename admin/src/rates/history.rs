//! The cluster's rates of the last hour, in memory. Its times are ages by a monotonic clock, so no wall clock bends them.

use super::{Rate, Sample};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::VecDeque;
use std::time::Duration;

/// Time between two samples.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// How long points are kept.
const AGE_MAX: Duration = Duration::from_secs(3600);
/// How many are kept.
const POINTS_MAX: usize = (AGE_MAX.as_secs() / INTERVAL.as_secs()) as usize;

/// The cluster's rates in one interval.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, JsonSchema)]
pub struct RatePoint {
    /// How long ago the interval ended.
    pub age_ms: u64,
    /// Null if no node answered.
    pub reads: Option<Rate>,
    /// Null if no node answered.
    pub writes: Option<Rate>,
    /// How many nodes are left out.
    pub missing: usize,
}

/// The points that a caller does not have yet.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct RateHistory {
    /// The usual time between two points.
    pub interval_ms: u64,
    /// The service's date, in milliseconds since 1970.
    pub time_ms: u64,
    /// Give this as `since` to get only later points.
    pub next: String,
    /// These are all points: they replace those that the caller has.
    pub reset: bool,
    /// Oldest first.
    pub points: Vec<RatePoint>,
}

/// See the module.
pub(super) struct History {
    /// Tells the cursors of this process from those of another.
    run: u64,
    /// Points so far, dropped ones included.
    count: u64,
    /// Each with its time since the start.
    points: VecDeque<(Duration, RatePoint)>,
}

impl History {
    pub(super) fn new(run: u64) -> Self {
        Self { run, count: 0, points: VecDeque::new() }
    }

    /// Adds a sample, or a gap.
    pub(super) fn add(&mut self, now: Duration, sample: Option<&Sample>) {
        let rates = sample.filter(|sample| !sample.nodes.is_empty()).map(|sample| sample.rates);
        let (reads, writes) = rates.map(|rates| (rates.reads, rates.writes)).unzip();
        let missing = sample.map_or(0, |sample| sample.missing.len());
        if self.points.len() == POINTS_MAX {
            self.points.pop_front();
        }
        self.points.push_back((now, RatePoint { age_ms: 0, reads, writes, missing }));
        self.count += 1;
    }

    /// What has come after a cursor. One that is not from this history gets everything.
    pub(super) fn since(&self, cursor: Option<&str>, now: Duration, time_ms: u64) -> RateHistory {
        let run = format!("{:x}-", self.run);
        let seen = cursor.and_then(|cursor| cursor.strip_prefix(&run)?.parse().ok());
        let new = seen.and_then(|seen| usize::try_from(self.count.checked_sub(seen)?).ok());
        let known = new.and_then(|new| self.points.len().checked_sub(new));
        let aged = |(at, point): &(Duration, RatePoint)| {
            let age = Some(now.saturating_sub(*at)).filter(|age| *age <= AGE_MAX)?;
            Some(RatePoint { age_ms: age.as_millis() as u64, ..*point })
        };
        RateHistory {
            interval_ms: INTERVAL.as_millis() as u64,
            time_ms,
            next: format!("{run}{}", self.count),
            reset: known.is_none(),
            points: self.points.iter().skip(known.unwrap_or(0)).filter_map(aged).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_gets_what_is_new_and_a_strange_one_the_whole_hour() {
        let (mut history, mut now) = (History::new(7), Duration::ZERO);
        let mut add = |history: &mut History, count: usize| {
            for _ in 0..count {
                now += INTERVAL;
                history.add(now, None);
            }
            now
        };
        let at = add(&mut history, 3);
        let first = history.since(None, at, 0);
        assert!(first.reset && first.points[0].reads.is_none());
        assert_eq!(Vec::from_iter(first.points.iter().map(|point| point.age_ms)), [4000, 2000, 0]);
        let at = add(&mut history, 1);
        let second = history.since(Some(&first.next), at, 0);
        assert_eq!((second.reset, second.points.len()), (false, 1));
        assert!(history.since(Some(&second.next), at, 0).points.is_empty());

        let at = add(&mut history, 2 * POINTS_MAX);
        for cursor in [second.next.as_str(), "8-3600", "7-99999", "7--1", "<b>", ""] {
            let all = history.since(Some(cursor), at, 0);
            assert_eq!((all.reset, all.points.len()), (true, POINTS_MAX), "{cursor}");
        }
        assert_eq!(history.since(None, at + AGE_MAX, 0).points.len(), 1);
    }
}
