//! Backup jobs that are late or failing, and sites that disagree about which of them has an image.

use crate::backup::coverage::{BackupSummary, Side};
use crate::backup::{Excerpt, JobStatus};
use crate::date::date;
use crate::problems::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::txn::{counted, last_word, plural, some_of};
use crate::view::View;
use placement::ImageState;
use placement::layers::Snapshot;
use wire::ImageId;

const DEMOTE_ADVICE: &str =
    "stop their clients at the site that is to give way, and see `drystone backup demote --help` there";

fn problem(kind: ProblemKind, job: &str, what: &str, remedy: impl Into<String>) -> Problem {
    Problem::new(kind, Subject::new(Scope::Cluster, job), format!("backup job {job} {what}"), remedy)
}

pub(crate) fn check(facts: &Facts) -> Vec<Problem> {
    let backups = &facts.view.backups;
    let mut problems = Vec::new();

    for (job, _) in backups.jobs.iter().filter(|(_, record)| record.is_none()) {
        let remedy = "upgrade this cluster, or create the job again with --replace";
        problems.push(problem(
            ProblemKind::BackupLate,
            job,
            "does not run: its record cannot be read",
            remedy,
        ));
    }

    for (job, status) in &backups.statuses {
        problems.extend(split(job, &status.behind, "which has promoted"));
        problems.extend(split(job, &status.ahead, "which has not demoted"));
        problems.extend(missing_master_keys(facts.view, job, status));
    }

    for (puller, report) in &backups.pullers {
        // This cluster's own job may have found the same.
        let is_known = backups.statuses.values().any(|status| status.behind == report.superseded);
        if !is_known {
            problems.extend(split(&backups.display_name(puller), &report.superseded, "which has promoted"));
        }
    }
    problems
}

/// The problem of a job whose summary shows a failure, a late image or a missing run.
pub(crate) fn late(view: &View, summary: &BackupSummary) -> Option<Problem> {
    let BackupSummary { job, side, late_images, failures, .. } = summary;

    let mut findings = Vec::new();
    if summary.late > 0 {
        let images = counted(summary.late, "image", "images");
        findings.push(if late_images.first.is_empty() {
            format!("is late for {images}, of which no copy is left here")
        } else {
            format!("is late for {images} ({})", late_images.joined(", "))
        });
    }
    if let Some(error) = &summary.error {
        findings.push(format!("has failed: {error}"));
    } else if failures.count > 0 {
        findings.push(format!("has failed for {}", failures.joined("; ")));
    }
    if summary.overdue {
        findings.push(match summary.finished_ms {
            Some(ms) => format!("has not finished a run since {}", date(ms)),
            None => "has never finished a run".to_owned(),
        });
    }
    if findings.is_empty() {
        return None;
    }

    let remedy = match side {
        Side::Target if view.files.services.is_empty() && !summary.has_failed() => {
            "start `drystone serve`, which runs the job: `systemctl enable --now drystone-serve`".to_owned()
        }
        Side::Target => format!("`drystone backup run {job}` runs it now, and says what fails"),
        Side::Source => {
            "see `drystone status` in the cluster that pulls, and run the job there; if that is gone, see `drystone backup rm --help`".to_owned()
        }
    };
    let problem = problem(ProblemKind::BackupLate, job, &findings.join(", and "), remedy);
    Some(problem.caused_by(ProblemKind::RestoreUnconfirmed, Scope::Metadata))
}

/// `relation` says what the other site has done with the images.
fn split(job: &str, images: &Excerpt, relation: &str) -> Option<Problem> {
    if images.count == 0 {
        return None;
    }

    let what = format!(
        "has found {} writable both here and at the other site, {relation} {}: {}",
        counted(images.count, "image", "images"),
        plural(images.count, "it", "them"),
        images.joined(", ")
    );
    Some(problem(ProblemKind::BackupSplit, job, &what, DEMOTE_ADVICE))
}

/// The source's master keys that a service here lacks. Without any service that answers S3, all are missing.
pub fn missing_master_keys(view: &View, job: &str, status: &JobStatus) -> Option<Problem> {
    let gateways = Vec::from_iter(view.files.records.values().filter(|record| record.has_s3()));
    let is_everywhere = |id: &String| {
        !gateways.is_empty()
            && gateways.iter().all(|record| record.master_keys().is_some_and(|ids| ids.contains(id)))
    };

    let missing = Vec::from_iter(status.master_keys.iter().filter(|id| !is_everywhere(id)));
    if missing.is_empty() {
        return None;
    }

    let what = format!(
        "copies stores whose encrypted objects cannot be read here: the services lack the source's master {} {}",
        plural(missing.len(), "key", "keys"),
        some_of(&missing)
    );
    let remedy = "copy the source's file of master keys to the hosts of `drystone serve`, and name it with --s3-master-key";
    Some(problem(ProblemKind::BackupLacksKey, job, &what, remedy))
}

fn unsent_snapshots(view: &View) -> impl Iterator<Item = &Snapshot> {
    view.layers().unsent().iter().filter_map(|id| view.layers().snapshot(*id))
}

/// The snapshots with writes that the other site has never got.
pub(crate) fn unsent(view: &View) -> Vec<Problem> {
    let mut problems = Vec::new();
    for snapshot in unsent_snapshots(view) {
        let Some(image) = view.image_records().get(&snapshot.image) else { continue };
        let what =
            format!("had writes that never reached the other site: snapshot {} keeps them", snapshot.name);
        let spec = last_word(&format!("{}@{}", image.name, snapshot.name));
        let remedy = if image.state() == ImageState::Trashed {
            format!(
                "the other site has removed the image: `drystone trash restore {}` brings it back",
                image.name
            )
        } else {
            format!("clone the snapshot to look at them; `drystone snap unprotect {spec}` ends this warning")
        };
        problems.push(Problem::of_image(view, ProblemKind::BackupUnsent, image.id, &what, remedy));
    }
    problems
}

/// The images that [`unsent`] names.
pub(crate) fn unsent_images(view: &View) -> impl Iterator<Item = ImageId> {
    unsent_snapshots(view).map(|snapshot| snapshot.image)
}
