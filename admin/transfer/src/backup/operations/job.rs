//! Creating, running and removing a backup job.

use super::job_plan::{PlannedJob, reach_source, stored_job};
use super::{key_of, require_no_failures, warning_notes};
use crate::backup::run::{self, RunReport, RunScope};
use crate::backup::site::Snapshots;
use crate::backup::source::JobSource;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::fields::{OrNone, SecretText};
use admin_cluster::operation::{
    ApplyResult, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteRate, ByteSize, Lifetime, TimeOfDay};
use clap::Args;
use meta::backup::txn::jobs;
use meta::backup::txn::pull::{PullEdit, snapshot_owner};
use meta::backup::{Job, PULLERS};
use meta::date::{DAY_S, HOUR_S, MONTH_S, WEEK_S};
use meta::txn::edit::Edit;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{AdminError, counted, some_of};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The daily points that a new job keeps if it is given no rule.
const DEFAULT_DAILY: u32 = 7;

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
    /// Take the place of the job of this name, with all settings given again. Its copies and further schedules stay, and so do its
    /// rules unless any is given.
    #[arg(long)]
    #[serde(default)]
    pub replace: bool,
}

impl CreateJob {
    /// `Job::keep_last` and `Job::keep`. Rules that nobody has mentioned must not cost a job that is replaced its points.
    fn retention(&self, former: Option<&Job>) -> Result<(u32, BTreeMap<u64, u32>), Error> {
        let counts = [self.keep, self.hourly, self.daily, self.weekly, self.monthly];
        require(!counts.contains(&Some(0)), "keep 0 points", "leave that rule out")?;
        if counts.iter().all(Option::is_none) {
            return Ok(match former {
                Some(former) => (former.keep_last, former.keep.clone()),
                None => (0, [(DAY_S, DEFAULT_DAILY)].into()),
            });
        }

        let rules =
            [(HOUR_S, self.hourly), (DAY_S, self.daily), (WEEK_S, self.weekly), (MONTH_S, self.monthly)];
        let periods = rules.into_iter().filter_map(|(period_s, count)| Some((period_s, count?)));
        Ok((self.keep.unwrap_or(0), periods.collect()))
    }
}

impl Operation for CreateJob {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedJob;
    type Reply = Job;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        jobs::check_name(&self.name).map_err(AdminError::from)?;
        let former = stored_job(cluster, &self.name)?;
        let (keep_last, keep) = self.retention(former.as_ref())?;

        let key = key_of(self.from_key_file.as_deref(), self.from_key.as_ref())?;
        let (mut source, source_id) = reach_source(cluster, &self.from, key)?;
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
            schedules: former.map(|former| former.schedules).unwrap_or_default(),
            bandwidth: self.bandwidth.map(|limit| limit.or_zero(|rate| rate.0)).filter(|rate| *rate > 0),
            created_ms: cluster.clock()?.date_ms,
        };
        PlannedJob::plan(cluster, Some(&mut source), job, key, self.replace)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedJob) -> ApplyResult<Self> {
        planned.apply(cluster, self.replace)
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

    /// The long name of the job that pulls from this cluster.
    fn puller(&self, cluster: &mut Cluster) -> Result<String, Error> {
        let backups = cluster.keys(&[PULLERS.to_owned()])?.view()?.backups;
        let puller =
            backups.find_puller(&self.name).ok_or_else(|| AdminError::not_found(jobs::NOUN, &self.name))?;
        Ok(puller.to_owned())
    }
}

impl Operation for RemoveJob {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let what = format!("remove backup job {}", self.name);
        if self.is_at_source() {
            self.puller(cluster)?;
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
            let puller = self.puller(cluster)?;
            forget_puller(cluster, &puller)?;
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
