//! One run of a job. It relies on no state of its own: each step follows from the records of both sites, so it continues from
//! wherever the last one was cut off.
//!
//! `selection` compares the two lists of images, and `upkeep` follows removals and renames. Then a few workers each take a `batch` of
//! groups: they snapshot them, bring what differs by `transfer`, complete the points, and `prune`.

mod batch;
mod prune;
mod selection;
mod transfer;
mod upkeep;

use crate::site::{Entry, Site};
use crate::source::{JobSource, OtherSite, change_status};
use crate::{accounts, promotion};
use admin::cluster::{Cluster, Contact};
use admin::cluster_lock::ClusterLock;
use admin::data::stream::bandwidth::Bandwidth;
use admin::{Error, Failure as _, Kind};
use collections::{SortedMap, SortedSet};
use meta::backup::{Coverage, Excerpt, Job, JobStatus, PullerReport};
use meta::date::Period;
use meta::txn::backup::pull::PullEdit;
use meta::txn::edit::{Edit, sending_key};
use meta::txn::send_history::printable;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::store_addresses;
use placement::files::SERVICES;
use placement::layers::ALL_IMAGES;
use schemars::JsonSchema;
use selection::{Selection, Unit};
use serde::Serialize;
use std::sync::{Mutex, MutexGuard, PoisonError};
use support_os::Stop;
use support_os::deadline::Stopwatch;
use support_os::process::parallel_map;
use wire::PoolId;

/// The batches that are worked on at once.
const WORKERS: usize = 4;
/// The batches that each worker should get, so that one large image does not leave the others idle.
const BATCHES_PER_WORKER: usize = 4;
/// When a run that was given up is repeated, and when the sites are compared again while they disagree, in milliseconds.
const RETRY_MS: u64 = 60_000;
/// When a run is repeated for the images that have failed.
const RETRY_IMAGES_MS: u64 = 600_000;

/// The images that a run is for.
#[derive(Clone, Copy)]
pub enum RunScope<'a> {
    /// Those that have no point of the present period. Nothing is done unless the job is due.
    Due,
    All,
    /// The demoted ones that match these patterns, also if they have no standby yet.
    Demoted(&'a [String]),
}

/// What a run of a backup job has done.
#[derive(Default, Serialize, JsonSchema)]
#[schemars(rename = "BackupRun")]
pub struct RunReport {
    /// The number of images that have got a new complete point.
    pub images: u64,
    /// The number of those that took a stream. The others had not changed.
    pub streamed: u64,
    /// The bytes of data that were pulled.
    pub data_bytes: u64,
    /// The number of snapshots that were pruned here.
    pub pruned: u64,
    /// The standbys that went to the trash, because their sources were removed.
    pub retired: Vec<String>,
    /// The images that have failed, each with the reason.
    pub failures: Vec<String>,
    /// Conditions that need an administrator's attention.
    pub warnings: Vec<String>,
    /// The images that are writable at both sites. They are not pulled.
    pub split: Vec<String>,
}

/// The line among a run's failures for an image that is writable at both sites.
pub(crate) fn split_failure(image: &str) -> String {
    format!("{image}: it is writable at both sites")
}

fn lock_name(job: &str) -> String {
    format!("backup/{job}")
}

/// Whether some process is running a job.
pub(crate) fn is_running(cluster: &mut Cluster, job: &str) -> Result<bool, Error> {
    Ok(!cluster.range(&sending_key(ALL_IMAGES, &lock_name(job)))?.is_empty())
}

/// Takes a job's lease, for which it waits as long as another process has it. `on_wait` is told of that process.
pub(crate) fn lock(
    contact: &Contact,
    job: &str,
    stop: &Stop,
    on_wait: &dyn Fn(&str),
) -> Result<ClusterLock, Error> {
    let mut has_told = false;
    loop {
        let name = job.to_owned();
        let on_conflict =
            move |holder| Error::Changed { what: format!("backup job {name}, which {holder} runs,") };
        match ClusterLock::acquire(contact, ALL_IMAGES, &lock_name(job), on_conflict) {
            Err(Error::Changed { .. }) if !has_told => {
                on_wait(&format!("waiting for the run of backup job {job} that is in progress"));
                has_told = true;
            }
            Err(Error::Changed { .. }) => {}
            acquired => return acquired,
        }
        stop.check()?;
    }
}

/// Runs a job, and records the outcome at both sites. Images that fail are in the report, and are no error.
pub fn run(
    cluster: &mut Cluster,
    name: &str,
    scope: RunScope<'_>,
    stop: &Stop,
    on_wait: &dyn Fn(&str),
) -> Result<RunReport, Error> {
    JobSource::read(cluster, name)?;
    let lock = lock(&cluster.contact, name, stop, on_wait)?;

    let job = JobSource::read(cluster, name)?;
    let started_ms = cluster.clock()?.date_ms;
    if matches!(scope, RunScope::Due) && !job.status.is_due(&job.job, started_ms) {
        return Ok(RunReport::default());
    }

    let error = match run_locked(cluster, &job, scope, &lock, started_ms, stop) {
        Err(error) if !matches!(error, Error::Interrupted) => error,
        result => return result,
    };

    // This cluster answers, so one that does not is the source.
    let now_ms = cluster.clock()?.date_ms;
    let error = if error.kind() == Kind::Unreachable { OtherSite::Source.explain(error) } else { error };
    change_status(cluster, name, |status| {
        status.error = Some(printable(&error.to_string()));
        status.finished_ms = Some(now_ms);
        status.next_run_ms = next_period_ms(&job.job, now_ms).min(now_ms + RETRY_MS);
    })?;
    Err(error)
}

fn period_of(job: &Job) -> Period {
    Period { seconds: job.every_s, at_s: job.at_s }
}

fn next_period_ms(job: &Job, ms: u64) -> u64 {
    period_of(job).begin_after_ms(ms, 1)
}

fn run_locked(
    cluster: &mut Cluster,
    job: &JobSource,
    scope: RunScope<'_>,
    lock: &ClusterLock,
    started_ms: u64,
    stop: &Stop,
) -> Result<RunReport, Error> {
    let stopwatch = Stopwatch::start();
    promotion::finish(cluster)?;
    let mut local = Site::read(cluster)?;
    local.require_confirmed()?;
    upkeep::keep_writes_of_restored_standbys(cluster, job, &local, started_ms, stop)?;

    let mut source = job.connect()?;
    let remote = Site::read(&mut source)?;
    remote.require_confirmed()?;
    let is_metered = accounts::fetch(cluster, &mut source, job)?;

    let run = Run {
        job,
        scope,
        remote: &remote,
        jobs: promotion::job_names(cluster)?,
        contact: cluster.contact.clone(),
        lock,
        losses: [remote.losses, local.losses],
        role_changes: [local.role_changes, remote.role_changes],
        is_metered,
        bandwidth: job.job.bandwidth.map(Bandwidth::new),
        started_ms,
        stopwatch,
        stop,
        abort: Stop::never(),
        tally: Mutex::default(),
    };

    // A split must show before the hours that the streams may take.
    run.publish(cluster, &mut source, &local, None)?;
    if upkeep::follow_source(&run, cluster, &mut source, &local)? {
        local = Site::read(cluster)?;
    }
    if transfer::pull_parents(&run, &mut source, &local)? {
        local = Site::read(cluster)?;
    }

    prune::promoted_images(&run, cluster, &local)?;

    let selection = Selection::of(&run, &local);
    run.tally().report.failures.extend(selection.refusals.iter().cloned());
    run.pull(selection.due_units(&run));

    let Tally { mut report, fatal, .. } = std::mem::take(&mut *run.tally());
    report.split = [selection.behind, selection.ahead].concat();
    report.failures.sort();
    stop.check()?;
    if let Some(error) = fatal {
        return Err(error);
    }

    let local = Site::read(cluster)?;
    run.publish(cluster, &mut source, &local, Some(&report))?;
    Ok(report)
}

/// What the workers have found so far.
#[derive(Default)]
struct Tally {
    report: RunReport,
    /// The first error that no other image would be spared.
    fatal: Option<Error>,
    /// The source's pools in which a request has timed out. Their other images fail at once.
    silent_pools: SortedSet<PoolId>,
}

/// All that the workers of a run share.
struct Run<'a> {
    job: &'a JobSource,
    scope: RunScope<'a>,
    remote: &'a Site,
    /// The names of this cluster's jobs.
    jobs: SortedSet<String>,
    /// How this cluster is reached.
    contact: Contact,
    lock: &'a ClusterLock,
    /// How often the source's cluster and this one had given data up before the run.
    losses: [u64; 2],
    /// See `JobStatus::role_changes`.
    role_changes: [u64; 2],
    /// Some key of the source has a quota or a bill, for which the job's snapshots must not count.
    is_metered: bool,
    bandwidth: Option<Bandwidth>,
    started_ms: u64,
    stopwatch: Stopwatch,
    /// The caller's way to end the run.
    stop: &'a Stop,
    /// A worker's.
    abort: Stop,
    tally: Mutex<Tally>,
}

impl Run<'_> {
    fn name(&self) -> &str {
        &self.job.job.name
    }

    /// This cluster's time.
    fn now_ms(&self) -> u64 {
        self.started_ms + self.stopwatch.elapsed().as_millis() as u64
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_stopped(&self) -> bool {
        self.stop.is_requested() || self.abort.is_requested()
    }

    fn fail(&self, image: &str, why: impl std::fmt::Display) {
        self.tally().report.failures.push(printable(&format!("{image}: {why}")));
    }

    fn warn(&self, image: &str, warning: impl std::fmt::Display) {
        self.tally().report.warnings.push(printable(&format!("{image}: {warning}")));
    }

    /// Passes on an error that ends the run, and returns any other, which is that of one image.
    fn triage(&self, image: &Entry, error: Error) -> Result<Error, Error> {
        match (&error, error.kind()) {
            (Error::Interrupted, _)
            | (Error::Admin { .. } | Error::OtherSite { .. }, Kind::Unreachable | Kind::Denied) => {
                return Err(error);
            }
            (_, Kind::Unreachable) => drop(self.tally().silent_pools.insert(image.image.pool)),
            _ => {}
        }
        Ok(error)
    }

    fn pull(&self, units: Vec<Unit<'_>>) {
        let images: usize = units.iter().map(|unit| unit.members.len()).sum();
        let size = (images / (WORKERS * BATCHES_PER_WORKER)).clamp(1, GROUP_MAX);

        let mut batches: Vec<Vec<Unit<'_>>> = Vec::new();
        let mut room = 0;
        for unit in units {
            if unit.members.len() > room {
                batches.push(Vec::new());
                room = size;
            }
            room = room.saturating_sub(unit.members.len());
            if let Some(batch) = batches.last_mut() {
                batch.push(unit);
            }
        }

        parallel_map(&batches, WORKERS, |units| {
            if !self.is_stopped()
                && let Err(error) = batch::pull(self, units)
            {
                self.tally().fatal.get_or_insert(error);
                self.abort.request();
            }
        });
    }

    /// Records the state of the backups at both sites. `report` is given at the run's end.
    fn publish(
        &self,
        cluster: &mut Cluster,
        source: &mut Cluster,
        local: &Site,
        report: Option<&RunReport>,
    ) -> Result<(), Error> {
        let job = &self.job.job;
        let selection = Selection::of(self, local);
        let coverage = self.coverage(local, &selection);
        let master_keys = self.master_keys(source, &selection)?;
        let s3_endpoint =
            store_addresses::settings(&source.keys(&[meta::s3_endpoint::S3_ENDPOINT.to_owned()])?)?;

        let names = |names: &[String]| Excerpt::of(&Vec::from_iter(names.iter().map(|name| printable(name))));
        let now_ms = self.now_ms();
        change_status(cluster, &job.name, |status| {
            status.coverage = coverage.clone();
            status.behind = names(&selection.behind);
            status.ahead = names(&selection.ahead);
            status.s3_endpoint = s3_endpoint.clone();
            if let Some(ids) = &master_keys {
                status.master_keys.clone_from(ids);
            }
            if let Some(report) = report {
                self.record_end(status, report, now_ms);
            }
        })?;

        // The backups matter more than their report, which the source's full metadata may refuse.
        let report = PullerReport {
            every_s: job.every_s,
            coverage,
            superseded: names(&selection.ahead),
            failures: report
                .map_or_else(|| self.job.status.failures.clone(), |report| Excerpt::of(&report.failures)),
            received_ms: 0,
        };
        let edit = PullEdit::Report { puller: self.job.puller.clone(), report: Some(Box::new(report)) };
        if let Err(error) = source.edit::<()>(Edit::Pull(edit)) {
            tracing::warn!("the source of backup job {} will not know of this run: {error}", job.name);
        }
        Ok(())
    }

    fn record_end(&self, status: &mut JobStatus, report: &RunReport, now_ms: u64) {
        status.error = None;
        status.finished_ms = Some(now_ms);
        status.failures = Excerpt::of(&report.failures);
        status.warnings = Excerpt::of(&report.warnings);

        // A run for some images leaves the schedule to the next one.
        if matches!(self.scope, RunScope::Demoted(_)) {
            return;
        }

        let mut next_run_ms = next_period_ms(&self.job.job, self.started_ms);
        if !report.split.is_empty() {
            next_run_ms = next_run_ms.min(now_ms + RETRY_MS);
        }
        if !report.failures.is_empty() {
            next_run_ms = next_run_ms.min(now_ms + RETRY_IMAGES_MS);
        }
        status.next_run_ms = next_run_ms;
        status.role_changes = self.role_changes;
    }

    fn coverage(&self, local: &Site, selection: &Selection<'_>) -> Coverage {
        let job = &self.job.job;
        let mut times: SortedMap<u64, u64> = SortedMap::new();
        let mut uncovered = 0;
        let mut count = |point_ms: Option<u64>, created_ms: u64| {
            let waiting_since_ms = created_ms.max(job.created_ms).min(self.started_ms);
            *times.entry(point_ms.unwrap_or(waiting_since_ms)).or_default() += 1;
            uncovered += u64::from(point_ms.is_none());
        };

        let mut counted = SortedSet::new();
        for member in &selection.members {
            count(member.local.and_then(|entry| entry.replica.point_ms), member.remote.image.created_ms);
            counted.extend(member.local.map(Entry::id));
        }
        // The source may hide an image, or have a lower term. Its standby ages all the same.
        for entry in
            local.standbys().filter(|entry| entry.belongs_to(&job.name) && !counted.contains(&entry.id()))
        {
            count(entry.replica.point_ms, entry.image.created_ms);
        }
        Coverage::of(&times, uncovered, self.started_ms)
    }

    /// The master keys that the stores' objects may need. `None` while no service of the source says.
    fn master_keys(
        &self,
        source: &mut Cluster,
        selection: &Selection<'_>,
    ) -> Result<Option<Vec<String>>, Error> {
        let is_store =
            |entry: &Entry| placement::files::Kind::of(entry.name()) == Some(placement::files::Kind::Store);
        if !selection.members.iter().any(|member| is_store(member.remote)) {
            return Ok(Some(Vec::new()));
        }

        let view = source.keys(&[SERVICES.to_owned()])?.view()?;
        let lists = Vec::from_iter(view.files.records.values().filter_map(|record| record.master_keys()));
        let ids = SortedSet::from_iter(lists.iter().copied().flatten().map(|id| printable(id)));
        Ok((!lists.is_empty()).then(|| ids.into_iter().take(meta::backup::COVERAGE_TIMES_MAX).collect()))
    }
}
