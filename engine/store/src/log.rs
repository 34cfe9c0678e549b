//! The log's end in memory: commits from their first record to their acknowledgement. `append` gives them space and submits them.
//!
//! A commit is *built*, then *sealed* (the place of its successor is fixed), then *in flight*, then *durable*. At last it is *named*: a
//! later durable commit or a superblock says that it is durable.
//!
//! # Invariants
//!
//! - Commits have consecutive numbers, and pass each stage in that order. So a commit counts as durable only when all before it do.
//! - The blocks that the last sealed commit announces for the next two are held: both lanes (`lanes`) have at least one block, but
//!   for the head while a commit is being built.
//! - A superseded block is reused only when the superseding commit is named. Until then replay may have to verify the commit that
//!   wrote the block (see `commit`).

use std::collections::VecDeque;

use reactor::invariant::{OrBug, holds};
use reactor::{IOV_MAX, IoBuf};
use wire::InFlightBound;

use crate::alloc::Extent;
use crate::anchor::Anchor;
use crate::commit::{self, Carried, CommitHeader, HEADER, RECORDS_BYTES_MAX, RecordRef, record_bytes_max};
use crate::fingerprint::Fingerprint;
use crate::scratch::Scratch;
use crate::superblock::SliceSuper;
use crate::types::{COMMITS_IN_FLIGHT_MAX, COMMITS_SEALED_MAX};

/// Data blocks in one commit: with its block, one vectored write of at most `IOV_MAX` buffers.
const COMMIT_DATA_BLOCKS_MAX: usize = IOV_MAX - 1;
/// From this many records or data blocks on a commit is large: its own block is then a small part of its cost.
const LARGE_COMMIT_RECORDS: u16 = 16;
const LARGE_COMMIT_BLOCKS: usize = 16;
/// Blocks kept for eager reuse: writes of several blocks cannot use them.
const EAGER_BLOCKS_MAX: usize = 64;

/// Consecutive blocks of a commit that go out in one device write.
pub(crate) struct Piece {
    pub(crate) extent: Extent,
    pub(crate) bufs: Vec<IoBuf>,
}

/// A commit from its first record to its acknowledgement.
#[derive(Default)]
pub(crate) struct Commit {
    number: u64,
    block: u64,
    /// The blocks of the next two commits, once it is sealed.
    next: u64,
    after_next: u64,
    records: u16,
    records_bytes: usize,
    /// The records that only restate what the store knows (`undecided`), and do not count as mutations.
    riders: u16,
    data_blocks: usize,
    fingerprint: Fingerprint,
    /// The first piece begins with the commit block.
    pieces: Vec<Piece>,
    tickets: Vec<u64>,
    /// The commit that its header names as durable.
    names_durable: u64,
    writes_in_flight: u32,
    /// Its pieces go to the drive's cache, and a flush has yet to follow them.
    needs_flush: bool,
}

/// The bytes of the commit block. Nothing shares them before the commit is submitted.
#[inline]
fn block_in(pieces: &mut [Piece]) -> Option<&mut [u8]> {
    pieces.first_mut()?.bufs.first_mut()?.as_mut_slice()
}

impl Commit {
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn names_durable(&self) -> u64 {
        self.names_durable
    }

    pub(crate) fn data_blocks(&self) -> u64 {
        self.data_blocks as u64
    }

    pub(crate) fn mutations(&self) -> u16 {
        self.records - self.riders
    }

    pub(crate) fn is_large(&self) -> bool {
        self.mutations() >= LARGE_COMMIT_RECORDS || self.data_blocks >= LARGE_COMMIT_BLOCKS
    }

    /// Whether it takes one more record, of this many blocks, and their data.
    #[inline]
    pub(crate) fn has_room(&self, blocks: usize) -> bool {
        self.records_bytes + record_bytes_max(blocks) <= RECORDS_BYTES_MAX
            && self.data_blocks + blocks <= COMMIT_DATA_BLOCKS_MAX
    }

    #[inline]
    pub(crate) fn drain_tickets(&mut self) -> impl Iterator<Item = u64> {
        self.tickets.drain(..)
    }

    #[inline]
    pub(crate) fn piece_count(&self) -> usize {
        self.pieces.len()
    }

    /// It will be durable only after a flush that follows its last piece.
    pub(crate) fn require_flush(&mut self) {
        self.needs_flush = true;
    }

    /// Hands out its device writes. `Log::write_completed` has to follow for each.
    #[inline]
    pub(crate) fn drain_pieces(&mut self) -> impl Iterator<Item = Piece> {
        self.writes_in_flight = self.pieces.len() as u32;
        self.pieces.drain(..)
    }
}

/// A block that is free once `commit` is named.
#[derive(Clone, Copy)]
struct Superseded {
    commit: u64,
    block: u64,
}

#[derive(Default)]
pub(crate) struct Log {
    head: Extent,
    other_lane: Extent,
    /// The block of the next commit, if that lies in neither lane.
    detour: Option<u64>,

    last_begun: u64,
    durable: u64,
    named: u64,
    anchor: Anchor,
    has_records: bool,
    carried: Carried,

    building: Option<Commit>,
    sealed: VecDeque<Commit>,
    in_flight: VecDeque<Commit>,
    /// The memory of commits that have ended, for reuse.
    recycled_commits: Vec<Commit>,
    recycled_blocks: Vec<IoBuf>,

    /// In the order of their commits.
    superseded: VecDeque<Superseded>,
    /// Freed blocks for the next one-block writes (`StoreOptions::eager_reuse`), else empty.
    eager: Vec<u64>,
    wants_space: bool,
    /// The last commit that has to be named even if no mutation follows it.
    to_name: u64,
    wants_empty_commit: bool,

    /// `SliceStore::in_flight`, and what the last commit says of it.
    bound: InFlightBound,
    logged_bound: InFlightBound,
}

/// How far the log has come.
impl Log {
    pub(crate) fn new() -> Self {
        Self {
            sealed: VecDeque::with_capacity(COMMITS_SEALED_MAX),
            in_flight: VecDeque::with_capacity(COMMITS_IN_FLIGHT_MAX),
            ..Self::default()
        }
    }

    /// An opening has applied the commit at `block`.
    pub(crate) fn replayed(&mut self, header: &CommitHeader, block: u64, bytes: &[u8]) {
        self.carried.set(block, bytes);
        self.restore_bound(header.in_flight);
        if header.records > 0 {
            self.anchor = Anchor { commit: header.number, block, next: header.next };
        }
    }

    pub(crate) fn restore_bound(&mut self, bound: InFlightBound) {
        self.bound = bound;
        self.logged_bound = bound;
    }

    #[inline]
    pub(crate) fn bound(&self) -> InFlightBound {
        self.bound
    }

    #[inline]
    pub(crate) fn set_bound(&mut self, bound: InFlightBound) {
        self.bound = bound;
    }

    /// Continues after commit `last`, which the opening's superblock names.
    pub(crate) fn resume(&mut self, last: u64, head: Extent, other_lane: Extent) {
        self.other_lane = other_lane;
        self.head = head;
        self.last_begun = last;
        self.durable = last;
        self.named = last;
    }

    /// The commit that is being built, or else the last sealed one.
    #[inline]
    pub(crate) fn last_begun(&self) -> u64 {
        self.last_begun
    }

    /// All commits up to this one are durable.
    #[inline]
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// All commits up to this one are named.
    pub(crate) fn named(&self) -> u64 {
        self.named
    }

    /// The last durable commit that has records.
    pub(crate) fn anchor(&self) -> Anchor {
        self.anchor
    }

    /// Whether a commit with records was sealed since the opening.
    pub(crate) fn has_records(&self) -> bool {
        self.has_records
    }

    /// The last commit that was submitted or replayed.
    pub(crate) fn carried(&self) -> &Carried {
        &self.carried
    }

    #[inline]
    pub(crate) fn building(&self) -> Option<&Commit> {
        self.building.as_ref()
    }

    pub(crate) fn has_sealed(&self) -> bool {
        !self.sealed.is_empty()
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Whether no commit is being built, sealed or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.building.is_none() && self.sealed.is_empty() && self.in_flight.is_empty()
    }

    /// Whether too many commits wait for their submission.
    pub(crate) fn is_full(&self) -> bool {
        self.sealed.len() >= COMMITS_SEALED_MAX
    }
}

/// The stages of a commit.
impl Log {
    /// The lane of the commit being built, or else of the next one.
    #[inline]
    pub(crate) fn head(&self) -> Extent {
        self.head
    }

    #[inline]
    pub(crate) fn other_lane(&self) -> Extent {
        self.other_lane
    }

    /// Where the next commit will lie, while none is being built.
    #[inline]
    pub(crate) fn next_block(&self) -> u64 {
        self.detour.unwrap_or(self.head.start)
    }

    /// Blocks that are taken for the next commits and their data.
    #[inline]
    pub(crate) fn held_blocks(&self) -> u64 {
        self.head.len + self.other_lane.len + u64::from(self.detour.is_some())
    }

    /// Gives up all but the first block of each lane.
    pub(crate) fn shrink_lanes(&mut self) -> [Extent; 2] {
        [&mut self.head, &mut self.other_lane].map(|lane| {
            let first = lane.take_first(1);
            std::mem::replace(lane, first)
        })
    }

    /// Moves the head, and returns what was left of the old one.
    pub(crate) fn replace_head(&mut self, head: Extent) -> Extent {
        std::mem::replace(&mut self.head, head)
    }

    /// Takes up to `want` blocks of the head.
    #[inline]
    pub(crate) fn take_from_head(&mut self, want: u64) -> Extent {
        self.head.take_first(want)
    }

    /// The buffer of an earlier commit block, all zeroes again.
    #[inline]
    pub(crate) fn take_recycled_block(&mut self) -> Option<IoBuf> {
        let mut block = self.recycled_blocks.pop()?;
        if let Some(bytes) = block.as_mut_slice() {
            commit::blank(bytes);
        }
        Some(block)
    }

    pub(crate) fn recycle_block(&mut self, block: IoBuf) {
        self.recycled_blocks.push(block);
    }

    /// Begins a commit, and returns its block. `bufs` has one block of zeroes.
    #[inline]
    pub(crate) fn begin(&mut self, bufs: Vec<IoBuf>) -> u64 {
        holds(self.building.is_none());
        let block = self.detour.take().unwrap_or_else(|| self.head.take_first(1).start);
        self.last_begun += 1;

        let Commit { mut pieces, tickets, .. } = self.recycled_commits.pop().unwrap_or_default();
        pieces.push(Piece { extent: Extent::block(block), bufs });
        self.building = Some(Commit { number: self.last_begun, block, pieces, tickets, ..Commit::default() });
        block
    }

    /// Writes a record into the commit being built, which has room for it.
    #[inline]
    pub(crate) fn add_record(&mut self, record: &RecordRef<'_>, ticket: Option<u64>) {
        let Some(commit) = self.building.as_mut().or_bug() else { return };
        let Some(block) = block_in(&mut commit.pieces).or_bug() else { return };

        commit.records_bytes += record.encode(block, HEADER + commit.records_bytes);
        commit.records += 1;
        commit.tickets.extend(ticket);
    }

    pub(crate) fn add_rider(&mut self, record: &RecordRef<'_>) {
        self.add_record(record, None);
        if let Some(commit) = &mut self.building {
            commit.riders += 1;
        }
    }

    /// Adds data of the next record to the commit being built. It joins the last piece if it continues that.
    pub(crate) fn add_data(&mut self, extent: Extent, buf: IoBuf, scratch: &mut Scratch) {
        let Some(commit) = self.building.as_mut().or_bug() else { return };
        commit.data_blocks += extent.len as usize;
        commit.fingerprint.add(commit.records, extent.start, buf.as_slice());

        match commit.pieces.last_mut() {
            Some(last) if last.extent.end() == extent.start && last.bufs.len() < IOV_MAX => {
                last.bufs.push(buf);
                last.extent.len += extent.len;
            }
            _ => commit.pieces.push(Piece { extent, bufs: scratch.take_vec_with(buf) }),
        }
    }

    /// Seals the commit being built. Its successor will lie in the other lane, or at the block `detour`.
    #[inline]
    pub(crate) fn seal(&mut self, detour: Option<u64>) {
        holds(self.head.len > 0 && self.other_lane.len > 0);
        let Some(mut commit) = self.building.take().or_bug() else { return };

        self.detour = detour;
        if detour.is_none() {
            std::mem::swap(&mut self.head, &mut self.other_lane);
        }
        commit.next = self.next_block();
        commit.after_next = self.other_lane.start;

        self.has_records |= commit.records > 0;
        if commit.data_blocks > 0 {
            self.to_name = commit.number;
        }
        self.sealed.push_back(commit);
    }

    /// Takes the oldest sealed commit. `finish_block` and `submitted` have to follow.
    #[inline]
    pub(crate) fn pop_sealed(&mut self) -> Option<Commit> {
        self.sealed.pop_front()
    }

    /// Writes a commit's header. That comes last, so that it names as much as possible.
    #[inline]
    pub(crate) fn finish_block(&mut self, commit: &mut Commit, superblock: &SliceSuper, write_backs: u64) {
        commit.names_durable = self.durable;
        self.logged_bound = self.bound;
        let header = CommitHeader {
            slice: superblock.slice,
            number: commit.number,
            incarnation: superblock.incarnation,
            next: commit.next,
            after_next: commit.after_next,
            durable: self.durable,
            write_backs,
            in_flight: self.bound,
            records: commit.records,
            used: commit.records_bytes as u16,
        };

        if let Some(block) = block_in(&mut commit.pieces).or_bug() {
            commit::set_fingerprint(block, commit.fingerprint);
            self.carried.seal_successor(block, &header, superblock.log_key);
            self.carried.set(commit.block, block);
        }
    }

    #[inline]
    pub(crate) fn submitted(&mut self, commit: Commit) {
        self.in_flight.push_back(commit);
    }

    /// A piece of a commit, or its flush, has ended. Returns whether the flush is to be submitted now.
    #[inline]
    pub(crate) fn write_completed(&mut self, number: u64) -> bool {
        // After `abort` the commit is gone.
        let Some(commit) = self.in_flight.iter_mut().find(|commit| commit.number == number) else {
            return false;
        };

        // The flush takes the last piece's place in the count.
        if commit.writes_in_flight == 1 && commit.needs_flush {
            commit.needs_flush = false;
            return true;
        }
        commit.writes_in_flight -= 1;
        false
    }

    /// Takes the oldest commit in flight, if it has become durable. The log keeps its memory.
    #[inline]
    pub(crate) fn pop_durable(&mut self) -> Option<&mut Commit> {
        if self.in_flight.front()?.writes_in_flight > 0 {
            return None;
        }

        let commit = self.in_flight.pop_front()?;
        holds(commit.number > self.durable);
        self.durable = commit.number;
        if commit.records > 0 {
            self.anchor = Anchor { commit: commit.number, block: commit.block, next: commit.next };
        }

        self.recycled_commits.push(commit);
        self.recycled_commits.last_mut()
    }

    /// Drops all commits that are not durable, and passes their tickets to `fail`, in order.
    pub(crate) fn abort(&mut self, mut fail: impl FnMut(u64)) {
        let commits = self.in_flight.drain(..).chain(self.sealed.drain(..)).chain(self.building.take());
        for ticket in commits.flat_map(|commit| commit.tickets) {
            fail(ticket);
        }
    }
}

/// Naming, and the blocks that wait for it.
impl Log {
    /// The commit being built supersedes a block.
    #[inline]
    pub(crate) fn supersede(&mut self, block: u64) {
        self.superseded.push_back(Superseded { commit: self.last_begun, block });
    }

    pub(crate) fn mark_named(&mut self, commit: u64) {
        self.named = self.named.max(commit);
    }

    /// Takes a block that a commit up to `named` has superseded.
    #[inline]
    pub(crate) fn pop_reusable(&mut self, named: u64) -> Option<u64> {
        if self.superseded.front()?.commit > named {
            return None;
        }

        self.wants_space = false;
        self.superseded.pop_front().map(|superseded| superseded.block)
    }

    /// Blocks that will be free without any further mutation.
    pub(crate) fn recyclable(&self) -> u64 {
        (self.superseded.len() + self.eager.len()) as u64
    }

    /// Whether something waits for the space that an empty commit or a checkpoint would free.
    #[inline]
    pub(crate) fn wants_space(&self) -> bool {
        self.wants_space
    }

    pub(crate) fn request_space(&mut self) {
        self.wants_space = true;
    }

    pub(crate) fn end_space_request(&mut self) {
        self.wants_space = false;
    }

    /// This commit has to be named even if no mutation follows it.
    pub(crate) fn await_naming(&mut self, commit: u64) {
        self.to_name = self.to_name.max(commit);
    }

    /// Asks for an empty commit if the log is idle, and its last commit has to be named or carried, or the bound has fallen. Pages
    /// have the records of commits up to `checkpointed`.
    pub(crate) fn request_empty_commit(&mut self, checkpointed: u64) {
        let has_bound_fallen = self.bound < self.logged_bound && self.durable > 0;
        let is_uncarried = self.anchor.commit == self.durable && self.durable > checkpointed;
        if self.is_idle() && (self.to_name > self.named || is_uncarried || has_bound_fallen) {
            self.wants_empty_commit = true;
        }
    }

    #[inline]
    pub(crate) fn needs_empty_commit(&self) -> bool {
        (self.wants_empty_commit || self.wants_space && !self.superseded.is_empty()) && self.is_idle()
    }

    pub(crate) fn end_empty_commit_request(&mut self) {
        self.wants_empty_commit = false;
    }
}

/// For planted bugs, and the tests that look for them.
impl Log {
    /// Keeps a freed block for the next write, unless there are enough.
    pub(crate) fn keep_for_reuse(&mut self, block: u64) -> bool {
        let has_room = self.eager.len() < EAGER_BLOCKS_MAX;
        if has_room {
            self.eager.push(block);
        }
        has_room
    }

    #[inline]
    pub(crate) fn take_for_reuse(&mut self) -> Option<u64> {
        self.eager.pop()
    }

    pub(crate) fn superseded_count(&self) -> usize {
        self.superseded.len()
    }

    pub(crate) fn last_superseded(&self) -> Option<u64> {
        self.superseded.back().map(|superseded| superseded.block)
    }

    /// Takes all but the first `kept` superseded blocks, named or not.
    pub(crate) fn steal_superseded(&mut self, kept: usize) -> Vec<u64> {
        self.superseded.drain(kept..).map(|superseded| superseded.block).collect()
    }
}
