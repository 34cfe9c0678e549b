//! The list of problems for Prometheus. Every node shows all of it.

use meta::backup::coverage::BackupSummary;
use meta::problems::{Assessment, Problem, ProblemKind, Scope, Severity};
use prometheus::proto::{Metric, MetricFamily, MetricType};
use std::collections::{BTreeMap, BTreeSet};
use support_metrics::family::{family, gauge, label};

/// The subjects that are named for each kind. The count has all.
const NAMED_MAX: usize = 100;

#[derive(Default)]
struct KindSummary<'a> {
    count: usize,
    subjects: BTreeSet<(&'a str, Severity)>,
}

/// Two gauges: one counts the problems of each kind, and the other names their subjects.
fn counts_and_subjects(summaries: &BTreeMap<ProblemKind, KindSummary>) -> [MetricFamily; 2] {
    let mut counts = Vec::new();
    let mut subjects = Vec::new();
    for kind in ProblemKind::ALL {
        let summary = summaries.get(kind);
        let count = summary.map_or(0, |summary| summary.count);
        counts.push(gauge(vec![label("kind", kind.name())], count as f64));

        for (subject, severity) in summary.iter().flat_map(|summary| &summary.subjects) {
            let labels = vec![
                label("kind", kind.name()),
                label("severity", severity.name()),
                label("subject", subject),
            ];
            subjects.push(gauge(labels, 1.0));
        }
    }

    let subject_help = "Something that has a problem; always 1. `severity` is error, warning or note.";
    [
        gauges("problems", "Problems of this kind. The same on all nodes.", counts),
        gauges("problem", subject_help, subjects),
    ]
}

fn gauges(name: &str, help: &str, metrics: Vec<Metric>) -> MetricFamily {
    family(name, help, MetricType::GAUGE, metrics)
}

pub(crate) fn families(assessment: &Assessment, is_leader: bool) -> Vec<MetricFamily> {
    let mut summaries: BTreeMap<ProblemKind, KindSummary> = BTreeMap::new();
    for Problem { kind, severity, subject, .. } in &assessment.problems {
        let summary = summaries.entry(*kind).or_default();
        summary.count += 1;
        if summary.subjects.len() < NAMED_MAX {
            // The page may be open to tenants, who must not learn of each other's keys.
            let name = if subject.scope == Scope::Key { "key" } else { &subject.name };
            summary.subjects.insert((name, *severity));
        }
    }

    let health = match assessment.problems.iter().map(|problem| problem.severity).max() {
        None | Some(Severity::Note) => 0.0,
        Some(Severity::Warning) => 1.0,
        Some(Severity::Error) => 2.0,
    };
    let help = "The cluster's health as this node sees it: 0 is ok, 1 warning, 2 error.";
    let mut families = vec![gauges("health", help, vec![gauge(Vec::new(), health)])];

    families.extend(counts_and_subjects(&summaries));
    families.extend(backup_jobs(&assessment.backups));
    if is_leader {
        families.extend(unseen_by_primaries(assessment));
    }
    families.retain(|family| !family.get_metric().is_empty());
    families
}

fn backup_jobs(jobs: &[BackupSummary]) -> [MetricFamily; 2] {
    let of_each = |value: fn(&BackupSummary) -> u64| {
        let labels =
            |job: &BackupSummary| vec![label("backup_job", &job.job), label("side", job.side.name())];
        jobs.iter().map(|job| gauge(labels(job), value(job) as f64)).collect()
    };
    [
        gauges(
            "backup_age_seconds",
            "The age of the oldest of the last backups of a job's images.",
            of_each(|job| job.age_s),
        ),
        gauges(
            "backup_late_images",
            "Images that have no backup from the last run of their job that should have ended.",
            of_each(|job| job.late),
        ),
    ]
}

/// Completes two gauges of the data cores, so that their sums over all nodes are the figures of `status`.
fn unseen_by_primaries(assessment: &Assessment) -> [MetricFamily; 2] {
    let unreported: u32 = assessment.pgs.values().map(|tally| tally.unreported).sum();
    let absent: u64 = assessment.pgs.values().map(|tally| tally.absent).sum();

    let pgs = gauge(vec![label("core", "control"), label("state", "down")], unreported.into());
    let missing = gauge(vec![label("core", "control")], absent as f64);
    [
        gauges("pgs", "Placement groups by state.", vec![pgs]),
        gauges("missing_objects", "Object copies still to be recovered.", vec![missing]),
    ]
}
