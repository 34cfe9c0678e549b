//! The records below `backup::BACKUPS`, parsed: a part of the `View`.

use super::{ViewChange, parse, set};
use crate::backup::{
    BACKUPS, BackupSummary, JOBS, Job, JobStatus, PROMOTION, PULLERS, PullerReport, STATUSES, Side,
};
use collections::SortedMap;
use wire::control::KeyValue;

#[derive(Debug, Default)]
pub struct BackupMap {
    /// The jobs that pull into this cluster; `None` for a record that cannot be read.
    pub jobs: SortedMap<String, Option<Job>>,
    pub statuses: SortedMap<String, JobStatus>,
    /// The jobs that pull from this cluster.
    pub pullers: SortedMap<String, PullerReport>,
    /// A promotion has begun, and is not finished.
    pub is_promoting: bool,
}

impl BackupMap {
    /// Applies the change of a key; `None` if it belongs elsewhere.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Option<ViewChange> {
        if let Some(job) = name.strip_prefix(JOBS) {
            set(&mut self.jobs, job.to_owned(), item.map(parse));
            return Some(ViewChange::Settings);
        }

        if let Some(job) = name.strip_prefix(STATUSES) {
            set(&mut self.statuses, job.to_owned(), item.and_then(parse));
        } else if let Some(puller) = name.strip_prefix(PULLERS) {
            set(&mut self.pullers, puller.to_owned(), item.and_then(parse));
        } else if name == PROMOTION {
            self.is_promoting = item.is_some();
        }
        name.starts_with(BACKUPS).then_some(ViewChange::Other)
    }

    /// How well each job protects its images at this date: first this cluster's jobs, and then those that pull from it.
    pub fn summaries(&self, date_ms: u64) -> Vec<BackupSummary> {
        let mut summaries = Vec::new();
        for job in self.jobs.values().flatten() {
            let coverage =
                self.statuses.get(&job.name).map(|status| status.coverage.clone()).unwrap_or_default();
            let heard_ms = coverage.listed_ms.max(job.created_ms);
            summaries.push(BackupSummary::new(
                &job.name,
                Side::Target,
                job.every_s,
                &coverage,
                heard_ms,
                date_ms,
            ));
        }

        for (name, PullerReport { every_s, coverage, received_ms, .. }) in &self.pullers {
            summaries.push(BackupSummary::new(name, Side::Source, *every_s, coverage, *received_ms, date_ms));
        }
        summaries
    }
}
