//! A worker's side of `offload`. It carries out jobs through *proxies*: handles that stand for an owner's. A proxy holds nothing, has no limits,
//! and does not count as a user of its image.

use crate::core::ClientCore;
use crate::error::IoError;
use crate::io::Io;
use crate::offload::{Job, Outcome, OwnerId, Revisions, Target};
use crate::op::ImageHandle;
use crate::open::keys_of;
use crate::options::{IMAGES_MAX, OPS_MAX, OpenMode, PARTS_MAX};
use crate::parent_read::ParentRead;
use crate::part::{OpState, Part, object, split};
use placement::{ImagePools, pg_of};
use reactor::{Env, IoBuf, Mono};

/// Proxies of one worker. The other handles are for its own users.
const PROXIES_MAX: usize = IMAGES_MAX / 4;
/// How long an unused proxy is kept, in milliseconds. Each new one costs the node a snapshot of the pool's map.
const IDLE_MS: u64 = 600_000;
/// How long a worker with users of its own tries a job that no node takes, in milliseconds.
const RETURN_AFTER_MS: u64 = 1_000;

pub(crate) struct Proxy {
    /// `None` until the map follows the image.
    handle: Option<ImageHandle>,
    used: Mono,
}

impl Target {
    fn keys(&self) -> Vec<String> {
        keys_of(ImagePools::new(self.pool, None), self.image, self.snapshot)
    }
}

impl ClientCore {
    /// Starts a job, or declines it.
    pub(crate) fn take_job(&mut self, now: Mono, owner: OwnerId, job: &Job, buf: IoBuf) {
        let started =
            self.proxy(now, owner, job).and_then(|proxy| self.io.start_job(now, owner, proxy, job, buf));
        let Some(offload) = &mut self.io.offload else { return };
        match started {
            Some(()) => offload.jobs += 1,
            None => offload.channels.send_outcome(owner, Outcome { part: job.part, result: None }),
        }
    }

    /// The proxy for a job. `None` while it is being opened, or this client has enough work of its own.
    fn proxy(&mut self, now: Mono, owner: OwnerId, job: &Job) -> Option<ImageHandle> {
        let offload = self.io.offload.as_mut()?;
        if 2 * offload.depth.with(now, 0) >= offload.depth_per_worker {
            return None;
        }

        let key = (owner, job.target);
        let Some(proxy) = offload.proxies.get_mut(&key) else {
            if offload.proxies.len() < PROXIES_MAX {
                offload.proxies.insert(key, Proxy { handle: None, used: now });
                self.io.keys_changed = true;
            }
            return None;
        };
        proxy.used = now;
        if proxy.handle.is_some() {
            return proxy.handle;
        }

        let handle = self.open_proxy(job)?;
        self.io.offload.as_mut()?.proxies.get_mut(&key)?.handle = Some(handle);
        Some(handle)
    }

    fn open_proxy(&mut self, job: &Job) -> Option<ImageHandle> {
        let Target { image, snapshot, hold, .. } = job.target;
        let keys = job.target.keys();
        if !self.control.covers(&keys) || Revisions::of(&self.map, image) != job.revisions {
            return None;
        }

        // A proxy follows one pool, which is all that a disk has.
        if self.map.image(image)?.names_pool.is_some() {
            return None;
        }

        // The owner has checked what its own mode allows.
        let (handle, _) = self.usable(image, snapshot, OpenMode::ReadOnly).ok()?;
        self.open_keys.insert(handle, (None, keys));
        let state = self.io.images.get_mut(self.io.images.index_of(handle.0)?)?;
        state.held.number = hold;
        state.is_lent = true;
        state.proxy_for = Some(job.own_changes);
        Some(handle)
    }

    /// Ends an owner's jobs without waiting for the nodes.
    pub(crate) fn abort_jobs(&mut self, env: &mut dyn Env, owner: OwnerId) {
        let jobs: Vec<u32> =
            self.io.ops.iter().filter(|(_, op)| op.owner == Some(owner)).map(|(index, _)| index).collect();
        self.io.cancel_ops(env, &jobs, IoError::TimedOut, true);
        self.io.close_proxies(|_, of, _| of == owner);
    }
}

impl Io {
    fn start_job(
        &mut self,
        now: Mono,
        owner: OwnerId,
        proxy: ImageHandle,
        job: &Job,
        buf: IoBuf,
    ) -> Option<()> {
        let index = self.images.index_of(proxy.0)?;
        let image = self.images.get_mut(index)?;
        let is_current = image.revisions == job.revisions && !image.removed && !image.replaced;
        // Half of the room stays for this client's own users.
        if !is_current || self.ops.len() >= OPS_MAX / 2 || self.parts.len() >= PARTS_MAX / 2 {
            return None;
        }

        let len = buf.len() as u64;
        let piece = split(job.offset, len).next()?;
        let op = self.ops.insert(OpState {
            offset: job.offset,
            len,
            buf: Some(buf),
            user: job.part.into(),
            owner: Some(owner),
            parts_left: 1,
            ..OpState::new(job.kind, index, now)
        })?;
        image.outstanding += 1;
        image.proxy_for = Some(job.own_changes);
        #[cfg(feature = "planted")]
        match self.options.bug {
            Some(crate::planted::Bug::WorkerVouchesForAll) => {
                image.proxy_for = Some(crate::near::OwnChanges { last_failed: 0, last_origin: u64::MAX });
            }
            Some(crate::planted::Bug::WorkerTakesNextHold) => image.held.number.0 = job.target.hold.0 + 1,
            _ => {}
        }

        let object = object(image.pool, image.id, piece);
        let mut part = Part::new(op, job.kind, object, pg_of(object, image.pg_count), piece, job.origin);
        part.has_thread = true;
        if image.snapshot.is_some() {
            part.parent_read = Some(ParentRead::new(&part, image.snapshot));
        }
        self.add_part(part).then_some(())
    }

    /// Gives a job that has waited for long back to its owner, who knows whether its user is still there. True if that was done.
    pub(crate) fn return_job(&mut self, now: Mono, index: u32) -> bool {
        let part = self.parts.get(index).filter(|part| self.sharing.is_some() && !part.may_take_effect());
        let Some(op) = part.and_then(|part| self.ops.get_mut(part.op)) else { return false };
        if op.owner.is_none() || now < op.accepted.plus_ms(RETURN_AFTER_MS) {
            return false;
        }

        op.is_returned = true;
        self.finish(index, Ok(()));
        true
    }

    /// Reports a job that has ended.
    #[inline(never)]
    pub(crate) fn report_job(&mut self, owner: OwnerId, part: u32, result: Option<Result<(), IoError>>) {
        if let Some(offload) = &mut self.offload {
            offload.jobs -= 1;
            offload.channels.send_outcome(owner, Outcome { part, result });
        }
    }

    /// The keys that proxies need before they can be opened.
    pub(crate) fn proxy_keys(&self) -> impl Iterator<Item = String> {
        let proxies = self.offload.iter().flat_map(|offload| &offload.proxies);
        proxies.filter(|(_, proxy)| proxy.handle.is_none()).flat_map(|((_, target), _)| target.keys())
    }

    /// Closes the proxies that are idle, or whose image has been removed or replaced.
    pub(crate) fn expire_proxies(&mut self, now: Mono) {
        self.close_proxies(|io, _, proxy| {
            let image = proxy.handle.and_then(|handle| io.images.get(io.images.index_of(handle.0)?));
            now >= proxy.used.plus_ms(IDLE_MS) || image.is_some_and(|image| image.removed || image.replaced)
        });
    }

    fn close_proxies(&mut self, is_over: impl Fn(&Self, OwnerId, &Proxy) -> bool) {
        let Some(mut offload) = self.offload.take() else { return };
        offload.proxies.retain(|(owner, _), proxy| {
            if !is_over(self, *owner, proxy) {
                return true;
            }
            if let Some(handle) = proxy.handle {
                self.close(handle);
            }
            self.keys_changed = true;
            false
        });
        self.offload = Some(offload);
    }
}
