//! Runs the cluster's backup jobs, and finishes a promotion whose command has died. Every service does; a lease admits one at a time.

use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use admin_transfer::backup::promotion;
use admin_transfer::backup::run::{RunScope, run};
use admin_transfer::backup::watch::watch;
use meta::backup::Job;
use meta::view::View;
use reactor::{Backoff, Mono};
use std::collections::BTreeMap;
use support_os::supervised::SupervisedThread;

/// The interval at which the jobs are polled.
const POLL_MS: u64 = 250;
/// The least time between two runs of a job, and between two attempts at a promotion.
const PAUSE: Backoff = Backoff { min_ms: 1_000, max_ms: 60_000 };
/// How often a source's keys are fetched, unless the job runs more often.
const WATCH_MS: u64 = 60_000;
/// How long a promotion is left to its command.
const PROMOTION_GRACE_MS: u64 = 2_000;

struct JobThreads {
    /// The record that the threads were started for.
    job: Job,
    runner: SupervisedThread<Error>,
    /// A revocation must not wait for the end of a run.
    watcher: SupervisedThread<Error>,
}

impl JobThreads {
    fn new(job: &Job, now: Mono) -> Self {
        Self {
            job: job.clone(),
            runner: SupervisedThread::new("backup", PAUSE, now),
            watcher: SupervisedThread::new("backup-keys", PAUSE, now),
        }
    }

    fn reap(&mut self, now: Mono) {
        let job = &self.job.name;
        if self.runner.poll(now) {
            match self.runner.failure() {
                Some(error) => tracing::warn!(job, %error, "a run of a backup job has failed"),
                None => self.runner.reset(now.plus_ms(PAUSE.min_ms)),
            }
        }

        if self.watcher.poll(now) {
            if let Some(error) = self.watcher.failure() {
                tracing::info!(job, %error, "the keys of a backup job's source will be fetched later");
            }
            self.watcher.reset(now.plus_ms(WATCH_MS.min(self.job.every_s.saturating_mul(1000))));
        }
    }

    fn start(&mut self, contact: &Contact, is_due: bool, now: Mono) {
        if is_due && self.runner.is_due(now) {
            let contact = contact.clone();
            let job = self.job.name.clone();
            self.runner.spawn(now, move |stop| {
                for failure in run(&mut contact.connect()?, &job, RunScope::Due, &stop, &|_| {})?.failures {
                    tracing::warn!(job, "no backup of {failure}");
                }
                Ok(())
            });
        }

        if self.watcher.is_due(now) {
            let contact = contact.clone();
            let job = self.job.name.clone();
            self.watcher.spawn(now, move |_| watch(&mut contact.connect()?, &job));
        }
    }
}

pub(crate) struct BackupJobs {
    contact: Contact,
    jobs: BTreeMap<String, JobThreads>,
    finisher: SupervisedThread<Error>,
    poll_at: Mono,
}

impl BackupJobs {
    pub(crate) fn new(contact: &Contact) -> Self {
        Self {
            contact: contact.clone(),
            jobs: BTreeMap::new(),
            finisher: SupervisedThread::new("promotion", PAUSE, Mono(0)),
            poll_at: Mono(0),
        }
    }

    pub(crate) fn step(&mut self, view: &View, date_ms: u64, now: Mono) {
        if now < self.poll_at {
            return;
        }
        self.poll_at = now.plus_ms(POLL_MS);
        self.finish_promotion(view, now);

        // A run must not continue by rules that were replaced.
        self.jobs.retain(|name, threads| {
            threads.reap(now);
            let is_current = view.backups.jobs.get(name).and_then(Option::as_ref) == Some(&threads.job);
            if !is_current {
                threads.runner.cancel();
            }
            is_current || threads.runner.is_running()
        });

        for job in view.backups.jobs.values().flatten() {
            let threads = self.jobs.entry(job.name.clone()).or_insert_with(|| JobThreads::new(job, now));
            let is_due =
                view.backups.statuses.get(&job.name).is_none_or(|status| status.is_due(job, date_ms));
            threads.start(&self.contact, is_due, now);
        }
    }

    fn finish_promotion(&mut self, view: &View, now: Mono) {
        if self.finisher.poll(now)
            && let Some(error) = self.finisher.failure()
        {
            tracing::warn!(%error, "a promotion will be finished later");
        }

        if !view.backups.is_promoting {
            self.finisher.reset(now.plus_ms(PROMOTION_GRACE_MS));
        } else if self.finisher.is_due(now) {
            let contact = self.contact.clone();
            self.finisher.spawn(now, move |_| {
                let report = promotion::finish(&mut contact.connect()?)?;
                for line in report.failures.iter().chain(&report.warnings) {
                    tracing::warn!("promotion: {line}");
                }
                Ok(())
            });
        }
    }

    /// Cancels the runs without waiting for them. The next one continues wherever they end.
    pub(crate) fn cancel(&self) {
        for threads in self.jobs.values() {
            threads.runner.cancel();
        }
    }
}
