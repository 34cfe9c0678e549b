//! Moving blocks within the slice, without anybody else knowing.
//!
//! A *move* reads blocks of one object, or of one stack (`stack_order`), and checks them, writes them durably to a new place, and only then logs a `write` record
//! with the same version and checksums, for those blocks that are still where they were. That is an ordinary copy-on-write, so every
//! rule of the format holds. No commit waits for a move's data, and a move that is cut off leaves nothing.
//!
//! A shard is not moved while it has a tentative state.
//!
//! What is *read in order and found scattered* is written again in order, from the read's own buffer if possible (`scanned`), and so is
//! what has gone quiet (`defrag`). When large writes or quiet objects want long runs and too few are left, a stretch of the slice is *cleared*:
//! its strays go into holes elsewhere. A scan never starts that, as it would move more than it has read.
//!
//! On a hard disk there are other reasons, and moves are made in batches (`write_back`).
//!
//! The owner says when (`move_next`). What is to do is in memory only, and is found again by the next reads.
//!
//! # Invariants
//!
//! - A block that a move has taken is either logged or given back when the move ends. Until then it counts as soon free.
//! - A move changes neither a version nor a checksum, so it cannot make a bad block look good.

pub(crate) mod defrag;
mod front;
pub(crate) mod scanned;
pub(crate) mod scans;
mod stack_order;
pub(crate) mod write_back;

use std::ops::Range;

use reactor::invariant::{OrBug, holds};
use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::layers::{blocks, runs};
use wire::{BLOCK_BYTES, BlockCrcs, OBJECT_BLOCKS, ObjectId, block_crc};

use crate::commit::Runs;
use crate::home::home_of;
use crate::page::{BlockRef, WHITEOUT, mask_where};
use crate::planted::Bug;
use crate::slice::device::queue::OpKind;
use crate::slice::store::SliceStore;
use crate::types::{MOVES_MAX, StoreError};
use defrag::Defrag;
use front::FrontState;
use scanned::ScannedObject;
use scans::{ScanDetector, is_scattered, reads_of};
use stack_order::StackTop;
use write_back::{BATCH_OBJECTS, WriteBack};

/// Slots examined in one step of clearing: some 20 microseconds.
const CLEAR_SLOTS_STEP: u32 = 128;
/// A stretch that is cleared has this part of the free space, so that its blocks find holes.
const CLEAR_DIVISOR: u64 = 4;
/// Nothing is cleared on a slice of which less than this part is free: it would move much and gain little.
const CLEAR_FREE_DIVISOR: u64 = 20;
/// How long nothing is cleared after clearing the whole slice did not help.
const CLEAR_PAUSE_S: u32 = 3_600;
/// What a device operation costs beside its bytes, and what examining a slot costs, in bytes that take as long to read.
const PIECE_COST_BYTES: u64 = 12 << 10;
pub(crate) const SCAN_COST_BYTES: u64 = 256;

/// Where the blocks of a move go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MoveTarget {
    /// Side by side.
    InOrder,
    Holes,
}

/// A move that would put an object or a stack in order.
struct PlannedMove {
    sources: Vec<(ObjectId, u32)>,
    /// The device reads that its blocks take now.
    reads: u32,
}

struct Move {
    object: ObjectId,
    /// The objects that it takes blocks from, and which. No block is in two of the masks.
    sources: Vec<(ObjectId, u32)>,
    reads_in_flight: usize,
    /// The blocks that each read has brought.
    parts: Vec<(u32, IoBuf)>,
    target: MoveTarget,
    /// Where its blocks were and where they go, by block of the object; 0 for none.
    from: [BlockRef; OBJECT_BLOCKS],
    to: [u64; OBJECT_BLOCKS],
    /// The blocks whose places in `from` have been given out again. Neither address nor checksum need show that they have changed.
    reused: u32,
    /// What was read, while it waits for the rest of its batch.
    data: Option<IoBuf>,
    writes_in_flight: u8,
    has_failed: bool,
}

impl Move {
    /// Takes all that was read, back to back, with the mask of its blocks.
    fn join_parts(&mut self, env: &mut dyn Env) -> Option<(u32, IoBuf)> {
        let mut parts = std::mem::take(&mut self.parts);
        if parts.len() <= 1 {
            return parts.pop();
        }

        let all = parts.iter().fold(0, |all, (mask, _)| all | mask);
        let mut joined = SliceStore::buffer(env, all.count_ones() as usize * BLOCK_BYTES).ok()?;
        for (mask, data) in &parts {
            for (block, bytes) in blocks(*mask).zip(data.as_slice().chunks(BLOCK_BYTES)) {
                let before = (all & ((1 << block) - 1)).count_ones() as usize;
                holds(joined.write_at(before * BLOCK_BYTES, bytes));
            }
        }
        Some((all, joined))
    }
}

/// What a move of a batch has read.
pub(crate) struct MoveData {
    pub(crate) object: ObjectId,
    pub(crate) target: MoveTarget,
    pub(crate) from: [BlockRef; OBJECT_BLOCKS],
    /// The blocks of `from`, back to back.
    pub(crate) data: IoBuf,
}

/// The clearing of one stretch after the other.
#[derive(Default)]
struct Clearing {
    /// The next slot to examine, while a stretch is being cleared.
    next_slot: Option<u32>,
    next_stretch: u64,
    /// Blocks of the stretches that were cleared since there were enough long runs.
    cleared: u64,
    pause_s: u32,
}

impl Clearing {
    /// Begins with the next stretch of a slice, unless that would not help now.
    fn begin(&mut self, blocks: u64, free: u64) -> Option<Range<u64>> {
        if self.cleared >= blocks {
            self.cleared = 0;
            self.pause_s = CLEAR_PAUSE_S;
        }

        if free < blocks / CLEAR_FREE_DIVISOR || self.pause_s > 0 {
            return None;
        }

        let stretch = self.next_stretch..(self.next_stretch + free / CLEAR_DIVISOR).min(blocks);
        self.next_stretch = stretch.end % blocks;
        self.cleared += stretch.end - stretch.start;
        self.next_slot = Some(0);
        Some(stretch)
    }
}

#[derive(Default)]
pub(crate) struct Moves {
    /// By id. Empty before the first move.
    in_flight: Vec<Option<Move>>,
    running: usize,
    taken: u64,
    moved_blocks: u64,
    wants_long_run: bool,
    clearing: Clearing,
    /// What finds work: on an SSD `scans` and `defrag`, on a hard disk `scans` and `write_back`.
    scans: ScanDetector,
    scanned: Vec<ScannedObject>,
    defrag: Defrag,
    write_back: WriteBack,
    /// What makes writers wait for write-back.
    front: FrontState,
}

impl Moves {
    /// Blocks that moves have taken and no record names yet.
    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    pub(crate) fn moved_blocks(&self) -> u64 {
        self.moved_blocks
    }

    pub(crate) fn scans(&self) -> &ScanDetector {
        &self.scans
    }

    /// Objects whose data waits for write-back.
    pub(crate) fn objects_in_front(&self) -> u64 {
        self.write_back.waiting()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.scans.bytes() + self.defrag.bytes() + self.write_back.bytes()
    }

    /// A second has passed.
    pub(crate) fn tick(&mut self) {
        self.clearing.pause_s = self.clearing.pause_s.saturating_sub(1);
        self.write_back.resume();
    }

    /// Drops the buffers of scans, before commits are submitted.
    #[inline]
    pub(crate) fn forget_scanned(&mut self) {
        self.scanned.clear();
    }

    #[inline]
    pub(crate) fn note_write(&mut self, slot: u32) {
        self.defrag.note_write(slot);
    }

    /// A commit on a hard disk is durable, so write-back may continue. The commit's tickets wait for `release_acks`, which has to follow.
    pub(crate) fn note_durable(&mut self, tickets: impl Iterator<Item = u64>) {
        self.front.hold_acks(tickets);
        self.write_back.resume();
    }

    pub(crate) fn request_long_run(&mut self) {
        self.wants_long_run = true;
    }

    /// The object and the id of each move in flight.
    pub(crate) fn objects(&self) -> Vec<(ObjectId, usize)> {
        self.in_flight
            .iter()
            .enumerate()
            .filter_map(|(id, entry)| Some((entry.as_ref()?.object, id)))
            .collect()
    }

    fn has_stack(&self, stack: ObjectId) -> bool {
        self.in_flight.iter().flatten().any(|entry| entry.object.in_layer(stack.layer()) == stack)
    }

    /// Whether the reads of a batch have all ended.
    pub(crate) fn are_read(&self) -> bool {
        self.in_flight.iter().flatten().all(|entry| entry.data.is_some() || entry.has_failed)
    }

    /// `None` if the move has failed.
    pub(crate) fn take_data(&mut self, id: usize) -> Option<MoveData> {
        let entry = self.get(id)?;
        Some(MoveData {
            object: entry.object,
            target: entry.target,
            from: entry.from,
            data: entry.data.take()?,
        })
    }

    /// A block of a move goes to `addr`, which has been taken for it.
    pub(crate) fn set_place(&mut self, id: usize, block: usize, addr: u64) {
        if let Some(entry) = self.get(id) {
            entry.to[block] = addr;
            self.taken += 1;
        }
    }

    /// New contents of some object's block lie at `addr`.
    #[inline]
    pub(crate) fn note_placed(&mut self, block: usize, addr: u64) {
        if self.running == 0 {
            return;
        }

        for entry in self.in_flight.iter_mut().flatten() {
            if entry.from[block].addr == addr && addr > WHITEOUT {
                entry.reused |= 1 << block;
            }
        }
    }

    /// A move that is in flight.
    #[track_caller]
    fn get(&mut self, id: usize) -> Option<&mut Move> {
        self.in_flight.get_mut(id).and_then(Option::as_mut).or_bug()
    }

    fn vacant_id(&mut self, limit: usize) -> Option<usize> {
        self.in_flight.resize_with(limit.max(self.in_flight.len()), || None);
        self.in_flight.iter().take(limit).position(Option::is_none)
    }

    fn insert(&mut self, id: usize, object: ObjectId, sources: Vec<(ObjectId, u32)>, target: MoveTarget) {
        self.in_flight[id] = Some(Move {
            object,
            reads_in_flight: sources.len(),
            sources,
            parts: Vec::new(),
            target,
            from: Default::default(),
            to: Default::default(),
            reused: 0,
            data: None,
            writes_in_flight: 0,
            has_failed: false,
        });
        self.running += 1;
    }

    /// The new places of these blocks belong to their object now.
    fn mark_logged(&mut self, id: usize, mask: u32) {
        let Some(entry) = self.get(id) else { return };
        for block in blocks(mask) {
            entry.to[block] = 0;
        }

        self.taken -= u64::from(mask.count_ones());
        self.moved_blocks += u64::from(mask.count_ones());
    }

    /// Ends a move, and passes the blocks that it has taken and not logged to `release`.
    fn remove(&mut self, id: usize, mut release: impl FnMut(u64)) {
        let Some(entry) = self.in_flight.get_mut(id).and_then(Option::take).or_bug() else { return };
        for block in entry.to.into_iter().filter(|block| *block != 0) {
            release(block);
            self.taken -= 1;
        }
        self.running -= 1;
    }
}

impl SliceStore {
    /// Whether `move_next` has something to do.
    #[inline]
    pub fn wants_moves(&self) -> bool {
        let has_work = self.moves.scans.scattered_count() > 0
            || self.moves.wants_long_run
            || self.moves.defrag.is_active()
            || self.moves.clearing.next_slot.is_some()
            || self.is_on_hard_disk() && self.moves.write_back.has_work();
        has_work && self.lifecycle.is_serving()
    }

    /// Moves that have begun and not ended; `REWRITES_MAX` at most, or one batch.
    #[inline]
    pub fn moves_in_flight(&self) -> usize {
        self.moves.running
    }

    /// Takes the next step: begins a move, or searches for one. Returns what that costs, in bytes that take as long to read; `None`
    /// when nothing can be done before something else has happened. `flush` has to follow.
    pub fn move_next(&mut self) -> Option<u64> {
        if self.is_on_hard_disk() {
            return if self.wants_moves() { self.begin_batch() } else { None };
        }

        self.moves.defrag.check_budget(self.moves.moved_blocks);
        if !self.wants_moves() || self.moves.running >= MOVES_MAX || self.is_short_of_space() {
            return None;
        }
        if let Some(slot) = self.moves.clearing.next_slot {
            return Some(self.clear_step(slot));
        }

        let wants_long_run = std::mem::take(&mut self.moves.wants_long_run);
        if self.lacks_long_runs() {
            self.moves.scans.forget_scattered();
            if wants_long_run || self.quiet_object_wants_long_run() {
                self.begin_clearing();
            }
            return Some(SCAN_COST_BYTES);
        }
        self.moves.clearing.cleared = 0;

        let slot = self.moves.scans.take_scattered().or_else(|| self.next_quiet());
        let planned = slot.and_then(|slot| self.plan_move(slot));
        let cost = planned.and_then(|PlannedMove { sources, reads }| {
            self.begin_move_from(sources, MoveTarget::InOrder, reads + 1)
        });
        Some(cost.unwrap_or(SCAN_COST_BYTES))
    }

    /// Examines the next quiet object. It stays a candidate if it has to be put in order.
    fn quiet_object_wants_long_run(&mut self) -> bool {
        let scattered = self.next_quiet().filter(|slot| self.plan_move(*slot).is_some());
        if let Some(slot) = scattered {
            self.moves.defrag.postpone(slot);
        }
        scattered.is_some()
    }

    /// Whether the long runs that are left are for large writes alone.
    fn lacks_long_runs(&self) -> bool {
        self.space.long_blocks() < self.long_reserve() / 2
    }

    /// The blocks of an object that take space here.
    pub(crate) fn stored_mask(&self, slot: u32, object: ObjectId) -> u32 {
        if self.objects.index().is_coded(slot) { self.own_mask(slot) } else { self.data_mask(object) }
    }

    /// What it takes to put an object in order, with its stack. `None` if that is not needed, or not possible now.
    fn plan_move(&self, slot: u32) -> Option<PlannedMove> {
        let object = self.objects.index().object(slot)?;
        if self.objects.index().tags().is_tentative(slot) {
            return None;
        }

        if self.is_in_stack(slot, object) {
            return self.plan_stack_move(object);
        }

        let mask = self.stored_mask(slot, object);
        // Without the object's map in memory, the read that has found it scattered is believed.
        let reads = self.blocks_of(slot).map_or(mask.count_ones(), |blocks| reads_of(&blocks));
        let is_needed = is_scattered(mask.count_ones(), reads) || self.is_misplaced(slot);
        is_needed.then(|| PlannedMove { sources: vec![(object, mask)], reads })
    }

    fn plan_stack_move(&self, stack: ObjectId) -> Option<PlannedMove> {
        // Each of its objects may ask for that.
        if self.moves.has_stack(stack) {
            return None;
        }

        let StackTop { sources, places } = self.stack_top(stack)?;
        let blocks = sources.iter().map(|(_, mask)| mask.count_ones()).sum();
        let reads = reads_of(&places);
        is_scattered(blocks, reads).then_some(PlannedMove { sources, reads })
    }

    fn begin_clearing(&mut self) {
        match self.moves.clearing.begin(self.device.blocks(), self.space.free_blocks()) {
            Some(stretch) => self.space.keep_clear(stretch),
            // Without long runs nothing can be put in order.
            None => self.moves.defrag.pause(),
        }
    }

    /// Examines some slots from `first` on, up to one whose object has stray blocks in the stretch. Returns the cost.
    fn clear_step(&mut self, first: u32) -> u64 {
        let end = first.saturating_add(CLEAR_SLOTS_STEP).min(self.objects.index().slots());
        let mut cost = SCAN_COST_BYTES;
        self.moves.clearing.next_slot = None;

        for slot in first..end {
            self.moves.clearing.next_slot = Some(slot + 1);
            cost += SCAN_COST_BYTES;

            let strays = self.strays(slot);
            if strays != 0
                && let Some(object) = self.objects.index().object(slot)
            {
                return cost
                    + self
                        .begin_move(object, strays, MoveTarget::Holes, 2 * strays.count_ones())
                        .unwrap_or(0);
            }
        }
        cost
    }

    /// The blocks of an object that lie in the stretch and not in its home, and that can be moved now.
    fn strays(&self, slot: u32) -> u32 {
        let Some(found) = self.blocks_of(slot) else { return 0 };
        let is_inside = |block: &BlockRef| block.addr > WHITEOUT && self.space.is_kept_clear(block.addr);
        if self.objects.index().tags().is_tentative(slot) || !found.iter().any(is_inside) {
            return 0;
        }

        let home = home_of(&found.map(|block| block.addr)).unwrap_or_default();
        mask_where(&found, |block| is_inside(block) && !home.contains(&block.addr))
    }

    /// Begins to read for a move, and returns the move's cost. `None` if there is no room for another move or read.
    pub(crate) fn begin_move(
        &mut self,
        object: ObjectId,
        mask: u32,
        target: MoveTarget,
        device_ops: u32,
    ) -> Option<u64> {
        self.begin_move_from(vec![(object, mask)], target, device_ops)
    }

    /// The same for blocks of several objects of one stack. Those that cannot be read now stay where they are.
    fn begin_move_from(
        &mut self,
        mut sources: Vec<(ObjectId, u32)>,
        target: MoveTarget,
        device_ops: u32,
    ) -> Option<u64> {
        let limit = if self.is_on_hard_disk() { BATCH_OBJECTS } else { MOVES_MAX };
        let id = self.moves.vacant_id(limit)?;
        sources.retain(|(object, mask)| self.read_to_move(id as u64, *object, *mask).is_ok());

        let (object, _) = *sources.first()?;
        let blocks: u32 = sources.iter().map(|(_, mask)| mask.count_ones()).sum();
        self.moves.insert(id, object, sources, target);
        Some(u64::from(device_ops) * PIECE_COST_BYTES + 2 * u64::from(blocks) * BLOCK_BYTES as u64)
    }

    /// A read of a move has failed. The move ends with its last read.
    pub(crate) fn move_read_failed(&mut self, id: usize) {
        let Some(entry) = self.moves.get(id) else { return };
        entry.has_failed = true;
        entry.reads_in_flight -= 1;
        if entry.reads_in_flight == 0 {
            self.end_move(id);
        }
    }

    /// A read of a move has ended: `data` has the blocks of `mask`, which lay at `found`. A bad block stays where it is.
    pub(crate) fn move_read(
        &mut self,
        env: &mut dyn Env,
        id: usize,
        mask: u32,
        found: &[BlockRef],
        data: Option<IoBuf>,
    ) {
        let is_usable = self.lifecycle.is_serving()
            && !self.is_short_of_space()
            && found.iter().all(|block| block.addr != 0);
        let is_batch = self.is_on_hard_disk();
        let Some(entry) = self.moves.get(id) else { return };

        let Some(data) = data.filter(|_| is_usable) else {
            // A batch gives the move up later, and remembers what is left in the front.
            entry.has_failed = true;
            if !is_batch {
                self.move_read_failed(id);
            }
            return;
        };

        for (block, place) in blocks(mask).zip(found) {
            entry.from[block] = *place;
        }
        if self.options.planted.has(Bug::MoveTrustsBytes) {
            for (block, bytes) in blocks(mask).zip(data.as_slice().chunks(BLOCK_BYTES)) {
                entry.from[block].crc = block_crc(bytes);
            }
        }

        entry.reads_in_flight -= 1;
        if is_batch {
            entry.data = Some(data);
            return;
        }

        entry.parts.push((mask, data));
        if entry.reads_in_flight > 0 {
            return;
        }
        match entry.join_parts(env).filter(|_| !entry.has_failed) {
            Some((mask, data)) => self.write_move(env, id, mask, mask, &data),
            None => self.end_move(id),
        }
    }

    /// Writes as many blocks of a move as find a place. They are those of `mask`, and `data` has those of `held` back to back.
    fn write_move(&mut self, env: &mut dyn Env, id: usize, mask: u32, held: u32, data: &IoBuf) {
        let mut durable = true;
        if self.options.planted.has(Bug::MoveLoggedTooEarly) {
            durable = false;
        }

        let mut unplaced = mask;
        while unplaced != 0
            && let Some(entry) = self.moves.get(id)
        {
            let left = u64::from(unplaced.count_ones());
            let extent = match entry.target {
                MoveTarget::InOrder => self.space.take_long(left),
                MoveTarget::Holes => self.space.take_short(left),
            };
            let Some(extent) = extent else { break };

            entry.writes_in_flight += 1;
            let object = entry.object;
            let extent = self.confine(object, extent);
            let mut placed = 0;
            for (addr, block) in extent.blocks().zip(blocks(unplaced)) {
                self.moves.set_place(id, block, addr);
                placed |= 1 << block;
            }
            unplaced &= !placed;

            let mut bufs = self.scratch.take_vec();
            for (first, run) in runs(placed) {
                let before = (held & ((1 << first) - 1)).count_ones() as usize;
                bufs.push(data.slice(before * BLOCK_BYTES, run.count_ones() as usize * BLOCK_BYTES));
            }
            let write = DiskOp::Write { offset: self.device.offset_of(extent.start), bufs, durable };
            self.submit(env, OpKind::Move { id: id as u8 }, write);
        }

        if unplaced == mask {
            self.end_move(id);
        }
    }

    /// Fails the store for a move's failed write. But a file whose file system is full has taken nothing, and nothing needs those blocks.
    pub(crate) fn check_move_write(&mut self, result: Result<(), DiskError>) {
        match result {
            Ok(()) | Err(DiskError::NoSpace) => {}
            Err(error) => self.fail(StoreError::Failed(error)),
        }
    }

    pub(crate) fn move_written(&mut self, env: &mut dyn Env, id: usize, result: Result<(), DiskError>) {
        self.check_move_write(result);

        let Some(entry) = self.moves.get(id) else { return };
        entry.has_failed |= result.is_err();
        entry.writes_in_flight -= 1;
        if entry.writes_in_flight == 0 {
            self.log_move(env, id);
            self.end_move(id);
        }
    }

    /// Logs the new places of the blocks that have not changed meanwhile. A move that cannot be logged has only been in vain.
    pub(crate) fn log_move(&mut self, env: &mut dyn Env, id: usize) {
        let Some(entry) = self.moves.get(id).filter(|entry| !entry.has_failed) else { return };
        for (object, wanted) in std::mem::take(&mut entry.sources) {
            self.log_source(env, id, object, wanted);
        }
    }

    /// Each object has a record of its own. Either place of a block is good, so the records need not become durable together.
    fn log_source(&mut self, env: &mut dyn Env, id: usize, object: ObjectId, wanted: u32) {
        let Some(&mut Move { from, to, reused, .. }) = self.moves.get(id) else { return };
        // The object may have been purged, or its map evicted.
        let Some(slot) = self.objects.index().find(object) else { return };
        let Some(now) = self.blocks_of(slot) else { return };

        let mut mask = 0;
        let mut crcs = BlockCrcs::default();
        let mut runs = Runs::default();
        for block in blocks(wanted & mask_where(&to, |addr| *addr != 0)) {
            let mut is_unchanged = now[block] == from[block] && reused >> block & 1 == 0;
            if self.options.planted.has(Bug::MoveIgnoresChanges) {
                is_unchanged |= now[block].addr > WHITEOUT;
            }
            if self.options.planted.has(Bug::MoveTrustsBytes) {
                is_unchanged |= now[block].addr == from[block].addr;
            }

            if is_unchanged {
                mask |= 1 << block;
                crcs.push(from[block].crc);
                runs.push(to[block], 1);
            }
        }

        if mask != 0 && self.log_moved(env, slot, mask, &crcs, &runs).is_ok() {
            self.moves.mark_logged(id, mask);
        }
    }

    pub(crate) fn end_move(&mut self, id: usize) {
        self.moves.remove(id, |block| {
            self.space.release(block);
        });
    }
}
