//! Backups of images. This file has the records of backup jobs, and of the images that they keep at two sites. `sends` has those of
//! `image send`.
//!
//! The folder repeats the layers of the crate: `view` parses the records, `txn` changes them, `audit` describes those changes,
//! `coverage` judges the jobs, and `problems` reports what is wrong. Each part may import what the layer of its name may import.
//!
//! | key | value | in the cluster that |
//! |---|---|---|
//! | `/backups/jobs/JOB` | [`Job`] | pulls: the *target* |
//! | `/backups/status/JOB` | [`JobStatus`] | pulls |
//! | `/backup-secrets/keys/JOB` | the text of the source's key | pulls |
//! | `/backup-secrets/accounts/JOB/NAME` | a dormant copy of a key, with its tenant and quota | pulls |
//! | `/backup-secrets/shared/CLUSTER/NAME` | a key that this cluster has in common with that one. It outlasts the job | pulls |
//! | `/backups/pullers/JOB@CLUSTER` | [`PullerReport`] | is pulled from: the *source* |
//! | `/backups/promotion` | [`Promotion`], until it is finished | promotes |
//! | `/backups/role-changes` | how often images were promoted or demoted | promotes or demotes |
//! | `/replicas/IMAGE` | [`Replica`] | has a standby, or an image that has been one. That of a promoted image outlasts it, as a tombstone |

mod audit;
pub mod coverage;
pub(crate) mod problems;
mod schedule;
pub mod sends;
pub mod txn;
pub(crate) mod view;

pub use schedule::{Cadence, SCHEDULES_MAX, Schedule, Timetable, fits, is_drill, is_excluded};

use crate::s3_endpoint::{Addresses, EndpointSettings};
use placement::layers::key_of;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::access::SecretId;
use wire::{ClusterId, ImageId, Layer};

/// Prefix of the few records that `status` and every service read.
pub const BACKUPS: &str = "/backups/";
/// Prefix of [`Job`] keys.
pub const JOBS: &str = "/backups/jobs/";
/// Prefix of [`JobStatus`] keys.
pub const STATUSES: &str = "/backups/status/";
/// Prefix of [`PullerReport`] keys.
pub const PULLERS: &str = "/backups/pullers/";
/// Key of the [`Promotion`].
pub const PROMOTION: &str = "/backups/promotion";
/// Key of a count that rises with each promotion and demotion. It tells the jobs of both sites to compare their images again.
pub const ROLE_CHANGES: &str = "/backups/role-changes";
/// Prefix of what only administrators see.
pub const BACKUP_SECRETS: &str = "/backup-secrets/";
/// Prefix of the dormant accounts of all jobs.
pub const ACCOUNTS: &str = "/backup-secrets/accounts/";
/// Prefix of the keys that this cluster has in common with a source.
pub const SHARED_KEYS: &str = "/backup-secrets/shared/";
/// Prefix of [`Replica`] keys.
pub const REPLICAS: &str = "/replicas/";

/// Images whose label of this name has the same value are backed up at one instant.
pub const GROUP_LABEL: &str = "backup.group";
/// No job copies an image whose label of this name is `true`.
pub const EXCLUDE_LABEL: &str = "backup.exclude";
/// The label of the clones that a drill makes, whose value is the clone's name. No job copies them.
pub const DRILL_LABEL: &str = "backup.drill";
/// How the names of the snapshots that a job takes begin.
pub const POINT_PREFIX: &str = "backup-";

/// Jobs of one cluster, and jobs that pull from one cluster.
pub const JOBS_MAX: usize = 16;
/// Entries of an [`Excerpt`].
pub const EXCERPT_MAX: usize = 5;

pub fn job_key(job: &str) -> String {
    format!("{JOBS}{job}")
}

pub fn status_key(job: &str) -> String {
    format!("{STATUSES}{job}")
}

pub fn source_key_key(job: &str) -> String {
    format!("{BACKUP_SECRETS}keys/{job}")
}

/// The prefix of a job's dormant accounts.
pub fn accounts_of(job: &str) -> String {
    format!("{ACCOUNTS}{job}/")
}

pub fn replica_key(image: ImageId) -> String {
    key_of(REPLICAS, image)
}

/// What a source calls the job of this name in the cluster `target`.
pub fn puller_name(job: &str, target: ClusterId) -> String {
    format!("{job}@{target}")
}

/// A job that pulls the images of another cluster. A field of a later release may change what it prunes, so such a job does not run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "BackupJob")]
pub struct Job {
    /// The job's name.
    pub name: String,
    /// The control addresses of the source's nodes.
    pub from: String,
    /// The ID of the source cluster.
    pub source: ClusterId,
    /// The patterns of the images that are copied. Empty means all.
    pub images: Vec<String>,
    /// The pool of new copies. If null, each goes to the pool with the name of its original's, or to the only pool.
    pub pool: Option<String>,
    /// The period of the runs, in seconds.
    pub every_s: u64,
    /// The time of day from which the periods count, in seconds after midnight UTC.
    pub at_s: u32,
    /// How many of the newest points are kept.
    pub keep_last: u32,
    /// Maps the length of a period, in seconds, to the number of such periods whose first point is kept.
    pub keep: BTreeMap<u64, u32>,
    /// Further schedules, each for some of the job's images. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<Schedule>,
    /// The most bytes of data that are pulled in a second. Null if there is no limit.
    pub bandwidth: Option<u64>,
    /// When the job was created, in milliseconds since 1970.
    pub created_ms: u64,
}

/// The number of some things, and a few of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BackupExcerpt")]
pub struct Excerpt {
    /// How many there are.
    pub count: u64,
    /// The first few.
    pub first: Vec<String>,
}

impl Excerpt {
    pub fn of(all: &[String]) -> Self {
        Self { count: all.len() as u64, first: all.iter().take(EXCERPT_MAX).cloned().collect() }
    }

    pub fn push(&mut self, entry: &str) {
        self.count = self.count.saturating_add(1);
        if self.first.len() < EXCERPT_MAX {
            self.first.push(entry.to_owned());
        }
    }

    pub fn append(&mut self, other: &Self) {
        self.count = self.count.saturating_add(other.count);
        self.first.extend(other.first.iter().cloned());
        self.first.truncate(EXCERPT_MAX);
    }

    /// The entries with this separator, and the number of the others.
    pub fn joined(&self, separator: &str) -> String {
        let text = self.first.join(separator);
        match self.count.saturating_sub(self.first.len() as u64) {
            0 => text,
            more => format!("{text}{separator}and {more} more"),
        }
    }
}

/// What both sites know of a job's runs. The times are by the target's clock, in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunRecord {
    /// When the last run began that has ended, well or badly, and that was not only for some images.
    pub started_ms: u64,
    /// When the last run ended.
    pub finished_ms: Option<u64>,
    /// A run renews this time while it works, and sets it to 0 at its end. So it lies in the past if that run was cut off.
    pub busy_until_ms: u64,
    /// Why the last run was given up.
    pub error: Option<String>,
    /// The images that it has failed to copy, each with the reason.
    pub failures: Excerpt,
}

impl RunRecord {
    /// Whether a run is in progress.
    pub fn is_busy(&self, now_ms: u64) -> bool {
        now_ms < self.busy_until_ms
    }

    /// Whether a run has begun, and has neither ended nor failed. It is in progress, or else was cut off.
    pub fn is_unfinished(&self) -> bool {
        self.busy_until_ms > 0 && self.error.is_none()
    }

    /// Whether the last run may have stopped between two steps. Only the holder of the job's lease can tell.
    pub fn was_cut_off(&self) -> bool {
        self.busy_until_ms > 0 || self.error.is_some()
    }
}

/// What a target remembers of its source's list of images.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceListing {
    /// The number of images that the job is to back up.
    pub images: u64,
    /// The oldest [`EXCERPT_MAX`] of those that had no standby, each with the time of its creation.
    pub absent: Vec<(String, u64)>,
    /// The images that are left out.
    pub excluded: Excerpt,
}

/// What a job's last run has found.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    #[serde(flatten)]
    pub runs: RunRecord,
    pub listing: SourceListing,
    /// When a service is to begin the next run.
    pub next_run_ms: u64,
    /// What its streams have warned of.
    pub warnings: Excerpt,
    /// The images that are writable at both sites, and have the higher or the same term at the source.
    pub behind: Excerpt,
    /// Those that have the higher term here.
    pub ahead: Excerpt,
    /// The values of [`ROLE_CHANGES`] here and at the source when the last run began.
    pub role_changes: [u64; 2],
    /// The identity of this cluster's metadata group when the standbys were last known to be unwritten. A restore changes it.
    pub metadata_group: Option<String>,
    /// The IDs of the master keys that the source's services have, if it has a store.
    pub master_keys: Vec<String>,
    /// How S3's clients reach the source.
    pub s3_endpoint: EndpointSettings,
}

impl JobStatus {
    /// Whether a service is to run the job. A time that is too far ahead comes from a wrong clock.
    ///
    /// An unfinished run may be a command's. The service waits for its lease, and so continues it if the command dies.
    pub fn is_due(&self, job: &Job, date_ms: u64) -> bool {
        let two_periods_ms = job.every_s.saturating_mul(2 * 1000);
        self.runs.is_unfinished()
            || self.next_run_ms <= date_ms
            || self.next_run_ms - date_ms > two_periods_ms
    }
}

/// What a job tells its source. It only ever raises problems there.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PullerReport {
    /// The shortest period of its runs, in seconds.
    pub every_s: u64,
    pub timetable: Option<Timetable>,
    #[serde(flatten)]
    pub runs: RunRecord,
    /// The images that are writable at both sites, and were promoted at the target.
    pub superseded: Excerpt,
    /// The name of the cluster that pulls, if it has one.
    pub site: Option<String>,
    /// The secret that the job pulls with, so that a rotation of its key does not lock it out unnoticed.
    pub secret: Option<SecretId>,
    /// When the report was sent, by the target's clock.
    pub sent_ms: Option<u64>,
    /// When it arrived, by the source's clock.
    pub received_ms: u64,
}

impl PullerReport {
    /// A report that 0.14.0 has stored has only the period.
    pub fn timetable(&self) -> Timetable {
        self.timetable.clone().unwrap_or_else(|| Timetable {
            cadences: vec![Cadence { every_s: self.every_s, ..Cadence::default() }],
            ..Timetable::default()
        })
    }
}

/// The intent to promote some standbys. While it exists, no job changes any standby.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Promotion {
    /// Tells it from every other promotion.
    pub id: u64,
    /// The job whose standbys and accounts it is about.
    pub job: Option<String>,
    /// It includes the standbys that belong to no job.
    pub includes_unowned: bool,
    /// The patterns of the images. Empty means all.
    pub images: Vec<String>,
    /// Later points are passed over.
    pub at_ms: Option<u64>,
}

/// An image of a job's source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SourceImage {
    pub cluster: ClusterId,
    pub image: ImageId,
}

/// What ties an image to its counterpart at another site. An image without this record has its own identity and the term 0.
/// Whether it is a standby is said by `Image::standby` alone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    pub image: ImageId,
    /// The identity of the image at the site where it was created.
    pub identity: String,
    /// Rises with each promotion. A standby has that of its last point.
    pub term: u64,
    /// The job that has last pulled it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// What that job pulls it from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceImage>,
    /// The group of its last point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The time of its last point, by this cluster's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point_ms: Option<u64>,
    /// All points from this layer on have the same contents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchanged_from: Option<Layer>,
    /// The snapshot that its demotion has taken, until a point arrives from the other site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handover: Option<Layer>,
    /// How often this cluster had given data up when its last snapshot was known to be right.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_losses: Option<u64>,
    /// The same for the source's cluster, if a point has arrived from there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_losses: Option<u64>,
    /// See `FsOptions::stopped`: a promotion leaves such a volume stopped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// See `FsOptions::stopped_by_user`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped_by_user: bool,
    /// The promotion that has rolled it back, and the point that it has chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promoting: Option<(u64, Layer)>,
    /// When its job moved it to the trash, because its source was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired_ms: Option<u64>,
    /// Its source is left out of the job, so it neither gets points nor loses any.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub excluded: bool,
    /// The further schedules of its job that have ever applied to it. Their rules continue keeping its points, so that no rename at the
    /// source can prune them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<String>,
    /// The name of its pool at the site that it was last pulled from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The same for its names pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names_pool: Option<String>,
    /// The addresses that its promotion had to leave out, because other stores have them here. The other site gets them back.
    #[serde(skip_serializing_if = "Addresses::is_empty")]
    pub displaced: Addresses,
}

impl Replica {
    /// Whether it is the record of a promotion from a job. If its image is removed, it stays as a tombstone, which tells the other site to
    /// give up its older state. So there is at most one for each image that was promoted, and the job removes it when the sites agree.
    pub fn is_of_promotion(&self) -> bool {
        let is_copy = self.source.is_some() || self.point_ms.is_some() || self.retired_ms.is_some();
        self.term > 0 && self.job.is_some() && !is_copy
    }

    /// Whether no cluster has given data up since its last snapshot. The counts are the source's and this cluster's.
    pub fn is_trusted(&self, [source_losses, own_losses]: [u64; 2]) -> bool {
        self.own_losses == Some(own_losses) && self.source_losses.is_none_or(|count| count == source_losses)
    }
}
