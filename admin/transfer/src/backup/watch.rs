//! What a service does for a job between its runs: it follows the source's accounts, and looks for reasons to run early.
//!
//! The source can thus cause runs. That costs no points, since a scheduled run adds at most one to a standby in each period.

use super::accounts;
use super::run::RETRY_IMAGES_MS;
use super::source::{JobSource, change_status};
use admin_cluster::cluster::Cluster;
use admin_cluster::{Error, Failure as _, Kind};
use meta::backup::{PULLERS, ROLE_CHANGES};

pub fn watch(cluster: &mut Cluster, job: &str) -> Result<(), Error> {
    let job = JobSource::read(cluster, job)?;
    let mut source = match job.connect() {
        // The run will fail, and so `status` tells of a key that is refused long before it costs a night's backup.
        Err(error) if error.kind() == Kind::Denied && job.status.runs.error.is_none() => {
            run_by(cluster, &job, 0)?;
            return Err(error);
        }
        source => source?,
    };
    accounts::fetch(cluster, &mut source, &job)?;

    // Either site has promoted or demoted an image since the last run.
    let role_changes = [cluster.value(ROLE_CHANGES)?.unwrap_or(0), source.value(ROLE_CHANGES)?.unwrap_or(0)];
    if role_changes != job.status.role_changes {
        return run_by(cluster, &job, 0);
    }

    // An image may have come out of the trash, or have lost its standby. It need not wait for the next period.
    let name_at_source = source.keys(&[PULLERS.to_owned()])?.view()?.backups.display_name(&job.puller);
    if has_late_images(&mut source, &name_at_source)? || has_late_images(cluster, &job.job.name)? {
        return run_by(cluster, &job, job.status.runs.finished_ms.unwrap_or(0) + RETRY_IMAGES_MS);
    }
    Ok(())
}

fn has_late_images(site: &mut Cluster, job: &str) -> Result<bool, Error> {
    Ok(admin_reports::health::backup_jobs(site)?.iter().any(|summary| summary.job == job && summary.late > 0))
}

/// Makes the job's next run due at this time, unless it is due earlier.
fn run_by(cluster: &mut Cluster, job: &JobSource, due_ms: u64) -> Result<(), Error> {
    if job.status.next_run_ms <= due_ms {
        return Ok(());
    }
    change_status(cluster, &job.job.name, |status| status.next_run_ms = status.next_run_ms.min(due_ms))
}
