//! The metadata leader flattens clones, as a client of its own cluster. Each clone has a thread and a client while it is worked
//! on; one that is stuck gives its place to the next. Progress is in the metadata, so a new leader goes on from there.

use crate::cluster::{Cluster, OpenImage};
use crate::cmd::Global;
use crate::config::NodeConfig;
use crate::deadline::{Deadline, Stopwatch};
use crate::error::CliError;
use crate::family::Progress;
use crate::stop::Stop;
use client::{IoError, Op, OpenMode, Survey};
use control::StatusInner;
use control::admin::clones;
use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;
use std::time::Duration;
use wire::layers::Question;
use wire::{ImageId, OBJECT_BYTES};

/// Clones that are worked on at once.
const WORKERS_MAX: usize = 4;
/// Objects of one clone under way.
const DEPTH: usize = 32;
/// How long a worker waits for an answer, and the pause before the next try. Both grow with the tries, up to the factor.
const PATIENCE: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_secs(1);
const FACTOR_MAX: u32 = 20;
/// Nodes answer surveys at full speed. After each the worker rests so many times as long, which keeps it to a fifth.
const SURVEY_PAUSE_FACTOR: u32 = 4;
/// How often progress is recorded.
const RECORD_EVERY: Duration = Duration::from_secs(1);
/// Ancestors that store more are not asked for their blocks: the list takes 1/4096 of that as memory.
const LISTED_BYTES_MAX: u64 = 512 << 30;
const OBJECT: u64 = OBJECT_BYTES as u64;

/// See the module.
#[derive(Default)]
pub(super) struct Flattener {
    workers: BTreeMap<ImageId, (JoinHandle<()>, Stop)>,
    /// How often a clone was tried, and when it may be again.
    tried: BTreeMap<ImageId, (u32, Deadline)>,
}

impl Flattener {
    /// Starts and ends workers.
    pub(super) fn look(&mut self, config: &NodeConfig, now: &StatusInner) {
        self.tried.retain(|image, _| now.flattening.contains(image));
        self.workers.retain(|image, (thread, stop)| {
            match self.tried.get_mut(image) {
                Some((tries, again)) => *again = Deadline::after(RETRY * FACTOR_MAX.min(*tries)),
                None => stop.ask(),
            }
            !thread.is_finished()
        });
        let tries = |image: &ImageId| {
            self.tried.get(image).map_or(Some(0), |(tries, again)| again.passed().then_some(*tries))
        };
        let idle = now.flattening.iter().filter(|image| !self.workers.contains_key(image));
        let next = idle.filter_map(|image| Some((tries(image)? + 1, *image))).min();
        let Some((tries, image)) = next.filter(|_| self.workers.len() < WORKERS_MAX) else { return };
        self.tried.insert(image, (tries, Deadline::after(RETRY)));
        let cluster = now.control.map(|own| own.to_string());
        let global = Global { cluster, transport: Some(config.transport), json: false, verbose: 0 };
        let stop = Stop::never();
        let work = Work { image, patience: PATIENCE * FACTOR_MAX.min(tries), stop: stop.clone() };
        let thread = super::beside("flatten", move || {
            match Cluster::connect(&global).and_then(|mut cluster| work.run(&mut cluster)) {
                Err(error) if !work.stop.asked() => {
                    tracing::warn!(%image, %error, "flattening will be tried again")
                }
                _ => {}
            }
        });
        self.workers.extend(thread.map(|thread| (image, (thread, stop))));
    }
}

struct Work {
    image: ImageId,
    patience: Duration,
    stop: Stop,
}

impl Work {
    fn run(&self, cluster: &mut Cluster) -> Result<(), CliError> {
        let keys = cluster.keys(&clones::reads_flatten(self.image))?;
        let Some(Progress { done_bytes, total_bytes }) = Progress::of_flattening(&keys, self.image)? else {
            return Ok(());
        };
        tracing::info!(image = %self.image, done_bytes, total_bytes, "flattening");
        let image = cluster.image_by_id(self.image)?;
        let open = cluster.open_exactly(&image, OpenMode::Maintenance)?;
        let left = done_bytes / OBJECT..total_bytes.div_ceil(OBJECT);
        match self.inherited(cluster, open)? {
            Some(objects) => {
                self.copy(cluster, open, objects.into_iter().filter(|index| left.contains(index)))
            }
            None => self.copy(cluster, open, left),
        }?;
        cluster.flatten(self.image, total_bytes).map(drop)
    }

    /// The objects in which some ancestor has data; `None` if they are too many to list.
    fn inherited(&self, cluster: &mut Cluster, open: OpenImage) -> Result<Option<BTreeSet<u64>>, CliError> {
        let (mut objects, mut stored_bytes) = (BTreeSet::new(), 0);
        // The oldest first: when an ancestor is flattened meanwhile, data moves to one that is yet to be asked.
        for parent in cluster.ancestors(self.image)?.iter().rev() {
            let mut ask = |question| {
                let (survey, deadline) = (
                    Survey { pool: parent.pool, image: parent.image, question },
                    Deadline::after(self.patience),
                );
                let watch = Stopwatch::start();
                let found = cluster.survey(open, survey, || deadline.passed() || self.stop.asked())?;
                cluster.pause(watch.elapsed() * SURVEY_PAUSE_FACTOR).map(|()| found)
            };
            stored_bytes += ask(Question::Space)?.space().used_bytes().min(parent.size_bytes);
            if stored_bytes > LISTED_BYTES_MAX {
                return Ok(None);
            }
            match ask(Question::Blocks { snapshot: Some(parent.layer), since: None }) {
                Err(CliError::Survey(IoError::TOO_MANY_FINDINGS)) => return Ok(None),
                found => {
                    objects.extend(found?.blocks().filter(|(_, _, data)| *data != 0).map(|(index, ..)| index))
                }
            }
        }
        Ok(Some(objects))
    }

    fn copy(
        &self,
        cluster: &mut Cluster,
        open: OpenImage,
        mut objects: impl Iterator<Item = u64>,
    ) -> Result<(), CliError> {
        let failed = |index: u64, why: String| CliError::ImageIo {
            what: "flatten the image",
            offset: index * OBJECT,
            why,
        };
        let (mut under_way, mut record) = (BTreeSet::new(), Deadline::after(RECORD_EVERY));
        loop {
            self.stop.check()?;
            for first in objects.by_ref().take(DEPTH - under_way.len()) {
                cluster
                    .submit(open, Op::Flatten { first, count: 1 }, first)
                    .map_err(|(error, _)| failed(first, error.to_string()))?;
                under_way.insert(first);
            }
            let Some(&lowest) = under_way.first() else { return Ok(()) };
            let done = cluster.next_io_until(Deadline::after(self.patience))?;
            let (index, result) =
                done.map_or((lowest, Err(IoError::TimedOut)), |done| (done.user, done.result));
            if record.passed() || result.is_err() {
                cluster.flatten(self.image, lowest * OBJECT)?;
                record = Deadline::after(RECORD_EVERY);
            }
            result.map_err(|error| failed(index, error.to_string()))?;
            under_way.remove(&index);
        }
    }
}
