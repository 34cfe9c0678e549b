//! Which points the schedules of a job keep.

use super::site::Entry;
use crate::stream::retention::RetentionPolicy;
use meta::backup::{Job, Schedule, fits};
use meta::date::WEEK_S;
use placement::layers::Snapshot;
use std::collections::BTreeSet;

/// The copy of a removed image stays in the trash at least this long, however little the job keeps.
const RETIRED_MIN_S: u64 = WEEK_S;

/// Whether one of a job's further schedules applies to an image of the source, or has applied to its standby.
pub(crate) fn is_kept_by(schedule: &Schedule, standby: Option<&Entry>, name: &str) -> bool {
    fits(&schedule.images, name)
        || standby.is_some_and(|standby| standby.replica.schedules.contains(&schedule.name))
}

/// The rules of several schedules as one. It keeps whatever any of them would.
fn combine(schedules: &[&Schedule]) -> RetentionPolicy {
    let shortest_s = schedules.iter().map(|schedule| schedule.every_s).min();

    let mut policy = RetentionPolicy::default();
    let mut keep = |period_s: u64, count: u32| {
        let kept = policy.periods.entry(period_s).or_default();
        *kept = count.max(*kept);
    };
    for schedule in schedules {
        for (period_s, count) in &schedule.keep {
            keep(*period_s, *count);
        }

        // A nightly schedule that keeps its newest 7 points means a week, also if an hourly one adds points in between.
        if schedule.keep_last > 0 && Some(schedule.every_s) != shortest_s {
            keep(schedule.every_s, schedule.keep_last);
        }
    }

    policy.last = schedules.iter().map(|schedule| schedule.keep_last).max().unwrap_or(0);
    policy
}

/// The rules for the standbys of one group.
pub(crate) fn policy_of<'a>(job: &Job, standbys: impl IntoIterator<Item = &'a Entry>) -> RetentionPolicy {
    let own = job.own_schedule();
    let mut schedules = vec![&own];
    for standby in standbys {
        let applies = |schedule: &&Schedule| is_kept_by(schedule, Some(standby), standby.name());
        schedules.extend(job.schedules.iter().filter(applies));
    }
    combine(&schedules)
}

/// The points of each member of a group that no rule keeps. What one member keeps, all do.
pub(crate) fn expired<'a>(policy: &RetentionPolicy, members: &[Vec<&'a Snapshot>]) -> Vec<Vec<&'a Snapshot>> {
    let mut kept_ms = BTreeSet::new();
    for points in members {
        let times = Vec::from_iter(points.iter().map(|point| Some(point.created_ms)));
        let surplus = BTreeSet::from_iter(policy.surplus(&times));
        let kept = points.iter().enumerate().filter(|(index, _)| !surplus.contains(index));
        kept_ms.extend(kept.map(|(_, point)| point.created_ms));
    }

    let is_expired = |point: &&Snapshot| !point.protected && !kept_ms.contains(&point.created_ms);
    members.iter().map(|points| points.iter().copied().filter(is_expired).collect()).collect()
}

/// The most points that a job keeps of an image of this name, or with `None` of any.
pub(crate) fn kept_max(job: &Job, name: Option<&str>) -> u64 {
    let all = job.all_schedules();
    let fitting = all.iter().filter(|schedule| name.is_none_or(|name| fits(&schedule.images, name)));

    let policy = combine(&Vec::from_iter(fitting));
    policy.periods.values().map(|count| u64::from(*count)).sum::<u64>() + u64::from(policy.last.max(1))
}

/// How far back a job's longest rule reaches, in seconds.
pub(crate) fn retention_s(job: &Job) -> u64 {
    let mut longest_s = 0;
    for schedule in job.all_schedules() {
        for (period_s, count) in schedule.keep.iter().chain([(&schedule.every_s, &schedule.keep_last)]) {
            longest_s = period_s.saturating_mul((*count).into()).max(longest_s);
        }
    }
    longest_s
}

/// How long the copy of a removed image stays in the trash: as long as any rule would have kept its last point.
pub(crate) fn retired_for_s(job: &Job) -> u64 {
    retention_s(job).max(RETIRED_MIN_S)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meta::date::{DAY_S, HOUR_S};

    #[test]
    fn hourly_points_do_not_push_out_those_of_a_nightly_schedule() {
        let schedule = |every_s, keep_last| Schedule {
            name: String::new(),
            images: Vec::new(),
            every_s,
            at_s: 0,
            keep_last,
            keep: [].into(),
        };
        let policy = combine(&[&schedule(DAY_S, 3), &schedule(HOUR_S, 4)]);

        let times = Vec::from_iter((0..96).map(|hour| Some(hour * HOUR_S * 1000)));
        let surplus = policy.surplus(&times);
        let kept = Vec::from_iter((0..96).filter(|hour| !surplus.contains(hour)));
        assert_eq!(kept, [24, 48, 72, 92, 93, 94, 95]);
    }
}
