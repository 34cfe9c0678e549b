//! Which backups `image send` keeps. Backups are counted, never aged: nights that fail cost none of the older ones.

use meta::date::Period;
use std::collections::{BTreeMap, BTreeSet};

/// The rules for which backups to keep. Without any rule, all are kept.
#[derive(Clone, Debug, Default)]
pub struct RetentionPolicy {
    /// How many of the newest backups are kept.
    pub last: u32,
    /// Maps the length of a period, in seconds, to a count. The first backup is kept in that many of the last periods that have one.
    pub periods: BTreeMap<u64, u32>,
}

impl RetentionPolicy {
    /// Returns the indexes of the backups that no rule keeps, given their times in order of arrival. The newest is always kept.
    ///
    /// A time is `None` if it cannot be trusted. Such a backup begins no period and so displaces no other. It stays as long
    /// as any period reaches back to it.
    pub fn surplus(&self, times: &[Option<u64>]) -> Vec<usize> {
        let periods: Vec<_> = self.periods.iter().filter(|(_, count)| **count > 0).collect();
        if self.last == 0 && periods.is_empty() {
            return Vec::new();
        }

        let times = distrust_backward_times(times);
        let mut kept: BTreeSet<usize> = (0..times.len()).rev().take(self.last.max(1) as usize).collect();
        for (&seconds, &count) in periods {
            let firsts = first_of_each_period(&times, Period { seconds, at_s: 0 });
            // While there are fewer periods than the rule keeps, it reaches back to the very first backup.
            let oldest = firsts.iter().rev().nth(count as usize - 1).copied().unwrap_or(0);

            kept.extend(firsts.into_iter().filter(|index| *index >= oldest));
            kept.extend((oldest..times.len()).filter(|index| times[*index].is_none()));
        }

        (0..times.len()).filter(|index| !kept.contains(index)).collect()
    }
}

/// Replaces each time that lies before that of an earlier backup with `None`.
fn distrust_backward_times(times: &[Option<u64>]) -> Vec<Option<u64>> {
    let mut trusted = times.to_vec();
    let mut latest_ms = 0;
    for time in &mut trusted {
        match *time {
            Some(ms) if ms >= latest_ms => latest_ms = ms,
            _ => *time = None,
        }
    }
    trusted
}

/// Returns the index of the first backup in each period that has one.
fn first_of_each_period(times: &[Option<u64>], period: Period) -> Vec<usize> {
    let mut firsts = Vec::new();
    let mut previous_begin_ms = None;
    for (index, time) in times.iter().enumerate() {
        let Some(ms) = *time else { continue };

        let begin_ms = Some(period.begin_ms(ms));
        if begin_ms != previous_begin_ms {
            firsts.push(index);
            previous_begin_ms = begin_ms;
        }
    }
    firsts
}

#[cfg(test)]
mod tests {
    use super::*;
    use meta::date::{DAY_S, MONTH_S, WEEK_S};

    /// Backs up and prunes on each of `nights`, and returns the days, counted from 1970, whose backups are left.
    fn left(keep: &RetentionPolicy, nights: impl Iterator<Item = (u64, Option<u64>)>) -> Vec<u64> {
        let mut backups = Vec::new();
        for (day, dated) in nights {
            backups.push((day, dated.map(|day| day * DAY_S * 1000 + 7_200_000)));
            let times: Vec<_> = backups.iter().map(|(_, time)| *time).collect();
            for at in keep.surplus(&times).into_iter().rev() {
                backups.remove(at);
            }
        }
        backups.into_iter().map(|(day, _)| day).collect()
    }

    fn usual() -> RetentionPolicy {
        RetentionPolicy { last: 0, periods: [(DAY_S, 3), (WEEK_S, 2), (MONTH_S, 3)].into() }
    }

    #[test]
    fn the_first_of_each_period_stays_and_nights_that_fail_cost_none() {
        let right = |day| (day, Some(day));
        assert_eq!(left(&usual(), (0..100).map(right)), [31, 59, 90, 91, 97, 98, 99]);
        assert_eq!(left(&usual(), (0..100).chain([400]).map(right)), [59, 90, 98, 99, 400]);
        assert_eq!(
            left(&RetentionPolicy { last: 2, ..RetentionPolicy::default() }, (0..9).map(right)),
            [7, 8]
        );
        assert_eq!(
            left(&RetentionPolicy { last: 0, periods: [(DAY_S, 0)].into() }, (0..3).map(right)),
            [0, 1, 2]
        );
    }

    #[test]
    fn a_wrong_time_displaces_no_backup() {
        let before = left(&usual(), (0..100).map(|day| (day, Some(day))));
        for wrong in [None, Some(3)] {
            let after = left(&usual(), (0..110).map(|day| (day, if day < 100 { Some(day) } else { wrong })));
            assert_eq!(after, [before.clone(), (100..110).collect()].concat());
        }

        // They go when the longest period has passed them.
        let later =
            left(&usual(), (0..300).map(|day| (day, Some(day).filter(|day| !(100..110).contains(day)))));
        assert_eq!(later, [212, 243, 273, 287, 294, 297, 298, 299]);
    }
}
