//! What `backup ls` shows: the jobs, and the points of one job's standbys.

use super::site::{Site, Snapshots};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::operation::RequiredRole;
use meta::backup::coverage::BackupSummary;
use meta::backup::txn::jobs;
use meta::backup::{BACKUPS, Excerpt, Job};
use meta::txn::snapshots::GROUP_MAX;
use schemars::JsonSchema;
use serde::Serialize;

/// A backup job of this cluster, or one that pulls from it.
#[derive(Serialize, JsonSchema)]
pub struct ListedJob {
    #[serde(flatten)]
    pub summary: BackupSummary,
    /// The job's settings. Null at its source.
    pub settings: Option<Job>,
    /// Whether a run is in progress. False at its source.
    pub running: bool,
    /// What the streams of the last run have warned of.
    pub warnings: Excerpt,
}

/// Refuses a tenant, who sees no job and must not conclude that there is none.
fn require_operator(cluster: &mut Cluster) -> Result<(), Error> {
    if cluster.rights()?.role.is_tenant() { RequiredRole::Administrator.check(cluster) } else { Ok(()) }
}

/// Lists this cluster's jobs, and then those that pull from it.
pub fn jobs(cluster: &mut Cluster) -> Result<Vec<ListedJob>, Error> {
    require_operator(cluster)?;
    let backups = cluster.keys(&[BACKUPS.to_owned()])?.view()?.backups;
    let now_ms = cluster.clock()?.date_ms;

    let mut listed = Vec::new();
    for summary in admin_reports::health::backup_jobs(cluster)? {
        let status = backups.statuses.get(&summary.job).cloned().unwrap_or_default();
        listed.push(ListedJob {
            settings: backups.jobs.get(&summary.job).cloned().flatten(),
            running: status.runs.is_busy(now_ms),
            warnings: status.warnings,
            summary,
        });
    }
    Ok(listed)
}

/// What an image is to its backup job.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "BackupRole")]
pub enum CopyRole {
    /// It receives the job's backups.
    Standby,
    /// It keeps its points, and gets no more, because its source is left out of the job.
    Excluded,
    /// It was demoted, and has received none since.
    Demoted,
    /// It is writable.
    Promoted,
    /// It is in the trash, because its source was removed.
    Retired,
}

impl CopyRole {
    pub fn name(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Excluded => "excluded",
            Self::Demoted => "demoted",
            Self::Promoted => "promoted",
            Self::Retired => "in the trash",
        }
    }
}

/// A complete backup of an image.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "BackupPoint")]
pub struct ListedPoint {
    /// The name of its snapshot.
    pub snapshot: String,
    /// Its time, in milliseconds since 1970.
    pub created_ms: u64,
}

/// An image that a backup job has copied.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "BackupCopy")]
pub struct ListedCopy {
    /// The image's name, or its former name if it is in the trash.
    pub image: String,
    /// What the image is to the job.
    pub role: CopyRole,
    /// The number of promotions that it has been through.
    pub term: u64,
    /// The group with which its last point was taken. Null if it was alone.
    pub group: Option<String>,
    /// Its complete backups, the oldest first.
    pub points: Vec<ListedPoint>,
}

/// Lists the images of a job.
pub fn copies(cluster: &mut Cluster, job: &str) -> Result<Vec<ListedCopy>, Error> {
    require_operator(cluster)?;
    let backups = cluster.keys(&[BACKUPS.to_owned()])?.view()?.backups;
    let is_named = |puller: &&String| puller.split_once('@').is_some_and(|(name, _)| name == job);
    let puller = backups.find_puller(job).or(backups.pullers.keys().find(is_named).map(String::as_str));
    if let Some(puller) = puller.filter(|_| !backups.jobs.contains_key(job)) {
        let what = format!("list the points of backup job {}", backups.display_name(puller));
        return Err(Error::refused(
            what,
            "it pulls from this cluster, so run the command at the site that keeps them",
        ));
    }

    jobs::find(&cluster.keys(&jobs::reads(job))?, job)?;
    let site = Site::read(cluster)?;
    let entries = Vec::from_iter(
        site.images.values().filter(|entry| entry.belongs_to(job) && (entry.is_live() || entry.is_retired())),
    );

    let mut listed = Vec::new();
    for some in entries.chunks(GROUP_MAX) {
        let snapshots = Snapshots::read(cluster, &Vec::from_iter(some.iter().map(|entry| entry.id())))?;
        for entry in some {
            let role = match entry.image.standby {
                _ if entry.is_retired() => CopyRole::Retired,
                _ if entry.is_demoted() => CopyRole::Demoted,
                true if entry.replica.excluded => CopyRole::Excluded,
                true => CopyRole::Standby,
                false => CopyRole::Promoted,
            };
            let points = snapshots.of(entry.id()).iter().filter(|snapshot| snapshot.is_point());
            listed.push(ListedCopy {
                image: entry.name().to_owned(),
                role,
                term: entry.replica.term,
                group: entry.replica.group.as_ref().map(|group| group.trim_start_matches('/').to_owned()),
                points: points
                    .map(|point| ListedPoint { snapshot: point.name.clone(), created_ms: point.created_ms })
                    .collect(),
            });
        }
    }
    Ok(listed)
}
