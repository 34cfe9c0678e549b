//! How well each backup job protects its images. `status`, `backup ls`, the console, the metrics and the alerts all show what is computed here.
//!
//! It follows from the list of images, and not from what a run says of itself. Each image has a point of the last run that should have
//! ended, or is newer than that run, or was excluded by a person, or is *late*.
//!
//! | site | its list | an image's last point |
//! |---|---|---|
//! | source | its own images, as they are now | the job's newest snapshot that is not in transit |
//! | target | the job's standbys, and the images that had none when the source was last listed | `Replica::point_ms` |
//!
//! A last point that is known to have lost blocks counts as none. All times are compared by the target's clock, which dates the points.

use crate::backup::txn::pull::snapshot_owner;
use crate::backup::{
    Excerpt, Job, JobStatus, PullerReport, RunRecord, SourceListing, Timetable, fits, is_excluded,
};
use crate::date::Period;
use crate::view::View;
use placement::trouble::LostObject;
use placement::{Image, ImageState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

/// How long after it is due a run should have begun, in milliseconds. That outlasts the reboot of a host.
const START_GRACE_MS: u64 = 15 * 60_000;
/// The images that one step of a [`CoverageScan`] looks at.
const IMAGES_PER_STEP: usize = 2_048;

/// A cluster's part in a backup job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "BackupSide")]
pub enum Side {
    /// It pulls, and keeps the backups.
    Target,
    /// It is pulled from.
    Source,
}

impl Side {
    pub fn name(self) -> &'static str {
        match self {
            Self::Target => "target",
            Self::Source => "source",
        }
    }
}

/// The state of a backup job, in one word.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "BackupState")]
pub enum JobState {
    /// Every image has the points that it should have.
    #[default]
    Ok,
    /// The first run has yet to begin.
    Waiting,
    /// A run is in progress, and nothing is late.
    Running,
    /// An image or a run is late.
    Late,
    /// The last run has failed, for all images or for some.
    Failing,
}

impl JobState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Late => "late",
            Self::Failing => "failing",
        }
    }
}

/// How well a backup job protects its images at this moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BackupSummary {
    /// The job's name. At its source that is followed by `@` and the name of the cluster that pulls, or the beginning of its ID.
    pub job: String,
    /// This cluster's part in the job.
    pub side: Side,
    /// The state of the job, in one word.
    #[serde(default)]
    pub state: JobState,
    /// The period of the runs, in seconds. Further schedules may add runs for some images.
    pub every_s: u64,
    /// The number of images that the job is to back up.
    pub images: u64,
    /// The number of those that have no backup at all.
    pub uncovered: u64,
    /// The number of those that have no point of the last run that should have ended, and are not newer than that run.
    pub late: u64,
    /// The names of the late images.
    #[serde(default)]
    pub late_images: Excerpt,
    /// The images that a label or the job's patterns leave out.
    #[serde(default)]
    pub excluded: Excerpt,
    /// The images that are writable at both sites, and so are not pulled.
    #[serde(default)]
    pub split: Excerpt,
    /// The age of the oldest of the images' last backups, in seconds. An image without one counts from when it should have got its first.
    pub age_s: u64,
    /// The same for the images that have a backup. Null if none has.
    pub point_age_s: Option<u64>,
    /// Whether a run should have ended by now, and has not even begun or was cut off.
    #[serde(default)]
    pub overdue: bool,
    /// When the last run ended, in milliseconds since 1970. Null before the first.
    pub finished_ms: Option<u64>,
    /// Why the last run was given up. Null if it was not.
    pub error: Option<String>,
    /// The images that the last run has failed to copy, each with the reason.
    #[serde(default)]
    pub failures: Excerpt,
}

impl BackupSummary {
    pub fn has_failed(&self) -> bool {
        self.error.is_some() || self.failures.count > 0
    }

    pub fn is_late(&self) -> bool {
        self.late > 0 || self.overdue
    }
}

/// The last run of a schedule that should have ended.
#[derive(Clone, Copy)]
struct ExpectedRun {
    /// The beginning of its period. Any point from then on will do, since a period needs only one.
    period_ms: u64,
    /// When it was due. It owes nothing to an image that was created since.
    due_ms: u64,
}

impl ExpectedRun {
    /// `None` while the job's first run still has time.
    fn of(period: Period, created_ms: u64, runs: &RunRecord, now_ms: u64) -> Option<Self> {
        let of_period = |period_ms: u64| Self { period_ms, due_ms: period_ms.max(created_ms) };
        let present = of_period(period.begin_ms(now_ms));

        let has_ended = runs.started_ms >= present.due_ms;
        let is_missing = now_ms >= present.due_ms.saturating_add(START_GRACE_MS) && !runs.is_busy(now_ms);
        if has_ended || is_missing {
            return Some(present);
        }

        // However long a run takes, it should have ended when the next one is due.
        (created_ms < present.period_ms).then(|| of_period(period.begin_ms(present.period_ms - 1)))
    }
}

/// Where a site finds a job's images.
enum ImageList {
    Source {
        /// The `Snapshot::sent_to` of the job's snapshots.
        owner: String,
        /// How far the target's clock is ahead of this cluster's.
        skew_ms: i64,
    },
    /// What is left of the source's list, once the images that were found here are taken off it.
    Target(SourceListing),
}

/// One job's summary in the making.
struct Tally {
    summary: BackupSummary,
    list: ImageList,
    timetable: Timetable,
    /// One for each cadence of the timetable.
    expected: Vec<Option<ExpectedRun>>,
    is_busy: bool,
    /// The last run was cut off, and may have lived until then. It owes a point to every older image that has none.
    cut_off_ms: Option<u64>,
    /// The present, by the target's clock.
    now_ms: u64,
}

impl Tally {
    /// `heard_ms` is when the job was last known to work.
    fn new(
        job: String,
        list: ImageList,
        timetable: Timetable,
        runs: &RunRecord,
        heard_ms: u64,
        now_ms: u64,
    ) -> Self {
        let periods = timetable.cadences.iter().map(|cadence| cadence.period());
        let expected =
            Vec::from_iter(periods.map(|period| ExpectedRun::of(period, timetable.created_ms, runs, now_ms)));
        let is_busy = runs.is_busy(now_ms);

        let summary = BackupSummary {
            job,
            side: if matches!(list, ImageList::Target(_)) { Side::Target } else { Side::Source },
            state: JobState::Ok,
            every_s: timetable.cadences.first().map_or(0, |own| own.every_s),
            images: 0,
            uncovered: 0,
            late: 0,
            late_images: Excerpt::default(),
            excluded: Excerpt::default(),
            split: Excerpt::default(),
            age_s: 0,
            point_age_s: None,
            overdue: !is_busy && expected.iter().flatten().any(|run| heard_ms < run.due_ms),
            finished_ms: runs.finished_ms,
            error: runs.error.clone(),
            failures: runs.failures.clone(),
        };
        let cut_off_ms = (runs.is_unfinished() && !is_busy).then_some(runs.busy_until_ms);
        Self { summary, list, timetable, expected, is_busy, cut_off_ms, now_ms }
    }

    fn at_target(job: &Job, status: &JobStatus, date_ms: u64) -> Self {
        let list = ImageList::Target(status.listing.clone());
        let heard_ms = status.runs.finished_ms.unwrap_or(0);
        let mut tally = Self::new(job.name.clone(), list, job.timetable(), &status.runs, heard_ms, date_ms);

        tally.summary.excluded = status.listing.excluded.clone();
        tally.summary.split = status.behind.clone();
        tally.summary.split.append(&status.ahead);
        tally
    }

    fn at_source(view: &View, puller: &str, report: &PullerReport, date_ms: u64) -> Self {
        let skew_ms = report.sent_ms.and_then(|ms| ms.checked_signed_diff(report.received_ms)).unwrap_or(0);
        let list = ImageList::Source { owner: snapshot_owner(puller), skew_ms };
        let heard_ms = report.runs.finished_ms.or(report.sent_ms).unwrap_or(report.received_ms);
        let now_ms = date_ms.saturating_add_signed(skew_ms);

        let name = view.backups.display_name(puller);
        let mut tally = Self::new(name, list, report.timetable(), &report.runs, heard_ms, now_ms);
        tally.summary.split = report.superseded.clone();
        tally.summary.finished_ms = report.runs.finished_ms.map(|ms| ms.saturating_sub_signed(skew_ms));
        tally
    }

    /// Counts one of this cluster's images, if the job has to do with it. `is_damaged`: its last point has lost blocks.
    fn look_at(&mut self, view: &View, image: &Image, is_damaged: bool) {
        match &mut self.list {
            ImageList::Source { owner, skew_ms } => {
                // A standby has nothing of its own, and an image that is being imported has no contents yet.
                if image.state() != ImageState::Ready {
                    return;
                }

                let no_labels = BTreeMap::new();
                let labels =
                    view.layers().options.get(&image.id).map_or(&no_labels, |options| &options.labels);
                if is_excluded(&self.timetable.images, &image.name, labels) {
                    self.summary.excluded.push(&image.name);
                    return;
                }

                // A restore brings an earlier point back as the newest snapshot.
                let points = view.layers().snapshots_of(image.id).filter(|snapshot| {
                    snapshot.sent_to.as_ref() == Some(owner) && !snapshot.in_transit && !snapshot.hidden
                });
                let point_ms = points.map(|point| point.created_ms).max();
                let created_ms = image.created_ms.saturating_add_signed(*skew_ms);
                self.count(&image.name, created_ms, point_ms);
            }
            ImageList::Target(listing) => {
                let Some(copy) = view.backups.copies.get(&image.id) else { return };
                if copy.job != self.summary.job || copy.is_excluded || image.state() == ImageState::Trashed {
                    return;
                }

                listing.images = listing.images.saturating_sub(1);
                listing.absent.retain(|(name, _)| *name != image.name);
                if !image.standby || copy.is_demoted || !fits(&self.timetable.images, &image.name) {
                    return;
                }

                if is_damaged {
                    // However new it is, it has had its run.
                    self.count(&image.name, 0, None);
                } else {
                    self.count(&image.name, image.created_ms, copy.point_ms);
                }
            }
        }
    }

    /// The one rule by which both sites judge an image.
    fn count(&mut self, name: &str, created_ms: u64, point_ms: Option<u64>) {
        let cadences = self.timetable.cadences.iter().zip(&self.expected);
        let mut runs = cadences.filter_map(|(cadence, run)| run.filter(|_| fits(&cadence.images, name)));
        let is_late = match point_ms {
            Some(point_ms) => runs.any(|run| point_ms < run.period_ms),
            None => runs.map(|run| run.due_ms).chain(self.cut_off_ms).any(|due_ms| created_ms < due_ms),
        };

        let summary = &mut self.summary;
        summary.images += 1;
        summary.uncovered += u64::from(point_ms.is_none());
        if is_late {
            summary.late_images.push(name);
        }

        let age_s = |ms: u64| self.now_ms.saturating_sub(ms) / 1000;
        let waiting_since_ms = created_ms.max(self.timetable.created_ms);
        summary.age_s = summary.age_s.max(age_s(point_ms.unwrap_or(waiting_since_ms)));
        summary.point_age_s = summary.point_age_s.max(point_ms.map(age_s));
    }

    /// Counts the images of the source's list that have no copy here.
    fn count_absent(&mut self) {
        let ImageList::Target(listing) = &mut self.list else { return };
        let SourceListing { images, absent, .. } = std::mem::take(listing);
        for (name, created_ms) in &absent {
            if fits(&self.timetable.images, name) {
                self.count(name, *created_ms, None);
            }
        }

        // The list names only a few. Unless a run is still working on the others, they have failed, or their copies were removed here.
        let unnamed = images.saturating_sub(absent.len() as u64);
        self.summary.images += unnamed;
        self.summary.uncovered += unnamed;
        if !self.is_busy {
            self.summary.late_images.count += unnamed;
        }
    }

    fn finish(self) -> BackupSummary {
        let mut summary = self.summary;
        summary.late = summary.late_images.count;
        summary.state = if summary.has_failed() || summary.split.count > 0 {
            JobState::Failing
        } else if summary.is_late() {
            JobState::Late
        } else if self.is_busy {
            JobState::Running
        } else if summary.finished_ms.is_none() {
            JobState::Waiting
        } else {
            JobState::Ok
        };
        summary
    }
}

/// Computes the summaries of this cluster's jobs, and then of those that pull from it. It works in steps, because a node's loop must
/// not pause for a pass over all images.
pub struct CoverageScan {
    tallies: Vec<Tally>,
    /// The images whose last points have lost blocks.
    damaged: BTreeSet<ImageId>,
    /// The first image that has not been looked at.
    next: ImageId,
}

impl CoverageScan {
    pub fn new(view: &View, date_ms: u64) -> Self {
        let backups = &view.backups;
        let mut tallies = Vec::new();
        for job in backups.jobs.values().flatten() {
            let status = backups.statuses.get(&job.name).cloned().unwrap_or_default();
            tallies.push(Tally::at_target(job, &status, date_ms));
        }
        for (puller, report) in &backups.pullers {
            tallies.push(Tally::at_source(view, puller, report, date_ms));
        }

        let spoils_last_point = |object: &&LostObject| {
            let mut snapshots = view.layers().snapshots_of(object.image);
            snapshots.rfind(|it| it.is_point() && !it.hidden).is_some_and(|point| object.spoils(point))
        };
        let lost = view.troubles().lost.values().flat_map(|lost| &lost.objects);
        let damaged = lost.filter(spoils_last_point).map(|object| object.image).collect();
        Self { tallies, damaged, next: ImageId(0) }
    }

    /// Takes one step. The last returns the summaries. A view that has only some images yields no more than the runs' outcomes.
    pub fn step(&mut self, view: &View) -> Option<Vec<BackupSummary>> {
        if !self.tallies.is_empty() && view.has_all_images() {
            let mut images = view.image_records().range(self.next..).map(|(_, image)| image);
            for image in images.by_ref().take(IMAGES_PER_STEP) {
                for tally in &mut self.tallies {
                    tally.look_at(view, image, self.damaged.contains(&image.id));
                }
            }

            if let Some(image) = images.next() {
                self.next = image.id;
                return None;
            }
            for tally in &mut self.tallies {
                tally.count_absent();
            }
        }
        Some(self.tallies.drain(..).map(Tally::finish).collect())
    }
}

#[cfg(test)]
mod tests;
