//! What a run records at both sites: that it is at work, what the source's list has, and how it has ended. Whether the images are
//! covered is not its to say: `meta::backup::coverage::CoverageScan` finds that out.

use super::selection::Selection;
use super::{RETRY_IMAGES_MS, Run, RunReport, RunScope};
use crate::backup::site::{Entry, Site};
use crate::backup::source::{JobSource, change_status};
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::periodic::PeriodicThread;
use admin_cluster::{Error, Failure as _, Kind};
use meta::backup::txn::send_history::printable;
use meta::backup::{EXCERPT_MAX, Excerpt, JobStatus, SourceListing};
use meta::txn::store_addresses;
use placement::files::SERVICES;
use std::collections::BTreeSet;
use std::time::Duration;

/// When a run that was given up is repeated, and when the sites are compared again while they disagree, in milliseconds.
const RETRY_MS: u64 = 60_000;
/// How often a run says that it is still at work.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(60);
/// How long the sites believe that, in milliseconds.
const HEARTBEAT_HOLDS_MS: u64 = 5 * 60_000;
/// The IDs of master keys that a status holds.
const MASTER_KEYS_MAX: usize = 64;

/// Keeps saying that a job is running. Without it, the sites could not tell a run that takes hours from one that has died.
pub(super) fn start_heartbeat(contact: &Contact, job: &str) -> Result<PeriodicThread, Error> {
    let contact = contact.clone();
    let name = job.to_owned();
    let beat = move || -> Result<(), Error> {
        let cluster = &mut contact.connect()?;
        let busy_until_ms = cluster.clock()?.date_ms + HEARTBEAT_HOLDS_MS;
        change_status(cluster, &name, |status| status.runs.busy_until_ms = busy_until_ms)?;
        JobSource::read(cluster, &name)?.report(cluster)
    };

    let step = move |(): &mut ()| {
        if let Err(error) = beat() {
            tracing::info!("a backup job cannot say that it is running: {error}");
        }
    };
    PeriodicThread::start("backup-heartbeat", HEARTBEAT_EVERY, || Ok(()), step)
}

/// Records a run that was given up or interrupted. An interruption is not a failure: the next run continues.
pub(super) fn given_up(
    cluster: &mut Cluster,
    job: &JobSource,
    scope: RunScope<'_>,
    started_ms: u64,
    error: &Error,
) -> Result<(), Error> {
    let now_ms = cluster.clock()?.date_ms;
    change_status(cluster, &job.job.name, |status| {
        status.runs.busy_until_ms = now_ms;
        if matches!(error, Error::Interrupted) {
            return;
        }

        status.runs.error = Some(printable(&error.to_string()));
        status.runs.finished_ms = Some(now_ms);
        if !matches!(scope, RunScope::Demoted(_)) {
            status.runs.started_ms = started_ms;
        }
        status.next_run_ms = job.job.timetable().next_run_ms(now_ms).min(now_ms + RETRY_MS);
    })?;

    // A source that cannot be told finds out by itself, when the points are due. Whoever interrupts a run must not wait for it.
    let may_tell =
        !matches!(error, Error::Interrupted) && !matches!(error.kind(), Kind::Unreachable | Kind::Denied);
    if may_tell && let Err(error) = job.report(cluster) {
        tracing::warn!("the source of backup job {} will not know of this run: {error}", job.job.name);
    }
    Ok(())
}

impl Run<'_> {
    /// Records the state of the run at both sites. `report` is given at its end.
    pub(super) fn publish(
        &self,
        cluster: &mut Cluster,
        source: &mut Cluster,
        local: &Site,
        report: Option<&RunReport>,
    ) -> Result<(), Error> {
        let selection = Selection::of(self, local);
        let listing = listing_of(&selection);
        let master_keys = master_keys(source, &selection)?;
        let s3_endpoint =
            store_addresses::settings(&source.keys(&[meta::s3_endpoint::S3_ENDPOINT.to_owned()])?)?;

        let now_ms = self.now_ms();
        change_status(cluster, self.name(), |status| {
            status.listing = listing.clone();
            status.behind = excerpt_of(selection.behind.iter().map(String::as_str));
            status.ahead = excerpt_of(selection.ahead.iter().map(String::as_str));
            status.s3_endpoint = s3_endpoint.clone();
            if let Some(ids) = &master_keys {
                status.master_keys.clone_from(ids);
            }

            status.runs.busy_until_ms = now_ms + HEARTBEAT_HOLDS_MS;
            if let Some(report) = report {
                self.record_end(status, report, now_ms);
            }
        })?;

        // The backups matter more than their report, which the source's full metadata may refuse.
        if let Err(error) = self.job.report_to(cluster, source) {
            tracing::warn!("the source of backup job {} will not know of this run: {error}", self.name());
        }
        Ok(())
    }

    fn record_end(&self, status: &mut JobStatus, report: &RunReport, now_ms: u64) {
        status.runs.error = None;
        status.runs.finished_ms = Some(now_ms);
        status.runs.failures = Excerpt::of(&report.failures);
        status.warnings = Excerpt::of(&report.warnings);

        // The job stays due and busy, and the next run continues at once.
        if report.has_given_way {
            return;
        }
        status.runs.busy_until_ms = 0;

        // A run for some images leaves the schedule to the next one.
        if matches!(self.scope, RunScope::Demoted(_)) {
            return;
        }

        let mut next_run_ms = self.timetable.next_run_ms(self.started_ms);
        if !report.split.is_empty() {
            next_run_ms = next_run_ms.min(now_ms + RETRY_MS);
        }
        if !report.failures.is_empty() {
            next_run_ms = next_run_ms.min(now_ms + RETRY_IMAGES_MS);
        }
        status.next_run_ms = next_run_ms;
        status.runs.started_ms = self.started_ms;
        status.role_changes = self.role_changes;
    }
}

/// The names come from another site, and reach this one's terminals.
fn excerpt_of<'a>(names: impl Iterator<Item = &'a str>) -> Excerpt {
    Excerpt::of(&Vec::from_iter(names.map(printable)))
}

fn listing_of(selection: &Selection<'_>) -> SourceListing {
    let new = selection.members.iter().filter(|member| member.local.is_none()).map(|member| member.remote);
    let absent = new.chain(selection.of_other_jobs.iter().copied()).take(EXCERPT_MAX);

    SourceListing {
        images: (selection.members.len() + selection.of_other_jobs.len()) as u64,
        absent: absent.map(|entry| (printable(entry.name()), entry.image.created_ms)).collect(),
        excluded: excerpt_of(selection.excluded.iter().map(|member| member.name())),
    }
}

/// The master keys that the stores' objects may need. `None` while no service of the source says.
fn master_keys(source: &mut Cluster, selection: &Selection<'_>) -> Result<Option<Vec<String>>, Error> {
    let is_store =
        |entry: &Entry| placement::files::Kind::of(entry.name()) == Some(placement::files::Kind::Store);
    if !selection.members.iter().any(|member| is_store(member.remote)) {
        return Ok(Some(Vec::new()));
    }

    let view = source.keys(&[SERVICES.to_owned()])?.view()?;
    let lists = Vec::from_iter(view.files.records.values().filter_map(|record| record.master_keys()));
    let ids = BTreeSet::from_iter(lists.iter().copied().flatten().map(|id| printable(id)));
    Ok((!lists.is_empty()).then(|| ids.into_iter().take(MASTER_KEYS_MAX).collect()))
}
