//! Moving blocks within the slice, without anybody else knowing.
//!
//! A *move* reads blocks of one object and checks them, writes them durably to a new place, and only then logs a `write` record
//! with the same version and checksums, for those blocks that are still where they were. That is an ordinary copy-on-write, so every
//! rule of the format holds. No commit waits for a move's data, and a move that is cut off leaves nothing.
//!
//! A shard is not moved while it has a tentative state.
//!
//! What is *read in order and found scattered* is written again in order, and so is what has gone quiet (`defrag`). When long runs are
//! wanted and too few are left, a stretch of the slice is *cleared*: its stray blocks go into holes elsewhere.
//!
//! On a hard disk there are other reasons, and moves are made in batches (`write_back`).
//!
//! The owner says when (`move_next`). What is to do is in memory only, and is found again by the next reads.

use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::layers::blocks;
use wire::{BLOCK_BYTES, BlockCrcs, OBJECT_BLOCKS, ObjectId, block_crc};

use crate::alloc::Run;
use crate::commit::Runs;
use crate::defrag::Defrag;
use crate::page::{BlockRef, WHITEOUT};
use crate::placing::{LARGE_BLOCKS, home_of};
use crate::planted::Bug;
use crate::slot_set::SlotSet;
use crate::store::{OpKind, SliceStore, StoreState};
use crate::types::{MOVES_MAX, StoreError};
use crate::write_back::BATCH_OBJECTS;

/// Objects that may be read in order at once, in small reads, and be noticed.
const SCANS: usize = 16;
/// Blocks are scattered when they lie in more than one piece for this many. One overwritten block does not make an object so.
const BLOCKS_PER_PIECE_MIN: u32 = 8;
/// Slots looked at in one step of clearing: some 20 microseconds.
const CLEAR_SLOTS_STEP: u32 = 128;
/// A stretch that is cleared has this part of the free space, so that its blocks find holes.
const CLEAR_SHARE: u64 = 4;
/// Nothing is cleared on a slice of which less than this part is free: it would move much and gain little.
const CLEAR_FREE_SHARE: u64 = 20;
/// Calls of `rest`, one a second, for which nothing is cleared after clearing the whole slice did not help.
const CLEAR_PAUSE_RESTS: u32 = 3_600;
/// What a device operation costs beside its bytes, and a look at a slot, in bytes that take as long to read.
const PIECE_COST_BYTES: u64 = 12 << 10;
pub(crate) const LOOK_COST_BYTES: u64 = 256;

/// An object that is being read in order.
#[derive(Clone, Copy, Default)]
struct Scan {
    slot: u32,
    /// The block and the address that would follow.
    next: u32,
    addr: u64,
    blocks: u32,
    pieces: u32,
}

pub(crate) struct Move {
    pub(crate) object: ObjectId,
    /// Its blocks are to lie side by side; else they go into holes.
    pub(crate) in_order: bool,
    /// Where they were and where they go, by block of the object.
    pub(crate) from: [BlockRef; OBJECT_BLOCKS],
    to: [u64; OBJECT_BLOCKS],
    /// What was read, while it waits for the rest of its batch.
    pub(crate) data: Option<IoBuf>,
    writes: u8,
    pub(crate) failed: bool,
}

#[derive(Default)]
pub(crate) struct Moves {
    scans: [Scan; SCANS],
    /// Objects that are to be written in order.
    pub(crate) scattered: SlotSet,
    pub(crate) defrag: Defrag,
    /// Empty before the first one.
    in_flight: Vec<Option<Move>>,
    running: usize,
    /// Blocks that moves have taken and no record names yet.
    taken: u64,
    wants_long_run: bool,
    /// The next slot to look at while a stretch is cleared, and where the next stretch begins.
    clearing: Option<u32>,
    next_stretch: u64,
    /// Blocks of the stretches cleared since there were enough long runs.
    cleared: u64,
    pause: u32,
    pub(crate) moved_blocks: u64,
    /// Blocks that were read in order, and the runs that they lay in.
    pub(crate) ordered_blocks: u64,
    pub(crate) ordered_pieces: u64,
}

/// Runs that the blocks of data lie in.
pub(crate) fn pieces_of(blocks: &[BlockRef]) -> u32 {
    let addresses = blocks.iter().map(|block| block.addr).filter(|addr| *addr > WHITEOUT);
    addresses.fold((0, 0), |(pieces, next), addr| (pieces + u32::from(addr != next), addr + 1)).0
}

fn is_scattered(blocks: u32, pieces: u32) -> bool {
    u64::from(blocks) >= LARGE_BLOCKS && pieces * BLOCKS_PER_PIECE_MIN > blocks
}

impl Moves {
    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    pub(crate) fn rest(&mut self) {
        self.pause = self.pause.saturating_sub(1);
    }

    pub(crate) fn long_run_wanted(&mut self) {
        self.wants_long_run = true;
    }

    /// A range of an object is read, from block `first` on.
    #[inline]
    pub(crate) fn note_read(&mut self, slot: u32, first: u32, found: &[BlockRef]) {
        self.defrag.note_read();
        let Some(scan) = self.scans.get_mut(slot as usize % SCANS) else { return };
        // Reads of sectors meet a block twice, and those of a layer leave out what other layers have.
        if scan.slot != slot || first + 1 < scan.next {
            *scan = Scan { slot, ..Scan::default() };
        }
        let again = usize::from(first < scan.next);
        scan.next = first + found.len() as u32;
        for block in found.iter().skip(again).filter(|block| block.addr != 0) {
            scan.pieces += u32::from(block.addr != scan.addr);
            (scan.addr, scan.blocks) = (block.addr + 1, scan.blocks + 1);
        }
        if u64::from(scan.blocks) >= LARGE_BLOCKS {
            let (blocks, pieces) = (std::mem::take(&mut scan.blocks), std::mem::take(&mut scan.pieces));
            self.ordered_blocks += u64::from(blocks);
            self.ordered_pieces += u64::from(pieces);
            if is_scattered(blocks, pieces) {
                self.scattered.insert(slot);
            }
        }
    }

    /// Those in flight, with their numbers.
    pub(crate) fn all(&self) -> impl Iterator<Item = (usize, &Move)> {
        self.in_flight.iter().enumerate().filter_map(|(id, this)| Some((id, this.as_ref()?)))
    }

    /// A block of a move goes to `addr`, which has been taken for it.
    pub(crate) fn take_place(&mut self, id: usize, block: usize, addr: u64) {
        if let Some(to) = self.get(id).and_then(|this| this.to.get_mut(block)) {
            *to = addr;
            self.taken += 1;
        }
    }

    pub(crate) fn get(&mut self, id: usize) -> Option<&mut Move> {
        self.in_flight.get_mut(id)?.as_mut()
    }
}

impl SliceStore {
    /// Whether `move_next` has something to do.
    #[inline]
    pub fn wants_moves(&self) -> bool {
        let moves = &self.moves;
        let writes_back =
            self.is_on_hard_disk() && self.write_back.waiting() > 0 && !self.write_back.is_stuck;
        (moves.scattered.len() > 0
            || moves.wants_long_run
            || moves.defrag.is_active
            || moves.clearing.is_some()
            || writes_back)
            && self.life == StoreState::Running
    }

    /// Moves that have begun and not ended; `MOVES_MAX` at most, or one batch.
    #[inline]
    pub fn moves_in_flight(&self) -> usize {
        self.moves.running
    }

    /// Takes the next step: begins a move, or looks for one. Returns what that costs, in bytes that take as long to read; `None`
    /// when nothing can be done before something else has happened. `flush` has to follow.
    pub fn move_next(&mut self) -> Option<u64> {
        if self.is_on_hard_disk() {
            return self.wants_moves().then(|| self.begin_batch())?;
        }
        self.moves.defrag.check_budget(self.moves.moved_blocks);
        if !self.wants_moves() || self.moves.running == MOVES_MAX || self.is_short_of_space() {
            return None;
        }
        if let Some(slot) = self.moves.clearing {
            return Some(self.clear_step(slot));
        }
        // Large writes get long runs first.
        let lacks_runs = self.space.long_blocks() < self.long_reserve() / 2;
        self.moves.wants_long_run = false;
        if lacks_runs {
            self.begin_clearing();
            return Some(LOOK_COST_BYTES);
        }
        self.moves.cleared = 0;
        let slot = self.moves.scattered.take().or_else(|| self.next_quiet());
        Some(slot.and_then(|slot| self.put_in_order(slot)).unwrap_or(LOOK_COST_BYTES))
    }

    /// The blocks of an object that take space here.
    pub(crate) fn stored_mask(&self, slot: u32, object: ObjectId) -> u32 {
        if self.index.is_coded(slot) { self.own_mask(slot) } else { self.data_mask(object) }
    }

    fn put_in_order(&mut self, slot: u32) -> Option<u64> {
        let object = self.index.object(slot).filter(|_| !self.index.tags.is_tentative(slot))?;
        let mask = self.stored_mask(slot, object);
        // Without its map in memory, the read that has found it scattered is believed.
        let pieces = self.blocks_of(slot).map_or(mask.count_ones(), |blocks| pieces_of(&blocks));
        is_scattered(mask.count_ones(), pieces).then(|| self.begin_move(object, mask, true, pieces + 1))?
    }

    fn begin_clearing(&mut self) {
        let (free, moves) = (self.space.free_blocks(), &mut self.moves);
        if moves.cleared >= self.blocks {
            (moves.cleared, moves.pause) = (0, CLEAR_PAUSE_RESTS);
        }
        if free < self.blocks / CLEAR_FREE_SHARE || moves.pause > 0 {
            // Nothing can be put in order now.
            moves.scattered = SlotSet::default();
            moves.defrag.is_active = false;
            return;
        }
        let stretch = moves.next_stretch..(moves.next_stretch + free / CLEAR_SHARE).min(self.blocks);
        moves.next_stretch = stretch.end % self.blocks;
        moves.cleared += stretch.end - stretch.start;
        moves.clearing = Some(0);
        self.space.keep_clear = stretch;
    }

    /// Looks at some slots from `first` on, up to one whose object has stray blocks in the stretch.
    fn clear_step(&mut self, first: u32) -> u64 {
        let end = first.saturating_add(CLEAR_SLOTS_STEP).min(self.index.slots());
        let found = (first..end).find_map(|slot| Some((slot, self.strays(slot)?, self.index.object(slot)?)));
        let next = found.map_or(end, |(slot, ..)| slot + 1);
        self.moves.clearing = (first < end).then_some(next);
        let cost =
            found.and_then(|(_, mask, object)| self.begin_move(object, mask, false, 2 * mask.count_ones()));
        u64::from(next - first + 1) * LOOK_COST_BYTES + cost.unwrap_or(0)
    }

    /// The blocks of an object that lie in the stretch and not in its home, if there are any.
    fn strays(&self, slot: u32) -> Option<u32> {
        let found = self.blocks_of(slot).filter(|_| !self.index.tags.is_tentative(slot))?;
        let is_inside =
            |block: &BlockRef| block.addr > WHITEOUT && self.space.keep_clear.contains(&block.addr);
        let home = found.iter().any(is_inside).then(|| home_of(&found).unwrap_or_default())?;
        let is_stray = |block: &BlockRef| is_inside(block) && !home.contains(&block.addr);
        Some(found.iter().rev().fold(0, |mask, block| mask << 1 | u32::from(is_stray(block))))
            .filter(|m| *m != 0)
    }

    pub(crate) fn begin_move(
        &mut self,
        object: ObjectId,
        mask: u32,
        in_order: bool,
        pieces: u32,
    ) -> Option<u64> {
        let most = if self.is_on_hard_disk() { BATCH_OBJECTS } else { MOVES_MAX };
        self.moves.in_flight.resize_with(most, || None);
        let id = self.moves.in_flight.iter().position(Option::is_none)?;
        self.read_to_move(id as u64, object, mask).ok()?;
        let (from, to) = Default::default();
        *self.moves.in_flight.get_mut(id)? =
            Some(Move { object, in_order, from, to, data: None, writes: 0, failed: false });
        self.moves.running += 1;
        Some(u64::from(pieces) * PIECE_COST_BYTES + 2 * u64::from(mask.count_ones()) * BLOCK_BYTES as u64)
    }

    /// The read of a move has ended: `data` has the blocks of `mask`, which lay at `found`. A bad block stays where it is.
    pub(crate) fn move_read(
        &mut self,
        env: &mut dyn Env,
        id: usize,
        mask: u32,
        found: &[BlockRef],
        data: Option<IoBuf>,
    ) {
        let usable = self.life == StoreState::Running
            && !self.is_short_of_space()
            && found.iter().all(|b| b.addr != 0);
        let (trusts, too_early) = (
            self.options.planted.has(Bug::MoveTrustsBytes),
            self.options.planted.has(Bug::MoveLoggedTooEarly),
        );
        let is_batch = self.is_on_hard_disk();
        let (Some(this), Some(data)) = (self.moves.get(id), data.filter(|_| usable)) else {
            // A batch gives it up later, and remembers what is left in the front.
            if let Some(this) = self.moves.get(id).filter(|_| is_batch) {
                this.failed = true;
                return;
            }
            return self.end_move(id);
        };
        for ((block, at), bytes) in blocks(mask).zip(found).zip(data.as_slice().chunks(BLOCK_BYTES)) {
            let crc = if trusts { block_crc(bytes) } else { at.crc };
            this.from.get_mut(block).into_iter().for_each(|from| *from = BlockRef { crc, ..*at });
        }
        if is_batch {
            this.data = Some(data);
            return;
        }
        let (in_order, mut places, mut done) = (this.in_order, blocks(mask), 0);
        while done < found.len() {
            let left = (found.len() - done) as u64;
            let run = if in_order { self.space.take_long(left) } else { self.space.take_short(left) };
            let Some((run, this)) = run.zip(self.moves.get(id)) else { break };
            for (addr, block) in (run.start..run.start + run.len).zip(places.by_ref()) {
                this.to.get_mut(block).into_iter().for_each(|to| *to = addr);
            }
            this.writes += 1;
            self.moves.taken += run.len;
            let mut bufs = self.take_vec();
            bufs.push(data.slice(done * BLOCK_BYTES, run.len as usize * BLOCK_BYTES));
            let op = DiskOp::Write { offset: self.byte_of(run.start), bufs, durable: !too_early };
            self.submit(env, OpKind::Move { id: id as u8 }, op);
            done += run.len as usize;
        }
        if done == 0 {
            self.end_move(id);
        }
    }

    /// A device write of a move has ended. A file whose file system is full has taken nothing, and nothing needs those blocks.
    pub(crate) fn move_written(&mut self, env: &mut dyn Env, id: usize, result: Result<(), DiskError>) {
        if let Some(error) = result.err().filter(|error| *error != DiskError::NoSpace) {
            self.fail(StoreError::Failed(error));
        }
        let Some(this) = self.moves.get(id) else { return };
        this.failed |= result.is_err();
        this.writes -= 1;
        if this.writes == 0 {
            self.log_move(env, id);
            self.end_move(id);
        }
    }

    /// Logs the new places of the blocks that have not changed meanwhile.
    pub(crate) fn log_move(&mut self, env: &mut dyn Env, id: usize) -> Option<()> {
        let (blindly, trusts) = (
            self.options.planted.has(Bug::MoveIgnoresChanges),
            self.options.planted.has(Bug::MoveTrustsBytes),
        );
        let (object, failed) = self.moves.get(id).map(|this| (this.object, this.failed))?;
        let slot = self.index.find(object).filter(|_| !failed)?;
        let now = self.blocks_of(slot)?;
        let this = self.moves.get(id)?;
        let (mut mask, mut crcs, mut runs) = (0, BlockCrcs::default(), Runs::default());
        for (block, ((now, from), to)) in now.iter().zip(&this.from).zip(&this.to).enumerate() {
            if *to != 0 && (now == from || blindly && now.addr > WHITEOUT || trusts && now.addr == from.addr)
            {
                mask |= 1 << block;
                crcs.push(from.crc);
                runs.push(*to, 1);
            }
        }
        self.log_moved(env, slot, (mask != 0).then_some(mask)?, &crcs, &runs).ok()?;
        let this = self.moves.get(id)?;
        blocks(mask).for_each(|block| this.to.get_mut(block).into_iter().for_each(|to| *to = 0));
        self.moves.taken -= u64::from(mask.count_ones());
        self.moves.moved_blocks += u64::from(mask.count_ones());
        Some(())
    }

    /// Gives back what a move has taken and not logged.
    pub(crate) fn end_move(&mut self, id: usize) {
        let Some(this) = self.moves.in_flight.get_mut(id).and_then(Option::take) else { return };
        for start in this.to.into_iter().filter(|to| *to != 0) {
            self.space.release_run(Run { start, len: 1 });
            self.moves.taken -= 1;
        }
        self.moves.running -= 1;
    }
}
