//! `drystone backup`: jobs that pull another cluster's images, and the ways back from them.

mod get;

use super::{Global, Table, or_dash};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_transfer::backup::get::GetFile;
use admin_transfer::backup::listing::{self, ListedCopy, ListedJob};
use admin_transfer::backup::operations::demote::Demote;
use admin_transfer::backup::operations::drill::Drill;
use admin_transfer::backup::operations::job::{CreateJob, RemoveJob, RunJob};
use admin_transfer::backup::operations::job_plan::{describe_rules, describe_schedule};
use admin_transfer::backup::operations::promote::Promote;
use admin_transfer::backup::operations::restore::RestoreImages;
use admin_transfer::backup::operations::set::SetJob;
use admin_transfer::backup::run::split_failure;
use meta::date::date;
use meta::txn::format_seconds;

/// What to do with backups.
#[derive(clap::Subcommand, Debug)]
pub enum BackupCommand {
    /// Create a job that pulls all images, file systems and stores of another cluster into this one
    #[command(after_help = "Examples:
  drystone backup create main --from 10.0.0.1 --from-key-file backup.key
  drystone backup create main --from 10.0.0.1 --from-key-file backup.key --every 1h --hourly 24 --daily 14

`drystone key create offsite --role backup --output backup.key` at the source makes the key. `drystone serve` runs the job.
`drystone backup set` changes it. The label backup.exclude=true leaves an image out.")]
    Create(WithConsent<CreateJob>),
    /// Change some settings of a job, or give some of its images a further schedule
    #[command(after_help = "Examples:
  drystone backup set main --from-key-file new.key
  drystone backup set main --daily 30 --weekly none
  drystone backup set main --schedule db --image 'db*' --every 1h --hourly 24

If points would be removed, it first says how many.")]
    Set(WithConsent<SetJob>),
    /// List the backup jobs, or the images of one
    #[command(alias = "list")]
    #[command(after_help = "Examples:
  drystone backup ls
  drystone backup ls main")]
    Ls {
        /// The job whose images are listed
        job: Option<String>,
    },
    /// Give every image of a job a new point now
    #[command(after_help = "Example:
  drystone backup run main")]
    Run(WithConsent<RunJob>),
    /// Remove a job, and keep its copies
    #[command(alias = "remove")]
    #[command(after_help = "Example:
  drystone backup rm main

If the cluster that pulls is gone, run this at the source, with the name that `drystone backup ls` shows there.")]
    Rm(WithConsent<RemoveJob>),
    /// Bring disks, machines or all images back to their source or to a new cluster, also removed ones
    #[command(after_help = "Examples:
  drystone backup restore main vm1 --to 10.0.0.1 --to-key-file admin.key
  drystone backup restore main --group shop --at 2d --overwrite --to 10.0.0.1 --to-key-file admin.key
  drystone backup restore main vm1 --at 2d --as vm1-old --to 10.0.0.1 --to-key-file admin.key
  drystone backup restore main --to 10.0.2.1 --to-key-file admin.key")]
    Restore(WithConsent<RestoreImages>),
    /// Copy one file or object out of a backup, or list a directory in it
    #[command(after_help = "Examples:
  drystone backup get main fs/home anna --at 2031-04-01
  drystone backup get main fs/home anna/report.odt --at 2031-04-01
  drystone backup get main s3/main photos/2031/cat.jpg cat-old.jpg --at 3d")]
    Get(GetFile),
    /// Make standbys writable, so that this site takes over
    #[command(after_help = "Examples:
  drystone backup promote main
  drystone backup promote main --force

Without --force the source must have demoted its images, and no write is lost.")]
    Promote(WithConsent<Promote>),
    /// Make images standbys, so that another site can take over or send them back
    #[command(after_help = "Examples:
  drystone backup demote
  drystone backup demote --image 'acme.*'

Writes that the other site never gets stay in a protected snapshot. `drystone backup promote --force` takes a demotion back.")]
    Demote(WithConsent<Demote>),
    /// Clone the last backups to try them out, and say what would not work after a takeover
    #[command(after_help = "Example:
  drystone backup drill main --prefix drill-")]
    Drill(WithConsent<Drill>),
}

/// Runs the command.
pub fn run(global: &Global, command: BackupCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        BackupCommand::Ls { job: None } => list_jobs(global, cluster),
        BackupCommand::Ls { job: Some(job) } => list_copies(global, cluster, &job),
        BackupCommand::Create(change) => global.change(cluster, change),
        BackupCommand::Set(change) => global.change(cluster, change),
        BackupCommand::Run(change) => global.change(cluster, change),
        BackupCommand::Rm(change) => global.change(cluster, change),
        BackupCommand::Restore(change) => global.change(cluster, change),
        BackupCommand::Get(request) => get::run(global, cluster, &request),
        BackupCommand::Promote(change) => global.change(cluster, change),
        BackupCommand::Demote(change) => global.change(cluster, change),
        BackupCommand::Drill(change) => global.change(cluster, change),
    }
}

fn list_jobs(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let jobs = listing::jobs(cluster)?;
    let table = Table::of(&jobs)
        .with("JOB", |job| &job.summary.job)
        .with("FROM", |job| job.settings.as_ref().map_or("this cluster", |settings| &settings.from))
        .with(">EVERY", |job| format_seconds(job.summary.every_s))
        .with(">IMAGES", |job| job.summary.images)
        .with(">UNCOVERED", |job| job.summary.uncovered)
        .with(">OLDEST", |job| or_dash(job.summary.point_age_s.map(format_seconds)))
        .with("KEEPS", |job| {
            or_dash(job.settings.as_ref().map(|settings| describe_rules(&settings.own_schedule())))
        })
        .with("STATE", |job| job.summary.state.name());
    global.either(&jobs, &table.text())?;

    for job in &jobs {
        global.remark(remarks_on(job).iter().map(|line| format!("{}: {line}", job.summary.job)));
    }
    Ok(())
}

/// What does not fit into a job's row.
fn remarks_on(ListedJob { summary, settings, warnings, .. }: &ListedJob) -> Vec<String> {
    let mut lines = Vec::from_iter(settings.iter().flat_map(|job| &job.schedules).map(describe_schedule));
    for (what, images) in [("left out", &summary.excluded), ("late", &summary.late_images)] {
        if !images.first.is_empty() {
            lines.push(format!("{what}: {}", images.joined(", ")));
        }
    }

    lines.extend(summary.error.iter().chain(&summary.failures.first).cloned());
    lines.extend(summary.split.first.iter().map(|name| split_failure(name)));
    lines.extend(warnings.first.iter().cloned());
    lines
}

fn list_copies(global: &Global, cluster: &mut Cluster, job: &str) -> Result<(), Error> {
    let copies = listing::copies(cluster, job)?;
    let table = Table::of(&copies)
        .with("IMAGE", |copy: &ListedCopy| &copy.image)
        .with("ROLE", |copy| copy.role.name())
        .with(">TERM", |copy| copy.term)
        .with("GROUP", |copy| or_dash(copy.group.as_ref()))
        .with(">POINTS", |copy| copy.points.len())
        .with("FIRST", |copy| or_dash(copy.points.first().map(|point| date(point.created_ms))))
        .with("LAST", |copy| or_dash(copy.points.last().map(|point| date(point.created_ms))));
    global.either(&copies, &table.text())
}
