//! The records below `backup::BACKUPS` and `backup::REPLICAS`, parsed: a part of the `View`.

use crate::backup::{
    BACKUPS, JOBS, Job, JobStatus, PROMOTION, PULLERS, PullerReport, REPLICAS, Replica, STATUSES,
};
use crate::view::{ViewChange, id_after, parse, set};
use std::collections::BTreeMap;
use wire::ImageId;
use wire::control::KeyValue;

/// The digits of its ID that stand for a cluster without a name.
const SHORT_ID_DIGITS: usize = 8;

/// What the coverage of a job needs of a `Replica`.
#[derive(Debug)]
pub(crate) struct JobCopy {
    pub job: String,
    pub point_ms: Option<u64>,
    pub is_excluded: bool,
    pub is_demoted: bool,
}

impl JobCopy {
    fn of(replica: Replica) -> Option<Self> {
        Some(Self {
            job: replica.job?,
            point_ms: replica.point_ms,
            is_excluded: replica.excluded,
            is_demoted: replica.handover.is_some(),
        })
    }
}

#[derive(Debug, Default)]
pub struct BackupMap {
    /// The jobs that pull into this cluster; `None` for a record that cannot be read.
    pub jobs: BTreeMap<String, Option<Job>>,
    pub statuses: BTreeMap<String, JobStatus>,
    /// The jobs that pull from this cluster.
    pub pullers: BTreeMap<String, PullerReport>,
    /// The images that a job has pulled.
    pub(crate) copies: BTreeMap<ImageId, JobCopy>,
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

        if let Some(image) = id_after(name, REPLICAS) {
            set(&mut self.copies, image, item.and_then(parse).and_then(JobCopy::of));
            return Some(ViewChange::Other);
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

    /// Whether this cluster is the target or the source of any job.
    pub fn has_jobs(&self) -> bool {
        !self.jobs.is_empty() || !self.pullers.is_empty()
    }

    /// What people call a job that pulls from this cluster: `JOB@SITE`. Of two that would be called the same, each keeps its long name.
    pub fn display_name(&self, puller: &str) -> String {
        let short_name = |puller: &str| {
            let (job, cluster) = puller.split_once('@')?;
            let site = self.pullers.get(puller)?.site.as_deref();
            Some(format!("{job}@{}", site.or(cluster.get(..SHORT_ID_DIGITS))?))
        };

        let is_unique = |name: &String| {
            let mut others = self.pullers.keys().filter(|other| *other != puller);
            others.all(|other| other != name && short_name(other).as_ref() != Some(name))
        };
        short_name(puller).filter(is_unique).unwrap_or_else(|| puller.to_owned())
    }

    /// The job that pulls from this cluster under this name, or this long name.
    pub fn find_puller(&self, name: &str) -> Option<&str> {
        self.pullers
            .keys()
            .map(String::as_str)
            .find(|puller| *puller == name || self.display_name(puller) == name)
    }
}
