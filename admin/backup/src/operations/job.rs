//! Creating, running and removing a backup job.

use super::{contact_of, key_of, require_no_failures, warning_notes};
use crate::points::kept_max;
use crate::run::{self, RunReport, RunScope};
use crate::site::{Entry, Site, Snapshots};
use crate::source::{JobSource, identify};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::operations::fields::{OrNone, SecretText};
use admin::operations::{
    ApplyResult, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, require,
};
use admin::plan::Plan;
use admin::units::{ByteRate, ByteSize, Lifetime, TimeOfDay};
use clap::Args;
use collections::{SortedMap, SortedSet};
use meta::backup::{Excerpt, Job, PULLERS};
use meta::date::{DAY_S, HOUR_S, MONTH_S, WEEK_S};
use meta::txn::backup::jobs;
use meta::txn::backup::pull::{PullEdit, snapshot_owner};
use meta::txn::edit::Edit;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{AdminError, counted, format_seconds, some_of};
use placement::layers::SNAPSHOTS_MAX;
use placement::{Node, key};
use schemars::JsonSchema;
use serde::Deserialize;
use std::path::PathBuf;

/// The daily points that a job keeps if it is given no rule.
const DEFAULT_DAILY: u32 = 7;
/// The metadata of one point, in bytes.
const POINT_BYTES: u64 = 450;
/// The points of a job may take this fraction of the metadata's space, which holds two copies and a log.
const METADATA_SHARE: u64 = 4;
/// The snapshots that a standby needs besides its points.
const SPARE_SNAPSHOTS: u64 = 16;

/// Creates a job that pulls the images of another cluster into this one.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateJob {
    /// The job's name.
    pub name: String,
    /// The control addresses of the source's nodes.
    #[arg(long, value_name = "HOST:PORT[,…]")]
    pub from: String,
    /// The file with a key of the source whose role is backup. The job keeps the key.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub from_key_file: Option<PathBuf>,
    /// A key of the source whose role is backup. The job keeps it.
    #[arg(skip)]
    pub from_key: Option<SecretText>,
    /// The period of the runs [default: 1d].
    #[arg(long, value_name = "TIME")]
    pub every: Option<Lifetime>,
    /// The time of day from which the periods count, in UTC [default: 00:00].
    #[arg(long, value_name = "HH:MM")]
    pub start: Option<TimeOfDay>,
    /// Keep this many of the newest points. Without any rule, 7 daily ones are kept.
    #[arg(long, value_name = "N")]
    pub keep: Option<u32>,
    /// Keep this many hourly points.
    #[arg(long, value_name = "N")]
    pub hourly: Option<u32>,
    /// Keep this many daily points.
    #[arg(long, value_name = "N")]
    pub daily: Option<u32>,
    /// Keep this many weekly points.
    #[arg(long, value_name = "N")]
    pub weekly: Option<u32>,
    /// Keep this many monthly points.
    #[arg(long, value_name = "N")]
    pub monthly: Option<u32>,
    /// Copy only the images that fit this pattern, as in a key; once for each [default: all].
    #[arg(long = "image", value_name = "PATTERN")]
    #[serde(default)]
    pub images: Vec<String>,
    /// The pool of the copies [default: that with the name of the original's, or the only one].
    #[arg(short, long)]
    pub pool: Option<String>,
    /// Pull at most this many bytes per second, like 200MiB [default: none].
    #[arg(long, value_name = "RATE|none")]
    pub bandwidth: Option<OrNone<ByteRate>>,
    /// Take the place of the job of this name, with all settings given again. Its copies stay.
    #[arg(long)]
    #[serde(default)]
    pub replace: bool,
}

impl CreateJob {
    fn retention(&self) -> (u32, SortedMap<u64, u32>) {
        let counts =
            [(HOUR_S, self.hourly), (DAY_S, self.daily), (WEEK_S, self.weekly), (MONTH_S, self.monthly)];
        let mut periods =
            SortedMap::from_iter(counts.into_iter().filter_map(|(period_s, count)| Some((period_s, count?))));
        if periods.is_empty() && self.keep.is_none() {
            periods.insert(DAY_S, DEFAULT_DAILY);
        }
        (self.keep.unwrap_or(0), periods)
    }

    fn check_numbers(&self) -> Result<(), Error> {
        let counts = [self.keep, self.hourly, self.daily, self.weekly, self.monthly];
        require(!counts.contains(&Some(0)), "keep 0 points", "leave that rule out")?;
        require(self.every.is_none_or(|every| every.0 > 0), "run a job every 0 s", "give a period like 1h")
    }
}

/// Refuses a job whose points would not fit.
fn check_room(cluster: &mut Cluster, job: &Job, images: usize) -> Result<(), Error> {
    let points = kept_max(job);
    if points + SPARE_SNAPSHOTS > SNAPSHOTS_MAX as u64 {
        let why = format!("a job keeps at most {} of each image", SNAPSHOTS_MAX as u64 - SPARE_SNAPSHOTS);
        return Err(Error::refused(format!("keep {points} points"), why));
    }

    let needed = images as u64 * points * POINT_BYTES;
    let smallest = cluster.list::<Node>(key::NODES)?.iter().filter_map(|node| node.meta_bytes).min();
    match smallest.map(|bytes| bytes / METADATA_SHARE) {
        Some(room) if needed > room => Err(Error::NoRoom {
            what: format!("keep {points} points of {}", counted(images, "image", "images")),
            why: format!(
                "they take {} of metadata, and this cluster has room for {}",
                ByteSize(needed),
                ByteSize(room)
            ),
        }),
        _ => Ok(()),
    }
}

/// Says what to type if images here have the names that new standbys need, as those of two `drystone start` do.
fn describe_taken_names(local: &Site, remote: &Site, job: &Job) -> Option<String> {
    let is_new = |entry: &&Entry| {
        entry.matches(&job.images)
            && !entry.image.standby
            && !entry.is_drill()
            && local.find_live(entry.identity()).is_none()
    };
    let wanted = SortedSet::from_iter(remote.live().filter(is_new).map(Entry::name));

    // A run frees the names of its own standbys.
    let in_the_way = local.live().filter(|entry| !entry.image.standby && wanted.contains(entry.name()));
    let commands = Vec::from_iter(in_the_way.map(Entry::trash_command));
    (!commands.is_empty()).then(|| {
        format!(
            "images of the source are not copied while others have their names here. If those are not needed, this frees the names: {}",
            Excerpt::of(&commands).joined(", ")
        )
    })
}

pub struct PlannedJob {
    job: Job,
    /// The text of its key.
    key: Option<String>,
    /// The warnings of a plan that is not shown.
    warnings: Vec<String>,
}

impl Operation for CreateJob {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedJob;
    type Reply = Job;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        jobs::check_name(&self.name).map_err(AdminError::from)?;
        self.check_numbers()?;

        let key = key_of(self.from_key_file.as_deref(), self.from_key.as_ref())?;
        let key_text = key.as_ref().map(|key| key.reveal());
        let mut source = contact_of(&self.from, key)?.connect()?;
        let source_id = identify(&mut source)?;
        require(
            source_id != cluster.id()?,
            "pull from this very cluster",
            "create the job in the one that is to keep the backups",
        )?;

        let (keep_last, keep) = self.retention();
        let job = Job {
            name: self.name.clone(),
            from: self.from.clone(),
            source: source_id,
            images: self.images.clone(),
            pool: self.pool.clone(),
            every_s: self.every.map_or(DAY_S, |every| every.0),
            at_s: self.start.map_or(0, |start| start.0),
            keep_last,
            keep,
            bandwidth: self.bandwidth.map(|limit| limit.or_zero(|rate| rate.0)).filter(|rate| *rate > 0),
            created_ms: cluster.clock()?.date_ms,
        };
        let keys = cluster.keys(&jobs::reads(&job.name))?;
        jobs::create(&keys, &job, key_text.as_deref(), self.replace)?;

        let remote = Site::read(&mut source)?;
        let images = remote.live().filter(|entry| entry.matches(&job.images)).count();
        check_room(cluster, &job, images)?;

        let effect = format!(
            "every {} it pulls {}, and keeps up to {} of each",
            format_seconds(job.every_s),
            counted(images, "image", "images"),
            counted(kept_max(&job), "point", "points")
        );
        let mut plan = Plan::new(format!("create backup job {}", job.name), effect);
        for pattern in &job.images {
            if !remote.live().any(|entry| entry.matches(std::slice::from_ref(pattern))) {
                plan.warn(format_args!(
                    "no image of the source fits {pattern} yet; file systems are fs/NAME, and stores s3/NAME"
                ));
            }
        }
        if let Some(warning) = describe_taken_names(&Site::read(cluster)?, &remote, &job) {
            plan.warn(warning);
        }
        if key_text.is_none() {
            plan.warn("the source is open, so the connection is not encrypted");
        }
        if cluster.range(placement::access::ACCESS)?.iter().all(|item| item.key != placement::access::ACCESS)
        {
            plan.warn("this cluster is open, so whoever reaches it can read and remove the backups");
        }
        if cluster.range(placement::files::SERVICES)?.is_empty() {
            plan.warn(
                "no `drystone serve` runs here, and without one only `drystone backup run` runs the job",
            );
        }

        if crate::promotion::job_names(cluster)?.contains(&job.name) {
            plan.warn("the next run prunes the points that the new rules do not keep");
            return Ok(Planned::Confirm(PlannedJob { job, key: key_text, warnings: Vec::new() }, plan));
        }
        Ok(Planned::Proceed(PlannedJob { job, key: key_text, warnings: plan.warnings.clone() }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedJob) -> ApplyResult<Self> {
        let PlannedJob { job, key, warnings } = planned;
        let reads = jobs::reads(&job.name);
        cluster
            .apply("the backup job", &reads, |keys| jobs::create(keys, &job, key.as_deref(), self.replace))?;

        let text = format!("created backup job {}: `drystone backup ls` shows how far it is", job.name);
        Ok(Outcome { notes: warnings, reply: job, text })
    }
}

/// Gives every image of a job a new point now.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RunJob {
    /// The job's name.
    pub name: String,
}

impl Operation for RunJob {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = RunReport;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let from = JobSource::read(cluster, &self.name)?.job.from;
        let effect = format!("it pulls what has changed from {from}, and prunes by its rules");
        Ok(Planned::Proceed((), Plan::new(format!("run backup job {}", self.name), effect)))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, (): ()) -> ApplyResult<Self> {
        let report =
            run::run(cluster, &self.name, RunScope::All, &context.stop()?, &|text| context.note(text))?;

        let split = report.split.iter().map(|name| run::split_failure(name));
        require_no_failures("back up", &Vec::from_iter(report.failures.iter().cloned().chain(split)))?;

        let mut text = format!(
            "backed up {}, of which {} had changed: pulled {}, pruned {}",
            counted(report.images, "image", "images"),
            report.streamed,
            ByteSize(report.data_bytes),
            counted(report.pruned, "snapshot", "snapshots")
        );
        if !report.retired.is_empty() {
            text += &format!(
                "\nmoved to the trash, as the source has removed them: {}",
                some_of(&report.retired)
            );
        }
        Ok(Outcome { notes: warning_notes(&report.warnings), reply: report, text })
    }
}

/// Removes a backup job. Its copies stay.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveJob {
    /// The job's name, as `backup ls` shows it. At its source, this removes only the job's report and snapshots.
    pub name: String,
}

/// Removes a job's snapshots and its report from its source.
fn forget_puller(source: &mut Cluster, puller: &str) -> Result<(), Error> {
    let owner = snapshot_owner(puller);
    let images = Vec::from_iter(source.images()?.iter().map(|image| image.id));

    for some in images.chunks(GROUP_MAX) {
        let snapshots = Snapshots::read(source, some)?;
        let all = some.iter().flat_map(|image| snapshots.of(*image));
        let own = all.filter(|snapshot| snapshot.sent_to.as_ref() == Some(&owner));
        for going in
            Vec::from_iter(own.map(|snapshot| (snapshot.image, snapshot.lineage.layer))).chunks(GROUP_MAX)
        {
            source.edit::<()>(Edit::Pull(PullEdit::RemoveSnapshots {
                puller: puller.to_owned(),
                snapshots: going.to_vec(),
            }))?;
        }
    }
    source.edit(Edit::Pull(PullEdit::Report { puller: puller.to_owned(), report: None }))
}

impl RemoveJob {
    fn is_at_source(&self) -> bool {
        self.name.contains('@')
    }
}

impl Operation for RemoveJob {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let what = format!("remove backup job {}", self.name);
        if self.is_at_source() {
            if cluster.range(PULLERS)?.iter().all(|item| item.key.strip_prefix(PULLERS) != Some(&self.name)) {
                return Err(AdminError::not_found(jobs::NOUN, &self.name).into());
            }
            let effect = "its snapshots and its report go; if it still runs, it pulls everything again until its key is removed";
            return Ok(Planned::Confirm((), Plan::with(what, [effect])));
        }

        jobs::remove(&cluster.keys(&jobs::reads(&self.name))?, &self.name)?;
        let effects = [
            "no further backups are made, and none is pruned",
            "its copies stay as standbys, and its copies of the source's keys and quotas go",
        ];
        Ok(Planned::Confirm((), Plan::with(what, effects)))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, (): ()) -> ApplyResult<Self> {
        let name = &self.name;
        let mut outcome = done(format!("removed backup job {name}"))?;
        if self.is_at_source() {
            forget_puller(cluster, name)?;
            return Ok(outcome);
        }

        let job = JobSource::read(cluster, name);
        cluster.apply("the backup job", &jobs::reads(name), |keys| jobs::remove(keys, name))?;

        // A run in progress would take new snapshots.
        let _lock = run::lock(&cluster.contact, name, &context.stop()?, &|text| context.note(text))?;
        if let Err(error) = job.and_then(|job| forget_puller(&mut job.connect()?, &job.puller)) {
            let puller = meta::backup::puller_name(name, cluster.id()?);
            outcome.notes.push(format!(
                "warning: its source keeps its snapshots ({error}): run `drystone backup rm {puller}` there"
            ));
        }
        Ok(outcome)
    }
}
