//! The metadata leader does the jobs of images (`placement::trouble::Job`) as a client of its own cluster. Each job has a thread
//! and a client while it is worked on. One that cannot continue records why, gives its place to the next, and is tried again later.
//! Progress is in the metadata, so a new leader continues from there.

use super::flatten;
use super::room::Ledger;
use crate::config::NodeConfig;
use admin::Error;
use admin::cluster::{Cluster, Contact};
use admin::context::Bar;
use admin::data::transfer::TransferOptions;
use admin::users::{self, QueryScope};
use engine_control::StatusInner;
use placement::trouble::{Job, Stall};
use placement::{Access, Image, ImageState, key};
use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::process::spawn_or_log;
use wire::ImageId;
use wire::control::Write;

/// Jobs of one kind that are worked on at once.
const WORKERS_MAX: usize = 4;
/// How long a worker waits for an answer, and the pause before the next try. Both grow with the tries, up to the factor.
const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_secs(1);
const FACTOR_MAX: u32 = 20;
/// How long a shrink or an import is left to its command before the leader looks at it.
const GRACE: Duration = Duration::from_secs(2);
/// Requests of a shrink in flight.
const SHRINK_DEPTH: usize = 16;

#[derive(Default)]
pub(super) struct Workers {
    running: BTreeMap<(ImageId, Job), (JoinHandle<()>, Stop)>,
    known: BTreeMap<(ImageId, Job), Tries>,
    ledger: Ledger,
}

struct Tries {
    count: u32,
    next: Deadline,
    /// It had a `Stall` on record at the last look.
    was_stalled: bool,
}

impl Workers {
    /// Starts and ends workers.
    pub(super) fn look(&mut self, config: &NodeConfig, now: &StatusInner) {
        self.known.retain(|job, _| now.jobs.contains_key(job));
        for (&(image, job), &is_stalled) in &now.jobs {
            let first = || {
                let next = Deadline::after(if job == Job::Flatten { Duration::ZERO } else { GRACE });
                Tries { count: 0, next, was_stalled: is_stalled }
            };
            let tries = self.known.entry((image, job)).or_insert_with(first);
            // It has got further, or somebody has asked for it again.
            if std::mem::replace(&mut tries.was_stalled, is_stalled) && !is_stalled {
                *tries = first();
            }
        }
        self.running.retain(|job, (thread, stop)| {
            match self.known.get_mut(job) {
                Some(tries) => tries.next = Deadline::after(RETRY * FACTOR_MAX.min(tries.count)),
                None => stop.request(),
            }
            !thread.is_finished()
        });
        let has_place =
            |job: Job| self.running.keys().filter(|(_, other)| *other == job).count() < WORKERS_MAX;
        let may_start = |(key, tries): &(&(ImageId, Job), &mut Tries)| {
            tries.next.passed() && !self.running.contains_key(key) && has_place(key.1)
        };
        let next = self.known.iter_mut().filter(may_start).min_by_key(|(_, tries)| tries.count);
        let Some((&(image, job), tries)) = next else { return };
        (tries.count, tries.next) = (tries.count.saturating_add(1), Deadline::after(RETRY));
        let cluster = now.control.map(|own| own.to_string());
        let contact = Contact { cluster, transport: Some(config.transport), ..Contact::default() };
        let stop = Stop::never();
        let work = Work { image, job, tries: tries.count, stop: stop.clone(), ledger: self.ledger.clone() };
        let thread = spawn_or_log(job.name(), move || {
            if let Err(error) = contact.connect().and_then(|mut cluster| work.run(&mut cluster)) {
                tracing::warn!(%image, job = job.name(), %error, "it will be tried again");
            }
        });
        self.running.extend(thread.map(|thread| ((image, job), (thread, stop))));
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
    pub(super) fn patience(&self) -> Duration {
        TIMEOUT * FACTOR_MAX.min(self.tries)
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
                let (bar, patience) = (Bar::hidden(), Some(self.patience()));
                let pace =
                    TransferOptions { depth: SHRINK_DEPTH, bar: &bar, stop: &self.stop, timeout: patience };
                admin::data::shrink::finish(cluster, self.image, pace).map(|()| None)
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
        for pause in [Duration::ZERO, GRACE] {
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
            if is_open || users.silent.iter().any(admin::error::SilentNode::may_hide_users) {
                return self.stall(cluster);
            }
        }
        Ok(Some(Stall::CutOff))
    }
}
