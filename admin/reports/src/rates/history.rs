//! The cluster's rates of the last hour, kept in memory. Points are timed by a monotonic clock, so that setting the wall clock
//! does not distort them.

use super::{Rate, RateSample};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::VecDeque;
use std::time::Duration;

/// The time between two samples.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// How long points are kept.
const AGE_MAX: Duration = Duration::from_secs(3600);
const POINTS_MAX: usize = (AGE_MAX.as_secs() / INTERVAL.as_secs()) as usize;

/// The cluster's rates in one interval.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, JsonSchema)]
pub struct RatePoint {
    /// How long ago the interval ended, in milliseconds.
    pub age_ms: u64,
    /// The throughput and latency of reads. Null if no node answered.
    pub reads: Option<Rate>,
    /// The throughput and latency of writes. Null if no node answered.
    pub writes: Option<Rate>,
    /// The number of nodes whose I/O is missing from this point.
    pub missing: usize,
}

/// The cluster's rates over the last hour, or the part of them that follows a cursor.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct RateHistory {
    /// The usual time between two points, in milliseconds.
    pub interval_ms: u64,
    /// The current time on the service's host, in milliseconds since 1970.
    pub time_ms: u64,
    /// A cursor. Pass it as `since` to get only later points.
    pub next: String,
    /// If true, `points` is the whole history, and replaces the points of earlier replies.
    pub reset: bool,
    /// The points, the oldest first.
    pub points: Vec<RatePoint>,
}

struct BufferedPoint {
    /// The time since the sampler started. The point's age is computed from it on each read.
    taken_at: Duration,
    point: RatePoint,
}

/// A ring buffer of points. A cursor into it has the form `INSTANCE-TOTAL_ADDED`.
pub(super) struct RateBuffer {
    /// A random number that tells the cursors of this process from those of another.
    instance: u64,
    /// The number of points so far, including the evicted ones.
    total_added: u64,
    points: VecDeque<BufferedPoint>,
}

impl RateBuffer {
    pub(super) fn new(instance: u64) -> Self {
        Self { instance, total_added: 0, points: VecDeque::new() }
    }

    /// Adds a sample, or a gap for `None`.
    pub(super) fn add(&mut self, now: Duration, sample: Option<&RateSample>) {
        let mut point = RatePoint { age_ms: 0, reads: None, writes: None, missing: 0 };
        if let Some(sample) = sample {
            point.missing = sample.missing.len();
            if !sample.nodes.is_empty() {
                point.reads = Some(sample.rates.reads);
                point.writes = Some(sample.rates.writes);
            }
        }

        if self.points.len() == POINTS_MAX {
            self.points.pop_front();
        }
        self.points.push_back(BufferedPoint { taken_at: now, point });
        self.total_added += 1;
    }

    /// Returns the points after a cursor, or all points if the cursor is not valid.
    pub(super) fn since(&self, cursor: Option<&str>, now: Duration, time_ms: u64) -> RateHistory {
        let first_new = cursor.and_then(|cursor| self.index_after(cursor));

        let mut points = Vec::new();
        for buffered in self.points.iter().skip(first_new.unwrap_or(0)) {
            let age = now.saturating_sub(buffered.taken_at);
            if age <= AGE_MAX {
                points.push(RatePoint { age_ms: age.as_millis() as u64, ..buffered.point });
            }
        }

        RateHistory {
            interval_ms: INTERVAL.as_millis() as u64,
            time_ms,
            next: format!("{}{}", self.cursor_prefix(), self.total_added),
            reset: first_new.is_none(),
            points,
        }
    }

    fn cursor_prefix(&self) -> String {
        format!("{:x}-", self.instance)
    }

    /// The index of the first point after a cursor. It is `None` if the cursor is malformed, from another process, or too old.
    fn index_after(&self, cursor: &str) -> Option<usize> {
        let seen: u64 = cursor.strip_prefix(&self.cursor_prefix())?.parse().ok()?;
        let unseen = usize::try_from(self.total_added.checked_sub(seen)?).ok()?;
        self.points.len().checked_sub(unseen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_gets_what_is_new_and_a_strange_one_the_whole_hour() {
        let mut history = RateBuffer::new(7);
        let mut now = Duration::ZERO;
        let mut add = |history: &mut RateBuffer, count: usize| {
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
