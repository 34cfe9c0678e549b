//! Moves on a hard disk: data leaves the front (`front`), and scattered rows are written again in order.
//!
//! They are the moves of `moves`, made in *batches*: all are read, then written in order of address, flushed once, and then logged.
//!
//! An overwrite has left a hole in its object, and the block goes back there: its place follows from a neighbour. Blocks without one
//! go into long runs, in order of image, index and block. An object waits until its holes are free, which is when something durable
//! names the commit that made them.
//!
//! What is to do is in memory only. Opening finds it again: it is all data that lies in the front.
//!
//! # Invariants
//!
//! - There is one batch at a time, and all moves in flight belong to it.
//! - No move is logged before the flush that covers its blocks has completed.

use std::collections::VecDeque;

use reactor::invariant::impossible;
use reactor::{DiskError, DiskOp, Env, IOV_MAX, IoBuf};
use wire::layers::blocks;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, ObjectId};

use super::{MoveData, MoveTarget, SCAN_COST_BYTES};
use crate::alloc::Extent;
use crate::page::{BlockRef, WHITEOUT, mask_where};
use crate::planted::Bug;
use crate::slice::device::queue::OpKind;
use crate::slice::store::SliceStore;
use crate::slot_set::SlotSet;

/// Objects of a row: 4 MiB of an image, which are on one slice.
const ROW_OBJECTS: u64 = 32;
/// A batch ends with this many objects, or runs of blocks: 4 MiB, or a quarter of a second of seeks.
pub(crate) const BATCH_OBJECTS: usize = ROW_OBJECTS as usize;
const BATCH_RUNS: u32 = 48;
/// Marked objects looked at for one batch.
const BATCH_CANDIDATES_MAX: u64 = 256;
/// A row is scattered when reading it takes more seeks than this: they would take longer than its bytes, twice over.
const ROW_SEEKS_MAX: u64 = 4;
/// Blocks that pass the head in less time than it takes to ask for them apart.
pub(crate) const NEAR_BLOCKS: u64 = 16;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum BatchPhase {
    #[default]
    Reading,
    /// This many device writes are out.
    Writing(u32),
    Flushing,
    Logging,
}

/// A commit has put data of an object into the front.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FrontWrite {
    commit: u64,
    slot: u32,
}

/// A batch while it is put together.
#[derive(Default)]
struct BatchPlan {
    cost: u64,
    runs: u32,
    blocks: u64,
    /// Objects that have to wait, and whether one of them waits for a checkpoint.
    deferred: Vec<u32>,
    needs_checkpoint: bool,
}

/// A block of an object, and where it is to be; 0 while that is open.
#[derive(Clone, Copy)]
struct BlockPlace {
    block: usize,
    addr: u64,
    is_moving: bool,
}

impl BlockPlace {
    fn is_open(&self) -> bool {
        self.is_moving && self.addr == 0
    }
}

/// An object that a batch has placed, and the address after its last block.
#[derive(Clone, Copy)]
struct PlacedObject {
    object: ObjectId,
    end: u64,
}

struct BlockWrite {
    addr: u64,
    buf: IoBuf,
}

#[derive(Default)]
pub(crate) struct WriteBack {
    /// Objects that have data in the front.
    marked: SlotSet,
    /// Objects that are marked once their commit is named as durable.
    unnamed: VecDeque<FrontWrite>,
    /// Of the batch, if there are moves in flight.
    phase: BatchPhase,
    has_failed: bool,
    /// Nothing could be done, and nothing is tried before the next commit or second.
    is_paused: bool,
}

impl WriteBack {
    pub(crate) fn waiting(&self) -> u64 {
        self.marked.len()
    }

    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.waiting() > 0 && !self.is_paused
    }

    /// Something has happened that may let a waiting object go.
    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
    }

    fn mark_when_named(&mut self, entry: FrontWrite) {
        if self.unnamed.back() != Some(&entry) {
            self.unnamed.push_back(entry);
        }
    }

    fn mark_named(&mut self, named: u64) {
        while let Some(&FrontWrite { commit, slot }) = self.unnamed.front()
            && commit <= named
        {
            self.unnamed.pop_front();
            self.marked.insert(slot);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.marked.bytes() + self.unnamed.capacity() * size_of::<FrontWrite>()
    }
}

fn row_of(object: ObjectId) -> impl DoubleEndedIterator<Item = ObjectId> {
    let first = object.index - object.index % ROW_OBJECTS;
    (first..=first + (ROW_OBJECTS - 1)).map(move |index| ObjectId { index, ..object })
}

/// The blocks of data whose address satisfies `predicate`.
fn mask_of(found: &[BlockRef; OBJECT_BLOCKS], predicate: impl Fn(u64) -> bool) -> u32 {
    mask_where(found, |block| block.addr > WHITEOUT && predicate(block.addr))
}

impl SliceStore {
    /// The commit being built puts a block of this object into the front.
    #[cold]
    pub(crate) fn note_in_front(&mut self, slot: u32) {
        let commit = self.log.last_begun();
        self.log.await_naming(commit);
        self.moves.write_back.mark_when_named(FrontWrite { commit, slot });
    }

    /// Marks an object if any of these blocks of it lies in the front. Opening asks this of any disk, as its class is known only later.
    #[inline]
    pub(crate) fn find_in_front(&mut self, slot: u32, found: &[BlockRef; OBJECT_BLOCKS]) {
        let end = self.front_end();
        if mask_of(found, |addr| addr < end) != 0 {
            self.moves.write_back.marked.insert(slot);
        }
    }

    /// A scrub reads an object. With the last one of a row, whose maps are in memory then, it judges the row.
    pub(crate) fn note_scrubbed(&mut self, object: ObjectId) {
        let last = row_of(object).rev().find_map(|other| Some((other, self.objects.index().find(other)?)));
        if let Some((_, slot)) = last.filter(|(last, _)| *last == object)
            && self.scattered_row(object).is_some()
        {
            self.moves.scans.mark_scattered(slot);
        }
    }

    /// The blocks of an object's row, if those in the back are scattered, or some are outside their band.
    fn scattered_row(&self, object: ObjectId) -> Option<u64> {
        let slots = row_of(object).filter_map(|other| self.objects.index().find(other));
        let addresses = slots.filter_map(|slot| self.blocks_of(slot)).flatten().map(|block| block.addr);
        let mut count = 0;
        let mut seeks = 0;
        let mut next = 0;
        for addr in addresses.filter(|addr| *addr > WHITEOUT) {
            count += 1;
            if addr >= self.space.front() {
                seeks += u64::from(addr.wrapping_sub(next) > NEAR_BLOCKS);
                next = addr + 1;
            }
        }

        // Bands interrupt a row, however often it is moved.
        let needs_move = match self.band_of(object) {
            Some(_) => row_of(object)
                .filter_map(|other| self.objects.index().find(other))
                .any(|slot| self.is_misplaced(slot)),
            None => seeks > ROW_SEEKS_MAX,
        };
        needs_move.then_some(count)
    }

    /// `move_next` on a hard disk.
    pub(crate) fn begin_batch(&mut self) -> Option<u64> {
        if self.moves_in_flight() > 0 || self.is_short_of_space() {
            return None;
        }

        self.moves.write_back.phase = BatchPhase::Reading;
        self.moves.write_back.has_failed = false;
        // Rows are few, and would never have their turn beside a steady writer.
        if !self.moves_are_urgent()
            && let Some(slot) = self.moves.scans.take_scattered()
        {
            return Some(self.begin_row(slot).unwrap_or(0) + ROW_OBJECTS * SCAN_COST_BYTES);
        }
        (!self.moves.write_back.is_paused).then(|| self.begin_write_back())
    }

    fn begin_row(&mut self, slot: u32) -> Option<u64> {
        let object = self.objects.index().object(slot)?;
        let count = self.scattered_row(object)?;
        // In shorter runs the row would be scattered again.
        if 2 * self.space.aim_back(count) < count {
            return None;
        }

        let mut cost = 0;
        for member in row_of(object) {
            let Some(slot) = self.objects.index().find(member) else { continue };
            let mask = self.stored_mask(slot, member);
            if mask != 0 && !self.objects.index().tags().is_tentative(slot) {
                cost += self.begin_move(member, mask, MoveTarget::InOrder, 1).unwrap_or(0);
            }
        }
        Some(cost)
    }

    /// Begins the moves of one batch, and returns their cost.
    fn begin_write_back(&mut self) -> u64 {
        if self.options.planted.has(Bug::HoleFilledTooEarly) {
            for block in self.log.steal_superseded(0) {
                self.space.release(block);
            }
        }

        let mut batch = BatchPlan::default();
        for _ in 0..BATCH_CANDIDATES_MAX {
            if self.moves_in_flight() == BATCH_OBJECTS || batch.runs >= BATCH_RUNS {
                break;
            }
            let Some(slot) = self.moves.write_back.marked.take() else { break };
            self.add_to_batch(&mut batch, slot);
        }

        if batch.blocks == 0 && !batch.deferred.is_empty() {
            self.moves.write_back.is_paused = true;
            if batch.needs_checkpoint {
                self.log.request_space();
            }
            self.name_last_commit();
        }

        if !batch.deferred.is_empty() || batch.runs >= BATCH_RUNS {
            self.moves.write_back.marked.pass();
        }
        for slot in batch.deferred {
            self.moves.write_back.marked.insert(slot);
        }

        self.moves.front.credit(batch.blocks);
        batch.cost
    }

    /// Begins to move what an object has in the front, or defers that.
    fn add_to_batch(&mut self, batch: &mut BatchPlan, slot: u32) {
        batch.cost += SCAN_COST_BYTES;
        // The object may have been purged since it was marked.
        let Some(object) = self.objects.index().object(slot) else { return };
        let mask = match self.blocks_of(slot) {
            Some(found) => mask_of(&found, |addr| addr < self.space.front()),
            // All of it is read, which brings its map.
            None => self.stored_mask(slot, object),
        };

        if mask == 0 {
            return;
        }

        // Where the map was not in memory, only a checkpoint frees the hole.
        let needs_checkpoint = self.overlays.changes(slot, mask).any(|change| !change.settled);
        batch.needs_checkpoint |= needs_checkpoint;

        let last_change = self.overlays.active().head(slot).map_or(0, |head| head.commit());
        let mut needs_naming = last_change > self.log.named();
        if needs_naming {
            self.log.await_naming(last_change);
        }

        if self.options.planted.has(Bug::HoleFilledTooEarly) {
            needs_naming = false;
        }

        let len = u64::from(mask.count_ones());
        let runs = (mask & !(mask << 1)).count_ones();
        let waits = needs_checkpoint
            || needs_naming
            || self.objects.index().tags().is_tentative(slot)
            || self.space.back_free() < batch.blocks + len;
        if !waits && let Some(cost) = self.begin_move(object, mask, MoveTarget::Holes, 2 * runs) {
            batch.cost += cost;
            batch.runs += runs;
            batch.blocks += len;
        } else {
            batch.deferred.push(slot);
        }
    }

    /// Takes the batch as far as it can go, begins the next one if that is urgent, and releases the acknowledgements that are due.
    pub(crate) fn step_write_back(&mut self, env: &mut dyn Env) {
        self.moves.write_back.mark_named(self.log.named());

        if self.moves_in_flight() > 0 {
            match self.moves.write_back.phase {
                BatchPhase::Reading if self.moves.are_read() => self.write_moves(env),
                BatchPhase::Logging => self.log_batch(env),
                BatchPhase::Reading | BatchPhase::Writing(_) | BatchPhase::Flushing => {}
            }
        }

        if self.lifecycle.is_serving() && self.moves_are_urgent() && self.begin_batch().is_some() {
            self.start_fresh(env);
        }
        self.release_acks(env.now());
    }

    fn write_moves(&mut self, env: &mut dyn Env) {
        let mut writes = Vec::new();
        if self.lifecycle.is_serving() {
            let mut batch = self.moves.objects();
            batch.sort_unstable();

            let mut last = None;
            for (_, id) in batch {
                last = self.place_move(id, last, &mut writes);
            }
        }

        if writes.is_empty() {
            return self.log_batch(env);
        }

        writes.sort_unstable_by_key(|write| write.addr);
        let mut count = 0;
        for run in writes.chunk_by(|a, b| a.addr + 1 == b.addr).flat_map(|run| run.chunks(IOV_MAX)) {
            let mut bufs = self.scratch.take_vec();
            bufs.extend(run.iter().map(|write| write.buf.clone()));
            self.submit(
                env,
                OpKind::Batch,
                DiskOp::Write { offset: self.device.offset_of(run[0].addr), bufs, durable: false },
            );
            count += 1;
        }
        self.moves.write_back.phase = BatchPhase::Writing(count);
    }

    /// Gives the blocks of a move their places, and adds them to `writes`. `last` is what this has returned for the move before.
    fn place_move(
        &mut self,
        id: usize,
        last: Option<PlacedObject>,
        writes: &mut Vec<BlockWrite>,
    ) -> Option<PlacedObject> {
        let front = self.space.front();
        let MoveData { object, target, from, data } = self.moves.take_data(id)?;
        let now = self.blocks_of(self.objects.index().find(object)?)?;

        let moving = mask_of(&from, |addr| target == MoveTarget::InOrder || addr < front);
        let mut places = Vec::new();
        for block in blocks(mask_of(&now, |_| true) | moving) {
            let is_moving = moving >> block & 1 == 1;
            let stays_in_back = !is_moving && now[block].addr >= front;
            places.push(BlockPlace {
                block,
                addr: if stays_in_back { now[block].addr } else { 0 },
                is_moving,
            });
        }

        let is_new = target == MoveTarget::Holes && places.iter().all(|place| place.addr == 0);
        let after = if is_new { self.end_of_former(object, last) } else { None };
        self.place_in_holes(object, &mut places);
        self.place_in_runs(object, &mut places, after);

        let read = mask_of(&from, |_| true);
        for &BlockPlace { block, addr, .. } in
            places.iter().filter(|place| place.is_moving && place.addr != 0)
        {
            let nth = (read & ((1 << block) - 1)).count_ones() as usize;
            writes.push(BlockWrite { addr, buf: data.slice(nth * BLOCK_BYTES, BLOCK_BYTES) });
            self.moves.set_place(id, block, addr);
        }

        let end = places.last()?.addr + 1;
        (end > front).then_some(PlacedObject { object, end })
    }

    /// Puts each open block where it would lie in one run with a block that stays: a nearest one, the first or the last.
    fn place_in_holes(&mut self, object: ObjectId, places: &mut [BlockPlace]) {
        let band = self.band_of(object);
        let front = self.space.front();
        let staying: Vec<_> =
            (0u64..).zip(places.iter().map(|place| place.addr)).filter(|(_, addr)| *addr != 0).collect();

        for (nth, place) in (0u64..).zip(places).filter(|(_, place)| place.is_open()) {
            let (before, after) = staying.split_at(staying.partition_point(|(other, _)| *other < nth));
            for (other, addr) in
                [before.last(), after.first(), staying.first(), staying.last()].into_iter().flatten()
            {
                let hole = (addr + nth).saturating_sub(*other);
                let is_allowed = hole >= front && band.is_none_or(|band| band.contains(Extent::block(hole)));
                if is_allowed && self.space.take_at(hole, 1) == 1 {
                    place.addr = hole;
                    break;
                }
            }
        }
    }

    /// Puts the blocks that are still open side by side: from the address `after` on if they fit there, else into the back's next runs.
    fn place_in_runs(&mut self, object: ObjectId, places: &mut [BlockPlace], after: Option<u64>) {
        let mut left = places.iter().filter(|place| place.is_open()).count() as u64;
        // A commit block may lie in between.
        let mut run = after
            .and_then(|start| self.space.take_in(start..start + left + 1, left))
            .map(|run| self.confine(object, run))
            .unwrap_or_default();

        for place in places.iter_mut().filter(|place| place.is_open()) {
            if run.len == 0 {
                let Some(next) = self.space.take_back(left) else { break };
                run = self.confine(object, next);
            }

            place.addr = run.take_first(1).start;
            left -= 1;
        }
    }

    /// Where the object before this one in its image ends, if that is in the back.
    fn end_of_former(&self, object: ObjectId, last: Option<PlacedObject>) -> Option<u64> {
        let former = ObjectId { index: object.index.checked_sub(1)?, ..object };
        if let Some(last) = last
            && last.object == former
        {
            return Some(last.end);
        }

        let found = self.blocks_of(self.objects.index().find(former)?)?;
        let addr = found.iter().rfind(|block| block.addr > WHITEOUT)?.addr;
        (addr >= self.space.front()).then_some(addr + 1)
    }

    /// A write of the batch has ended, or its flush.
    pub(crate) fn batch_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        self.check_move_write(result);
        self.moves.write_back.has_failed |= result.is_err();

        let mut next = match self.moves.write_back.phase {
            BatchPhase::Writing(left @ 2..) => BatchPhase::Writing(left - 1),
            BatchPhase::Writing(_) if self.lifecycle.is_running() => BatchPhase::Flushing,
            BatchPhase::Writing(_) | BatchPhase::Flushing => BatchPhase::Logging,
            BatchPhase::Reading | BatchPhase::Logging => return impossible(),
        };
        if self.options.planted.has(Bug::MoveLoggedTooEarly) && next == BatchPhase::Flushing {
            next = BatchPhase::Logging;
        }

        self.moves.write_back.phase = next;
        if next == BatchPhase::Flushing {
            self.submit(env, OpKind::Batch, DiskOp::Flush);
        }
    }

    fn log_batch(&mut self, env: &mut dyn Env) {
        self.moves.write_back.phase = BatchPhase::Logging;
        if self.lifecycle.is_serving() && (self.log.is_full() || self.overlay_is_full()) {
            return;
        }

        let before = self.moves.moved_blocks();
        for (object, id) in self.moves.objects() {
            if !self.moves.write_back.has_failed {
                self.log_move(env, id);
            }

            self.end_move(id);
            if let Some(slot) = self.objects.index().find(object) {
                match self.blocks_of(slot) {
                    Some(found) => self.find_in_front(slot, &found),
                    None => self.moves.write_back.marked.insert(slot),
                }
            }
        }
        self.moves.write_back.is_paused = self.moves.moved_blocks() == before;
    }
}
