//! Parts that go to other threads, and jobs that come from them. `offload` has the rules.

use super::Io;
use super::step::Cancellation;
use crate::bounds::{OPS_MAX, PARTS_MAX};
use crate::error::IoError;
use crate::image::OpenImage;
use crate::index::{OpIndex, PartIndex};
use crate::map::{ClusterMap, ReadRoute};
use crate::near::OwnChanges;
use crate::offload::{Channels, Job, JobTarget, Message, Offload, Outcome, OwnerId, ProxyLookup};
use crate::op::ImageHandle;
use crate::options::OpenMode;
use crate::part::{IoKind, OpState, Part, PartState, split};
use crate::planted::Bug;
use placement::pg_of;
use reactor::invariant::{OrBug, impossible};
use reactor::{Env, IoBuf, Mono};
use wire::{HoldNumber, ObjectId};

/// How long a worker with users of its own tries a job that no node takes, in milliseconds.
const RETURN_AFTER_MS: u64 = 1_000;

impl Io {
    pub(crate) fn set_channels(&mut self, channels: Box<dyn Channels>) {
        self.offload.get_or_insert(Box::new(Offload::new(channels)));
    }

    pub(crate) fn notify_threads(&mut self) {
        if let Some(offload) = &mut self.offload {
            offload.notify();
        }
    }

    pub(crate) fn receive_from_threads(&mut self) -> Option<Message> {
        self.offload.as_mut()?.receive()
    }
}

/// The owner's side.
impl Io {
    /// Gives a part that is about to be sent to a worker, if that pays. Returns the worker.
    #[inline(never)]
    pub(super) fn try_offload(&mut self, now: Mono, map: &ClusterMap, index: PartIndex) -> Option<usize> {
        let offload = self.offload.as_mut()?;
        let part = self.parts.get_mut(index).or_bug()?;

        let mut is_first_try = !std::mem::replace(&mut part.has_thread, true);
        if self.options.planted().has(Bug::RetryOffloaded) {
            is_first_try = true;
        }
        if !is_first_try || !matches!(part.kind, IoKind::Read | IoKind::Write) {
            return None;
        }

        // A write that has timed out could overtake a later one from another thread.
        let op = self.ops.get(part.op).or_bug().filter(|op| op.deadline.is_none())?;
        let image = self.images.get(op.image).or_bug().filter(|image| image.may_offload())?;

        let pg = map.pg(part.pg);
        let peer = match pg.reads {
            ReadRoute::Near(near) if part.kind == IoKind::Read => near.peer,
            _ => pg.peer,
        };
        let worker = offload.choose_worker(now, self.in_flight, part.bytes, peer)?;

        let job = Job {
            part: index,
            kind: part.kind,
            offset: part.image_offset(),
            origin: part.origin,
            target: JobTarget {
                pool: image.pool.id,
                image: image.id,
                snapshot: image.snapshot,
                hold: image.fence.number(),
                is_at_most_once: image.is_at_most_once,
            },
            revisions: image.revisions,
            own_changes: self.own_changes,
        };
        let buf = op.buf.as_ref().or_bug()?.slice(part.offset_in(op), part.len_bytes());
        if !offload.send_job(worker, job, &buf) {
            return None;
        }

        part.state = PartState::Offloaded { worker };
        Some(worker)
    }

    pub(crate) fn on_outcome(&mut self, env: &mut dyn Env, outcome: Outcome) {
        // Nothing but its outcome ends a part that is at a worker.
        let Some(PartState::Offloaded { worker }) = self.parts.get(outcome.part).map(|part| part.state)
        else {
            return impossible();
        };
        let Some(offload) = self.offload.as_mut().or_bug() else { return };
        offload.on_outcome(env.now(), worker, outcome);

        match outcome.result {
            Some(result) => self.finish(outcome.part, result),
            None => self.requeue(env, outcome.part, 0),
        }
    }
}

/// The worker's side.
impl Io {
    pub(crate) fn request_proxy(&mut self, now: Mono, owner: OwnerId, target: JobTarget) -> ProxyLookup {
        let Some(offload) = self.offload.as_mut().or_bug() else { return ProxyLookup::Unavailable };
        let lookup = offload.request_proxy(now, owner, target);
        self.needs_other_keys |= matches!(lookup, ProxyLookup::Added);
        lookup
    }

    pub(crate) fn unopened_proxies(&self) -> impl Iterator<Item = JobTarget> {
        self.offload.iter().flat_map(|offload| offload.unopened_targets())
    }

    /// Opens the proxy for a job whose image the map follows. If that fails the job is declined, and the owner meets the cause itself.
    pub(crate) fn open_proxy(&mut self, map: &ClusterMap, owner: OwnerId, job: &Job) -> Option<ImageHandle> {
        // A proxy follows one pool, which is all that a disk has.
        let target = job.target;
        if map.revisions(target.image) != job.revisions || map.image(target.image)?.names_pool.is_some() {
            return None;
        }

        // The owner has checked what its own mode allows.
        let mut image = OpenImage::new(map, target.image, target.snapshot, OpenMode::ReadOnly).ok()?;
        image.fence.borrow_number(target.hold);
        image.is_at_most_once = target.is_at_most_once;
        image.proxy_for = Some(job.own_changes);

        let handle = self.images.insert(image).ok()?;
        self.offload.as_mut().or_bug()?.set_proxy(owner, target, handle);
        Some(handle)
    }

    /// Starts a job through its proxy, or declines it.
    pub(crate) fn on_job(
        &mut self,
        now: Mono,
        owner: OwnerId,
        proxy: Option<ImageHandle>,
        job: &Job,
        buf: IoBuf,
    ) {
        let op = proxy.and_then(|proxy| self.try_start_job(now, owner, proxy, job, buf));
        let Some(offload) = self.offload.as_mut().or_bug() else { return };
        match op {
            Some(_) => offload.accept_job(),
            None => offload.decline_job(owner, job),
        }
    }

    fn try_start_job(
        &mut self,
        now: Mono,
        owner: OwnerId,
        proxy: ImageHandle,
        job: &Job,
        buf: IoBuf,
    ) -> Option<OpIndex> {
        let index = self.images.index_of(proxy)?;
        let image = self.images.get_mut(index).or_bug()?;
        let is_current = image.revisions == job.revisions && !image.is_stale();
        // Half of the room stays for this client's own users.
        if !is_current || self.ops.len() >= OPS_MAX / 2 || self.parts.len() >= PARTS_MAX / 2 {
            return None;
        }

        let len = buf.len() as u64;
        let piece = split(job.offset, len).next().or_bug()?;
        let op = OpState {
            offset: job.offset,
            len,
            buf: Some(buf),
            user: job.part.into(),
            owner: Some(owner),
            ..OpState::new(job.kind, index, now)
        };
        let op = self.ops.insert(op).or_bug()?;
        image.op_count += 1;
        image.proxy_for = Some(job.own_changes);

        if self.options.planted().has(Bug::WorkerVouchesForAll) {
            image.proxy_for = Some(OwnChanges::ALL);
        }
        if self.options.planted().has(Bug::WorkerTakesNextHold) {
            image.fence.borrow_number(HoldNumber(job.target.hold.0 + 1));
        }

        let object = ObjectId { pool: image.pool.id, image: image.id, index: piece.index };
        let mut part = Part::new(op, job.kind, object, pg_of(object, image.pool.pg_count), piece, job.origin);
        part.has_thread = true;
        if image.snapshot.is_some() {
            part.start_parent_read(image.snapshot);
        }
        self.add_part(part);
        Some(op)
    }

    /// Gives a job that has waited for long back to its owner, who knows whether its user is still there. Returns whether it did.
    pub(super) fn try_return_job(&mut self, now: Mono, index: PartIndex) -> bool {
        let Some(part) = self.parts.get(index).or_bug() else { return false };
        if !self.is_shared() || part.may_take_effect() {
            return false;
        }
        let Some(op) = self.ops.get_mut(part.op).or_bug() else { return false };
        if op.owner.is_none() || now < op.accepted.plus_ms(RETURN_AFTER_MS) {
            return false;
        }

        op.is_returned = true;
        self.finish(index, Ok(()));
        true
    }

    /// Ends an owner's jobs without waiting for the nodes.
    pub(crate) fn abort_jobs(&mut self, env: &mut dyn Env, owner: OwnerId) {
        let jobs = self.ops_where(|op| op.owner == Some(owner));
        self.cancel(env, &jobs, IoError::TimedOut, Cancellation::Disconnect);

        let Some(offload) = self.offload.as_mut().or_bug() else { return };
        let proxies = offload.remove_proxies_of(owner);
        self.close_proxies(&proxies);
    }

    pub(super) fn expire_proxies(&mut self, now: Mono) {
        let Some(offload) = &mut self.offload else { return };
        let proxies = offload
            .expire_proxies(now, |handle| self.images.by_handle(handle).is_some_and(OpenImage::is_stale));
        self.close_proxies(&proxies);
    }

    fn close_proxies(&mut self, proxies: &[Option<ImageHandle>]) {
        self.needs_other_keys |= !proxies.is_empty();
        for handle in proxies.iter().flatten() {
            self.close(*handle);
        }
    }
}
