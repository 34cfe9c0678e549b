//! Parts that have to ask a snapshot: reads of one, and whatever touches blocks that a clone inherits.
//!
//! The client keeps no chain of parents. A clone's primary answers with a referral, and the part follows it from ancestor to
//! ancestor. Reads end there. A discard returns to the clone if an ancestor has data, a write of less than a block with the whole
//! block, flattening with all that it has found. An ancestor that is gone means that a clone was flattened: the part starts over.
//!
//! Snapshots are read from the copy on the client's host, else from any copy in sync, chosen by the session (`near`). In a coded
//! pool they are read from the data members (`spread`).

use crate::error::IoError;
use crate::io::Io;
use crate::map::{ClusterMap, Reads};
use crate::part::{IoKind, Part};
use crate::reply::Verdict;
use crate::slab::NIL;
use placement::layers::ANCESTORS_MAX;
use placement::pg_of;
use reactor::{Env, Frame, IoBuf};
use wire::frame::{FLAG_BACKGROUND, FLAG_LAYERS, FLAG_OVER_PARENT, FLAG_RESENT};
use wire::layers::{Referral, blocks, runs};
use wire::{BLOCK_BYTES, BlockCrcs, Epoch, FrameKind, Header, HoldNumber, Layer, ObjectId, PgId, Status};

static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Where a part is being sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Leg {
    /// To its own image, as it is now.
    Start,
    /// To a snapshot, which is this object's layer.
    Snapshot(ObjectId),
    /// To its own image again, as a change.
    Return,
}

/// How far such a part has come.
pub(crate) struct ParentRead {
    leg: Leg,
    /// Blocks yet to be found; on the return, to be written.
    left: u32,
    /// Blocks found with data.
    found: u32,
    hops: u8,
    /// The part's blocks, where they are not the caller's.
    buf: Option<IoBuf>,
}

impl ParentRead {
    /// Of a part at its start, for a snapshot or for the image as it is now.
    pub(crate) fn new(part: &Part, snapshot: Option<Layer>) -> Self {
        let leg = snapshot.map_or(Leg::Start, |layer| Leg::Snapshot(part.object.in_layer(layer)));
        Self { leg, left: part.mask, found: 0, hops: 0, buf: None }
    }

    /// Whether the answer is the blocks themselves, not their mask.
    fn brings_data(&self, part: &Part) -> bool {
        part.kind == IoKind::Read
            || matches!(self.leg, Leg::Snapshot(_)) && (part.kind == IoKind::Flatten || part.is_fraction())
    }

    /// The blocks whose data this leg asks for.
    pub(crate) fn wanted_data(&self, part: &Part) -> u32 {
        if self.brings_data(part) { self.left } else { 0 }
    }

    /// The same leg of a read, for some of its blocks.
    pub(crate) fn within(&self, blocks: u32) -> Self {
        Self { left: self.left & blocks, buf: None, ..*self }
    }

    /// Takes over the blocks of another, if both lead to the same snapshot.
    pub(crate) fn join(&mut self, other: &Self) -> bool {
        self.left |= other.left;
        self.leg == other.leg
    }

    /// Whether the transport may deliver the answer to the caller's buffer: nothing is in it yet.
    pub(crate) fn wants_all_of(&self, part: &Part) -> bool {
        self.left == part.mask
    }

    /// Makes the frame of this leg from the one that the part would send by itself.
    pub(crate) fn reframe(&self, part: &Part, frame: &mut Frame) {
        let header = &mut frame.header;
        match (self.leg, &self.buf) {
            (Leg::Start, _) => {}
            (Leg::Snapshot(object), _) => {
                let read = Header {
                    kind: FrameKind::Read,
                    flags: header.flags & !FLAG_RESENT,
                    object: object.in_layer(Layer::BASE),
                    blocks: if self.brings_data(part) { part.blocks.into() } else { 0 },
                    slice: part.copy.unwrap_or_default(),

                    ..header.with_hold(HoldNumber(0))
                };
                *header =
                    read.with_wanted_blocks(self.left).with_snapshots(Some(object.layer()), read.since());
                frame.payload = None;
            }
            (Leg::Return, None) => header.flags |= FLAG_OVER_PARENT,
            (Leg::Return, Some(buf)) => {
                let (first, run) = runs(self.left).next().unwrap_or_default();
                (header.kind, header.block, header.blocks) =
                    (FrameKind::Write, first, run.count_ones() as u16);
                header.flags |= FLAG_OVER_PARENT;
                let at = (first as usize - usize::from(part.block)) * BLOCK_BYTES;
                frame.payload = Some(buf.slice(at, usize::from(header.blocks) * BLOCK_BYTES));
            }
        }
        let bytes = frame.payload.as_ref().map_or(&[][..], IoBuf::as_slice);
        (frame.header.payload_len, frame.crcs) = (bytes.len() as u32, BlockCrcs::of(bytes));
        if part.kind == IoKind::Flatten {
            frame.header.flags = FLAG_LAYERS | FLAG_BACKGROUND;
        }
    }
}

impl Io {
    /// Finds the PG of a part's present leg. Returns whom to ask, if not its primary: `NIL` while its pool is not known,
    /// or if it has been spread.
    pub(crate) fn steer(&mut self, env: &mut dyn Env, map: &ClusterMap, index: u32) -> Option<u32> {
        let part = self.parts.get_mut(index)?;
        let parent_read = part.parent_read.as_mut()?;
        let object = match parent_read.leg {
            Leg::Snapshot(object) => object,
            // A scan goes on from the pool of a volume to that of its names.
            Leg::Start if part.kind == IoKind::Scan => ObjectId { pool: part.pg.pool, ..part.object },
            Leg::Start | Leg::Return => part.object,
        };
        // The caller's watch may bring a pool's record without its PGs.
        let has_pgs = map.pg(PgId { pool: object.pool, index: 0 }).epoch != Epoch(0);
        let Some(pool) = map.pool(object.pool).filter(|_| has_pgs) else {
            self.keys_changed |= self.other_pools.insert(object.pool);
            // Either it is not followed yet, or it has gone with the last ancestor in it.
            self.start_over(index);
            return Some(NIL);
        };
        if part.kind == IoKind::Scan {
            self.scans.get_mut(&crate::op::Ticket(self.ops.key(part.op)))?.pg_count = pool.pg_count;
            return None;
        }
        part.pg = pg_of(object, pool.pg_count);
        if !matches!(parent_read.leg, Leg::Snapshot(_)) {
            return None;
        }
        if let Reads::Shards(code) = map.pg(part.pg).reads {
            return self.try_shards(env, map, index, code);
        }
        let (slice, addr, node) =
            map.other_copy(part.pg, self.session.0.wrapping_add(part.pg.index.into()))?;
        let peer = self.peers.index_of(addr, node);
        self.try_copy(env, map, index, (slice, peer))
    }

    fn start_over(&mut self, index: u32) {
        let Some(part) = self.parts.get_mut(index) else { return };
        let image = self.ops.get(part.op).and_then(|op| self.images.get(op.image));
        let snapshot = image.and_then(|image| image.snapshot).filter(|_| part.kind != IoKind::Scan);
        part.parent_read = Some(ParentRead::new(part, snapshot));
    }

    /// Takes a referral, or an answer to a parent read. `None`: it means what it does for any part.
    pub(crate) fn judge_parent_read(&mut self, index: u32, frame: &Frame) -> Option<Verdict> {
        let part = self.parts.get_mut(index)?;
        let mut parent_read = part.parent_read.take().unwrap_or_else(|| ParentRead::new(part, None));
        let status = frame.header.status;
        let verdict = match (status, parent_read.leg) {
            (Status::Inherited, _) if part.kind == IoKind::Tell => Some(Verdict::Done),
            (Status::Ok, Leg::Return) if part.kind == IoKind::Flatten => {
                parent_read.left &= !runs(parent_read.left).next().unwrap_or_default().1;
                Some(if parent_read.left == 0 { Verdict::Done } else { Verdict::Next })
            }
            (Status::Inherited, _) | (Status::Ok, Leg::Snapshot(_)) => {
                self.follow(index, &mut parent_read, frame)
            }
            (Status::Exists, Leg::Return) | (Status::NotFound, Leg::Snapshot(_)) => {
                self.start_over(index);
                return Some(if status == Status::Exists {
                    Verdict::Next
                } else {
                    Verdict::Fault(IoError::NotFound)
                });
            }
            _ => None,
        };
        self.parts.get_mut(index)?.parent_read = Some(parent_read);
        verdict
    }

    /// Keeps what an answer brings, and chooses the next leg.
    fn follow(&mut self, index: u32, parent_read: &mut ParentRead, frame: &Frame) -> Option<Verdict> {
        let part = self.parts.get(index)?;
        let referral = match frame.header.status {
            Status::Inherited => frame.header.referral(),
            _ => Referral::default(),
        };
        let answered = parent_read.left & !referral.blocks;
        let op = self.ops.get_mut(part.op)?;
        let at = (part.image_offset() - op.offset) as usize;
        let (skip, len) = (usize::from(part.skip), part.len_bytes().min(BLOCK_BYTES));
        if parent_read.brings_data(part) {
            let whole = usize::from(part.blocks) * BLOCK_BYTES;
            let payload = frame.payload.as_ref();
            let is_hole = payload.is_none_or(IoBuf::is_empty) && frame.header.status == Status::Inherited;
            let is_whole =
                payload.is_some_and(|payload| payload.len() == whole && payload.matches(&frame.crcs));
            if !is_hole && !is_whole {
                self.counters.corrupt += 1;
                return Some(Verdict::Fault(IoError::Corrupt));
            }

            // The transport may have received it straight into the caller's buffer.
            let has_landed = is_whole
                && op.buf.as_ref().zip(payload).is_some_and(|(buf, payload)| buf.has_at(at, payload));
            for block in blocks(if has_landed { 0 } else { answered }) {
                let from = (block - usize::from(part.block)) * BLOCK_BYTES;
                let bytes = payload
                    .and_then(|payload| payload.as_slice().get(from..from + BLOCK_BYTES))
                    .unwrap_or(&ZEROES);
                if part.kind == IoKind::Read {
                    op.buf.as_mut()?.write_at(at + from, bytes.get(skip..skip + len)?);
                } else if part.is_fraction() || bytes != ZEROES {
                    parent_read.buf = parent_read.buf.take().or_else(|| IoBuf::heap(whole).ok());
                    let Some(buf) = &mut parent_read.buf else { return Some(Verdict::Again) };
                    buf.write_at(from, bytes);
                    parent_read.found |= 1 << block;
                }
            }
        } else if parent_read.leg != Leg::Start || part.kind == IoKind::Written {
            parent_read.found |= frame.header.written_blocks() & answered;
        }
        parent_read.left &= referral.blocks;
        if parent_read.left != 0 {
            (parent_read.leg, parent_read.hops) = (Leg::Snapshot(referral.parent), parent_read.hops + 1);
            self.parts.get_mut(index)?.any_copy = true;
            return Some(if usize::from(parent_read.hops) > ANCESTORS_MAX {
                Verdict::Failed(IoError::Invalid)
            } else {
                Verdict::Next
            });
        }
        if part.kind == IoKind::Written {
            return Some(self.note_written(index, parent_read.found));
        }
        if let Some(block) = parent_read.buf.as_mut().filter(|_| part.is_fraction()) {
            block.write_at(
                skip,
                op.buf.as_ref().map_or(ZEROES.get(..len), |own| own.as_slice().get(at..at + len))?,
            );
        }
        (parent_read.leg, parent_read.left) = (Leg::Return, parent_read.found);
        Some(if parent_read.found == 0 { Verdict::Done } else { Verdict::Next })
    }
}
