//! Operations in flight: acceptance, splitting, order, completion. `send` moves their parts to the peers,
//! `reply` takes the answers.

use crate::error::{IoError, SubmitError};
use crate::hold::Held;
use crate::map::ClusterMap;
use crate::near::OwnChanges;
use crate::offload::{Offload, Revisions};
use crate::op::{ImageHandle, ImageInfo, IoDone, Op, Ticket};
use crate::options::{IMAGES_MAX, IN_FLIGHT_MAX, MAX_IO_BYTES, OPS_MAX, OpenMode, Options, PARTS_MAX};
use crate::order::OrderTable;
use crate::parent_read::ParentRead;
use crate::part::{IoKind, OpState, Part, PartState, Piece, object, pieces, split};
use crate::peer::Peers;
use crate::scan::Scanning;
use crate::share::{Share, Sharing};
use crate::slab::{NIL, Slab};
use crate::spread::Spread;
use crate::successor::Succession;
use crate::throttle::Throttle;
use crate::usage::Usage;
use crate::volume::Volume;
use crate::window::Window;
use crate::zeroes::is_blocks_of_zeroes;
use placement::{FIRST_DATA_OBJECT, ImagePools, pg_of};
use reactor::{Env, IoBuf, Mono};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::{BLOCK_BYTES, ImageId, Layer, OBJECT_BYTES, PoolId, SECTOR_BYTES, SessionId};

/// How long an operation takes at most where nothing is wrong, in milliseconds.
const LONG_MS: u64 = 500;

/// An open image.
pub(crate) struct ImageState {
    pub id: ImageId,
    /// What is open is this snapshot of it.
    pub snapshot: Option<Layer>,
    pub pool: PoolId,
    pub pg_count: u32,
    /// The names pool of a volume, and how many PGs that has.
    pub names_pool: Option<(PoolId, u32)>,
    pub size_bytes: u64,
    pub disk_bytes: u64,
    /// Its size when it was opened for removal, and the revision that said so. What is erased behind that end is a truncation,
    /// which primaries refuse once the image has grown again.
    pub end: Option<(u64, wire::Revision)>,
    pub mode: OpenMode,
    /// It is a file system's: see `volume`.
    pub volume: Option<Volume>,
    pub throttle: Throttle,
    /// See `zeroes`.
    pub detects_zeroes: bool,
    pub window: Window,
    pub share: Share,
    /// Its user has gone: see `share`.
    pub is_abandoned: bool,
    /// It shares its hold with no other handle: see `tenants`.
    pub is_private: bool,
    /// How this client holds it.
    pub held: Held,
    /// That hold is another client's.
    pub is_lent: bool,
    /// It stands for the handle of a client on another thread, with these changes: see `offload`.
    pub proxy_for: Option<OwnChanges>,
    pub revisions: Revisions,
    /// Another client has taken it.
    pub fenced: bool,
    /// The generation that was opened.
    pub generation: u64,
    /// A later one has begun: all operations fail.
    pub replaced: bool,
    /// This client is yet to take it.
    pub succession: Option<Succession>,
    /// When a change that waits for space was last refused.
    pub no_space_at: Option<Mono>,
    /// What was done with it.
    pub usage: Usage,
    /// Gone from the cluster or going, and not opened for that.
    pub removed: bool,
    /// The caller closed it; it goes with its last operation.
    closing: bool,
    /// Operations in flight.
    pub outstanding: u32,
    /// Changes and flushes in flight, in order of submission.
    head: u32,
    tail: u32,
}

impl ImageState {
    pub(crate) fn pools(&self) -> ImagePools {
        ImagePools::new(self.pool, self.names_pool.map(|(pool, _)| pool))
    }

    /// The pool of the object with this index, and how many PGs that has.
    #[inline]
    pub(crate) fn pool_at(&self, index: u64) -> (PoolId, u32) {
        self.names_pool.filter(|_| index < FIRST_DATA_OBJECT).unwrap_or((self.pool, self.pg_count))
    }
}

/// Numbers since the client was made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Parts sent, retries included.
    pub sent: u64,
    /// Parts that had to be sent again or later.
    pub retried: u64,
    /// Answers whose bytes did not match their checksums.
    pub corrupt: u64,
    /// Connections to data cores that ended.
    pub disconnects: u64,
    /// Payloads of reads that were copied to where the caller wants them.
    pub copied: u64,
}

pub(crate) struct Io {
    /// Before `ops`: dropping it waits until no worker uses their buffers.
    pub(crate) offload: Option<Box<Offload>>,
    pub(crate) options: Options,
    pub(crate) ops: Slab<OpState>,
    pub(crate) parts: Slab<Part>,
    pub(crate) spreads: Slab<Spread>,
    pub(crate) images: Slab<ImageState>,
    pub(crate) peers: Peers,
    /// Set if each image has a share.
    pub(crate) sharing: Option<Sharing>,
    order: OrderTable,
    /// Parts that may be sent.
    pub(crate) ready: VecDeque<u32>,
    /// Parts that wait for a time or a newer map.
    pub(crate) parked: Vec<u32>,
    pub(crate) in_flight: usize,
    /// When `tick` is wanted, at the latest.
    pub(crate) wake_at: Option<Mono>,
    /// Tries so far: makes request numbers unique.
    pub(crate) tries: u32,
    /// The origin of the last part: begins at the session, which is drawn at random, and counts.
    pub(crate) last_origin: u64,
    /// The highest origin of a change that ended with an error, and may still be in flight; at first the session.
    pub(crate) last_failed: u64,
    /// Until when copies are not asked (`near`).
    pub(crate) pauses: Box<[Mono]>,
    /// A block of zeroes, for fractions of a block that are zeroed.
    pub(crate) zeroes: Option<IoBuf>,
    /// Answers to `tell`, and images that were held until their last operation had ended.
    pub(crate) told: VecDeque<(ImageHandle, Result<(), IoError>)>,
    pub(crate) given_back: VecDeque<(ImageId, Held)>,
    /// Images to be taken, as their first change has come.
    pub(crate) successions: VecDeque<ImageHandle>,
    /// The time of this turn.
    pub(crate) now: Mono,
    /// An image has gone, or another pool is wanted.
    pub(crate) keys_changed: bool,
    /// Pools in which ancestors of open images were met.
    pub(crate) other_pools: BTreeSet<PoolId>,
    /// Until their results are taken.
    pub(crate) scans: BTreeMap<Ticket, Scanning>,
    pub(crate) session: SessionId,
    done: VecDeque<IoDone>,
    released: Vec<u32>,
    pub(crate) counters: Counters,
}

/// What an accepted operation does to which bytes.
struct Plan {
    image: u32,
    kind: IoKind,
    offset: u64,
    len: u64,
}

impl Io {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            offload: None,
            options,
            ops: Slab::new(OPS_MAX),
            parts: Slab::new(PARTS_MAX),
            spreads: Slab::new(IN_FLIGHT_MAX),
            images: Slab::new(IMAGES_MAX),
            peers: Peers::default(),
            sharing: None,
            order: OrderTable::new(),
            ready: VecDeque::with_capacity(IN_FLIGHT_MAX),
            parked: Vec::new(),
            in_flight: 0,
            wake_at: None,
            tries: 0,
            last_origin: 0,
            last_failed: 0,
            pauses: vec![Mono(0); crate::near::PAUSES].into(),
            told: VecDeque::new(),
            given_back: VecDeque::new(),
            successions: VecDeque::new(),
            now: Mono(0),
            keys_changed: false,
            other_pools: BTreeSet::new(),
            scans: BTreeMap::new(),
            session: SessionId(0),
            zeroes: IoBuf::heap(BLOCK_BYTES).ok(),
            done: VecDeque::with_capacity(IN_FLIGHT_MAX),
            released: Vec::with_capacity(IN_FLIGHT_MAX),
            counters: Counters::default(),
        }
    }

    /// Whether anything is accepted and not completed.
    pub(crate) fn is_busy(&self) -> bool {
        self.ops.len() > 0
    }

    /// Whether an operation has been in flight for so long that the map may be to blame.
    pub(crate) fn waits_long(&self, now: Mono) -> bool {
        self.ops.iter().any(|(_, op)| now >= op.accepted.max(op.not_before).plus_ms(LONG_MS))
    }

    /// The next completion.
    pub(crate) fn poll(&mut self) -> Option<IoDone> {
        let done = self.done.pop_front();
        if done.is_none() {
            // Back to its beginning: the next ones find memory that is in the cache.
            self.done.clear();
        }
        done
    }

    /// Whether `poll` has something.
    pub(crate) fn has_done(&self) -> bool {
        !self.done.is_empty()
    }

    /// Makes an image of the map usable.
    pub(crate) fn open(
        &mut self,
        map: &ClusterMap,
        id: ImageId,
        snapshot: Option<Layer>,
        mode: OpenMode,
    ) -> Option<ImageHandle> {
        let frozen = snapshot.and_then(|layer| map.snapshot(id, layer));
        let image = map.image(id)?;
        let mut throttle = Throttle::default();
        throttle.set(image.limits);
        let pg_count = |pool| map.pool(pool).map_or(0, |pool| pool.pg_count);
        let index = self.images.insert(ImageState {
            id,
            pool: image.pool,
            snapshot,
            pg_count: pg_count(image.pool),
            names_pool: image.pools().names.map(|pool| (pool, pg_count(pool))),
            size_bytes: frozen.map_or(image.size_bytes, |frozen| frozen.size_bytes()),
            disk_bytes: frozen.map_or(image.disk_bytes(), |frozen| frozen.disk_bytes),
            end: map
                .image_revision(id)
                .filter(|_| mode == OpenMode::Removal)
                .map(|at| (image.size_bytes, at)),
            mode,
            volume: placement::files::is_volume(&image.name).then(Volume::default),
            throttle,
            detects_zeroes: false,
            window: Window::default(),
            share: Share::default(),
            is_abandoned: false,
            is_private: false,
            held: Held::default(),
            is_lent: false,
            proxy_for: None,
            revisions: Revisions::of(map, id),
            fenced: false,
            generation: map.generation(id),
            replaced: false,
            succession: None,
            no_space_at: None,
            usage: Usage::default(),
            removed: false,
            closing: false,
            outstanding: 0,
            head: NIL,
            tail: NIL,
        })?;
        Some(ImageHandle(self.images.key(index)))
    }

    /// Takes no more operations for an image; those in flight complete.
    pub(crate) fn close(&mut self, handle: ImageHandle) {
        let Some(index) = self.images.index_of(handle.0) else { return };
        if let Some(image) = self.images.get_mut(index) {
            image.closing = true;
            if image.outstanding == 0 {
                self.forget(index);
            }
        }
    }

    /// An open image as it is now.
    pub(crate) fn info(&self, handle: ImageHandle) -> Option<ImageInfo> {
        let image = self.images.get(self.images.index_of(handle.0)?)?;
        let (id, pool, size_bytes, removed) = (image.id, image.pool, image.size_bytes, image.removed);
        (!image.closing).then_some(ImageInfo { id, pool, size_bytes, disk_bytes: image.disk_bytes, removed })
    }

    fn plan(&mut self, handle: ImageHandle, op: &Op) -> Result<Plan, SubmitError> {
        let index = self.images.index_of(handle.0).ok_or(SubmitError::NotOpen)?;
        let image = self.images.get(index).filter(|image| !image.closing).ok_or(SubmitError::NotOpen)?;
        if image.removed {
            return Err(SubmitError::ImageRemoved);
        }
        let object_bytes = OBJECT_BYTES as u64;
        let (kind, offset, len) = match op {
            Op::Read { offset, buf } => (IoKind::Read, *offset, buf.len() as u64),
            // The operation keeps its buffer, which goes back to the caller as after any write.
            Op::Write { offset, buf } if image.detects_zeroes && is_blocks_of_zeroes(*offset, buf) => {
                (IoKind::Zero, *offset, buf.len() as u64)
            }
            Op::Write { offset, buf } => (IoKind::Write, *offset, buf.len() as u64),
            Op::Discard { offset, len } | Op::WriteZeroes { offset, len } => (IoKind::Zero, *offset, *len),
            Op::Written { offset, buf } | Op::Changed { offset, buf, .. } => {
                (IoKind::Written, *offset, (buf.len() as u64).saturating_mul(BLOCK_BYTES as u64))
            }
            Op::Flush => (IoKind::Flush, 0, 0),
            Op::DeleteObjects { first, count } | Op::Flatten { first, count } => {
                let kind = if matches!(op, Op::Flatten { .. }) { IoKind::Flatten } else { IoKind::Delete };
                (kind, first.saturating_mul(object_bytes), count.saturating_mul(object_bytes))
            }
        };
        let allowed = match kind {
            IoKind::Read | IoKind::Written | IoKind::Scan | IoKind::Tell | IoKind::Flush => true,
            IoKind::Flatten => image.mode == OpenMode::Maintenance && image.snapshot.is_none(),
            IoKind::Write | IoKind::Zero => image.mode.writes(),
            IoKind::Delete => image.mode == OpenMode::Removal,
        };
        if !allowed {
            return Err(SubmitError::NotAllowed);
        }
        if kind != IoKind::Flush {
            let unit = match op {
                Op::Written { .. } | Op::Changed { .. } => BLOCK_BYTES,
                Op::Read { buf, .. } | Op::Write { buf, .. } if buf.is_scattered() => BLOCK_BYTES,
                _ if image.volume.is_some() => 1,
                _ => SECTOR_BYTES,
            } as u64;
            if !offset.is_multiple_of(unit) || !len.is_multiple_of(unit) {
                return Err(SubmitError::Unaligned);
            }
            if len == 0 {
                return Err(SubmitError::Empty);
            }
            if len > MAX_IO_BYTES {
                return Err(SubmitError::TooLong);
            }
            // Objects past the end are what a shrunk image leaves behind: removal may name them.
            let truncates = kind == IoKind::Zero
                && image.end.is_some_and(|(end, _)| offset >= end)
                && (offset | len).is_multiple_of(BLOCK_BYTES as u64);
            let limit = if matches!(kind, IoKind::Delete | IoKind::Flatten) || truncates {
                u64::MAX
            } else {
                image.size_bytes
            };
            // The last block of an image may be less than one.
            let limit =
                if kind == IoKind::Written { limit.next_multiple_of(BLOCK_BYTES as u64) } else { limit };
            if offset.checked_add(len).is_none_or(|end| end > limit) {
                return Err(SubmitError::OutOfRange { size_bytes: image.size_bytes });
            }
        }
        if matches!(op, Op::Read { buf, .. } | Op::Written { buf, .. } | Op::Changed { buf, .. } if !buf.is_unique())
        {
            return Err(SubmitError::BufferShared);
        }

        let parts = pieces(offset, len);
        let is_full = self.ops.len() + self.done.len() >= OPS_MAX || self.parts.len() + parts > PARTS_MAX;
        if is_full && (self.done.len() >= OPS_MAX || !self.fits_reserve(index, kind, parts)) {
            return Err(SubmitError::Busy);
        }
        Ok(Plan { image: index, kind, offset, len })
    }

    /// Accepts an operation: splits it and takes its place in the order.
    pub(crate) fn submit(
        &mut self,
        now: Mono,
        handle: ImageHandle,
        op: Op,
        user: u64,
    ) -> Result<Ticket, (SubmitError, Op)> {
        let plan = match self.plan(handle, &op) {
            Ok(plan) => plan,
            Err(error) => return Err((error, op)),
        };
        let (buf, since) = match op {
            Op::Read { buf, .. } | Op::Write { buf, .. } | Op::Written { buf, .. } => (Some(buf), None),
            Op::Changed { buf, since, .. } => (Some(buf), Some(since)),
            Op::Discard { .. }
            | Op::WriteZeroes { .. }
            | Op::Flush
            | Op::DeleteObjects { .. }
            | Op::Flatten { .. } => (None, None),
        };
        Ok(self.accept(now, &plan, buf, since, user))
    }

    fn accept(
        &mut self,
        now: Mono,
        plan: &Plan,
        buf: Option<IoBuf>,
        since: Option<Layer>,
        user: u64,
    ) -> Ticket {
        let not_before = match (plan.kind, self.images.get_mut(plan.image)) {
            (IoKind::Zero, Some(image)) if buf.is_none() => {
                image.throttle.admit_discard(now, pieces(plan.offset, plan.len) as u64)
            }
            (IoKind::Read | IoKind::Write | IoKind::Zero, Some(image)) => image.throttle.admit(now, plan.len),
            _ => now,
        };
        let deadline = self.options.io_timeout_ms.map(|ms| now.plus_ms(ms));
        let state = OpState {
            offset: plan.offset,
            len: plan.len,
            buf,
            since,
            user,
            deadline,
            not_before,
            ..OpState::new(plan.kind, plan.image, now)
        };
        // `plan` has seen that there is room.
        let Some(index) = self.ops.insert(state) else { return Ticket(0) };
        let ticket = Ticket(self.ops.key(index));
        if plan.kind.is_flushed() {
            self.append(index, plan.image);
        }
        let Some(image) = self.images.get_mut(plan.image) else { return ticket };
        image.outstanding += 1;
        image.share.accept(plan.kind, plan.len);
        let whose = (image.pool, image.id, image.pg_count, image.snapshot);
        let mut count = 0;
        if image.names_pool.is_none() {
            for piece in split(plan.offset, plan.len) {
                count += u32::from(self.add(index, plan.kind, whose, piece));
            }
        } else {
            count = self.add_across_pools(index, plan.kind, plan.image, split(plan.offset, plan.len));
        }
        if let Some(op) = self.ops.get_mut(index) {
            op.parts_left = count;
        }
        if plan.kind == IoKind::Flush {
            self.complete_flushes(plan.image);
        }
        ticket
    }

    /// Adds each piece in the pool that it lies in, and returns how many found room. It is kept off the path of disks.
    #[inline(never)]
    pub(crate) fn add_across_pools(
        &mut self,
        op: u32,
        kind: IoKind,
        image: u32,
        pieces: impl Iterator<Item = Piece>,
    ) -> u32 {
        let mut count = 0;
        for piece in pieces {
            let Some(state) = self.images.get(image) else { break };
            let (pool, pg_count) = state.pool_at(piece.index);
            count += u32::from(self.add(op, kind, (pool, state.id, pg_count, state.snapshot), piece));
        }
        count
    }

    /// A further part of an operation; false where there is no room, for which its caller has looked.
    fn add(
        &mut self,
        op: u32,
        kind: IoKind,
        (pool, image, pg_count, snapshot): (PoolId, ImageId, u32, Option<Layer>),
        piece: Piece,
    ) -> bool {
        let object = object(pool, image, piece);
        // 0 is the origin of no change.
        self.last_origin = self.last_origin.wrapping_add(1).max(1);
        let mut part = Part::new(op, kind, object, pg_of(object, pg_count), piece, self.last_origin);
        if snapshot.is_some() || kind == IoKind::Flatten {
            part.parent_read = Some(ParentRead::new(&part, snapshot));
        }
        self.add_part(part)
    }

    #[inline]
    pub(crate) fn add_part(&mut self, part: Part) -> bool {
        let Some(part) = self.parts.insert(part) else { return false };
        self.order.insert(&mut self.parts, part);
        self.start(part);
        true
    }

    /// A new part is ready, or waits for those before it.
    fn start(&mut self, index: u32) {
        let Some(part) = self.parts.get_mut(index) else { return };
        #[cfg(feature = "planted")]
        if self.options.bug == Some(crate::planted::Bug::OverlapOrderIgnored) {
            part.waits = 0;
        }
        if part.waits == 0 {
            part.state = PartState::Ready;
            self.ready.push_back(index);
        } else {
            part.state = PartState::Blocked;
        }
    }

    /// Ends a part, which is in no queue and not in flight, and lets those go on that waited for it.
    pub(crate) fn finish(&mut self, index: u32, result: Result<(), IoError>) {
        let Some(part) = self.parts.get(index) else { return };
        let Part { op: op_index, kind, in_window, share_cost, bytes, .. } = *part;
        if result.is_err()
            && part.kind.changes()
            && self.ops.get(op_index).is_some_and(|op| op.owner.is_none())
        {
            self.last_failed = self.last_failed.max(part.origin);
        }
        let mut released = std::mem::take(&mut self.released);
        self.order.remove(&mut self.parts, index, &mut released);
        for next in released.drain(..) {
            if let Some(part) = self.parts.get_mut(next) {
                part.state = PartState::Ready;
                self.ready.push_back(next);
            }
        }
        self.released = released;
        if in_window && let Some(op) = self.ops.get(op_index) {
            self.leave_window(op.image, bytes);
        }
        if share_cost > 0
            && let Some(op) = self.ops.get(op_index)
        {
            self.leave_share(op.image, kind, share_cost);
        }
        let Some(op) = self.ops.get_mut(op_index) else { return };
        op.parts_left = op.parts_left.saturating_sub(1);
        if let Err(error) = result {
            op.error = op.error.or(Some(error));
        }
        if op.parts_left == 0 {
            self.complete(op_index);
        }
    }

    /// Reports an operation, and the flushes that waited for nothing else.
    fn complete(&mut self, index: u32) {
        if let Some(image) = self.report(index) {
            self.complete_flushes(image);
        }
    }

    fn complete_flushes(&mut self, image: u32) {
        while let Some(head) = self.images.get(image).map(|image| image.head)
            && self.ops.get(head).is_some_and(|op| op.kind == IoKind::Flush)
        {
            self.report(head);
        }
    }

    fn report(&mut self, index: u32) -> Option<u32> {
        let ticket = Ticket(self.ops.key(index));
        if self.ops.get(index)?.kind.is_flushed() {
            self.unlink(index);
        }
        let op = self.ops.remove(index)?;
        let result = op.error.map_or(Ok(()), Err);
        let now = self.now;
        if op.kind == IoKind::Tell {
            self.told.push_back((ImageHandle(self.images.key(op.image)), result));
        } else if let Some(owner) = op.owner {
            self.report_job(owner, op.user as u32, (!op.is_returned).then_some(result));
        } else {
            self.done.push_back(IoDone { ticket, user: op.user, result, buf: op.buf });
        }
        if let Some(image) = self.images.get_mut(op.image) {
            image.usage.count(op.kind, op.len, now.since(op.accepted), result.is_ok() || image.is_abandoned);
            image.share.complete(op.kind, op.len);
            image.outstanding = image.outstanding.saturating_sub(1);
            if image.closing && image.outstanding == 0 {
                self.forget(op.image);
                return None;
            }
        }
        Some(op.image)
    }

    fn append(&mut self, index: u32, image: u32) {
        let Some(image) = self.images.get_mut(image) else { return };
        let tail = image.tail;
        image.tail = index;
        match self.ops.get_mut(tail) {
            Some(last) => last.next = index,
            None => image.head = index,
        }
        if let Some(op) = self.ops.get_mut(index) {
            op.prev = tail;
        }
    }

    fn unlink(&mut self, index: u32) {
        let Some((before, behind, image)) = self.ops.get(index).map(|op| (op.prev, op.next, op.image)) else {
            return;
        };
        let Some(image) = self.images.get_mut(image) else { return };
        match self.ops.get_mut(before) {
            Some(op) => op.next = behind,
            None => image.head = behind,
        }
        match self.ops.get_mut(behind) {
            Some(op) => op.prev = before,
            None => image.tail = before,
        }
    }

    /// What these images have parked goes on, also if it waits for their limits.
    pub(crate) fn release(&mut self, images: &[u32]) {
        for (_, op) in self.ops.iter_mut().filter(|(_, op)| images.contains(&op.image)) {
            op.not_before = op.accepted;
        }
        let (ops, parts) = (&self.ops, &self.parts);
        let op = |part: &u32| parts.get(*part).and_then(|part| ops.get(part.op));
        let (ready, parked) = std::mem::take(&mut self.parked)
            .into_iter()
            .partition::<Vec<u32>, _>(|part| op(part).is_some_and(|op| images.contains(&op.image)));
        self.parked = parked;
        ready.into_iter().for_each(|part| self.make_ready(part));
    }

    /// Compares open images with the map: sizes change, images vanish.
    pub(crate) fn images_changed(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        let (mut eased, mut cut_off, mut is_split) = (Vec::new(), Vec::new(), false);
        for (index, image) in self.images.iter_mut() {
            image.revisions = Revisions::of(map, image.id);
            if let Some(pool) = map.pool(image.pool) {
                is_split |= std::mem::replace(&mut image.pg_count, pool.pg_count) != pool.pg_count;
            }
            if let Some((id, pg_count)) = &mut image.names_pool
                && let Some(pool) = map.pool(*id)
            {
                is_split |= std::mem::replace(pg_count, pool.pg_count) != pool.pg_count;
            }
            match map.image(image.id) {
                Some(now) => {
                    if image.throttle.set(now.limits) {
                        eased.push(index);
                    }
                    if let Some(layer) = image.snapshot {
                        image.removed |= map.snapshot(image.id, layer).is_none()
                            || image.mode.admits_at(now, Some(layer)).is_err();
                        continue;
                    }
                    if now.size_bytes < image.size_bytes && image.mode != OpenMode::Removal {
                        let is_cut = |op: &OpState| {
                            op.image == index && op.kind.changes() && op.offset + op.len > now.size_bytes
                        };
                        cut_off.extend(self.ops.iter().filter(|(_, op)| is_cut(op)).map(|(op, _)| op));
                    }
                    (image.size_bytes, image.disk_bytes) = (now.size_bytes, now.disk_bytes());
                    image.removed |= image.mode.admits(now).is_err();
                }
                None => {
                    let lacks_pool = image.pools().iter().any(|pool| map.pool(pool).is_none());
                    image.removed |= image.mode != OpenMode::Removal || lacks_pool;
                }
            }
        }
        if is_split {
            // The others find their PG with each try (`steer`).
            for (_, part) in self.parts.iter_mut().filter(|(_, part)| part.parent_read.is_none()) {
                part.pg =
                    map.pool(part.object.pool).map_or(part.pg, |pool| pg_of(part.object, pool.pg_count));
            }
        }
        if !eased.is_empty() {
            self.release(&eased);
        }
        if !cut_off.is_empty() {
            self.cancel_ops(env, &cut_off, IoError::Invalid, false);
        }
        let removed: Vec<u32> =
            self.images.iter().filter(|(_, image)| image.removed).map(|(index, _)| index).collect();
        if !removed.is_empty() {
            let cancelled: Vec<u32> =
                self.ops.iter().filter(|(_, op)| removed.contains(&op.image)).map(|(i, _)| i).collect();
            self.cancel_ops(env, &cancelled, IoError::ImageRemoved, false);
        }
        self.look_for_replacements(env, map);
        self.look_for_fences(env, map);
    }

    /// Ends operations whose time is over.
    pub(crate) fn expire(&mut self, env: &mut dyn Env, now: Mono) {
        if self.options.io_timeout_ms.is_none() {
            return;
        }
        let late = |op: &OpState| !op.cancelled && op.deadline.is_some_and(|at| at <= now);
        if self.ops.iter().any(|(_, op)| late(op)) {
            let cancelled: Vec<u32> = self.ops.iter().filter(|(_, op)| late(op)).map(|(i, _)| i).collect();
            self.cancel_ops(env, &cancelled, IoError::TimedOut, true);
        }
    }

    /// Ends operations with an error. Parts that are not on their way end now. Those that are end with
    /// their answer or, with `abort`, with their connection: only once it is closed does the transport no
    /// longer touch the caller's memory.
    pub(crate) fn cancel_ops(&mut self, env: &mut dyn Env, cancelled: &[u32], error: IoError, abort: bool) {
        for index in cancelled {
            if let Some(op) = self.ops.get_mut(*index) {
                op.cancelled = true;
                op.error = op.error.or(Some(error));
            }
        }
        let is_cancelled = |ops: &Slab<OpState>, part: &Part| ops.get(part.op).is_some_and(|op| op.cancelled);
        let mut ending = Vec::new();
        for (index, part) in self.parts.iter().filter(|(_, part)| is_cancelled(&self.ops, part)) {
            match part.state {
                PartState::InFlight { .. } => {
                    if abort && let Some(peer) = self.peers.get_mut(part.peer) {
                        peer.link.close(env);
                    }
                }
                PartState::Spread | PartState::Offloaded { .. } => {}
                PartState::Blocked | PartState::Ready | PartState::Waiting | PartState::Parked { .. } => {
                    ending.push(index);
                }
            }
        }
        let (parts, ops) = (&self.parts, &self.ops);
        let goes = |index: &u32| parts.get(*index).is_none_or(|part| is_cancelled(ops, part));
        self.ready.retain(|index| !goes(index));
        self.parked.retain(|index| !goes(index));
        for (_, image) in self.images.iter_mut() {
            image.window.held.retain(|(index, _)| !goes(index));
            image.share.retain_held(|index| !goes(index));
        }
        for (_, peer) in self.peers.iter_mut() {
            peer.waiting.retain(|index| !goes(index));
        }
        for index in ending {
            // Those that another one's end has made ready meanwhile are in the queue again.
            self.ready.retain(|ready| *ready != index);
            self.finish(index, Err(error));
        }
        for index in cancelled {
            let flush = self.ops.get(*index).is_some_and(|op| op.cancelled && op.kind == IoKind::Flush);
            if flush {
                self.complete(*index);
            }
        }
    }
}
