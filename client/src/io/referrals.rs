//! The requests and replies of a `parent_read`.

use super::Io;
use super::step::NextStep;
use crate::error::IoError;
use crate::index::PartIndex;
use crate::parent_read::{Leg, ParentRead};
use crate::part::{IoKind, OpState, Part};
use reactor::invariant::OrBug;
use reactor::{Frame, IoBuf};
use wire::frame::{FLAG_BACKGROUND, FLAG_LAYERS, FLAG_OVER_PARENT, FLAG_RESENT};
use wire::layers::{Referral, runs};
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, Header, HoldNumber, Layer, OBJECT_BLOCKS, Status};

pub(super) static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Makes the frame of the present leg from the one that the part would send by itself.
pub(super) fn reframe(frame: &mut Frame, part: &Part, parent_read: &ParentRead) {
    let header = &mut frame.header;
    let leg = parent_read.leg();
    match (leg, parent_read.buf()) {
        (Leg::Start, _) => {}
        (Leg::Snapshot(object), _) => {
            let read = Header {
                kind: FrameKind::Read,
                flags: header.flags & !FLAG_RESENT,
                object: object.in_layer(Layer::BASE),
                blocks: if part.wants_data_on(leg) { part.blocks.into() } else { 0 },
                slice: part.copy.unwrap_or_default(),
                ..header.with_hold(HoldNumber(0))
            };
            *header = read
                .with_wanted_blocks(parent_read.left())
                .with_snapshots(Some(object.layer()), read.since());
            frame.payload = None;
        }
        (Leg::Return, None) => header.flags |= FLAG_OVER_PARENT,
        (Leg::Return, Some(buf)) => {
            let (first, run) = runs(parent_read.left()).next().unwrap_or_default();
            header.kind = FrameKind::Write;
            header.flags |= FLAG_OVER_PARENT;
            header.block = first;
            header.blocks = run.count_ones() as u16;

            let at = (first as usize - usize::from(part.block)) * BLOCK_BYTES;
            frame.payload = Some(buf.slice(at, usize::from(header.blocks) * BLOCK_BYTES));
        }
    }

    let bytes = frame.payload.as_ref().map_or(&[][..], IoBuf::as_slice);
    frame.header.payload_len = bytes.len() as u32;
    frame.crcs = BlockCrcs::of(bytes);
    if part.kind == IoKind::Flatten {
        frame.header.flags = FLAG_LAYERS | FLAG_BACKGROUND;
    }
}

/// Why the blocks of a reply were not kept.
enum KeepError {
    Corrupt,
    NoMemory,
}

/// Keeps the `answered` blocks of a reply: a read's in the caller's buffer, and a change's for its return.
fn keep_blocks(
    frame: &Frame,
    answered: u32,
    part: &Part,
    op: &mut OpState,
    parent_read: &mut ParentRead,
) -> Result<(), KeepError> {
    let whole = usize::from(part.blocks) * BLOCK_BYTES;
    let payload = frame.payload.as_ref().filter(|payload| !payload.is_empty());
    // `FLAG_PART` allows the node to leave out the blocks that it does not answer, and does not oblige it to.
    let sent = if payload.is_some_and(|payload| payload.len() == whole) { part.mask } else { answered };
    let is_intact = match payload {
        Some(payload) => {
            payload.len() == sent.count_ones() as usize * BLOCK_BYTES && payload.matches(&frame.crcs)
        }
        None => frame.header.status == Status::Inherited,
    };
    if !is_intact {
        return Err(KeepError::Corrupt);
    }

    // The transport may have received the payload straight into the caller's buffer. Its blocks then move towards the end, so the
    // last one goes first.
    let at = part.offset_in(op);
    let is_in_place = op.buf.as_ref().zip(payload).is_some_and(|(buf, payload)| buf.has_at(at, payload));
    let skip = usize::from(part.skip);
    let len = part.len_bytes().min(BLOCK_BYTES);
    for block in (0..OBJECT_BLOCKS).rev().filter(|block| answered >> block & 1 == 1) {
        let from = (sent & ((1 << block) - 1)).count_ones() as usize * BLOCK_BYTES;
        let to = (block - usize::from(part.block)) * BLOCK_BYTES;
        if is_in_place && from == to {
            continue;
        }

        let received = payload.map(|payload| payload.slice(from, BLOCK_BYTES));
        let bytes = received.as_ref().and_then(|block| block.chunks().next()).unwrap_or(&ZEROES);
        if part.kind == IoKind::Read {
            if let Some((buf, wanted)) = op.buf.as_mut().zip(bytes.get(skip..skip + len)).or_bug() {
                buf.write_at(at + to, wanted);
            }
        } else if part.is_fraction() || bytes != ZEROES {
            parent_read.ensure_buf(whole).ok_or(KeepError::NoMemory)?.write_at(to, bytes);
            parent_read.mark_found(1 << block);
        }
    }
    Ok(())
}

/// Writes a change of less than a block over the block that it inherits.
fn merge_fraction(inherited: &mut IoBuf, part: &Part, op: &OpState) {
    let at = part.offset_in(op);
    let own = match &op.buf {
        Some(buf) => buf.as_slice().get(at..at + part.len_bytes()),
        None => ZEROES.get(..part.len_bytes()),
    };
    if let Some(own) = own.or_bug() {
        inherited.write_at(part.skip.into(), own);
    }
}

impl Io {
    /// Sends a part back to what its handle has opened.
    pub(super) fn restart_parent_read(&mut self, index: PartIndex) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        let Some(image) = self.ops.get(part.op).and_then(|op| self.images.get(op.image)).or_bug() else {
            return;
        };
        let snapshot = image.snapshot.filter(|_| part.kind != IoKind::Scan);
        part.start_parent_read(snapshot);
    }

    /// Applies a referral, or a reply to a parent read. `None`: the reply means what it does for any part.
    pub(super) fn apply_parent_reply(&mut self, index: PartIndex, frame: &Frame) -> Option<NextStep> {
        let part = self.parts.get_mut(index).or_bug()?;
        let mut parent_read =
            part.parent_read.take().unwrap_or_else(|| ParentRead::new(Leg::Start, part.mask));

        let step = match (frame.header.status, parent_read.leg()) {
            (Status::Inherited, _) if part.kind == IoKind::Announce => Some(NextStep::Done),
            (Status::Ok, Leg::Return) if part.kind == IoKind::Flatten => {
                parent_read.complete_run();
                Some(if parent_read.left() == 0 { NextStep::Done } else { NextStep::Continue })
            }
            (Status::Inherited, _) | (Status::Ok, Leg::Snapshot(_)) => {
                self.end_leg(index, &mut parent_read, frame)
            }
            // The clone has got blocks of its own there meanwhile.
            (Status::Exists, Leg::Return) => {
                self.restart_parent_read(index);
                return Some(NextStep::Continue);
            }
            // The ancestor is gone, as after the clone was flattened.
            (Status::NotFound, Leg::Snapshot(_)) => {
                self.restart_parent_read(index);
                return Some(NextStep::Fault(IoError::NotFound));
            }
            _ => None,
        };

        self.parts.get_mut(index).or_bug()?.parent_read = Some(parent_read);
        step
    }

    /// Keeps what a reply brings, and chooses the next leg.
    fn end_leg(&mut self, index: PartIndex, parent_read: &mut ParentRead, frame: &Frame) -> Option<NextStep> {
        let part = self.parts.get_mut(index).or_bug()?;
        let op = self.ops.get_mut(part.op).or_bug()?;
        let referral = match frame.header.status {
            Status::Inherited => frame.header.referral(),
            _ => Referral::default(),
        };

        let answered = parent_read.left() & !referral.blocks;
        if part.wants_data_on(parent_read.leg()) {
            match keep_blocks(frame, answered, part, op, parent_read) {
                Ok(()) => {}
                Err(KeepError::Corrupt) => return Some(self.count_corrupt()),
                Err(KeepError::NoMemory) => return Some(NextStep::Retry),
            }
        } else if parent_read.leg() != Leg::Start || part.kind == IoKind::Written {
            parent_read.mark_found(frame.header.written_blocks() & answered);
        }

        parent_read.follow(&referral);
        if parent_read.left() != 0 {
            part.may_ask_copy = true;
            return Some(if parent_read.is_too_deep() {
                NextStep::Fail(IoError::Invalid)
            } else {
                NextStep::Continue
            });
        }

        // All blocks have been found.
        if part.kind == IoKind::Written {
            return Some(self.deliver_mask(index, parent_read.found()));
        }
        if part.is_fraction()
            && let Some(inherited) = parent_read.buf_mut()
        {
            merge_fraction(inherited, part, op);
        }
        parent_read.start_return();
        Some(if parent_read.left() == 0 { NextStep::Done } else { NextStep::Continue })
    }
}
