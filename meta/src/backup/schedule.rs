//! Which images a job copies, and when.

use super::{DRILL_LABEL, EXCLUDE_LABEL, Job};
use crate::date::Period;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::access::{Right, Rights};

/// The schedules that a job may have besides its own.
pub const SCHEDULES_MAX: usize = 4;

/// How often some of a job's images get a point, and which of those are kept.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "BackupSchedule")]
pub struct Schedule {
    /// The schedule's name.
    pub name: String,
    /// It applies to those of the job's images that fit one of these patterns. Empty means all.
    pub images: Vec<String>,
    /// The period of its runs, in seconds.
    pub every_s: u64,
    /// The time of day from which the periods count, in seconds after midnight UTC.
    pub at_s: u32,
    /// How many of the newest points are kept.
    pub keep_last: u32,
    /// Maps the length of a period, in seconds, to the number of such periods whose first point is kept.
    pub keep: BTreeMap<u64, u32>,
}

impl Job {
    /// The job's own period and rules, as a schedule without a name. It applies to all images of the job.
    pub fn own_schedule(&self) -> Schedule {
        Schedule {
            name: String::new(),
            images: Vec::new(),
            every_s: self.every_s,
            at_s: self.at_s,
            keep_last: self.keep_last,
            keep: self.keep.clone(),
        }
    }

    /// Its own schedule, and then the further ones.
    pub fn all_schedules(&self) -> Vec<Schedule> {
        std::iter::once(self.own_schedule()).chain(self.schedules.iter().cloned()).collect()
    }

    pub fn timetable(&self) -> Timetable {
        let cadence = |Schedule { images, every_s, at_s, .. }| Cadence { images, every_s, at_s };
        Timetable {
            images: self.images.clone(),
            cadences: self.all_schedules().into_iter().map(cadence).collect(),
            created_ms: self.created_ms,
        }
    }
}

/// A schedule without its rules of retention, which are none of the source's business.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Cadence {
    pub images: Vec<String>,
    pub every_s: u64,
    pub at_s: u32,
}

impl Cadence {
    pub fn period(&self) -> Period {
        Period { seconds: self.every_s, at_s: self.at_s }
    }
}

/// What a job promises: which images get points, and when. Both sites measure it by this.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Timetable {
    /// See `Job::images`.
    pub images: Vec<String>,
    /// That of the job's own schedule comes first.
    pub cadences: Vec<Cadence>,
    /// When the job was created, and so when its first run was due.
    pub created_ms: u64,
}

impl Timetable {
    /// When the next period of any schedule begins.
    pub fn next_run_ms(&self, after_ms: u64) -> u64 {
        let begins = self.cadences.iter().map(|cadence| cadence.period().begin_after_ms(after_ms, 1));
        begins.min().unwrap_or(u64::MAX)
    }

    /// The shortest period, in seconds.
    pub fn every_s(&self) -> u64 {
        self.cadences.iter().map(|cadence| cadence.every_s).min().unwrap_or(0)
    }
}

/// Whether a name fits one of these patterns, which are those of keys. No patterns mean all names.
pub fn fits(patterns: &[String], name: &str) -> bool {
    if patterns.is_empty() {
        return true;
    }

    let rights = Rights { images: patterns.to_vec(), ..Rights::default() };
    rights.to_image("", name) > Right::None
}

/// Whether an image is the clone of a drill. One that has got another name since has been put to use, and is an image like any other.
pub fn is_drill(name: &str, labels: &BTreeMap<String, String>) -> bool {
    labels.get(DRILL_LABEL).is_some_and(|clone| clone == name)
}

/// Whether a person has left an image out of a job with these patterns. A value of the label that is not understood excludes nothing.
pub fn is_excluded(patterns: &[String], name: &str, labels: &BTreeMap<String, String>) -> bool {
    let is_true = |value: &String| ["true", "yes"].iter().any(|word| value.eq_ignore_ascii_case(word));
    let has_label = labels.get(EXCLUDE_LABEL).is_some_and(is_true);
    has_label || is_drill(name, labels) || !fits(patterns, name)
}
