//! The metadata leader does the jobs of images (`placement::trouble::Job`) as a client of its own cluster. Each job has a thread
//! and a client while it is worked on. One that cannot continue records why, gives its place to the next, and is tried again later.
//! Progress is in the metadata, so a new leader continues from there.

use super::flatten;
use super::room::Ledger;
use crate::config::NodeConfig;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Bar;
use admin_cluster::data::transfer::TransferOptions;
use admin_cluster::users::{self, QueryScope};
use engine_control::StatusInner;
use placement::trouble::{Job, Stall};
use placement::{Access, Image, ImageState, key};
use reactor::{Backoff, Mono};
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::Stop;
use support_os::supervised::{SupervisedThread, ThreadFailure};
use wire::ImageId;
use wire::control::Write;

/// Jobs of one kind that are worked on at once.
const WORKERS_MAX: usize = 4;
/// How long a worker waits for an answer. That grows with the tries, up to the factor.
const TIMEOUT: Duration = Duration::from_secs(15);
const TIMEOUT_FACTOR_MAX: u32 = 20;
const RETRY: Backoff = Backoff { min_ms: 1_000, max_ms: 10_000 };
/// How long a shrink or an import is left to its command before the leader looks at it.
const GRACE_MS: u64 = 2_000;
/// Requests of a shrink in flight.
const SHRINK_DEPTH: usize = 16;

#[derive(Default)]
pub(super) struct Workers {
    workers: BTreeMap<(ImageId, Job), Worker>,
    ledger: Ledger,
}

struct Worker {
    thread: SupervisedThread<Error>,
    /// The job had a `Stall` on record at the last poll.
    was_stalled: bool,
}

impl Workers {
    /// Starts and ends workers.
    pub(super) fn poll(&mut self, config: &NodeConfig, status: &StatusInner) {
        let now = support_os::deadline::mono();
        self.follow_jobs(status, now);
        self.reap(status, now);
        self.start_next(config, status, now);
    }

    fn follow_jobs(&mut self, status: &StatusInner, now: Mono) {
        for (&(image, job), &is_stalled) in &status.jobs {
            let first_at = if job == Job::Flatten { now } else { now.plus_ms(GRACE_MS) };
            let worker = self.workers.entry((image, job)).or_insert_with(|| Worker {
                thread: SupervisedThread::new(job.name(), RETRY, first_at),
                was_stalled: is_stalled,
            });

            // The job has got further, or somebody has asked for it again.
            if worker.was_stalled && !is_stalled {
                worker.thread.reset(first_at);
            }
            worker.was_stalled = is_stalled;
        }
    }

    fn reap(&mut self, status: &StatusInner, now: Mono) {
        self.workers.retain(|&(image, job), Worker { thread, .. }| {
            if thread.poll(now)
                && let Some(error) = thread.failure()
            {
                tracing::warn!(%image, job = job.name(), %error, "it will be tried again");
            }

            let is_wanted = status.jobs.contains_key(&(image, job));
            if !is_wanted {
                thread.cancel();
            }
            is_wanted || thread.is_running()
        });
    }

    /// Starts the job that is due and has had the fewest tries.
    fn start_next(&mut self, config: &NodeConfig, status: &StatusInner, now: Mono) {
        let running = self.workers.iter().filter(|(_, worker)| worker.thread.is_running());
        let running: Vec<Job> = running.map(|((_, job), _)| *job).collect();
        let has_place = |job: &Job| running.iter().filter(|other| *other == job).count() < WORKERS_MAX;

        let due =
            self.workers.iter_mut().filter(|((_, job), worker)| worker.thread.is_due(now) && has_place(job));
        let Some((&(image, job), worker)) = due.min_by_key(|(_, worker)| worker.thread.runs()) else {
            return;
        };

        // A try records its own error, but only the next one can record its panic.
        let panic =
            worker.thread.lasting_failure().filter(|failure| matches!(failure, ThreadFailure::Panicked(_)));
        let panic = panic.map(|failure| Stall::Failed { error: failure.to_string() });

        let cluster = status.control.map(|own| own.to_string());
        let contact = Contact { cluster, transport: Some(config.transport), ..Contact::default() };
        let tries = worker.thread.runs().saturating_add(1);
        let ledger = self.ledger.clone();
        worker.thread.spawn(now, move |stop| {
            let work = Work { image, job, tries, stop, ledger };
            let mut cluster = contact.connect()?;
            if panic.is_some() {
                work.record(&mut cluster, panic)?;
            }
            work.run(&mut cluster)
        });
    }
}

/// One try of a job.
pub(super) struct Work {
    image: ImageId,
    job: Job,
    tries: u32,
    pub(super) stop: Stop,
    pub(super) ledger: Ledger,
}

impl Work {
    /// How long it waits for an answer.
    pub(super) fn timeout(&self) -> Duration {
        TIMEOUT * TIMEOUT_FACTOR_MAX.min(self.tries)
    }

    /// What is on record. What another version has recorded may not be readable.
    pub(super) fn stall(&self, cluster: &mut Cluster) -> Result<Option<Stall>, Error> {
        let value = cluster.get::<serde_json::Value>(&self.job.stall_key(self.image))?;
        Ok(value.and_then(|(value, _)| serde_json::from_value(value).ok()))
    }

    /// Records why the job cannot continue, or that it can.
    pub(super) fn record(&self, cluster: &mut Cluster, stall: Option<Stall>) -> Result<(), Error> {
        if self.stall(cluster)? == stall {
            return Ok(());
        }
        tracing::info!(image = %self.image, job = self.job.name(), ?stall, "what the job waits for has changed");
        let key = self.job.stall_key(self.image);
        let write = match stall {
            Some(stall) => meta::txn::put(key, &stall)?,
            None => Write::Delete { key },
        };
        cluster.txn(Vec::new(), vec![write]).map(drop)
    }

    fn run(&self, cluster: &mut Cluster) -> Result<(), Error> {
        let outcome = match (cluster.get::<Image>(&key::image(self.image))?, self.job) {
            (None, _) => Ok(None),
            (Some((image, _)), Job::Flatten) => flatten::run(self, cluster, &image),
            (Some(_), Job::Shrink) => {
                let bar = Bar::hidden();
                let timeout = Some(self.timeout());
                let pace = TransferOptions { depth: SHRINK_DEPTH, bar: &bar, stop: &self.stop, timeout };
                admin_cluster::data::shrink::finish(cluster, self.image, pace).map(|()| None)
            }
            (Some(_), Job::Import) => self.check_import(cluster),
        };
        match outcome {
            _ if self.stop.is_requested() => Ok(()),
            Ok(stall) => self.record(cluster, stall),
            Err(Error::ImageIo { cause: Some(client::IoError::NoSpace), .. }) => {
                self.record(cluster, Some(Stall::Full))
            }
            // One failure is nothing to report: a failover may cause it.
            Err(error) if self.tries < 2 => Err(error),
            Err(error) => {
                self.record(cluster, Some(Stall::Failed { error: error.to_string() })).and(Err(error))
            }
        }
    }

    /// An import has its image open, except for a moment at its start and its end. So it takes two looks to call it cut off.
    fn check_import(&self, cluster: &mut Cluster) -> Result<Option<Stall>, Error> {
        for pause in [Duration::ZERO, Duration::from_millis(GRACE_MS)] {
            cluster.pause(pause)?;
            let image = cluster.get::<Image>(&key::image(self.image))?;
            let is_importing = image.is_some_and(|(image, _)| image.state() == ImageState::Importing);
            if !is_importing && cluster.options(self.image)?.receiving.is_none() {
                return Ok(None);
            }
            let users = users::query(cluster, Some(self.image), QueryScope::LiveNodes)?;
            let is_open = users.of(self.image).any(|user| user.access.is_none_or(|own| own == Access::Write));
            // Only an import can write an image in that state. The writer of a whole one may be anybody.
            if is_importing && is_open {
                return Ok(None);
            }
            if is_open || users.silent.iter().any(admin_cluster::error::SilentNode::may_hide_users) {
                return self.stall(cluster);
            }
        }
        Ok(Some(Stall::CutOff))
    }
}
