//! Questions about a whole image: its space, and which blocks differ between two snapshots. Every primary of the pool lists
//! the image's objects, so the cost follows what the image stores, not its size.

use crate::error::IoError;
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use wire::layers::{Question, SpaceKey};
use wire::{BLOCK_BYTES, Epoch, Header, ImageId, Layer, ObjectId, PgId, PoolId};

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

/// The answer to an `ImageScan`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanResult {
    found: BTreeMap<u64, u64>,
    next_object: Option<u64>,
}

/// The part of a list of blocks that one scan returns.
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
    /// The sum of all fields.
    pub fn used_bytes(&self) -> u64 {
        self.head_bytes + self.snapshot_bytes.values().sum::<u64>() + self.shared_bytes + self.garbage_bytes
    }

    fn set(&mut self, key: SpaceKey, blocks: u64) {
        let bytes = match key {
            SpaceKey::Head => &mut self.head_bytes,
            SpaceKey::Shared => &mut self.shared_bytes,
            SpaceKey::Garbage => &mut self.garbage_bytes,
            SpaceKey::Snapshot(layer) => self.snapshot_bytes.entry(layer).or_default(),
        };
        *bytes = blocks.saturating_mul(BLOCK_BYTES as u64);
    }
}

impl ScanResult {
    /// The answer to `Question::Space`.
    pub fn space(&self) -> Space {
        let mut space = Space::default();
        for (key, blocks) in &self.found {
            space.set(SpaceKey::decode(*key), *blocks);
        }
        space
    }

    /// The answer to `Question::Space` about the image number 0, which stands for all of a pool. Each has one sum for all its snapshots.
    pub fn spaces(&self) -> BTreeMap<ImageId, Space> {
        let mut spaces: BTreeMap<ImageId, Space> = BTreeMap::new();
        for (key, blocks) in &self.found {
            let (image, key) = placement::layers::parse_space_key(*key);
            spaces.entry(image).or_default().set(key, *blocks);
        }
        spaces
    }

    /// The answer to `Question::Blocks`, in order: an object's index, the mask of its blocks, and of those among them that hold data.
    /// An object that cannot be decoded has all its blocks in both, so whoever reads them gets the error.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, u32, u32)> + '_ {
        self.found.iter().map(|(index, masks)| {
            let data = *masks as u32;
            (*index, (masks >> u32::BITS) as u32 | data, data)
        })
    }

    /// Each object's index, and those of its `blocks` that are known to be there. Only these are sure to hide a parent's.
    pub fn known_blocks(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        self.found.iter().map(|(index, masks)| (*index, (masks >> u32::BITS) as u32))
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

/// A PG that has yet to be asked.
struct PendingPg {
    index: u32,
    /// It stands for all objects that have its index under this count of PGs.
    pg_count: u32,
}

/// A PG that is being asked.
#[derive(Default)]
struct ScanLane {
    /// The cursor is a place on the primary of this epoch.
    epoch: Epoch,
    cursor: u32,
    /// The count of PGs under which it was to be asked.
    planned_count: u32,
    /// The count in this epoch. If it is higher, the PG was split, and its children are asked too.
    actual_count: u32,
    result: ScanResult,
}

impl ScanLane {
    fn under(pg_count: u32) -> Self {
        Self { planned_count: pg_count, actual_count: pg_count, ..Self::default() }
    }
}

/// What the part does next that has brought a page.
pub(crate) enum ScanStep {
    /// It asks the same PG again.
    NextPage,
    /// It asks `pg`, and new parts ask the PGs with the indices in `more`.
    NextPg { pg: PgId, more: Vec<u32> },
    /// No PG is left for it.
    Done,
}

/// A scan in flight. Each of its parts has one lane.
pub(crate) struct Scanning {
    question: Question,
    window: Option<ScanWindow>,
    result: ScanResult,
    /// By the index of the PG.
    lanes: BTreeMap<u32, ScanLane>,
    /// The next one is last.
    pending: Vec<PendingPg>,
    /// The pool's count in the map that the next request goes by.
    pg_count: u32,
    /// The pool that is asked after the first, as the answers name it.
    names_pool: Option<PoolId>,
}

impl Scanning {
    pub(crate) fn new(question: Question, window: Option<ScanWindow>) -> Self {
        Self {
            question,
            window: window.filter(|_| question != Question::Space),
            result: ScanResult::default(),
            lanes: BTreeMap::new(),
            pending: Vec::new(),
            pg_count: 1,
            names_pool: None,
        }
    }

    pub(crate) fn set_pg_count(&mut self, pg_count: u32) {
        self.pg_count = pg_count;
    }

    pub(crate) fn into_result(self) -> ScanResult {
        self.result
    }

    /// Completes a part's next request. In a new epoch its lane starts over.
    pub(crate) fn prepare_request(&mut self, header: Header) -> Header {
        // Before the first answer the whole pool is left: one PG under the count 1.
        let lane = self.lanes.entry(header.pg.index).or_insert_with(|| ScanLane::under(1));
        if lane.epoch != header.epoch {
            *lane = ScanLane {
                epoch: header.epoch,
                actual_count: self.pg_count,
                ..ScanLane::under(lane.planned_count)
            };
        }

        let index = self.window.map_or(0, |window| window.first_object);
        let object = ObjectId { pool: header.pg.pool, index, ..header.object };
        Header { object, ..header }.with_question(self.question).with_cursor(lane.cursor)
    }

    /// Adds a page of a PG's answer. `room` is how many more parts the client can have.
    pub(crate) fn add_page(
        &mut self,
        pg: PgId,
        reply: &Header,
        pairs: impl IntoIterator<Item = (u64, u64)>,
        room: usize,
    ) -> Result<ScanStep, IoError> {
        self.names_pool = self.names_pool.or(reply.names_pool());
        let Some(mut lane) = self.lanes.remove(&pg.index).or_bug() else { return Err(IoError::Invalid) };
        match self.window {
            // Masks may be added twice, so nothing has to be taken back when a lane starts over.
            Some(window) => self.result.add_within(window, pairs),
            None => lane.result.add(self.question, pairs),
        }
        if lane.result.found.len() + self.result.found.len() > OBJECTS_MAX {
            self.lanes.insert(pg.index, lane);
            return Err(IoError::TooManyFindings);
        }

        let is_past_window = self.result.next_object.is_some_and(|end| reply.scanned_to() >= end);
        if let Some(cursor) = reply.next_cursor().filter(|_| !is_past_window) {
            lane.cursor = cursor;
            self.lanes.insert(pg.index, lane);
            return Ok(ScanStep::NextPage);
        }
        Ok(self.end_lane(pg, lane, room))
    }

    fn end_lane(&mut self, pg: PgId, lane: ScanLane, room: usize) -> ScanStep {
        self.result.add(self.question, lane.result.found);

        let children = (pg.index..lane.actual_count).step_by(lane.planned_count.max(1) as usize).skip(1);
        self.pending.extend(children.map(|index| PendingPg { index, pg_count: lane.actual_count }).rev());

        let Some(index) = self.start_lane() else {
            // The last lane of the first pool becomes the first of the names pool.
            return match self.names_pool.filter(|pool| *pool != pg.pool && self.lanes.is_empty()) {
                Some(pool) => ScanStep::NextPg { pg: PgId { pool, index: 0 }, more: Vec::new() },
                None => ScanStep::Done,
            };
        };

        // With the first PG the pool's count is known, and the other lanes begin.
        let is_first = lane.planned_count == 1;
        let new_lanes = if is_first { room.min(LANES.saturating_sub(self.lanes.len())) } else { 0 };
        let more = std::iter::from_fn(|| self.start_lane()).take(new_lanes).collect();
        ScanStep::NextPg { pg: PgId { index, ..pg }, more }
    }

    /// Begins a lane for the next PG that is pending, and returns its index.
    fn start_lane(&mut self) -> Option<u32> {
        let pg = self.pending.pop()?;
        self.lanes.insert(pg.index, ScanLane::under(pg.pg_count));
        Some(pg.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_blocks_of_an_undecodable_object_are_to_be_read_and_only_the_known_ones_hide_a_parent() {
        let mut result = ScanResult::default();
        let pairs = [(1, 0b11 << 32 | 0b01), (2, 0b10 << 32 | u64::from(u32::MAX))];
        result.add(Question::Blocks { snapshot: None, since: None }, pairs);

        assert_eq!(Vec::from_iter(result.blocks()), [(1, 0b11, 0b01), (2, u32::MAX, u32::MAX)]);
        assert_eq!(Vec::from_iter(result.known_blocks()), [(1, 0b11), (2, 0b10)]);
    }
}
