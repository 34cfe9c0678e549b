//! A client whose queue is deep offloads parts to *workers*: clients on other threads, with connections of their own.
//!
//! The *owner* does all that needs one view of an image: it holds it, applies its limits, orders overlapping operations and completes
//! flushes. It offloads a part only when that could be sent, and counts it as in flight until the worker reports the outcome. The
//! worker does what takes the time: checksums, system calls, copies and retries. Three invariants make them one client to the nodes:
//!
//! - All tries of a part that may take effect are made by one thread, as a new connection fences only the older ones of its own session.
//! - A change goes under the owner's hold and origin, and a read vouches for the owner's changes. So reads stay on the host.
//! - A worker takes a job only if it has the same revisions of the image's records as the owner. From then on, its own map ends the
//!   job as the owner's would.
//!
//! A worker carries out jobs through *proxies*: handles that stand for an owner's. A proxy holds nothing, has no limits, and does not
//! count as a user of its image. The host program carries the messages between the threads: see `Channels`.

pub use crate::part::OwnerId;

use crate::bounds::IMAGES_MAX;
use crate::error::IoError;
use crate::index::{PartIndex, PeerIndex};
use crate::map::Revisions;
use crate::near::OwnChanges;
use crate::op::ImageHandle;
use crate::part::IoKind;
use reactor::invariant::OrBug;
use reactor::{IoBuf, Mono};
use std::collections::BTreeMap;
use wire::{HoldNumber, ImageId, Layer, PoolId};

/// Jobs of one owner at one worker. A channel has room for as many jobs, and as many outcomes.
pub const JOBS_MAX: usize = 512;
/// A part counts as one more in a queue's depth for each of these bytes.
const BYTES_PER_DEPTH: u32 = 16 << 10;
/// The depth that counts is the peak of this period and of the one before, in milliseconds. A queue is empty between two batches.
const PERIOD_MS: u64 = 10;
/// How long a worker gets no jobs after it has declined one, in milliseconds.
const DECLINED_MS: u64 = 100;
/// The fewest workers that are used. One alone would only add its wake-ups to the latency.
const WORKERS_MIN: usize = 2;
/// Proxies of one worker. The other handles are for its own users.
const PROXIES_MAX: usize = IMAGES_MAX / 4;
/// How long an unused proxy is kept, in milliseconds. The first of a pool costs the node a snapshot of its map.
const PROXY_IDLE_MS: u64 = 600_000;

/// What an owner has opened.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct JobTarget {
    pub(crate) pool: PoolId,
    pub(crate) image: ImageId,
    pub(crate) snapshot: Option<Layer>,
    pub(crate) hold: HoldNumber,
    pub(crate) is_at_most_once: bool,
}

/// A read or write within one object. Its buffer travels beside it.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The owner's part.
    pub(crate) part: PartIndex,
    pub(crate) kind: IoKind,
    pub(crate) offset: u64,
    pub(crate) origin: u64,
    pub(crate) target: JobTarget,
    pub(crate) revisions: Revisions,
    pub(crate) own_changes: OwnChanges,
}

/// What became of a job.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub(crate) part: PartIndex,
    /// `None`: it was declined or returned, and has had no effect.
    pub(crate) result: Option<Result<(), IoError>>,
}

impl Outcome {
    /// Whether the worker has carried the job out.
    pub fn is_done(&self) -> bool {
        self.result == Some(Ok(()))
    }
}

/// What comes from another thread.
#[derive(Debug)]
pub enum Message {
    /// For a worker: a job, and the owner's memory as a foreign buffer.
    Job(OwnerId, Job, IoBuf),
    /// For a worker: the owner is ending, and waits until its jobs have been aborted.
    Closed(OwnerId),
    /// For an owner.
    Outcome(Outcome),
}

/// The way between a client and those on other threads. Any `Event::Mesh` has a client receive.
pub trait Channels {
    /// How many workers this client has.
    fn workers(&self) -> usize;
    /// The depth of the queue that keeps one worker busy. Below twice as much, a client offloads nothing.
    fn depth_per_worker(&self) -> usize;
    /// Queues a job; false if the worker cannot have it. The buffer's memory stays valid and is left to the worker until the outcome
    /// has been received, or these channels are dropped. No handle to it may be kept.
    fn send_job(&mut self, worker: usize, job: Job, buf: &IoBuf) -> bool;
    /// Queues an outcome. The job's buffer is no longer used.
    fn send_outcome(&mut self, to: OwnerId, outcome: Outcome);
    /// Wakes those for whom something was queued.
    fn notify(&mut self);
    /// The next message.
    fn receive(&mut self) -> Option<Message>;
}

/// A worker, as its owner sees it.
#[derive(Clone, Copy, Default)]
struct Worker {
    jobs: usize,
    paused_until: Mono,
}

/// The highest value of the present period, and of the one before.
#[derive(Default)]
struct Peak {
    present: usize,
    before: usize,
    period_end: Mono,
}

impl Peak {
    /// Adds a value, and returns the peak.
    fn observe(&mut self, now: Mono, value: usize) -> usize {
        if now >= self.period_end {
            self.before = if now < self.period_end.plus_ms(PERIOD_MS) { self.present } else { 0 };
            self.present = 0;
            self.period_end = now.plus_ms(PERIOD_MS);
        }
        self.present = self.present.max(value);
        self.present.max(self.before)
    }
}

struct Proxy {
    /// `None` until the map follows the image.
    handle: Option<ImageHandle>,
    last_used: Mono,
}

/// What a worker has for a job.
pub(crate) enum ProxyLookup {
    Open(ImageHandle),
    /// The proxy can be opened as soon as the map follows its image.
    Unopened,
    /// The proxy is new, so its image has to be subscribed to.
    Added,
    /// The worker has too many proxies, or enough work of its own.
    Unavailable,
}

/// A client's state as an owner and as a worker.
pub(crate) struct Offload {
    channels: Box<dyn Channels>,
    depth_per_worker: usize,
    workers: Vec<Worker>,
    /// Own parts that are at workers.
    offloaded: usize,
    /// Own parts in flight, here and there.
    depth: Peak,
    /// Jobs that it carries out for others.
    jobs: usize,
    proxies: BTreeMap<(OwnerId, JobTarget), Proxy>,
}

impl Offload {
    pub(crate) fn new(channels: Box<dyn Channels>) -> Self {
        Self {
            depth_per_worker: channels.depth_per_worker().max(1),
            workers: vec![Worker::default(); channels.workers()],
            channels,
            offloaded: 0,
            depth: Peak::default(),
            jobs: 0,
            proxies: BTreeMap::new(),
        }
    }

    pub(crate) fn notify(&mut self) {
        self.channels.notify();
    }

    pub(crate) fn receive(&mut self) -> Option<Message> {
        self.channels.receive()
    }
}

/// The owner's side.
impl Offload {
    /// The worker for a part, if offloading pays. Parts for one peer go to one worker while that has room, so that they leave in few
    /// system calls.
    pub(crate) fn choose_worker(
        &mut self,
        now: Mono,
        sent: usize,
        bytes: u32,
        peer: PeerIndex,
    ) -> Option<usize> {
        let depth = self.depth.observe(now, sent.saturating_sub(self.jobs) + self.offloaded + 1);
        let wanted = depth * (1 + bytes / BYTES_PER_DEPTH) as usize / self.depth_per_worker;
        if wanted < WORKERS_MIN {
            return None;
        }

        let usable =
            self.workers.iter().enumerate().filter(|(_, worker)| now >= worker.paused_until).take(wanted);
        let count = usable.clone().count();
        let preferred = usable.clone().nth((peer as usize).checked_rem(count)?);
        let preferred = preferred.filter(|(_, worker)| worker.jobs < depth.div_ceil(count));
        let (index, worker) = preferred.or_else(|| usable.min_by_key(|(_, worker)| worker.jobs))?;
        (worker.jobs < JOBS_MAX).then_some(index)
    }

    /// Returns false if the worker cannot have the job.
    pub(crate) fn send_job(&mut self, worker: usize, job: Job, buf: &IoBuf) -> bool {
        let Some(state) = self.workers.get_mut(worker).or_bug() else { return false };
        if !self.channels.send_job(worker, job, buf) {
            return false;
        }

        state.jobs += 1;
        self.offloaded += 1;
        true
    }

    pub(crate) fn on_outcome(&mut self, now: Mono, worker: usize, outcome: Outcome) {
        let Some(worker) = self.workers.get_mut(worker).or_bug() else { return };
        worker.jobs -= 1;
        self.offloaded -= 1;

        if outcome.result.is_none() {
            worker.paused_until = now.plus_ms(DECLINED_MS);
        }
    }
}

/// The worker's side.
impl Offload {
    pub(crate) fn request_proxy(&mut self, now: Mono, owner: OwnerId, target: JobTarget) -> ProxyLookup {
        let is_half_busy = 2 * self.depth.observe(now, 0) >= self.depth_per_worker;
        if is_half_busy {
            return ProxyLookup::Unavailable;
        }

        if let Some(proxy) = self.proxies.get_mut(&(owner, target)) {
            proxy.last_used = now;
            return proxy.handle.map_or(ProxyLookup::Unopened, ProxyLookup::Open);
        }

        if self.proxies.len() >= PROXIES_MAX {
            return ProxyLookup::Unavailable;
        }
        self.proxies.insert((owner, target), Proxy { handle: None, last_used: now });
        ProxyLookup::Added
    }

    pub(crate) fn set_proxy(&mut self, owner: OwnerId, target: JobTarget, handle: ImageHandle) {
        if let Some(proxy) = self.proxies.get_mut(&(owner, target)).or_bug() {
            proxy.handle = Some(handle);
        }
    }

    /// What the map has to follow before the remaining proxies can be opened.
    pub(crate) fn unopened_targets(&self) -> impl Iterator<Item = JobTarget> {
        self.proxies.iter().filter(|(_, proxy)| proxy.handle.is_none()).map(|((_, target), _)| *target)
    }

    /// Removes an owner's proxies. Returns the handle of each, if it was open.
    pub(crate) fn remove_proxies_of(&mut self, owner: OwnerId) -> Vec<Option<ImageHandle>> {
        self.remove_proxies(|of, _| of == owner)
    }

    /// The same for proxies that are idle, or whose image is stale.
    pub(crate) fn expire_proxies(
        &mut self,
        now: Mono,
        is_stale: impl Fn(ImageHandle) -> bool,
    ) -> Vec<Option<ImageHandle>> {
        self.remove_proxies(|_, proxy| {
            now >= proxy.last_used.plus_ms(PROXY_IDLE_MS) || proxy.handle.is_some_and(&is_stale)
        })
    }

    fn remove_proxies(&mut self, is_over: impl Fn(OwnerId, &Proxy) -> bool) -> Vec<Option<ImageHandle>> {
        let mut removed = Vec::new();
        self.proxies.retain(|(owner, _), proxy| {
            let goes = is_over(*owner, proxy);
            if goes {
                removed.push(proxy.handle);
            }
            !goes
        });
        removed
    }

    pub(crate) fn accept_job(&mut self) {
        self.jobs += 1;
    }

    pub(crate) fn decline_job(&mut self, owner: OwnerId, job: &Job) {
        self.channels.send_outcome(owner, Outcome { part: job.part, result: None });
    }

    /// Reports the end of a job that was accepted.
    #[inline(never)]
    pub(crate) fn end_job(&mut self, owner: OwnerId, outcome: Outcome) {
        self.jobs -= 1;
        self.channels.send_outcome(owner, outcome);
    }
}
