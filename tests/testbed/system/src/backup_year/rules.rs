//! What a job promises, written from the manual and without the product's code for it.

use super::disk::State;
use meta::date::{DAY_S, WEEK_S, date};
use std::collections::BTreeSet;

pub const EXCLUDE_LABEL: &str = "backup.exclude";

/// Which points stay. A count of 0 leaves that rule out.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    pub newest: usize,
    pub daily: usize,
    pub weekly: usize,
    pub monthly: usize,
}

impl Retention {
    fn rules(self) -> [(&'static str, usize); 4] {
        [("keep", self.newest), ("daily", self.daily), ("weekly", self.weekly), ("monthly", self.monthly)]
    }

    pub fn flags(self) -> String {
        self.flags_since(Self::default())
    }

    /// The flags that name only what differs from the rules so far.
    pub fn flags_since(self, former: Self) -> String {
        let mut flags = Vec::new();
        for ((flag, count), (_, former_count)) in self.rules().into_iter().zip(former.rules()) {
            match count {
                _ if count == former_count => {}
                0 => flags.push(format!("--{flag} none")),
                _ => flags.push(format!("--{flag} {count}")),
            }
        }
        flags.join(" ")
    }

    /// The points that have to stay: the newest, and the first of each of the last periods that have one.
    pub fn promised(self, points: &BTreeSet<u64>) -> BTreeSet<u64> {
        let mut promised = BTreeSet::from_iter(points.iter().rev().take(self.newest.max(1)).copied());
        promised.extend(firsts(points, self.daily, |ms| ms / 1000 / DAY_S));
        promised.extend(firsts(points, self.weekly, |ms| ms / 1000 / WEEK_S));
        promised.extend(firsts(points, self.monthly, |ms| date(ms)[.."2031-04".len()].to_owned()));
        promised
    }
}

fn firsts<P: PartialEq>(points: &BTreeSet<u64>, count: usize, period_of: impl Fn(u64) -> P) -> Vec<u64> {
    let mut firsts = Vec::from_iter(points.iter().copied());
    firsts.dedup_by_key(|ms| period_of(*ms));
    firsts.split_off(firsts.len().saturating_sub(count))
}

#[derive(Clone, Debug)]
pub struct Schedule {
    pub every_s: u64,
    /// How the names of its disks begin. The empty text fits all.
    pub prefix: &'static str,
    pub retention: Retention,
    /// No run that was due before this owes a point.
    pub since_ms: u64,
}

impl Schedule {
    /// When the last run was due.
    pub fn due_ms(&self, now_ms: u64) -> u64 {
        now_ms - now_ms % (self.every_s * 1000)
    }

    pub fn next_due_ms(&self, now_ms: u64) -> u64 {
        self.due_ms(now_ms) + self.every_s * 1000
    }
}

#[derive(Clone, Debug)]
pub struct Job {
    /// It is named after its source.
    pub name: &'static str,
    /// How the names of its disks begin.
    pub prefixes: &'static [&'static str],
    pub nightly: Schedule,
    pub frequent: Option<Schedule>,
}

impl Job {
    /// Whether nobody has excluded a disk, by the label or by the job's patterns.
    pub fn covers(&self, disk: &State) -> bool {
        let fits = self.prefixes.iter().any(|prefix| disk.name.starts_with(prefix));
        fits && !disk.labels.contains_key(EXCLUDE_LABEL)
    }

    pub fn schedules(&self) -> impl Iterator<Item = &Schedule> {
        std::iter::once(&self.nightly).chain(&self.frequent)
    }

    pub fn applies(&self, schedule: &Schedule, disk: &State) -> bool {
        self.covers(disk) && disk.name.starts_with(schedule.prefix)
    }

    /// Those of a disk's points that have to stay. The rules of its schedules add up, and an excluded disk is not pruned.
    pub fn promised(&self, disk: &State, points: &BTreeSet<u64>) -> BTreeSet<u64> {
        if !self.covers(disk) {
            return points.clone();
        }

        let mut promised = BTreeSet::new();
        for schedule in self.schedules().filter(|schedule| self.applies(schedule, disk)) {
            promised.extend(schedule.retention.promised(points));
        }

        // Frequent points do not push the nightly ones out of `--keep`.
        if self.frequent.as_ref().is_some_and(|schedule| self.applies(schedule, disk)) {
            promised.extend(firsts(points, self.nightly.retention.newest, |ms| ms / 1000 / DAY_S));
        }
        promised
    }
}
