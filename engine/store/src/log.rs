//! The log's end: commits from their first record to their acknowledgement.
//!
//! `flush` closes the commit being built and submits it: usually one device write, commit block first and data after it.
//! While eight commits are in flight the next one keeps filling, so batches grow with load by themselves.
//!
//! Acknowledgement is by prefix: a commit counts when it and all before it are durable. A block that a
//! mutation supersedes is reused only when some durable commit *names* the superseding commit as durable:
//! until then replay may still have to verify the commit that wrote the block (see `commit`).

use std::collections::VecDeque;

use reactor::{DiskError, DiskOp, Env, IOV_MAX, IoBuf};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS};

use crate::alloc::Run;
use crate::anchor::Anchor;
use crate::commit::{Carried, CommitHeader, HEADER, RECORDS_BYTES_MAX, RecordRef, Runs, record_bytes_max};
use crate::planted::Bug;
use crate::store::{OpKind, SliceStore, StoreState};
use crate::types::*;

/// Data blocks in one commit: with its block, one vectored write of at most `IOV_MAX` buffers.
const COMMIT_DATA_BLOCKS_MAX: usize = IOV_MAX - 1;
/// A remainder that a commit like the last one does not fit in is given back when a commit closes, so that a
/// lone write stays one device write. No more is asked than a commit with one object takes: where free space
/// is in short runs, looking for a longer one each time costs more than writing in two pieces now and then.
const EXTENT_LEFT_MAX: u64 = OBJECT_BLOCKS as u64 + 1;
/// Small commits in flight at once. While this many are, the next one fills: each costs a block of its own, a
/// checksum over it and a device write, so under load a few large ones are cheaper than many small ones,
/// and their own completions come often enough. A lone writer never waits.
const COMMITS_SMALL_MAX: usize = 2;
/// From this many records or data blocks on a commit is not small: its own block is then a small part of it.
const COMMIT_WORTH_RECORDS: usize = 16;
const COMMIT_WORTH_BLOCKS: usize = 16;

/// Consecutive blocks of a commit that go out in one device write.
struct Piece {
    addr: u64,
    blocks: u64,
    bufs: Vec<IoBuf>,
}

/// A commit from its first record to its acknowledgement.
#[derive(Default)]
pub(crate) struct Commit {
    number: u64,
    block: u64,
    used: usize,
    records: u16,
    /// Those of them that nobody waits for.
    riders: u16,
    data_blocks: usize,
    pieces: Vec<Piece>,
    tickets: Vec<u64>,
    next: u64,
    /// What its header says is durable.
    names_durable: u64,
    /// Device writes outstanding.
    outstanding: u32,
}

/// The log's end in memory.
#[derive(Default)]
pub(crate) struct Log {
    /// Blocks held for the next commit and its data. Its first block is where the next commit goes.
    pub(crate) head: Run,
    /// After the last block that was put away from its home (`placing`).
    pub(crate) away: u64,
    pub(crate) next_number: u64,
    /// All commits up to this one are durable.
    pub(crate) durable: u64,
    /// The highest commit that something durable names as durable.
    pub(crate) named: u64,
    /// The last durable commit that has records.
    pub(crate) anchor: Anchor,
    /// A commit with records was closed since the opening.
    pub(crate) has_records: bool,
    /// The last commit that was submitted.
    pub(crate) carried: Carried,
    building: Option<Commit>,
    sealed: VecDeque<Commit>,
    in_flight: VecDeque<Commit>,
    pool: Vec<Commit>,
    /// Commit blocks that have been written, for reuse.
    blocks: Vec<IoBuf>,
    /// Superseded blocks and the commit that superseded them, in order.
    pub(crate) released: VecDeque<(u64, u64)>,
    /// A mutation was refused for want of space that recycling would give.
    pub(crate) want_space: bool,
    /// The last commit that brought data.
    pub(crate) last_data: u64,
    /// An empty commit is to name the last one as durable.
    want_rest: bool,
    /// Freed blocks for the next one-block writes (`StoreOptions::eager_reuse`), else empty.
    pub(crate) eager: Vec<u64>,
}

impl Log {
    pub(crate) fn new() -> Self {
        Self {
            next_number: 1,
            sealed: VecDeque::with_capacity(COMMITS_SEALED_MAX),
            in_flight: VecDeque::with_capacity(COMMITS_IN_FLIGHT_MAX),
            ..Self::default()
        }
    }

    /// Whether no commit is being built, waiting or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.building.is_none() && self.sealed.is_empty() && self.in_flight.is_empty()
    }

    pub(crate) fn is_building(&self) -> bool {
        self.building.is_some()
    }

    /// Whether too many commits wait for their submission.
    pub(crate) fn is_full(&self) -> bool {
        self.sealed.len() >= COMMITS_SEALED_MAX
    }

    /// Blocks that will be free without any further mutation.
    pub(crate) fn recyclable(&self) -> u64 {
        (self.released.len() + self.eager.len()) as u64
    }

    /// The last block that was superseded and is not free yet (for a planted bug).
    pub(crate) fn last_superseded(&self) -> Option<u64> {
        self.released.back().map(|(_, block)| *block)
    }
}

impl SliceStore {
    /// Writes a record into the commit being built, after `make_room`.
    #[inline]
    pub(crate) fn log_record(&mut self, record: &RecordRef<'_>, ticket: Option<u64>) {
        if let Some(commit) = self.log.building.as_mut()
            && let Some(block) = commit.pieces.first_mut().and_then(|p| p.bufs.first_mut())
            && let Some(block) = block.as_mut_slice()
        {
            commit.used += record.encode(block, HEADER + commit.used);
            commit.records += 1;
            commit.tickets.extend(ticket);
        }
    }

    /// Writes a record that nobody waits for, and for which `checkpoint_need` has kept the room. If that fails, so has the store.
    pub(crate) fn log_rider(&mut self, env: &mut dyn Env, record: &RecordRef<'_>) -> Result<(), StoreError> {
        self.make_room(env, record.crcs.len()).inspect_err(|_| self.fail(StoreError::NoSpace))?;
        self.log_record(record, None);
        self.log.building.iter_mut().for_each(|commit| commit.riders += 1);
        Ok(())
    }

    /// Makes sure that the commit being built takes one more record, of this many blocks, and their data.
    pub(crate) fn make_room(&mut self, env: &mut dyn Env, blocks: usize) -> Result<(), StoreError> {
        if let Some(commit) = &self.log.building {
            let fits = commit.used + record_bytes_max(blocks) <= RECORDS_BYTES_MAX
                && commit.data_blocks + blocks <= COMMIT_DATA_BLOCKS_MAX;
            if fits {
                return Ok(());
            }
            self.seal_commit();
            if !self.is_running() {
                return self.state();
            }
        }
        self.begin_commit(env)
    }

    fn begin_commit(&mut self, env: &mut dyn Env) -> Result<(), StoreError> {
        let block = match self.log.blocks.pop() {
            Some(mut block) => {
                block.as_mut_slice().map(crate::commit::blank);
                block
            }
            None => {
                let mut block = Self::buffer(env, BLOCK_BYTES).ok_or(StoreError::Busy)?;
                block.as_mut_slice().unwrap_or_default().fill(0);
                block
            }
        };
        let mut commit = self.log.pool.pop().unwrap_or_default();
        let mut bufs = self.take_vec();
        bufs.push(block);
        let addr = self.log.head.start;
        self.log.head = Run { start: addr + 1, len: self.log.head.len.saturating_sub(1) };
        commit.number = self.log.next_number;
        self.log.next_number += 1;
        commit.block = addr;
        commit.used = 0;
        (commit.records, commit.riders) = (0, 0);
        commit.data_blocks = 0;
        commit.pieces.push(Piece { addr, blocks: 1, bufs });
        self.active.log_blocks.push(addr);
        self.log.building = Some(commit);
        Ok(())
    }

    /// Takes a new extent of at least `least` blocks for the log's head when there is one, giving the rest of
    /// the old one back; `false` when nothing better was found.
    fn new_extent(&mut self, least: u64) -> bool {
        let old = self.log.head;
        let Some(found) = self.take_extent(least) else { return false };
        if found.len < least && found.len <= old.len {
            self.space.release_run(found);
            return false;
        }
        self.space.release_run(old);
        self.log.head = found;
        true
    }

    /// Gives blocks to data that begins at `block` of an object, listed in `runs`, and adds it to the commit being built.
    pub(crate) fn place_data(
        &mut self,
        slot: u32,
        block: usize,
        data: &[IoBuf],
        runs: &mut Runs,
    ) -> Result<(), StoreError> {
        let total = data.iter().map(|b| b.len() / BLOCK_BYTES).sum::<usize>() as u64;
        if total == 0 {
            return Ok(());
        }
        self.moves.defrag.note_write(slot);
        if let (1, Some(buf)) = (total, data.first())
            && let Some(block) = self.log.eager.pop()
        {
            runs.push(block, 1);
            self.add_piece(block, 1, buf.clone());
            return Ok(());
        }
        let (scarce, mut left, mut place) = (self.long_runs_are_scarce(), total, Run::default());
        let back = self.is_on_hard_disk() && self.goes_to_back(slot, block, total);
        if !scarce && !back && self.log.head.len < total {
            self.new_extent(total);
        }
        for buf in data {
            let mut at = 0;
            while at < buf.len() {
                if place.len == 0 {
                    let apart = scarce.then(|| self.take_apart(slot, block + (total - left) as usize, left));
                    let apart = if back { self.space.take_back(left) } else { apart.flatten() };
                    place = apart.map_or_else(|| self.take_head(left), Ok)?;
                }
                let n = place.len.min(((buf.len() - at) / BLOCK_BYTES) as u64);
                self.add_piece(place.start, n, buf.slice(at, n as usize * BLOCK_BYTES));
                runs.push(place.start, n as u8);
                place = Run { start: place.start + n, len: place.len - n };
                (at, left) = (at + n as usize * BLOCK_BYTES, left - n);
            }
        }
        Ok(())
    }

    /// Takes up to `want` blocks of the log's head.
    fn take_head(&mut self, want: u64) -> Result<Run, StoreError> {
        if self.log.head.len == 0 && !self.new_extent(1) {
            // `admit` keeps free blocks; reaching this means that the accounting is wrong.
            self.fail(StoreError::NoSpace);
            return Err(StoreError::NoSpace);
        }
        let Run { start, len } = self.log.head;
        let taken = len.min(want);
        self.log.head = Run { start: start + taken, len: len - taken };
        Ok(Run { start, len: taken })
    }

    fn add_piece(&mut self, addr: u64, blocks: u64, buf: IoBuf) {
        let spare = self.vecs.pop();
        let Some(commit) = self.log.building.as_mut() else { return };
        commit.data_blocks += blocks as usize;
        if let Some(last) = commit.pieces.last_mut()
            && last.addr + last.blocks == addr
            && last.bufs.len() < IOV_MAX
        {
            last.bufs.push(buf);
            last.blocks += blocks;
            self.vecs.extend(spare);
            return;
        }
        let mut bufs = spare.unwrap_or_else(|| Vec::with_capacity(OBJECT_BLOCKS));
        bufs.push(buf);
        commit.pieces.push(Piece { addr, blocks, bufs });
    }

    /// To be called once a second, before `flush`.
    pub fn rest(&mut self) {
        self.checkpoint.unread.try_again();
        self.active.removal_rests += u32::from(self.active.has_removals);
        self.active.rests = self.active.rests.saturating_add(1);
        self.moves.rest();
        self.tick_defrag();
        self.write_back.is_stuck = false;
        self.lay_front();
        self.undecided.hurry();
        self.anchoring.is_due = true;
        self.name_last_commit();
    }

    /// When nothing is in flight, an empty commit follows the last one. It carries that one's records, and names it as durable.
    pub(crate) fn name_last_commit(&mut self) {
        let room = self.available() > self.checkpoint_need() + self.reserve() / 4;
        let is_uncarried =
            self.log.anchor.commit == self.log.durable && self.log.durable > self.last_checkpointed();
        let is_wanted = self.log.last_data > self.log.named || is_uncarried;
        if self.is_running() && self.log.is_idle() && is_wanted && room {
            self.log.want_rest = true;
        }
    }

    /// Closes the commit being built: from now on the next commit's place is fixed.
    pub(crate) fn seal_commit(&mut self) {
        let Some(mut commit) = self.log.building.take() else { return };
        let least = if self.long_runs_are_scarce() {
            1
        } else {
            (1 + commit.data_blocks as u64).min(EXTENT_LEFT_MAX)
        };
        let follows = self.is_on_hard_disk() && self.follow_large_writes();
        if !follows && self.log.head.len < least && !self.new_extent(least) && self.log.head.len == 0 {
            self.log.building = Some(commit);
            self.fail(StoreError::NoSpace);
            return;
        }
        commit.next = self.log.head.start;
        self.log.has_records |= commit.records > 0;
        if commit.data_blocks > 0 {
            self.log.last_data = commit.number;
        }
        self.log.sealed.push_back(commit);
    }

    /// Submits what may be submitted.
    pub(crate) fn submit_commits(&mut self, env: &mut dyn Env) {
        let idle = self.log.in_flight.is_empty() && self.log.sealed.is_empty();
        let wanted = self.log.want_rest || self.log.want_space && !self.log.released.is_empty();
        if wanted && idle && self.log.building.is_none() {
            // An empty commit names the last one as durable, which frees what that one superseded.
            if self.begin_commit(env).is_err() {
                return;
            }
        }
        self.log.want_rest = false;
        while self.log.in_flight.len() < COMMITS_IN_FLIGHT_MAX {
            if self.log.sealed.is_empty() {
                let out = self.log.in_flight.len();
                // A second commit would wait a whole turn of a hard disk: it fills meanwhile.
                if out >= COMMITS_SMALL_MAX && !self.building_is_worth_it()
                    || out > 0 && self.logs_to_hard_disk()
                {
                    return;
                }
                self.seal_commit();
            }
            let Some(commit) = self.log.sealed.pop_front() else { return };
            self.submit_commit(env, commit);
        }
    }

    /// Whether the commit being built is large enough to go beside several others.
    fn building_is_worth_it(&self) -> bool {
        self.log.building.as_ref().is_some_and(|commit| {
            usize::from(commit.records - commit.riders) >= COMMIT_WORTH_RECORDS
                || commit.data_blocks >= COMMIT_WORTH_BLOCKS
        })
    }

    fn submit_commit(&mut self, env: &mut dyn Env, mut commit: Commit) {
        let header = CommitHeader {
            slice: self.geometry.slice,
            number: commit.number,
            incarnation: self.superblock.incarnation,
            next: commit.next,
            durable: self.log.durable,
            write_backs: self.write_backs(),
            records: commit.records,
            used: commit.used as u16,
        };
        if let Some(block) = commit.pieces.first_mut().and_then(|p| p.bufs.first_mut())
            && let Some(block) = block.as_mut_slice()
        {
            self.log.carried.seal_successor(block, &header, self.superblock.log_key);
            self.log.carried.set(commit.block, block);
        }
        commit.names_durable = self.log.durable;
        commit.outstanding = commit.pieces.len() as u32;
        let mut pieces = std::mem::take(&mut commit.pieces);
        let number = commit.number;
        if self.options.planted.has(Bug::AckBeforeDurable) {
            for ticket in commit.tickets.drain(..) {
                self.events.push_back(StoreEvent::Done { ticket, result: Ok(()) });
            }
        }
        for (i, piece) in pieces.drain(..).enumerate() {
            let op = DiskOp::Write { offset: self.byte_of(piece.addr), bufs: piece.bufs, durable: true };
            self.submit(env, OpKind::Commit { number, first: i == 0 }, op);
        }
        commit.pieces = pieces;
        self.log.in_flight.push_back(commit);
    }

    /// A device write of a commit has ended.
    pub(crate) fn commit_written(
        &mut self,
        number: u64,
        first: bool,
        mut bufs: Vec<IoBuf>,
        result: Result<(), DiskError>,
    ) {
        if first && !bufs.is_empty() {
            self.log.blocks.push(bufs.swap_remove(0));
        }
        self.recycle(bufs);
        if let Err(error) = result {
            self.fail(StoreError::Failed(error));
            return;
        }
        if let Some(commit) = self.log.in_flight.iter_mut().find(|c| c.number == number) {
            commit.outstanding = commit.outstanding.saturating_sub(1);
        }
        while self.log.in_flight.front().is_some_and(|c| c.outstanding == 0) {
            let Some(mut commit) = self.log.in_flight.pop_front() else { break };
            self.log.durable = commit.number;
            if commit.records > 0 {
                self.log.anchor = Anchor { commit: commit.number, block: commit.block, next: commit.next };
            }
            self.counters.commits += 1;
            self.counters.mutations += u64::from(commit.records - commit.riders);
            if self.is_on_hard_disk() {
                self.front.durable.append(&mut commit.tickets);
                self.write_back.is_stuck = false;
            }
            for ticket in commit.tickets.drain(..) {
                self.events.push_back(StoreEvent::Done { ticket, result: Ok(()) });
            }
            let named = if self.options.planted.has(Bug::ReuseWhenDurable) {
                commit.number
            } else {
                commit.names_durable
            };
            self.log.pool.push(commit);
            self.release_named(named);
        }
    }

    /// Something durable says that commits up to `named` are durable: what they superseded is free.
    pub(crate) fn release_named(&mut self, named: u64) {
        self.log.named = self.log.named.max(named);
        while let Some((_, block)) = self.log.released.front().copied().filter(|(commit, _)| *commit <= named)
        {
            self.log.released.pop_front();
            self.free_superseded(block);
            self.log.want_space = false;
        }
    }

    /// The store has failed: nobody waits any longer.
    pub(crate) fn fail_commits(&mut self, why: StoreError) {
        let log = &mut self.log;
        let all = log.in_flight.iter_mut().chain(log.sealed.iter_mut()).chain(log.building.iter_mut());
        for commit in all {
            for ticket in commit.tickets.drain(..) {
                self.events.push_back(StoreEvent::Done { ticket, result: Err(why) });
            }
        }
        log.sealed.clear();
        log.building = None;
        log.in_flight.clear();
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.life, StoreState::Running | StoreState::Closing)
    }
}
