//! The plan of a job that is created, replaced or changed: whether it can work, and what it costs the backups that exist.

use super::contact_of;
use crate::backup::points::points_in;
use crate::backup::retention::{expired, kept_max, policy_of, retention_s};
use crate::backup::site::{Entry, Site, Snapshots, grouped};
use crate::backup::source::{JobSource, identify};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::operation::{Outcome, Planned, require};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteSize, TimeOfDay};
use meta::backup::txn::{jobs, roles};
use meta::backup::{Excerpt, JOBS, Job, Schedule, fits};
use meta::date::{DAY_S, HOUR_S, MONTH_S, WEEK_S};
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{counted, format_seconds, some_of};
use placement::layers::SNAPSHOTS_MAX;
use placement::{Node, key};
use std::collections::BTreeSet;
use wire::ClusterId;
use wire::access::Key;

/// The metadata of one point, in bytes.
const POINT_BYTES: u64 = 450;
/// The points of a job may take this fraction of the metadata's space, which holds two copies and a log.
const METADATA_SHARE: u64 = 4;
/// The snapshots that a standby needs besides its points.
const SPARE_SNAPSHOTS: u64 = 16;

/// A job's record as it is to be stored.
pub struct PlannedJob {
    pub(super) job: Job,
    pub(super) key: Option<Key>,
    /// The record that the plan was made against. The plan does not hold for another.
    former: Option<Job>,
    /// The warnings of a plan that is not shown.
    warnings: Vec<String>,
}

/// Connects to what is to be a job's source, and returns its ID too.
pub(super) fn reach_source(
    cluster: &mut Cluster,
    from: &str,
    key: Option<Key>,
) -> Result<(Cluster, ClusterId), Error> {
    let mut source = contact_of(from, key)?.connect()?;
    let id = identify(&mut source)?;
    require(
        id != cluster.id()?,
        "pull from this very cluster",
        "create the job in the one that is to keep the backups",
    )?;
    Ok((source, id))
}

/// The job of this name, if there is one that can be read.
pub(super) fn stored_job(cluster: &mut Cluster, name: &str) -> Result<Option<Job>, Error> {
    Ok(jobs::find(&cluster.keys(&jobs::reads(name))?, name).ok())
}

/// Says which points a schedule keeps, like `the newest 3, 7 daily`.
pub fn describe_rules(schedule: &Schedule) -> String {
    let mut rules = Vec::new();
    if schedule.keep_last > 0 {
        rules.push(format!("the newest {}", schedule.keep_last));
    }
    for (period_s, count) in &schedule.keep {
        rules.push(match *period_s {
            HOUR_S => format!("{count} hourly"),
            DAY_S => format!("{count} daily"),
            WEEK_S => format!("{count} weekly"),
            MONTH_S => format!("{count} monthly"),
            other => format!("{count} at intervals of {}", format_seconds(other)),
        });
    }
    rules.join(", ")
}

/// Says when a schedule runs and what it keeps.
pub fn describe_schedule(schedule: &Schedule) -> String {
    let when = format!("every {} from {} UTC", format_seconds(schedule.every_s), TimeOfDay(schedule.at_s));
    let rules = describe_rules(schedule);
    match schedule.name.as_str() {
        "" => format!("it runs {when}, and keeps {rules}"),
        name => format!(
            "schedule {name} runs {when} for {}, and keeps {rules}",
            describe_patterns(&schedule.images)
        ),
    }
}

fn describe_patterns(patterns: &[String]) -> String {
    if patterns.is_empty() { "all images".to_owned() } else { patterns.join(", ") }
}

impl PlannedJob {
    /// Checks a job against both sites, and says what follows from it. `source` is `None` if the change does not concern the source,
    /// which then need not answer.
    pub(super) fn plan(
        cluster: &mut Cluster,
        source: Option<&mut Cluster>,
        job: Job,
        key: Option<Key>,
        may_replace: bool,
    ) -> Result<Planned<Self, Job>, Error> {
        for schedule in job.all_schedules() {
            require(schedule.every_s > 0, "run a job every 0 s", "give a period like 1h")?;
            let has_rule = schedule.keep_last > 0 || !schedule.keep.is_empty();
            require(has_rule, "leave a schedule without any rule", "give one like --daily 7")?;
        }

        let keys = cluster.keys(&jobs::reads(&job.name))?;
        jobs::create(&keys, &job, key.as_ref().map(Key::reveal).as_deref(), may_replace)?;
        let former = jobs::find(&keys, &job.name).ok();

        let local = Site::read(cluster)?;
        let remote = source.map(Site::read).transpose()?;
        let names = match &remote {
            Some(remote) => Vec::from_iter(remote.pulled_by(&job).map(Entry::name)),
            None => {
                standbys_of(&local, &job).filter(|entry| !entry.replica.excluded).map(Entry::name).collect()
            }
        };
        check_room(cluster, &job, &names)?;

        let verb = if former.is_some() { "change" } else { "create" };
        let pulls = format!("it pulls {}", counted(names.len(), "image", "images"));
        let mut plan = Plan::new(format!("{verb} backup job {}", job.name), pulls);
        plan.extend(job.all_schedules().iter().map(describe_schedule));

        if let Some(remote) = &remote {
            refuse_overlap(cluster, &job, former.as_ref(), remote)?;
            plan_for_source(&mut plan, &job, &local, remote);
        }
        if former.is_none() {
            warn_of_setup(cluster, &mut plan, key.as_ref())?;
        }

        let has_cost = match &former {
            Some(former) => plan_losses(cluster, &mut plan, [former, &job], &local)?,
            None => false,
        };
        if has_cost {
            return Ok(Planned::Confirm(Self { job, key, former, warnings: Vec::new() }, plan));
        }
        Ok(Planned::Proceed(Self { job, key, former, warnings: plan.warnings.clone() }, plan))
    }

    /// Stores the job, and tells its source, which measures its images by the job's timetable.
    pub(super) fn apply(self, cluster: &mut Cluster, may_replace: bool) -> Result<Outcome<Job>, Error> {
        let Self { job, key, former, mut warnings } = self;
        let name = &job.name;
        if stored_job(cluster, name)? != former {
            return Err(Error::Changed { what: format!("backup job {name}") });
        }

        let key = key.as_ref().map(Key::reveal);
        cluster.apply("the backup job", &jobs::reads(name), |keys| {
            jobs::create(keys, &job, key.as_deref(), may_replace)
        })?;

        let stored = JobSource::read(cluster, name)?;
        if let Err(error) = stored.report(cluster) {
            warnings.push(format!("warning: its source hears of this only with the next run: {error}"));
        }

        let text = match former {
            Some(_) => format!("changed backup job {name}"),
            None => format!("created backup job {name}: `drystone backup ls` shows how far it is"),
        };
        Ok(Outcome { notes: warnings, reply: stored.job, text })
    }
}

fn standbys_of<'a>(local: &'a Site, job: &Job) -> impl Iterator<Item = &'a Entry> {
    local.standbys().filter(|entry| entry.belongs_to(&job.name))
}

/// Refuses a job whose points would not fit.
fn check_room(cluster: &mut Cluster, job: &Job, images: &[&str]) -> Result<(), Error> {
    let most = kept_max(job, None);
    if most + SPARE_SNAPSHOTS > SNAPSHOTS_MAX as u64 {
        let why = format!("a job keeps at most {} of each image", SNAPSHOTS_MAX as u64 - SPARE_SNAPSHOTS);
        return Err(Error::refused(format!("keep {most} points"), why));
    }

    let points: u64 = images.iter().map(|name| kept_max(job, Some(name))).sum();
    let needed = points * POINT_BYTES;
    let smallest = cluster.list::<Node>(key::NODES)?.iter().filter_map(|node| node.meta_bytes).min();
    match smallest.map(|bytes| bytes / METADATA_SHARE) {
        Some(room) if needed > room => Err(Error::NoRoom {
            what: format!("keep {points} points of {}", counted(images.len(), "image", "images")),
            why: format!(
                "they take {} of metadata, and this cluster has room for {}",
                ByteSize(needed),
                ByteSize(room)
            ),
        }),
        _ => Ok(()),
    }
}

/// An image has one standby, and so one job. What a second job is wanted for, a further schedule of the first does.
///
/// Jobs that overlap already may still be changed, since that is how they are parted.
fn refuse_overlap(
    cluster: &mut Cluster,
    job: &Job,
    former: Option<&Job>,
    remote: &Site,
) -> Result<(), Error> {
    let was_pulled =
        |name: &str| former.is_some_and(|former| former.source == job.source && fits(&former.images, name));
    let images = Vec::from_iter(remote.pulled_by(job).map(Entry::name));

    let backups = cluster.keys(&[JOBS.to_owned()])?.view()?.backups;
    let others = backups.jobs.values().flatten();
    for other in others.filter(|other| other.name != job.name && other.source == job.source) {
        let is_shared =
            |name: &&str| fits(&job.images, name) && fits(&other.images, name) && !was_pulled(name);
        let mut shared = Vec::from_iter(images.iter().copied().filter(is_shared));
        if shared.is_empty() {
            // A pattern that both jobs' patterns fit stands for the images that will be created.
            let patterns = job.images.iter().chain(&other.images).map(String::as_str);
            shared.extend(patterns.chain(["*"]).find(is_shared));
        }
        if shared.is_empty() {
            continue;
        }

        let why = format!(
            "job {0} does that, and an image has one job. To give them a further schedule, run `drystone backup set {0} --schedule {1}` \
             with the images, the period and the rules",
            other.name, job.name
        );
        return Err(Error::refused(format!("back up {}", some_of(&shared)), why));
    }
    Ok(())
}

/// Adds what the source's list of images has to say about a job.
fn plan_for_source(plan: &mut Plan, job: &Job, local: &Site, remote: &Site) {
    let excluded = remote.live().filter(|entry| !entry.image.standby && entry.is_excluded_from(job));
    let excluded = Vec::from_iter(excluded.map(Entry::name));
    if !excluded.is_empty() {
        plan.extend([format!("it leaves out {}", some_of(&excluded))]);
    }

    if let Some(warning) = local.describe_orphans(job, remote) {
        plan.warn(warning);
    }

    let names = Vec::from_iter(remote.live().map(Entry::name).filter(|name| fits(&job.images, name)));
    for pattern in job.images.iter().chain(job.schedules.iter().flat_map(|schedule| &schedule.images)) {
        if !names.iter().any(|name| fits(std::slice::from_ref(pattern), name)) {
            plan.warn(format_args!(
                "no image of the source fits {pattern} and the job yet; file systems are fs/NAME, and stores s3/NAME"
            ));
        }
    }

    // The names that new standbys need may be taken, as those of two `drystone start` are. A run frees those of its own standbys.
    let new = remote.pulled_by(job).filter(|entry| local.find_live(entry.identity()).is_none());
    let wanted = BTreeSet::from_iter(new.map(Entry::name));
    let in_the_way = local.live().filter(|entry| !entry.image.standby && wanted.contains(entry.name()));
    let commands = Vec::from_iter(in_the_way.map(Entry::trash_command));
    if !commands.is_empty() {
        plan.warn(format_args!(
            "images of the source are not copied while others have their names here. If those are not needed, this frees the names: {}",
            Excerpt::of(&commands).joined(", ")
        ));
    }
}

fn warn_of_setup(cluster: &mut Cluster, plan: &mut Plan, key: Option<&Key>) -> Result<(), Error> {
    if key.is_none() {
        plan.warn("the source is open, so the connection is not encrypted");
    }
    if cluster.range(placement::access::ACCESS)?.iter().all(|item| item.key != placement::access::ACCESS) {
        plan.warn("this cluster is open, so whoever reaches it can read and remove the backups");
    }
    if cluster.range(placement::files::SERVICES)?.is_empty() {
        plan.warn("no `drystone serve` runs here, and without one only `drystone backup run` runs the job");
    }
    Ok(())
}

/// Warns of what the backups lose by a change of their job. Returns whether that is anything.
fn plan_losses(
    cluster: &mut Cluster,
    plan: &mut Plan,
    [former, job]: [&Job; 2],
    local: &Site,
) -> Result<bool, Error> {
    let warned = plan.warnings.len();
    if former.source != job.source {
        plan.warn(format_args!("it pulls from cluster {}, and no longer from {}", job.source, former.source));
    }

    let dropped = standbys_of(local, job).map(Entry::name);
    let dropped =
        Vec::from_iter(dropped.filter(|name| fits(&former.images, name) && !fits(&job.images, name)));
    if !dropped.is_empty() {
        plan.warn(format_args!(
            "these get no further points, and keep those that they have: {}",
            some_of(&dropped)
        ));
        plan.stake(&dropped);
    }

    let mut going = count_expiring_of_standbys(cluster, [former, job], local)?;
    going.extend(count_expiring_of_promoted(cluster, [former, job], local)?);
    going.retain(|count| *count > 0);
    if !going.is_empty() {
        let points: usize = going.iter().sum();
        plan.warn(format_args!(
            "the new rules remove {} of {} at the next run; until now {}",
            counted(points, "point", "points"),
            counted(going.len(), "image", "images"),
            Vec::from_iter(former.all_schedules().iter().map(describe_schedule)).join("; ")
        ));
        plan.stake(points);
    }
    Ok(plan.warnings.len() > warned)
}

/// For each standby, the number of points that `former` would keep and `job` does not.
fn count_expiring_of_standbys(
    cluster: &mut Cluster,
    [former, job]: [&Job; 2],
    local: &Site,
) -> Result<Vec<usize>, Error> {
    let standbys = standbys_of(local, job).filter(|entry| fits(&job.images, entry.name()));
    let groups = grouped(standbys, |entry| entry.replica.group.clone());

    let mut counts = Vec::new();
    for some in groups.chunks(GROUP_MAX) {
        let snapshots =
            Snapshots::read(cluster, &Vec::from_iter(some.iter().flatten().map(|entry| entry.id())))?;
        for group in some {
            let points = Vec::from_iter(group.iter().map(|entry| points_in(snapshots.of(entry.id()))));
            let [before, after] =
                [former, job].map(|job| expired(&policy_of(job, group.iter().copied()), &points));

            for ((entry, before), after) in group.iter().zip(before).zip(after) {
                // No rule has applied to an image that was left out.
                let was_pruned = fits(&former.images, entry.name());
                counts.push(after.iter().filter(|point| !was_pruned || !before.contains(point)).count());
            }
        }
    }
    Ok(counts)
}

/// The same for each promoted image, whose points expire by age.
fn count_expiring_of_promoted(
    cluster: &mut Cluster,
    [former, job]: [&Job; 2],
    local: &Site,
) -> Result<Vec<usize>, Error> {
    let now_ms = cluster.clock()?.date_ms;
    let [before_ms, after_ms] =
        [former, job].map(|job| now_ms.saturating_sub(retention_s(job).saturating_mul(1000)));
    let promoted =
        Vec::from_iter(local.live().filter(|entry| !entry.image.standby && entry.belongs_to(&job.name)));

    let mut counts = Vec::new();
    for some in promoted.chunks(GROUP_MAX) {
        let snapshots = Snapshots::read(cluster, &Vec::from_iter(some.iter().map(|entry| entry.id())))?;
        for entry in some {
            let points =
                snapshots.of(entry.id()).iter().filter(|own| roles::is_former_backup(own, entry.identity()));
            counts.push(points.filter(|point| (before_ms..after_ms).contains(&point.created_ms)).count());
        }
    }
    Ok(counts)
}
