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
//! This file is the owner's side, and `worker` the other. The host program carries their messages: see `Channels`.

use crate::core::ClientCore;
use crate::error::IoError;
use crate::io::{ImageState, Io};
use crate::map::{ClusterMap, Reads};
use crate::near::OwnChanges;
use crate::options::OpenMode;
use crate::part::{IoKind, PartState};
use crate::worker::Proxy;
use reactor::{Env, IoBuf, Mono};
use std::collections::BTreeMap;
use wire::{HoldNumber, ImageId, Layer, PoolId, Revision};

/// Jobs of one owner at one worker. A channel has room for as many jobs, and as many outcomes.
pub const JOBS_MAX: usize = 512;
/// A part counts as one more in a queue's depth for each of these bytes.
const BYTES_PER_DEPTH: u32 = 16 << 10;
/// The depth that counts is the peak of this period and of the one before, in milliseconds. A queue is empty between two batches.
const PERIOD_MS: u64 = 10;
/// How long a worker gets no jobs after it has declined one, in milliseconds.
const DECLINED_MS: u64 = 100;

/// An owner, as a worker knows it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OwnerId(pub u32);

/// What an owner has opened.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Target {
    pub(crate) pool: PoolId,
    pub(crate) image: ImageId,
    pub(crate) snapshot: Option<Layer>,
    pub(crate) hold: HoldNumber,
}

/// Which state of an image's records a client has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Revisions {
    image: Revision,
    hold: Revision,
    generation: u64,
}

impl Revisions {
    pub(crate) fn of(map: &ClusterMap, image: ImageId) -> Self {
        Self {
            image: map.image_revision(image).unwrap_or(Revision(0)),
            hold: map.hold(image).map_or(Revision(0), |(_, revision)| revision),
            generation: map.generation(image),
        }
    }
}

/// A read or write within one object. Its buffer travels beside it.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The owner's part.
    pub(crate) part: u32,
    pub(crate) kind: IoKind,
    pub(crate) offset: u64,
    pub(crate) origin: u64,
    pub(crate) target: Target,
    pub(crate) revisions: Revisions,
    pub(crate) own_changes: OwnChanges,
}

/// What became of a job.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub(crate) part: u32,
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
pub(crate) struct Peak {
    present: usize,
    before: usize,
    period_end: Mono,
}

impl Peak {
    pub(crate) fn with(&mut self, now: Mono, value: usize) -> usize {
        if now >= self.period_end {
            self.before = if now < self.period_end.plus_ms(PERIOD_MS) { self.present } else { 0 };
            self.present = 0;
            self.period_end = now.plus_ms(PERIOD_MS);
        }
        self.present = self.present.max(value);
        self.present.max(self.before)
    }
}

/// A client's state as an owner and as a worker.
pub(crate) struct Offload {
    pub(crate) channels: Box<dyn Channels>,
    pub(crate) depth_per_worker: usize,
    workers: Vec<Worker>,
    /// Own parts that are at workers.
    offloaded: usize,
    /// Own parts in flight, here and there.
    pub(crate) depth: Peak,
    /// Jobs that it carries out for others.
    pub(crate) jobs: usize,
    pub(crate) proxies: BTreeMap<(OwnerId, Target), Proxy>,
}

impl Offload {
    /// Parts for one peer go to one worker while that has room, so that they leave in few system calls.
    fn choose(&mut self, now: Mono, sent: usize, bytes: u32, peer: u32) -> Option<usize> {
        let depth = self.depth.with(now, sent.saturating_sub(self.jobs) + self.offloaded + 1);
        let wanted = depth * (1 + bytes / BYTES_PER_DEPTH) as usize / self.depth_per_worker;
        // One worker would only add its wake-ups to the latency.
        if wanted < 2 {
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
}

impl ImageState {
    /// Whether it is an ordinary disk in its ordinary state, which a worker can derive from its own map.
    fn may_offload(&self) -> bool {
        let is_disk = self.volume.is_none()
            && !matches!(self.mode, OpenMode::Removal | OpenMode::Import | OpenMode::Maintenance);
        is_disk && !(self.fenced && self.mode.writes()) && self.succession.is_none()
    }
}

impl Io {
    /// Gives a part that is about to be sent to a worker, if that pays. The worker then.
    #[inline(never)]
    pub(crate) fn try_offload(&mut self, now: Mono, map: &ClusterMap, index: u32) -> Option<usize> {
        let offload = self.offload.as_mut()?;
        let part = self.parts.get_mut(index)?;
        let is_first_try = !std::mem::replace(&mut part.has_thread, true);
        #[cfg(feature = "planted")]
        let is_first_try = is_first_try || self.options.bug == Some(crate::planted::Bug::RetryOffloaded);
        if !is_first_try || !matches!(part.kind, IoKind::Read | IoKind::Write) {
            return None;
        }

        // A write that has timed out could overtake a later one from another thread.
        let op = self.ops.get(part.op).filter(|op| op.deadline.is_none())?;
        let image = self.images.get(op.image).filter(|image| image.may_offload())?;
        let pg = map.pg(part.pg);
        let peer = match pg.reads {
            Reads::Near(_, near) if part.kind == IoKind::Read => near,
            _ => pg.peer,
        };
        let worker = offload.choose(now, self.in_flight, part.bytes, peer)?;

        let job = Job {
            part: index,
            kind: part.kind,
            offset: part.image_offset(),
            origin: part.origin,
            target: Target {
                pool: image.pool,
                image: image.id,
                snapshot: image.snapshot,
                hold: image.held.number,
            },
            revisions: image.revisions,
            own_changes: OwnChanges { last_failed: self.last_failed, last_origin: self.last_origin },
        };
        let buf = op.buf.as_ref()?.slice((job.offset - op.offset) as usize, part.len_bytes());
        let state = offload.workers.get_mut(worker)?;
        if !offload.channels.send_job(worker, job, &buf) {
            return None;
        }

        state.jobs += 1;
        offload.offloaded += 1;
        part.state = PartState::Offloaded { worker };
        Some(worker)
    }

    fn job_ended(&mut self, env: &mut dyn Env, outcome: Outcome) {
        let Some(PartState::Offloaded { worker }) = self.parts.get(outcome.part).map(|part| part.state)
        else {
            return;
        };
        let Some(offload) = &mut self.offload else { return };
        let Some(worker) = offload.workers.get_mut(worker) else { return };
        worker.jobs -= 1;
        offload.offloaded -= 1;

        if let Some(result) = outcome.result {
            self.finish(outcome.part, result);
        } else {
            worker.paused_until = env.now().plus_ms(DECLINED_MS);
            self.send_after(env, outcome.part, 0);
        }
    }
}

impl ClientCore {
    /// Lets this client offload to others of the same cluster and key, and work for them. To be called once.
    #[doc(hidden)]
    pub fn set_channels(&mut self, channels: Box<dyn Channels>) {
        self.io.offload.get_or_insert(Box::new(Offload {
            depth_per_worker: channels.depth_per_worker().max(1),
            workers: vec![Worker::default(); channels.workers()],
            channels,
            offloaded: 0,
            depth: Peak::default(),
            jobs: 0,
            proxies: BTreeMap::new(),
        }));
    }

    /// Wakes the threads for which this client has something. To be called after a batch of submissions.
    #[doc(hidden)]
    pub fn notify_threads(&mut self) {
        if let Some(offload) = &mut self.io.offload {
            offload.channels.notify();
        }
    }

    pub(crate) fn receive_from_threads(&mut self, env: &mut dyn Env) {
        while let Some(message) = self.io.offload.as_mut().and_then(|offload| offload.channels.receive()) {
            match message {
                Message::Job(owner, job, buf) => self.take_job(env.now(), owner, &job, buf),
                Message::Closed(owner) => self.abort_jobs(env, owner),
                Message::Outcome(outcome) => self.io.job_ended(env, outcome),
            }
        }
    }
}
