//! Questions about a whole image: its space, and which blocks differ between two snapshots. Every primary of the pool goes over
//! its index, so the cost follows what is stored, not the image's size.

use crate::error::{IoError, SubmitError};
use crate::io::Io;
use crate::map::ClusterMap;
use crate::op::{ImageHandle, Ticket};
use crate::parent_read::ParentRead;
use crate::part::{IoKind, OpState, Part, Piece};
use crate::reply::Verdict;
use reactor::{Frame, Mono, frames};
use std::collections::BTreeMap;
use wire::layers::{Question, SpaceKey};
use wire::{BLOCK_BYTES, Epoch, Header, ImageId, Layer, ObjectId, PgId, PoolId, Status};

/// Placement groups that one scan asks at once.
const LANES: usize = 16;
/// Objects in the result of one: 4 TiB of an image, and about a GiB of memory.
const OBJECTS_MAX: usize = 1 << 25;

/// What to ask, and about which image: any, also one that only its clones keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ImageScan {
    /// Its pool. If the names of a file system or a store lie in another, the answer includes them.
    pub pool: PoolId,
    /// The image.
    pub image: ImageId,
    /// The question.
    pub question: Question,
}

/// The answer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanResult {
    found: BTreeMap<u64, u64>,
    next_object: Option<u64>,
}

/// The part of a list of blocks that one scan returns. Primaries answer in no order, so each window costs a whole scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ScanWindow {
    first_object: u64,
    objects_max: usize,
}

impl ScanWindow {
    /// The lowest objects from this index on: at most this many, and no more than a result has room for.
    pub fn new(first_object: u64, objects_max: usize) -> Self {
        Self { first_object, objects_max: objects_max.clamp(1, OBJECTS_MAX) }
    }
}

/// The bytes that an image stores, copies not counted. Each is in exactly one field.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Written since its last snapshot.
    pub head_bytes: u64,
    /// What only one snapshot has, and its removal would free.
    pub snapshot_bytes: BTreeMap<Layer, u64>,
    /// What several of those have.
    pub shared_bytes: u64,
    /// What is being freed.
    pub garbage_bytes: u64,
}

impl Space {
    /// All of them.
    pub fn used_bytes(&self) -> u64 {
        self.head_bytes + self.snapshot_bytes.values().sum::<u64>() + self.shared_bytes + self.garbage_bytes
    }

    fn set(&mut self, key: SpaceKey, blocks: u64) {
        *match key {
            SpaceKey::Head => &mut self.head_bytes,
            SpaceKey::Shared => &mut self.shared_bytes,
            SpaceKey::Garbage => &mut self.garbage_bytes,
            SpaceKey::Snapshot(layer) => self.snapshot_bytes.entry(layer).or_default(),
        } = blocks.saturating_mul(BLOCK_BYTES as u64);
    }
}

impl ScanResult {
    /// Of `Question::Space`.
    pub fn space(&self) -> Space {
        let mut space = Space::default();
        self.found.iter().for_each(|(key, blocks)| space.set(SpaceKey::decode(*key), *blocks));
        space
    }

    /// Of `Question::Space` about the image number 0, which stands for all of a pool. Each has one sum for all its snapshots.
    pub fn spaces(&self) -> BTreeMap<ImageId, Space> {
        let mut spaces: BTreeMap<ImageId, Space> = BTreeMap::new();
        for (key, blocks) in &self.found {
            let (image, key) = placement::layers::parse_space_key(*key);
            spaces.entry(image).or_default().set(key, *blocks);
        }
        spaces
    }

    /// Of `Question::Blocks`, in order: an object's index, the mask of its blocks, and of those among them that hold data.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, u32, u32)> + '_ {
        self.found.iter().map(|(index, masks)| (*index, (masks >> 32) as u32, *masks as u32))
    }

    /// The object at which the next [`ScanWindow`] begins, unless this one has reached the image's end.
    pub fn next_object(&self) -> Option<u64> {
        self.next_object
    }

    /// Invariant: every object from the window's first up to `next_object` that was ever added is kept.
    fn add_within(&mut self, window: ScanWindow, pairs: impl IntoIterator<Item = (u64, u64)>) {
        for (index, masks) in pairs {
            if index < window.first_object || self.next_object.is_some_and(|next| index >= next) {
                continue;
            }

            *self.found.entry(index).or_default() |= masks;
            if self.found.len() > window.objects_max {
                self.next_object = self.found.pop_last().map(|(index, _)| index);
            }
        }
    }

    fn add(&mut self, question: Question, pairs: impl IntoIterator<Item = (u64, u64)>) {
        for (key, value) in pairs {
            let known = self.found.entry(key).or_default();
            *known = if question == Question::Space { known.saturating_add(value) } else { *known | value };
        }
    }
}

/// A scan in flight.
pub(crate) struct Scanning {
    question: Question,
    window: Option<ScanWindow>,
    pub(crate) result: ScanResult,
    /// The PGs that are being asked, by index.
    lanes: BTreeMap<u32, Lane>,
    /// Those that are left, each with the count under which nobody has answered for it. The next one is last.
    left: Vec<(u32, u32)>,
    /// The pool's count in the map that the next question goes by.
    pub(crate) pg_count: u32,
    /// The pool that is asked after the first, as the answers name it.
    names_pool: Option<PoolId>,
}

#[derive(Default)]
struct Lane {
    /// The cursor is a place on the primary of this epoch.
    epoch: Epoch,
    /// The count under which the PG was to be asked, and that of this epoch. If it was split in between, its children are asked, too.
    counts: (u32, u32),
    cursor: u32,
    result: ScanResult,
}

impl Lane {
    fn under(count: u32) -> Self {
        Self { counts: (count, count), ..Self::default() }
    }
}

impl Scanning {
    /// Begins a lane for the next PG that is left.
    fn next_pg(&mut self) -> Option<u32> {
        let (pg, count) = self.left.pop()?;
        self.lanes.insert(pg, Lane::under(count));
        Some(pg)
    }

    /// A part's next question.
    pub(crate) fn ask(&mut self, header: Header) -> Header {
        // Before the first answer the whole pool is left: one PG under the count 1.
        let lane = self.lanes.entry(header.pg.index).or_insert_with(|| Lane::under(1));
        if lane.epoch != header.epoch {
            *lane = Lane { epoch: header.epoch, counts: (lane.counts.0, self.pg_count), ..Lane::default() };
        }
        let object = ObjectId { pool: header.pg.pool, ..header.object };
        Header { object, ..header }.with_question(self.question).with_cursor(lane.cursor)
    }
}

impl Io {
    pub(crate) fn scan(
        &mut self,
        now: Mono,
        handle: ImageHandle,
        scan: ImageScan,
        window: Option<ScanWindow>,
        user: u64,
    ) -> Result<Ticket, SubmitError> {
        let image = self.images.index_of(handle.0).ok_or(SubmitError::NotOpen)?;
        let state =
            self.images.get_mut(image).filter(|image| !image.removed).ok_or(SubmitError::ImageRemoved)?;
        if self.parts.room() == 0 || self.scans.len() >= crate::OPS_MAX {
            return Err(SubmitError::Busy);
        }
        let deadline = self.options.io_timeout_ms.map(|ms| now.plus_ms(ms));
        let op = self
            .ops
            .insert(OpState { user, deadline, ..OpState::new(IoKind::Scan, image, now) })
            .ok_or(SubmitError::Busy)?;
        state.outstanding += 1;
        let (ticket, ImageScan { pool, image, question }) = (Ticket(self.ops.key(op)), scan);
        self.scans.insert(
            ticket,
            Scanning {
                question,
                window: window.filter(|_| question != Question::Space),
                result: ScanResult::default(),
                lanes: BTreeMap::new(),
                left: Vec::new(),
                pg_count: 1,
                names_pool: None,
            },
        );
        self.add_lane(op, ObjectId { pool, image, index: 0 }, 0);
        Ok(ticket)
    }

    fn add_lane(&mut self, op: u32, object: ObjectId, pg: u32) {
        let piece = Piece { index: 0, block: 0, blocks: 0, skip: 0, bytes: 0 };
        let mut part = Part::new(op, IoKind::Scan, object, PgId { pool: object.pool, index: pg }, piece, 0);
        part.parent_read = Some(ParentRead::new(&part, None));
        if self.add_part(part)
            && let Some(op) = self.ops.get_mut(op)
        {
            op.parts_left += 1;
        }
    }

    /// Takes a page. `None`: the answer means what it does for any part.
    pub(crate) fn judge_page(&mut self, map: &ClusterMap, index: u32, frame: &Frame) -> Option<Verdict> {
        let part = self.parts.get_mut(index).filter(|_| frame.header.status == Status::Ok)?;
        let pairs = frames::bytes_of(frame).and_then(wire::entry::decode_pairs);
        let Some(pairs) = pairs else { return Some(Verdict::Fault(IoError::Corrupt)) };
        if map.pool(part.pg.pool).is_none() {
            return Some(Verdict::Again);
        }
        let scan = self.scans.get_mut(&Ticket(self.ops.key(part.op)))?;
        scan.names_pool = scan.names_pool.or(frame.header.names_pool());
        let lane = scan.lanes.get_mut(&part.pg.index)?;
        match scan.window {
            // Masks may be added twice, so nothing has to be taken back when a lane begins again.
            Some(window) => scan.result.add_within(window, pairs),
            None => lane.result.add(scan.question, pairs),
        }
        if lane.result.found.len() + scan.result.found.len() > OBJECTS_MAX {
            return Some(Verdict::Failed(IoError::TOO_MANY_FINDINGS));
        }
        if let Some(cursor) = frame.header.next_cursor() {
            lane.cursor = cursor;
            return Some(Verdict::Next);
        }
        let Lane { counts: (meant, answered), result, .. } = scan.lanes.remove(&part.pg.index)?;
        scan.result.add(scan.question, result.found);
        let children = (part.pg.index..answered).step_by(meant.max(1) as usize).skip(1);
        scan.left.extend(children.map(|child| (child, answered)).rev());
        let op = part.op;
        let object = ObjectId { pool: part.pg.pool, ..part.object };
        let Some(next) = scan.next_pg() else {
            // The last lane of the first pool becomes the first of the names pool.
            let next_pool = scan.names_pool.filter(|pool| *pool != object.pool && scan.lanes.is_empty());
            let Some(pool) = next_pool else { return Some(Verdict::Done) };
            part.pg = PgId { pool, index: 0 };
            return Some(Verdict::Next);
        };
        part.pg.index = next;
        // With the first PG the pool is known, and the other lanes begin.
        let more = if meant == 1 { self.parts.room().min(LANES.saturating_sub(scan.lanes.len())) } else { 0 };
        let more: Vec<u32> = std::iter::from_fn(|| scan.next_pg()).take(more).collect();
        more.into_iter().for_each(|pg| self.add_lane(op, object, pg));
        Some(Verdict::Next)
    }
}
