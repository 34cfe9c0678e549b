//! From submitted to ready: an operation is checked and split, and its parts take their places in the order.

use super::Io;
use crate::bounds::{MAX_IO_BYTES, OPS_MAX, PARTS_MAX};
use crate::error::SubmitError;
use crate::image::{OpenImage, PoolShape};
use crate::index::{ImageIndex, OpIndex};
use crate::op::{ImageHandle, Op, Ticket};
use crate::part::{IoKind, OpState, Part, PartState, Piece, piece_count, split};
use crate::planted::Bug;
use crate::scan::{ImageScan, ScanWindow, Scanning};
use crate::zeroes::is_blocks_of_zeroes;
use placement::pg_of;
use reactor::invariant::OrBug;
use reactor::{IoBuf, Mono};
use wire::{BLOCK_BYTES, ImageId, Layer, OBJECT_BYTES, ObjectId, PgId, SECTOR_BYTES};

/// What an operation does to which bytes.
struct OpPlan {
    image: ImageIndex,
    kind: IoKind,
    offset: u64,
    len: u64,
}

impl OpPlan {
    #[inline]
    fn new(index: ImageIndex, image: &OpenImage, op: &Op) -> Self {
        let bytes = |kind, offset, len| Self { image: index, kind, offset, len };
        let objects = |kind, first: u64, count: u64| {
            bytes(kind, first.saturating_mul(OBJECT_BYTES as u64), count.saturating_mul(OBJECT_BYTES as u64))
        };
        match op {
            Op::Read { offset, buf } => bytes(IoKind::Read, *offset, buf.len() as u64),
            // The operation keeps its buffer, which goes back to the caller as after any write.
            Op::Write { offset, buf } if image.detects_zeroes && is_blocks_of_zeroes(*offset, buf) => {
                bytes(IoKind::Zero, *offset, buf.len() as u64)
            }
            Op::Write { offset, buf } => bytes(IoKind::Write, *offset, buf.len() as u64),
            Op::Discard { offset, len } | Op::WriteZeroes { offset, len } => {
                bytes(IoKind::Zero, *offset, *len)
            }
            Op::Written { offset, buf } | Op::Changed { offset, buf, .. } => {
                bytes(IoKind::Written, *offset, (buf.len() as u64).saturating_mul(BLOCK_BYTES as u64))
            }
            Op::Flush => bytes(IoKind::Flush, 0, 0),
            Op::DeleteObjects { first, count } => objects(IoKind::Delete, *first, *count),
            Op::Flatten { first, count } => objects(IoKind::Flatten, *first, *count),
        }
    }

    /// The unit is a power of two.
    #[inline]
    fn is_aligned_to(&self, unit: usize) -> bool {
        (self.offset | self.len).is_multiple_of(unit as u64)
    }

    #[inline]
    fn check_range(&self, image: &OpenImage, op: &Op) -> Result<(), SubmitError> {
        let unit = match op {
            Op::Written { .. } | Op::Changed { .. } => BLOCK_BYTES,
            Op::Read { buf, .. } | Op::Write { buf, .. } if buf.is_scattered() => BLOCK_BYTES,
            _ if image.is_volume => 1,
            _ => SECTOR_BYTES,
        };
        if !self.is_aligned_to(unit) {
            return Err(SubmitError::Unaligned);
        }
        if self.len == 0 {
            return Err(SubmitError::Empty);
        }
        if self.len > MAX_IO_BYTES {
            return Err(SubmitError::TooLong);
        }

        let is_truncation = || {
            image.truncation.is_some_and(|cut| self.offset >= cut.end_bytes)
                && self.is_aligned_to(BLOCK_BYTES)
        };
        let limit = match self.kind {
            // Objects past the end are what a shrunk image leaves behind.
            IoKind::Delete | IoKind::Flatten => u64::MAX,
            IoKind::Zero if is_truncation() => u64::MAX,
            // An image may end within a block.
            IoKind::Written => image.size_bytes.next_multiple_of(BLOCK_BYTES as u64),
            _ => image.size_bytes,
        };
        if self.offset.checked_add(self.len).is_none_or(|end| end > limit) {
            return Err(SubmitError::OutOfRange { size_bytes: image.size_bytes });
        }
        Ok(())
    }
}

/// What the parts of an operation within one pool have in common.
#[derive(Clone, Copy)]
struct PartTemplate {
    op: OpIndex,
    kind: IoKind,
    pool: PoolShape,
    image: ImageId,
    snapshot: Option<Layer>,
}

impl PartTemplate {
    #[inline]
    fn new(op: OpIndex, kind: IoKind, image: &OpenImage) -> Self {
        Self { op, kind, pool: image.pool, image: image.id, snapshot: image.snapshot }
    }
}

impl Io {
    /// Accepts an operation. After a refusal nothing has happened, and the operation comes back.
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

        let since = if let Op::Changed { since, .. } = op { Some(since) } else { None };
        let buf = match op {
            Op::Read { buf, .. }
            | Op::Write { buf, .. }
            | Op::Written { buf, .. }
            | Op::Changed { buf, .. } => Some(buf),
            Op::Discard { .. }
            | Op::WriteZeroes { .. }
            | Op::Flush
            | Op::DeleteObjects { .. }
            | Op::Flatten { .. } => None,
        };
        Ok(self.accept(now, &plan, buf, since, user))
    }

    /// Checks that an operation is valid, and that there is room for it and all of its parts.
    fn plan(&mut self, handle: ImageHandle, op: &Op) -> Result<OpPlan, SubmitError> {
        let index = self.images.index_of(handle).ok_or(SubmitError::NotOpen)?;
        let image = self.images.get(index).filter(|image| !image.is_closing).ok_or(SubmitError::NotOpen)?;
        if image.is_removed {
            return Err(SubmitError::ImageRemoved);
        }

        let plan = OpPlan::new(index, image, op);
        if !image.allows(plan.kind) {
            return Err(SubmitError::NotAllowed);
        }
        if plan.kind != IoKind::Flush {
            plan.check_range(image, op)?;
        }
        if let Op::Read { buf, .. } | Op::Written { buf, .. } | Op::Changed { buf, .. } = op
            && !buf.is_unique()
        {
            return Err(SubmitError::BufferShared);
        }

        let parts = piece_count(plan.offset, plan.len);
        let is_full = self.ops.len() + self.done.len() >= OPS_MAX
            || self.parts.len() + parts > PARTS_MAX + self.probes.len();
        if is_full && (self.done.len() >= OPS_MAX || !self.fits_reserve(index, plan.kind, parts)) {
            return Err(SubmitError::Busy);
        }
        Ok(plan)
    }

    fn accept(
        &mut self,
        now: Mono,
        plan: &OpPlan,
        buf: Option<IoBuf>,
        since: Option<Layer>,
        user: u64,
    ) -> Ticket {
        let OpPlan { kind, offset, len, .. } = *plan;
        let Some(image) = self.images.get_mut(plan.image).or_bug() else { return Ticket(0) };

        let not_before = match kind {
            IoKind::Zero if buf.is_none() => {
                image.throttle.admit_discard(now, piece_count(offset, len) as u64)
            }
            IoKind::Read | IoKind::Write | IoKind::Zero => image.throttle.admit(now, len),
            _ => now,
        };
        let deadline = self.options.io_timeout_ms.map(|ms| now.plus_ms(ms));
        let op = OpState {
            offset,
            len,
            buf,
            since,
            user,
            deadline,
            not_before,
            ..OpState::new(kind, plan.image, now)
        };
        let Some(index) = self.ops.insert(op).or_bug() else { return Ticket(0) };
        let ticket = Ticket(self.ops.key(index));

        image.op_count += 1;
        image.share.accept(kind, len);
        if kind.is_flushed() {
            image.flush_order.push_back(&mut self.ops, index, |op| &mut op.in_flush_order);
        }

        if image.names_pool.is_none() {
            let template = PartTemplate::new(index, kind, image);
            for piece in split(offset, len) {
                self.add_piece(template, piece);
            }
        } else {
            self.add_across_pools(index, kind, plan.image, split(offset, len));
        }

        match kind {
            IoKind::Flush => self.complete_flushes(plan.image),
            IoKind::Zero | IoKind::Written => self.start_probes(index),
            _ => {}
        }
        ticket
    }

    /// Sends a handle's hold number to the primaries of these objects. `poll_announced` has the outcome.
    pub(crate) fn announce_hold(
        &mut self,
        now: Mono,
        handle: ImageHandle,
        objects: &[u64],
    ) -> Result<(), SubmitError> {
        let index = self.images.index_of(handle).ok_or(SubmitError::NotOpen)?;
        let image = self.images.get_mut(index).ok_or(SubmitError::NotOpen)?;
        if self.parts.room() < objects.len() {
            return Err(SubmitError::Busy);
        }

        let op = self.ops.insert(OpState::new(IoKind::Announce, index, now)).ok_or(SubmitError::Busy)?;
        image.op_count += 1;

        let first_blocks = objects.iter().map(|object| Piece::of_blocks(*object, 0, 1));
        self.add_across_pools(op, IoKind::Announce, index, first_blocks);
        Ok(())
    }

    /// Accepts a scan. It begins with one part, whose answer shows how many PGs there are.
    pub(crate) fn submit_scan(
        &mut self,
        now: Mono,
        handle: ImageHandle,
        scan: ImageScan,
        window: Option<ScanWindow>,
        user: u64,
    ) -> Result<Ticket, SubmitError> {
        let index = self.images.index_of(handle).ok_or(SubmitError::NotOpen)?;
        let image =
            self.images.get_mut(index).filter(|image| !image.is_removed).ok_or(SubmitError::ImageRemoved)?;
        if self.parts.room() == 0 || self.scans.len() >= OPS_MAX {
            return Err(SubmitError::Busy);
        }

        let deadline = self.options.io_timeout_ms.map(|ms| now.plus_ms(ms));
        let op = OpState { user, deadline, ..OpState::new(IoKind::Scan, index, now) };
        let op = self.ops.insert(op).ok_or(SubmitError::Busy)?;
        image.op_count += 1;

        let ticket = Ticket(self.ops.key(op));
        self.scans.insert(ticket, Scanning::new(scan.question, window));
        self.add_scan_part(op, scan.image, PgId { pool: scan.pool, index: 0 });
        Ok(ticket)
    }

    pub(super) fn add_scan_part(&mut self, op: OpIndex, image: ImageId, pg: PgId) {
        let object = ObjectId { pool: pg.pool, image, index: 0 };
        let mut part = Part::new(op, IoKind::Scan, object, pg, Piece::of_blocks(0, 0, 0), 0);
        // As with an ancestor, the map may not follow the pool yet.
        part.start_parent_read(None);
        self.add_part(part);
    }

    /// Adds each piece in the pool that it lies in. This is kept off the path of disks, which have one pool.
    #[inline(never)]
    fn add_across_pools(
        &mut self,
        op: OpIndex,
        kind: IoKind,
        image: ImageIndex,
        pieces: impl Iterator<Item = Piece>,
    ) {
        for piece in pieces {
            let Some(image) = self.images.get(image).or_bug() else { return };
            let template =
                PartTemplate { pool: image.pool_at(piece.index), ..PartTemplate::new(op, kind, image) };
            self.add_piece(template, piece);
        }
    }

    fn add_piece(&mut self, template: PartTemplate, piece: Piece) {
        let PartTemplate { op, kind, pool, image, snapshot } = template;
        let object = ObjectId { pool: pool.id, image, index: piece.index };
        let origin = self.own_changes.next_origin();

        let mut part = Part::new(op, kind, object, pg_of(object, pool.pg_count), piece, origin);
        if snapshot.is_some() || kind == IoKind::Flatten {
            part.start_parent_read(snapshot);
        }
        self.add_part(part);
    }

    /// Adds a part, for which the caller has found room. It is ready unless earlier ones block it.
    #[inline]
    pub(super) fn add_part(&mut self, part: Part) {
        let Some(index) = self.parts.insert(part).or_bug() else { return };
        self.order.insert(&mut self.parts, index);

        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        let Some(op) = self.ops.get_mut(part.op).or_bug() else { return };
        op.parts_left += 1;

        if self.options.planted().has(Bug::OverlapOrderIgnored) {
            part.blockers = 0;
        }

        if part.blockers == 0 {
            part.state = PartState::Ready;
            self.ready.push_back(index);
        }
    }
}
