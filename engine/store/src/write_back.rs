//! Moves on a hard disk: data leaves the front (`front`), and scattered rows are written again in order.
//!
//! They are the moves of `moves`, made in *batches*: all are read, then written in order of address, flushed once, and then logged.
//!
//! An overwrite has left a hole in its object, and the block goes back there: its place follows from a neighbour. Blocks without one
//! go into long runs, in order of image, index and block. An object waits until its holes are free, which is when something durable
//! names the commit that made them.
//!
//! What is to do is in memory only. Opening finds it again: it is all data that lies in the front.

use std::collections::VecDeque;

use reactor::{DiskError, DiskOp, Env, IOV_MAX, IoBuf};
use wire::layers::blocks;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, ObjectId};

use crate::moves::LOOK_COST_BYTES;
use crate::page::{BlockRef, WHITEOUT};
use crate::planted::Bug;
use crate::slot_set::SlotSet;
use crate::store::{OpKind, SliceStore, StoreState};
use crate::types::StoreError;

/// Objects of a row: 4 MiB of an image, which are on one slice.
const ROW_OBJECTS: u64 = 32;
/// A batch ends with this many objects, or runs of blocks: 4 MiB, or a quarter of a second of seeks.
pub(crate) const BATCH_OBJECTS: usize = ROW_OBJECTS as usize;
const BATCH_RUNS: u32 = 48;
/// Marked objects looked at for one batch.
const BATCH_LOOKS: u64 = 256;
/// A row is scattered when reading it takes more seeks than this: they would take longer than its bytes, twice over.
const ROW_SEEKS_MAX: u64 = 4;
/// Blocks that pass the head in less time than it takes to ask for them apart.
pub(crate) const NEAR_BLOCKS: u64 = 16;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Reading,
    /// This many device writes are out.
    Writing(u32),
    Flushing,
    Logging,
}

#[derive(Default)]
pub(crate) struct WriteBack {
    /// Objects that have data in the front.
    marked: SlotSet,
    /// Those that are marked once this commit is named as durable.
    unnamed: VecDeque<(u64, u32)>,
    /// Of the batch, if there are moves in flight.
    phase: Phase,
    failed: bool,
    /// Nothing could be done, and nothing is tried before the next commit or second.
    pub(crate) is_stuck: bool,
}

impl WriteBack {
    pub(crate) fn waiting(&self) -> u64 {
        self.marked.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.marked.bytes() + self.unnamed.capacity() * size_of::<(u64, u32)>()
    }
}

fn row_of(object: ObjectId) -> impl DoubleEndedIterator<Item = ObjectId> {
    let first = object.index - object.index % ROW_OBJECTS;
    (first..=first + (ROW_OBJECTS - 1)).map(move |index| ObjectId { index, ..object })
}

fn mask_of(found: &[BlockRef; OBJECT_BLOCKS], is: impl Fn(u64) -> bool) -> u32 {
    found.iter().rev().fold(0, |mask, block| mask << 1 | u32::from(block.addr > WHITEOUT && is(block.addr)))
}

impl SliceStore {
    /// The commit being built puts a block of this object into the front.
    #[cold]
    pub(crate) fn note_in_front(&mut self, slot: u32) {
        let commit = self.log.next_number - 1;
        self.log.last_data = commit;
        if self.write_back.unnamed.back() != Some(&(commit, slot)) {
            self.write_back.unnamed.push_back((commit, slot));
        }
    }

    /// Marks an object if any of these blocks of it lies in the front. Opening asks this of any disk, as its class is told later.
    #[inline]
    pub(crate) fn find_in_front(&mut self, slot: u32, found: &[BlockRef; OBJECT_BLOCKS]) {
        let end = self.front_end();
        if mask_of(found, |addr| addr < end) != 0 {
            self.write_back.marked.insert(slot);
        }
    }

    /// A scrub reads an object. With the last one of a row, whose maps are in memory then, it judges the row.
    pub(crate) fn note_scrubbed(&mut self, object: ObjectId) {
        let last = row_of(object).rev().find_map(|other| Some((other, self.index.find(other)?)));
        if let Some((_, slot)) = last.filter(|(last, _)| *last == object)
            && self.scattered_row(object).is_some()
        {
            self.moves.scattered.insert(slot);
        }
    }

    /// The blocks of an object's row, if those in the back are scattered.
    fn scattered_row(&self, object: ObjectId) -> Option<u64> {
        let slots = row_of(object).filter_map(|other| self.index.find(other));
        let addresses = slots.filter_map(|slot| self.blocks_of(slot)).flatten().map(|block| block.addr);
        let (mut count, mut seeks, mut next) = (0, 0, 0);
        for addr in addresses.filter(|addr| *addr > WHITEOUT) {
            count += 1;
            if addr >= self.space.front() {
                seeks += u64::from(addr.wrapping_sub(next) > NEAR_BLOCKS);
                next = addr + 1;
            }
        }
        (seeks > ROW_SEEKS_MAX).then_some(count)
    }

    /// `move_next` on a hard disk.
    pub(crate) fn begin_batch(&mut self) -> Option<u64> {
        if self.moves_in_flight() > 0 || self.is_short_of_space() {
            return None;
        }
        (self.write_back.phase, self.write_back.failed) = (Phase::Reading, false);
        // Rows are few, and would never have their turn beside a steady writer.
        if !self.moves_are_urgent()
            && let Some(slot) = self.moves.scattered.take()
        {
            return Some(self.begin_row(slot).unwrap_or(0) + ROW_OBJECTS * LOOK_COST_BYTES);
        }
        (!self.write_back.is_stuck).then(|| self.begin_write_back())
    }

    fn begin_row(&mut self, slot: u32) -> Option<u64> {
        let object = self.index.object(slot)?;
        let count = self.scattered_row(object)?;
        // In shorter runs it would be scattered again.
        (2 * self.space.aim_back(count) >= count).then_some(())?;
        let begin = |other| {
            let slot = self.index.find(other).filter(|slot| !self.index.tags.is_tentative(*slot))?;
            let mask = Some(self.stored_mask(slot, other)).filter(|mask| *mask != 0)?;
            self.begin_move(other, mask, true, 1)
        };
        Some(row_of(object).filter_map(begin).sum())
    }

    fn begin_write_back(&mut self) -> u64 {
        let (mut cost, mut runs, mut count, mut is_unsettled) = (0, 0, 0, false);
        let too_early = self.options.planted.has(Bug::HoleFilledTooEarly);
        if too_early {
            for (_, block) in self.log.released.drain(..) {
                self.space.release(block);
            }
        }
        let mut later = Vec::new();
        for _ in 0..BATCH_LOOKS {
            if self.moves_in_flight() == BATCH_OBJECTS || runs >= BATCH_RUNS {
                break;
            }
            let Some(slot) = self.write_back.marked.take() else { break };
            cost += LOOK_COST_BYTES;
            let Some(object) = self.index.object(slot) else { continue };
            // Without its map all of it is read, which brings the map.
            let in_front =
                self.blocks_of(slot).map(|found| mask_of(&found, |addr| addr < self.space.front()));
            let mask = in_front.unwrap_or_else(|| self.stored_mask(slot, object));
            if mask == 0 {
                continue;
            }
            // Where the map was not in memory, only a checkpoint frees the hole.
            let mut changes = self.active.changes(slot, mask).chain(self.frozen.changes(slot, mask));
            let has_no_hole = changes.any(|change| !change.settled);
            is_unsettled |= has_no_hole;
            let unnamed = self.active.head(slot).map(|head| head.commit).filter(|at| *at > self.log.named);
            self.log.last_data = self.log.last_data.max(unnamed.unwrap_or(0));
            let (len, pieces) = (u64::from(mask.count_ones()), (mask & !(mask << 1)).count_ones());
            let waits = has_no_hole
                || unnamed.is_some() && !too_early
                || self.index.tags.is_tentative(slot)
                || self.space.back_free() < count + len;
            match (!waits).then(|| self.begin_move(object, mask, false, 2 * pieces)).flatten() {
                Some(more) => (cost, runs, count) = (cost + more, runs + pieces, count + len),
                None => later.push(slot),
            }
        }
        if count == 0 && !later.is_empty() {
            self.write_back.is_stuck = true;
            self.log.want_space |= is_unsettled;
            self.name_last_commit();
        }
        if !later.is_empty() || runs >= BATCH_RUNS {
            self.write_back.marked.pass();
        }
        later.into_iter().for_each(|slot| self.write_back.marked.insert(slot));
        self.pay(count);
        cost
    }

    /// Takes the batch as far as it can go, begins the next one if that is urgent, and gives the answers that are due.
    pub(crate) fn step_write_back(&mut self, env: &mut dyn Env) {
        let WriteBack { marked, unnamed, .. } = &mut self.write_back;
        while let Some(&(_, slot)) = unnamed.front().filter(|(commit, _)| *commit <= self.log.named) {
            unnamed.pop_front();
            marked.insert(slot);
        }
        if self.moves_in_flight() > 0 {
            match self.write_back.phase {
                Phase::Reading if self.moves.all().all(|(_, this)| this.data.is_some() || this.failed) => {
                    self.write_moves(env)
                }
                Phase::Logging => self.log_batch(env),
                _ => {}
            }
        }
        if self.life == StoreState::Running && self.moves_are_urgent() && self.begin_batch().is_some() {
            self.start_fresh(env);
        }
        self.give_answers(env.now());
    }

    fn write_moves(&mut self, env: &mut dyn Env) {
        let mut batch: Vec<_> = self.moves.all().map(|(id, this)| (this.object, id)).collect();
        batch.sort_unstable();
        let (mut writes, mut last) = (Vec::new(), None);
        if self.life == StoreState::Running {
            for (object, id) in batch {
                last = self.place_move(id, last, &mut writes).map(|end| (object, end));
            }
        }
        if writes.is_empty() {
            return self.log_batch(env);
        }
        writes.sort_unstable_by_key(|(addr, _)| *addr);
        let runs = writes.chunk_by(|a, b| a.0 + 1 == b.0).flat_map(|run| run.chunks(IOV_MAX));
        let mut count = 0;
        for run in runs {
            let mut bufs = self.take_vec();
            bufs.extend(run.iter().map(|(_, buf)| buf.clone()));
            let offset = self.byte_of(run.first().map_or(0, |(addr, _)| *addr));
            self.submit(env, OpKind::Batch, DiskOp::Write { offset, bufs, durable: false });
            count += 1;
        }
        self.write_back.phase = Phase::Writing(count);
    }

    /// Gives the blocks of a move their places, and adds them to `writes`. `last` is the object that was placed before it, and where
    /// that ends. Returns where this one ends.
    fn place_move(
        &mut self,
        id: usize,
        last: Option<(ObjectId, u64)>,
        writes: &mut Vec<(u64, IoBuf)>,
    ) -> Option<u64> {
        let front = self.space.front();
        let this = self.moves.get(id)?;
        let (object, in_order, from, data) = (this.object, this.in_order, this.from, this.data.take()?);
        let (read, moving) = (mask_of(&from, |_| true), mask_of(&from, |addr| in_order || addr < front));
        let now = self.blocks_of(self.index.find(object)?)?;
        // Where the object's blocks are to be, in their order; 0 while that is open.
        let stored = mask_of(&now, |_| true) | moving;
        let stays = |block: usize| now.get(block).filter(|at| moving >> block & 1 == 0 && at.addr >= front);
        let mut places: Vec<_> = blocks(stored).map(|b| (b, stays(b).map_or(0, |at| at.addr))).collect();
        let is_open = |(block, addr): &(usize, u64)| *addr == 0 && moving >> block & 1 == 1;
        let anchors: Vec<_> =
            (0..).zip(&places).filter(|(_, at)| at.1 != 0).map(|(n, at)| (n, at.1)).collect();
        for (nth, place) in (0u64..).zip(&mut places).filter(|(_, place)| is_open(place)) {
            let (before, after) = anchors.split_at(anchors.partition_point(|(other, _)| *other < nth));
            let holes =
                before.last().into_iter().chain(after.first()).chain(anchors.first()).chain(anchors.last());
            let mut holes = holes.map(|(other, addr)| (addr + nth).saturating_sub(*other));
            place.1 = holes.find(|hole| *hole >= front && self.space.take_at(*hole, 1) == 1).unwrap_or(0);
        }
        let mut left = places.iter().filter(|place| is_open(place)).count() as u64;
        let behind = (!in_order && anchors.is_empty()).then(|| self.end_of_former(object, last)).flatten();
        let mut run =
            behind.and_then(|end| self.space.take_in(end..end + left + 1, left)).unwrap_or_default();
        for place in places.iter_mut().filter(|place| is_open(place)) {
            if run.len == 0 {
                let Some(next) = self.space.take_back(left) else { break };
                run = next;
            }
            place.1 = run.start;
            (run.start, run.len, left) = (run.start + 1, run.len - 1, left - 1);
        }
        for (block, addr) in places.iter().filter(|(block, addr)| moving >> block & 1 == 1 && *addr != 0) {
            let nth = (read & ((1 << block) - 1)).count_ones() as usize;
            writes.push((*addr, data.slice(nth * BLOCK_BYTES, BLOCK_BYTES)));
            self.moves.take_place(id, *block, *addr);
        }
        places.last().map(|(_, addr)| addr + 1).filter(|end| *end > front)
    }

    /// Where the object before this one in its image ends, if that is in the back.
    fn end_of_former(&self, object: ObjectId, last: Option<(ObjectId, u64)>) -> Option<u64> {
        let former = ObjectId { index: object.index.checked_sub(1)?, ..object };
        last.filter(|(other, _)| *other == former).map(|(_, end)| end).or_else(|| {
            let found = self.blocks_of(self.index.find(former)?)?;
            let addr = found.iter().rfind(|block| block.addr > WHITEOUT)?.addr;
            (addr >= self.space.front()).then_some(addr + 1)
        })
    }

    /// A write of the batch has ended, or its flush. A file whose file system is full has taken nothing, and nothing needs it.
    pub(crate) fn batch_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        if let Some(error) = result.err().filter(|error| *error != DiskError::NoSpace) {
            self.fail(StoreError::Failed(error));
        }
        self.write_back.failed |= result.is_err();
        self.write_back.phase = match self.write_back.phase {
            Phase::Writing(1) if self.is_running() && !self.options.planted.has(Bug::MoveLoggedTooEarly) => {
                self.submit(env, OpKind::Batch, DiskOp::Flush);
                Phase::Flushing
            }
            Phase::Writing(left @ 2..) => Phase::Writing(left - 1),
            _ => Phase::Logging,
        };
    }

    fn log_batch(&mut self, env: &mut dyn Env) {
        self.write_back.phase = Phase::Logging;
        if self.life == StoreState::Running && (self.log.is_full() || self.overlay_is_full()) {
            return;
        }
        let before = self.moves.moved_blocks;
        let batch: Vec<_> = self.moves.all().map(|(id, this)| (id, this.object)).collect();
        for (id, object) in batch {
            if !self.write_back.failed {
                self.log_move(env, id);
            }
            self.end_move(id);
            if let Some(slot) = self.index.find(object) {
                match self.blocks_of(slot) {
                    Some(found) => self.find_in_front(slot, &found),
                    None => self.write_back.marked.insert(slot),
                }
            }
        }
        self.write_back.is_stuck = self.moves.moved_blocks == before;
    }
}
