//! Making standbys writable: after the other site has demoted its images, or by force because it is lost.

use super::{matching, require_no_failures, require_whole_groups, time_of, warning_notes};
use crate::backup::commit::commit_to_images;
use crate::backup::points::{Choice, describe_returning_keys};
use crate::backup::promotion::{self, accounts_for, candidates, is_unowned, job_names, retired_since};
use crate::backup::request::describe_uncopied;
use crate::backup::run::{self, RunScope};
use crate::backup::site::{Entry, Site, Snapshots};
use crate::backup::source::JobSource;
use crate::backup::{accounts, takeover};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use admin_reports::audit::Since;
use clap::Args;
use meta::backup::txn::accounts::{self as rules, Activation};
use meta::backup::txn::copies::identity;
use meta::backup::txn::standby::Standby;
use meta::backup::txn::{jobs, roles};
use meta::backup::{PROMOTION, Promotion};
use meta::txn::{counted, some_of};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;

/// Makes standbys writable, with their sources' settings, keys and quotas.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Promote {
    /// The job whose standbys are promoted. Without it, --force promotes those that belong to no job.
    pub job: Option<String>,
    /// Promote only the images that fit this pattern, as in a key; once for each [default: all].
    #[arg(long = "image", value_name = "PATTERN")]
    #[serde(default)]
    pub images: Vec<String>,
    /// Do not ask the source, which is lost. What it has written since the last point is not here.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
    /// Go back to the last point up to this date, or this long ago, like 2d. Later points stay as snapshots.
    #[arg(long, value_name = "TIME", requires = "force", value_parser = super::parse_time)]
    #[serde(default, deserialize_with = "super::deserialize_time")]
    #[schemars(with = "Option<String>")]
    pub at: Option<Since>,
}

impl Promote {
    /// The standbys that it is about, and their points.
    fn choose<'a>(
        &self,
        cluster: &mut Cluster,
        site: &'a Site,
        promotion: &Promotion,
    ) -> Result<Choice<'a>, Error> {
        let all = candidates(site, promotion, &job_names(cluster)?);
        let chosen = matching(&all, &self.images, "promote")?;
        require_whole_groups(&all, &self.images, "promote", |entry| entry.replica.group.clone())?;

        let choice = Choice::read(cluster, &chosen, promotion.at_ms)?;
        require(
            choice.all().next().is_some(),
            "promote anything",
            "there is no standby with such a point: see `drystone backup ls`",
        )?;
        Ok(choice)
    }

    /// Names the copies that `--at` cannot take out of the trash.
    fn describe_retired(&self, site: &Site, promotion: &Promotion) -> Option<String> {
        let (_, blocked) = retired_since(site, promotion);
        let names =
            Vec::from_iter(blocked.into_iter().filter(|entry| entry.matches(&self.images)).map(Entry::name));
        (!names.is_empty()).then(|| {
            format!(
                "the source has removed these since, and other images have taken their place, so they stay in the trash here: {}. `drystone trash restore` brings one back under another name, with its points as snapshots",
                some_of(&names)
            )
        })
    }

    fn plan_by_force(&self, cluster: &mut Cluster, promotion: &Promotion) -> Result<Plan, Error> {
        let site = Site::read(cluster)?;
        site.require_confirmed()?;
        let in_trash = self.describe_retired(&site, promotion);
        let choice = match (self.choose(cluster, &site, promotion), &in_trash) {
            (Err(error), Some(in_trash)) => {
                return Err(Error::refused("promote them", format!("{error}; {in_trash}")));
            }
            (choice, _) => choice?,
        };

        let what = format!("promote {}", choice.describe(cluster.clock()?.date_ms));
        let mut plan = Plan::with(what, ["they become writable, with the settings of their sources"]);
        let retired = choice.all().map(|chosen| chosen.entry).filter(|entry| entry.is_retired());
        let retired = Vec::from_iter(retired.map(Entry::name));
        if !retired.is_empty() {
            plan.extend([format!(
                "these return from the trash, as the source has removed them since: {}",
                some_of(&retired)
            )]);
        }

        plan.warn("what the source has written since is not here; if it still runs, both sites take writes until it is demoted");
        let promoted = Vec::from_iter(choice.all().map(|chosen| chosen.entry));
        for last in Choice::read(cluster, &promoted, None)?.all() {
            plan.extend(
                describe_returning_keys(cluster, last.entry, &last.point).map(admin_cluster::plan::warning),
            );
        }
        for warning in choice.warnings().into_iter().chain(in_trash) {
            plan.warn(warning);
        }

        if let Some(job) = &self.job {
            let keys = cluster.keys(&rules::reads(job))?;
            let mut applied = Vec::new();
            for name in accounts_for(&keys, &site, promotion, &choice) {
                if rules::activate(&keys, job, &name)?.0 == Activation::Applied {
                    applied.push(name);
                }
            }
            if !applied.is_empty() {
                plan.extend([format!(
                    "these keys become what they are at the source: {}",
                    some_of(&applied)
                )]);
            }
        }

        let mut obstacles = takeover::obstacles(cluster, &site, self.job.as_deref(), &promoted)?;
        if let Some(job) = self.job.as_ref().filter(|_| self.images.is_empty()) {
            obstacles.extend(describe_uncopied(cluster, job)?);
        }
        for obstacle in obstacles {
            plan.warn(obstacle);
        }
        Ok(plan)
    }

    /// Refuses while the source can still write an image that would be promoted. Returns the number of images that it has demoted.
    fn require_demoted(&self, cluster: &mut Cluster, job: &JobSource, remote: &Site) -> Result<usize, Error> {
        let local = Site::read(cluster)?;
        let mut writable = Vec::new();
        let mut demoted = 0;
        for entry in remote.live().filter(|entry| !entry.is_drill()) {
            let counterpart = local.find_live(entry.identity());
            if !entry.matches(&self.images)
                && counterpart.is_none_or(|counterpart| !counterpart.matches(&self.images))
            {
                continue;
            }

            let is_wanted = match counterpart {
                Some(counterpart) => counterpart.image.standby,
                None => entry.matches(&job.job.images) && (entry.is_demoted() || !entry.image.importing),
            };
            match entry.image.standby {
                true if is_wanted => demoted += 1,
                false if is_wanted => writable.push(entry.name()),
                _ => {}
            }
        }

        if !writable.is_empty() {
            let why = "run `drystone backup demote` at the source first, or give --force if it is lost";
            return Err(Error::refused(
                format!("promote what the source can still write ({})", some_of(&writable)),
                why,
            ));
        }
        Ok(demoted)
    }

    /// Pulls the source's last snapshots, and refuses unless each standby then has all that its source has. Returns the job's lease.
    fn take_over(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        name: &str,
    ) -> Result<admin_cluster::cluster_lock::ClusterLock, Error> {
        let stop = context.stop()?;
        let on_wait = |text: &str| context.note(text);
        let report = run::run(cluster, name, RunScope::Demoted(&self.images), &stop, &on_wait)?;
        let lock = run::lock(&cluster.contact, name, &stop, &on_wait)?;

        let job = JobSource::read(cluster, name)?;
        let mut source = job.connect()?;
        let remote = Site::read(&mut source)?;
        remote.require_confirmed()?;
        self.require_demoted(cluster, &job, &remote)?;
        accounts::fetch(cluster, &mut source, &job)?;

        let local = Site::read(cluster)?;
        let jobs = job_names(cluster)?;
        let is_concerned = |entry: &&Entry| {
            entry.matches(&self.images)
                && (entry.belongs_to(name)
                    || (is_unowned(entry, &jobs) && remote.find_live(entry.identity()).is_some()))
        };
        let standbys = Vec::from_iter(local.standbys().filter(is_concerned));
        let choice = Choice::read(cluster, &standbys, None)?;
        let points = BTreeMap::from_iter(
            choice.all().map(|chosen| (chosen.entry.id(), identity(local.cluster, &chosen.point))),
        );

        let mut behind = Vec::new();
        for entry in &standbys {
            let is_current = match remote.find_live(entry.identity()) {
                Some(theirs) => is_current(&mut source, &remote, theirs, entry, points.get(&entry.id()))?,
                None => false,
            };
            if !is_current {
                behind.push(entry.name());
            }
        }
        let is_missing = |theirs: &&Entry| {
            let is_wanted =
                theirs.is_demoted() && theirs.matches(&self.images) && theirs.matches(&job.job.images);
            is_wanted && local.find_live(theirs.identity()).is_none() && local.tombstone_of(theirs).is_none()
        };
        behind.extend(remote.live().filter(is_missing).map(Entry::name));

        if !behind.is_empty() {
            let reason =
                report.failures.first().map_or("see `drystone backup ls` at both sites", String::as_str);
            let why = format!("these may lack what the source has: {} ({reason})", some_of(&behind));
            return Err(Error::Incomplete { what: "promote anything".to_owned(), why });
        }

        let unowned =
            Vec::from_iter(standbys.iter().filter(|entry| !entry.belongs_to(name)).map(|entry| entry.id()));
        for result in commit_to_images(
            cluster,
            &unowned,
            |image| *image,
            |keys, image| Standby::of_job(keys, *image)?.assign_to(name),
        )? {
            result?;
        }
        Ok(lock)
    }
}

/// Whether a standby, whose last point has the identity `point`, has all that its counterpart at the source has.
fn is_current(
    source: &mut Cluster,
    remote: &Site,
    theirs: &Entry,
    own: &Entry,
    point: Option<&String>,
) -> Result<bool, Error> {
    if !theirs.image.standby {
        return Ok(false);
    }
    // The demotion here is taken back before the other site has made use of it.
    if own.is_demoted() && (theirs.replica.term < own.replica.term || !theirs.is_demoted()) {
        return Ok(theirs.replica.term <= own.replica.term);
    }

    let snapshots = Snapshots::read(source, &[theirs.id()])?;
    let handover = snapshots
        .of(theirs.id())
        .iter()
        .find(|snapshot| Some(snapshot.lineage.layer) == theirs.replica.handover);
    Ok(handover.is_some_and(|handover| Some(&identity(remote.cluster, handover)) == point))
}

impl Operation for Promote {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    /// The promotion, and whether it is on record already.
    type Subject = (Promotion, bool);
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(self.force || self.at.is_none(), "go back to an earlier point", "that takes --force")?;
        jobs::check_patterns(&self.images).map_err(meta::txn::AdminError::from)?;
        if let Some(job) = &self.job {
            jobs::find(&cluster.keys(&jobs::reads(job))?, job)?;
        }
        if let Some(begun) = cluster.value(PROMOTION)? {
            let plan = Plan::with(
                "finish the promotion that was cut off".to_owned(),
                ["its standbys become writable"],
            );
            return Ok(Planned::Proceed((begun, true), plan));
        }

        let promotion = Promotion {
            id: support_os::random_u128()? as u64,
            job: self.job.clone(),
            includes_unowned: self.job.is_none(),
            images: self.images.clone(),
            at_ms: time_of(cluster, self.at)?,
        };
        if self.force {
            let plan = self.plan_by_force(cluster, &promotion)?;
            return Ok(Planned::Confirm((promotion, false), plan));
        }

        let Some(name) = &self.job else {
            return Err(Error::refused(
                "promote without asking the source",
                "name the job that pulls from it, or give --force",
            ));
        };
        let job = JobSource::read(cluster, name)?;
        let mut source = job.connect().map_err(|error| Error::Incomplete {
            what: "ask the source".to_owned(),
            why: format!("{error}; if it is lost, give --force"),
        })?;
        let remote = Site::read(&mut source)?;
        let demoted = self.require_demoted(cluster, &job, &remote)?;
        require(demoted > 0, "promote anything", "the source has demoted no image that is a standby here")?;

        let effects = [
            "their last changes are pulled, so that no write is lost",
            "they become writable, with the settings and keys of their sources",
        ];
        let mut plan = Plan::with(format!("promote {}", counted(demoted, "image", "images")), effects);

        let site = Site::read(cluster)?;
        let standbys = site.standbys().filter(|entry| entry.belongs_to(name) && entry.matches(&self.images));
        for obstacle in takeover::obstacles(cluster, &site, Some(name), &Vec::from_iter(standbys))? {
            plan.warn(obstacle);
        }

        // The promotion itself pulls whatever else has no copy.
        let is_outside = |entry: &&Entry| {
            let is_asked_for = entry.matches(&self.images) && !entry.is_drill();
            is_asked_for && !entry.matches(&job.job.images) && site.find_live(entry.identity()).is_none()
        };
        let outside = Vec::from_iter(remote.live().filter(is_outside).map(Entry::name));
        if !outside.is_empty() {
            plan.warn(format_args!("the job leaves these images of the source out: {}", some_of(&outside)));
        }
        Ok(Planned::Confirm((promotion, false), plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        (promotion, is_on_record): Self::Subject,
    ) -> ApplyResult<Self> {
        let mut text =
            "finished the promotion that was cut off: run the command again if it was about other images"
                .to_owned();

        // By force nothing waits for a run, which may hang: the record stops it.
        let mut _lock = None;
        if !is_on_record {
            if let Some(name) = self.job.as_ref().filter(|_| !self.force) {
                _lock = Some(self.take_over(cluster, context, name)?);
            }

            let site = Site::read(cluster)?;
            text = format!(
                "promoted {}",
                self.choose(cluster, &site, &promotion)?.describe(cluster.clock()?.date_ms)
            );
            cluster
                .apply("the promotion", &roles::reads(), |keys| roles::begin_promotion(keys, &promotion))?;
        }

        let report = promotion::finish(cluster)?;
        require_no_failures("promote", &report.failures)?;

        let mut outcome = done(text)?;
        outcome.notes = warning_notes(&report.warnings);
        Ok(outcome)
    }
}
