//! Changing single settings of a backup job.

use super::job_plan::{PlannedJob, reach_source};
use super::key_of;
use crate::backup::source::JobSource;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::fields::{OrNone, SecretText};
use admin_cluster::operation::{ApplyResult, Operation, Outcome, PlanResult, Planned, RequiredRole, require};
use admin_cluster::units::{ByteRate, Count, Lifetime, TimeOfDay};
use clap::Args;
use meta::backup::{Job, Schedule};
use meta::date::{DAY_S, HOUR_S, MONTH_S, WEEK_S};
use meta::txn::AdminError;
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Changes the settings of a backup job that are given, and leaves the others as they are.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetJob {
    /// The job's name.
    pub name: String,
    /// The control addresses of the source's nodes, or those of a cluster that has taken its place.
    #[arg(long, value_name = "HOST:PORT[,…]")]
    pub from: Option<String>,
    /// The file with a new key of the source, whose role is backup.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub from_key_file: Option<PathBuf>,
    /// A new key of the source, whose role is backup.
    #[arg(skip)]
    pub from_key: Option<SecretText>,
    /// Give the images, the period and the rules to the further schedule of this name, which is added if it is new.
    #[arg(long, value_name = "NAME")]
    pub schedule: Option<String>,
    /// Remove the further schedule of this name.
    #[arg(long, value_name = "NAME")]
    pub remove_schedule: Option<String>,
    /// Replace the patterns of the images; once for each. '*' is all.
    #[arg(long = "image", value_name = "PATTERN")]
    #[serde(default)]
    pub images: Vec<String>,
    /// The period of the runs.
    #[arg(long, value_name = "TIME")]
    pub every: Option<Lifetime>,
    /// The time of day from which the periods count, in UTC.
    #[arg(long, value_name = "HH:MM")]
    pub start: Option<TimeOfDay>,
    /// Keep this many of the newest points.
    #[arg(long, value_name = "N|none")]
    pub keep: Option<OrNone<Count>>,
    /// Keep this many hourly points.
    #[arg(long, value_name = "N|none")]
    pub hourly: Option<OrNone<Count>>,
    /// Keep this many daily points.
    #[arg(long, value_name = "N|none")]
    pub daily: Option<OrNone<Count>>,
    /// Keep this many weekly points.
    #[arg(long, value_name = "N|none")]
    pub weekly: Option<OrNone<Count>>,
    /// Keep this many monthly points.
    #[arg(long, value_name = "N|none")]
    pub monthly: Option<OrNone<Count>>,
    /// The pool of new copies. With none, it is that with the name of the original's, or the only one.
    #[arg(short, long, value_name = "POOL|none")]
    pub pool: Option<OrNone<String>>,
    /// Pull at most this many bytes per second, like 200MiB.
    #[arg(long, value_name = "RATE|none")]
    pub bandwidth: Option<OrNone<ByteRate>>,
}

/// The points that a rule keeps, or `None` if it is dropped.
fn count_of(OrNone(count): OrNone<Count>) -> Result<Option<u32>, Error> {
    let Some(Count(count)) = count else { return Ok(None) };
    require(count > 0, "keep 0 points", "write none to drop that rule")?;

    let too_many = |_| Error::refused(format!("keep {count} points"), "no image has room for so many");
    Ok(Some(u32::try_from(count).map_err(too_many)?))
}

impl SetJob {
    /// The patterns that were given. `*` alone is stored as no pattern at all.
    fn patterns(&self) -> Option<Vec<String>> {
        match self.images.as_slice() {
            [] => None,
            [only] if only == "*" => Some(Vec::new()),
            _ => Some(self.images.clone()),
        }
    }

    fn change_schedule(&self, schedule: &mut Schedule) -> Result<(), Error> {
        if let Some(every) = self.every {
            schedule.every_s = every.0;
        }
        if let Some(start) = self.start {
            schedule.at_s = start.0;
        }
        if let Some(rule) = self.keep {
            schedule.keep_last = count_of(rule)?.unwrap_or(0);
        }

        let rules =
            [(HOUR_S, self.hourly), (DAY_S, self.daily), (WEEK_S, self.weekly), (MONTH_S, self.monthly)];
        for (period_s, rule) in rules {
            let Some(rule) = rule else { continue };
            match count_of(rule)? {
                Some(count) => schedule.keep.insert(period_s, count),
                None => schedule.keep.remove(&period_s),
            };
        }
        Ok(())
    }

    fn change_own_schedule(&self, job: &mut Job) -> Result<(), Error> {
        let mut own = job.own_schedule();
        self.change_schedule(&mut own)?;

        job.every_s = own.every_s;
        job.at_s = own.at_s;
        job.keep_last = own.keep_last;
        job.keep = own.keep;
        if let Some(patterns) = self.patterns() {
            job.images = patterns;
        }
        Ok(())
    }

    fn change_further_schedule(&self, job: &mut Job, name: &str) -> Result<(), Error> {
        let index = match job.schedules.iter().position(|schedule| schedule.name == name) {
            Some(index) => index,
            None => {
                require(
                    self.every.is_some(),
                    &format!("add schedule {name}"),
                    "give its period with --every",
                )?;
                job.schedules.push(Schedule {
                    name: name.to_owned(),
                    images: Vec::new(),
                    every_s: 0,
                    at_s: job.at_s,
                    keep_last: 0,
                    keep: BTreeMap::new(),
                });
                job.schedules.len() - 1
            }
        };

        let schedule = &mut job.schedules[index];
        if let Some(patterns) = self.patterns() {
            schedule.images = patterns;
        }
        self.change_schedule(schedule)
    }

    /// The job with the settings that are given, but for its source.
    fn changed(&self, former: &Job) -> Result<Job, Error> {
        let mut job = former.clone();
        if let Some(name) = &self.remove_schedule {
            let known = Vec::from_iter(job.schedules.iter().map(|schedule| schedule.name.clone()));
            if !known.contains(name) {
                return Err(AdminError::NotFound { kind: "schedule", name: name.clone(), known }.into());
            }
            job.schedules.retain(|schedule| schedule.name != *name);
        }

        match &self.schedule {
            Some(name) => self.change_further_schedule(&mut job, name)?,
            None => self.change_own_schedule(&mut job)?,
        }
        if let Some(OrNone(pool)) = &self.pool {
            job.pool.clone_from(pool);
        }
        if let Some(OrNone(rate)) = self.bandwidth {
            job.bandwidth = rate.map(|rate| rate.0).filter(|rate| *rate > 0);
        }
        Ok(job)
    }
}

impl Operation for SetJob {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedJob;
    type Reply = Job;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let former = JobSource::read(cluster, &self.name)?;
        let mut job = self.changed(&former.job)?;

        let new_key = key_of(self.from_key_file.as_deref(), self.from_key.as_ref())?;
        let is_about_source = self.from.is_some() || new_key.is_some() || !self.images.is_empty();
        if job == former.job && !is_about_source {
            let text = format!("backup job {} has these settings already", job.name);
            return Ok(Planned::unchanged(Outcome::new(job, text)));
        }

        // Rules can be changed while the source is away, as when the target has run out of room.
        let key = new_key.or(former.key);
        let mut source = None;
        if is_about_source {
            job.from = self.from.clone().unwrap_or(job.from);
            let (reached, id) = reach_source(cluster, &job.from, key)?;
            require(
                id == job.source || self.from.is_some(),
                &format!("pull from cluster {id}, which answers at {}", job.from),
                "if it has taken the source's place, name it with --from",
            )?;

            job.source = id;
            source = Some(reached);
        }

        let may_replace = true;
        PlannedJob::plan(cluster, source.as_mut(), job, key, may_replace)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedJob) -> ApplyResult<Self> {
        let may_replace = true;
        planned.apply(cluster, may_replace)
    }
}
