//! One run of a job. It relies on no state of its own: each step follows from the records of both sites, so it continues from
//! wherever the last one was cut off.
//!
//! `selection` compares the two lists of images, and `upkeep` follows removals and renames. Then a few workers each take a `batch` of
//! groups: they snapshot them, bring what differs by `transfer`, complete the points, and `prune`. The streams
//! share the pools' `room`, and `record` tells both sites of the run.

mod batch;
mod prune;
mod record;
mod room;
mod selection;
mod snapshots;
mod transfer;
mod upkeep;

use super::site::{Entry, Site};
use super::source::{JobSource, OtherSite};
use super::{accounts, promotion};
use crate::stream::bandwidth::Bandwidth;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::cluster_lock::ClusterLock;
use admin_cluster::{Error, Failure as _, Kind};
use meta::backup::Timetable;
use meta::backup::txn::send_history::printable;
use meta::txn::snapshots::GROUP_MAX;
use placement::layers::ALL_IMAGES;
use placement::trouble::LOST;
use room::Reservations;
use schemars::JsonSchema;
use selection::{Selection, Unit};
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use support_os::Stop;
use support_os::deadline::Stopwatch;
use support_os::process::parallel_map;
use wire::PoolId;

/// The batches that are worked on at once.
const WORKERS: usize = 4;
/// The batches that each worker should get, so that one large image does not leave the others idle.
const BATCHES_PER_WORKER: usize = 4;
/// When a run is repeated for the images that have failed or are late, in milliseconds.
pub(crate) const RETRY_IMAGES_MS: u64 = 600_000;

/// The images that a run is for.
#[derive(Clone, Copy)]
pub enum RunScope<'a> {
    /// Those that have no point of the present period of one of their schedules. Nothing is done unless the job is due.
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
    /// It has stopped early, because a schedule with a shorter period was due.
    #[serde(skip)]
    pub(crate) has_given_way: bool,
}

/// The line among a run's failures for an image that is writable at both sites.
pub fn split_failure(image: &str) -> String {
    format!("{image}: it is writable at both sites")
}

fn lock_name(job: &str) -> String {
    format!("backup/{job}")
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

/// Runs a job, and records the outcome at both sites. Images that fail are in the report, and are not an error.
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
        Ok(report) => return Ok(report),
        Err(error) => error,
    };

    // If this cluster takes the record, then one that does not answer is the source.
    let error = if error.kind() == Kind::Unreachable { OtherSite::Source.explain(error) } else { error };
    record::given_up(cluster, &job, scope, started_ms, &error)?;
    Err(error)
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
    let heartbeat = record::start_heartbeat(&cluster.contact, &job.job.name)?;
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
        timetable: job.job.timetable(),
        remote: &remote,
        jobs: promotion::job_names(cluster)?,
        contact: cluster.contact.clone(),
        lock,
        losses: [remote.losses, local.losses],
        role_changes: [local.role_changes, remote.role_changes],
        is_metered,
        has_damage: !cluster.first_page(LOST)?.items.is_empty(),
        bandwidth: job.job.bandwidth.map(Bandwidth::new),
        reservations: Reservations::default(),
        give_way_ms: OnceLock::new(),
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
    if upkeep::enrol(&run, cluster, &local)? {
        local = Site::read(cluster)?;
    }
    if transfer::pull_parents(&run, &mut source, &local)? {
        local = Site::read(cluster)?;
    }

    prune::promoted_images(&run, cluster, &local)?;

    let selection = Selection::of(&run, &local);
    run.tally().report.failures.extend(selection.refusals.iter().cloned());
    run.pull(selection.units(&run));
    prune::excluded_images(&run, &mut source, &local, &selection.excluded)?;

    let Tally { mut report, fatal, .. } = std::mem::take(&mut *run.tally());
    report.warnings.extend(selection.describe_idle_schedules(&job.job));
    report.split = [selection.behind, selection.ahead].concat();
    report.warnings.extend(local.describe_orphans(&job.job, &remote));
    report.failures.sort();
    stop.check()?;
    if let Some(error) = fatal {
        return Err(error);
    }

    // A beat after the end would make the job look busy.
    drop(heartbeat);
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
    silent_pools: BTreeSet<PoolId>,
}

/// All that the workers of a run share.
struct Run<'a> {
    job: &'a JobSource,
    scope: RunScope<'a>,
    timetable: Timetable,
    remote: &'a Site,
    /// The names of this cluster's jobs.
    jobs: BTreeSet<String>,
    /// How this cluster is reached.
    contact: Contact,
    lock: &'a ClusterLock,
    /// How often the source's cluster and this one had given data up before the run.
    losses: [u64; 2],
    /// See `JobStatus::role_changes`.
    role_changes: [u64; 2],
    /// Some key of the source has a quota or a bill, for which the job's snapshots must not count.
    is_metered: bool,
    /// This cluster has lost blocks of some image.
    has_damage: bool,
    bandwidth: Option<Bandwidth>,
    reservations: Reservations,
    /// See `Run::gives_way`.
    give_way_ms: OnceLock<u64>,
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

    /// Whether work for a schedule with this period is left to the next run, because a more frequent one is due. So a night's streams do
    /// not hold up an hourly database. The first such work always goes ahead, and the slower schedule cannot starve.
    fn gives_way(&self, every_s: u64) -> bool {
        if !matches!(self.scope, RunScope::Due) || every_s <= self.timetable.every_s() {
            return false;
        }

        let now_ms = self.now_ms();
        let is_due = now_ms >= *self.give_way_ms.get_or_init(|| self.timetable.next_run_ms(now_ms));
        self.tally().report.has_given_way |= is_due;
        is_due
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
                && !units.first().is_some_and(|unit| unit.is_due && self.gives_way(unit.every_s))
                && let Err(error) = batch::pull(self, units)
            {
                self.tally().fatal.get_or_insert(error);
                self.abort.request();
            }
        });
    }
}
