//! Replay: the log, from the checkpoint to its end, into the overlay.
//!
//! Commits are read in windows of neighbouring blocks, since the next one of a lane mostly lies after the data of the one
//! before. A commit waits until one after it names it as durable; those that nothing names so are verified with
//! their data at the end. Where the chain breaks, `gap` says whether it continues.
//!
//! # Invariants
//!
//! - Commits are applied in the order of their numbers, and none is left out.
//! - A commit is applied only if it is known to have been durable, or all its data matches its checksums and its fingerprint.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};

use reactor::invariant::{OrBug, holds};
use reactor::{DiskError, Env, IoBuf};
use wire::crc::is_as_written;
use wire::layers::blocks;
use wire::{BLOCK_BYTES, block_crc};

use crate::alloc::Extent;
use crate::commit::{self, CommitHeader, ExpectedCommit, Record, RecordKind, RecordRef, Records};
use crate::fingerprint::FingerprintCheck;
use crate::gap::{GapOutcome, GapSearch, WINDOW_BLOCKS};
use crate::layout::TWIN_GAP_BLOCKS;
use crate::page::{BlockRef, Damaged, PagedState, SlotState, WHITEOUT, page_of};
use crate::planted::Bug;
use crate::shard_state::ShardState;
use crate::slice::device::queue::{OpenOp, OpenTask};
use crate::slice::open::Opening;
use crate::slice::salvage::DamagedPart;
use crate::slice::store::SliceStore;
use crate::slice::undecided::Tentative;
use crate::superblock::SliceSuper;
use crate::types::*;

/// Records of the log decoded or replayed in one step, each counted once for both: half a millisecond.
const RECORDS_STEP: usize = 1024;
/// Commits that one opening restores: as many as 1 MiB can have. Each may take a walk through the whole log.
const RESTORED_MAX: usize = TWIN_GAP_BLOCKS as usize;

/// After a block, the walk has either reached the log's end, or continues and has decoded this many records.
type WalkStep = ControlFlow<(), usize>;

/// A commit that the walk has accepted and replay has not applied.
#[derive(Clone)]
pub(crate) struct PendingCommit {
    pub(crate) header: CommitHeader,
    pub(crate) addr: u64,
    pub(crate) block: IoBuf,
}

impl PendingCommit {
    fn records(&self, slice_blocks: u64) -> impl Iterator<Item = Record> {
        Records::new(self.block.as_slice(), &self.header, slice_blocks).flatten()
    }
}

/// Neighbouring blocks that were read together.
struct LogWindow {
    start: u64,
    buf: IoBuf,
}

impl LogWindow {
    fn block(&self, block: u64) -> Option<IoBuf> {
        let offset = block.checked_sub(self.start)? as usize * BLOCK_BYTES;
        (offset < self.buf.len()).then(|| self.buf.slice(offset, BLOCK_BYTES))
    }
}

/// A block of a commit's data, and the number of its record in that commit.
struct UnverifiedBlock {
    record: u16,
    addr: u64,
    crc: u32,
}

#[derive(Default)]
pub(crate) struct Replay {
    /// The commit that continues the chain, and its block.
    expected: ExpectedCommit,
    expected_block: u64,
    /// The block that the commit after that one is expected at.
    announced_block: u64,
    /// One window for each lane, the last used one first.
    windows: [Option<LogWindow>; 2],
    /// Where the window begins that is being read.
    window_start: u64,
    /// Blocks that could not be read together: beside the log lies what nobody needs.
    one_by_one: Range<u64>,

    /// The chain has broken: the search past the break, and the error if the commit's block is unreadable.
    search: Option<GapSearch>,
    gap_error: Option<DiskError>,
    /// Commits that were restored from their successors, and have yet to be written back.
    restored: Vec<PendingCommit>,

    /// The highest commit that is known to have been durable.
    durable: u64,
    pending: VecDeque<PendingCommit>,
    /// Data of the first pending commit that has yet to be verified.
    unverified: VecDeque<UnverifiedBlock>,
    fingerprint: FingerprintCheck,

    last: u64,
    last_change: u64,
    next_block: u64,
    after_next_block: u64,
    /// For `Bug::ApplyRecordTwice`: the first record of the last commit.
    planted_record: Option<Record>,
}

impl Replay {
    pub(crate) fn new(superblock: &SliceSuper) -> Self {
        Self {
            expected: ExpectedCommit::first_of(superblock),
            expected_block: superblock.log,
            announced_block: superblock.after_log,
            durable: superblock.durable(),
            last: superblock.checkpoint,
            last_change: superblock.checkpoint,
            next_block: superblock.log,
            after_next_block: superblock.after_log,
            ..Self::default()
        }
    }

    /// The last commit that was applied.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// The last applied commit that does more than repeat tentative records.
    pub(crate) fn last_change(&self) -> u64 {
        self.last_change
    }

    /// Where the log continues after the last applied commit.
    pub(crate) fn next_block(&self) -> u64 {
        self.next_block
    }

    /// Where the last applied commit expects the one after the next; 0 if it does not say.
    pub(crate) fn after_next_block(&self) -> u64 {
        self.after_next_block
    }

    /// Takes a commit that was restored and applied.
    pub(crate) fn pop_restored(&mut self) -> Option<PendingCommit> {
        self.restored.retain(|commit| commit.header.number <= self.last);
        self.restored.pop()
    }

    /// The block that the walk needs next.
    fn wanted(&self) -> u64 {
        self.search.as_ref().map_or(self.expected_block, GapSearch::wanted)
    }

    fn next_window(&self, superblock: &SliceSuper) -> Range<u64> {
        let wanted = self.wanted();
        match &self.search {
            _ if self.one_by_one.contains(&wanted) => wanted..wanted + 1,
            Some(search) => search.window(),
            None => wanted..superblock.device_of(wanted).end.min(wanted + WINDOW_BLOCKS),
        }
    }

    /// The wanted block, if a window has it.
    fn find_wanted(&mut self) -> Option<IoBuf> {
        let wanted = self.wanted();
        let mut windows = self.windows.iter().enumerate();
        let (nth, block) = windows.find_map(|(nth, window)| Some((nth, window.as_ref()?.block(wanted)?)))?;
        self.windows.swap(0, nth);
        Some(block)
    }

    /// Replaces the window that was not used last.
    fn add_window(&mut self, buf: IoBuf) {
        let [_, older] = &mut self.windows;
        *older = Some(LogWindow { start: self.window_start, buf });
    }

    /// Appends the expected commit to the chain.
    fn accept(&mut self, header: CommitHeader, bytes: &[u8]) -> Result<(), OpenError> {
        // A copy, since a part of the window would hold all its memory while the commit waits.
        let block = IoBuf::copy_of(bytes)?;
        self.pending.push_back(PendingCommit { header, addr: self.expected_block, block });

        self.durable = self.durable.max(header.durable);
        self.expected.number += 1;
        self.expected_block = header.next;
        self.announced_block = header.after_next;
        Ok(())
    }

    /// The first pending commit, if it is known to have been durable.
    fn first_durable(&self) -> Option<&PendingCommit> {
        self.pending.front().filter(|commit| commit.header.number <= self.durable)
    }

    /// Lists the data of the first pending commit, unless that is known to have been durable.
    fn list_unverified(&mut self) {
        let Some(commit) = self.pending.front().filter(|commit| commit.header.number > self.durable) else {
            return;
        };

        self.fingerprint = FingerprintCheck::new(commit::fingerprint(commit.block.as_slice()));
        let records = (0..).zip(commit.records(self.expected.blocks));
        for (nth, record) in records.filter(|(_, record)| !record.is_repeated()) {
            record.as_ref().each_block(|_, addr, crc| {
                if addr != WHITEOUT {
                    self.unverified.push_back(UnverifiedBlock { record: nth, addr, crc });
                }
            });
        }
    }

    /// The first unverified blocks, as far as one read brings them.
    fn next_unverified(&self) -> Option<Extent> {
        let start = self.unverified.front()?.addr;
        let window = self.unverified.iter().zip(start..start + WINDOW_BLOCKS);
        Some(Extent { start, len: window.take_while(|(block, addr)| block.addr == *addr).count() as u64 })
    }

    /// Whether the bytes of `next_unverified` match their checksums and, if they are the commit's last, its fingerprint.
    fn verify(&mut self, bytes: &[u8]) -> bool {
        for block in bytes.chunks(BLOCK_BYTES) {
            let Some(logged) = self.unverified.pop_front().or_bug() else { return false };
            if !is_as_written(block_crc(block), logged.crc) {
                return false;
            }
            self.fingerprint.add(logged.record, logged.addr, block);
        }

        !self.unverified.is_empty() || self.fingerprint.matches()
    }
}

/// Walking the chain.
impl SliceStore {
    pub(crate) fn read_window(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        let Range { start, end } = opening.replay.next_window(self.superblock.current());
        opening.replay.window_start = start;
        self.open_read(env, OpenOp::LogWindow, Extent { start, len: end - start })
    }

    pub(crate) fn window_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        match read {
            Ok(buf) => {
                opening.retries.reset();
                opening.replay.add_window(buf);
                self.walk_log(env, opening)
            }
            Err(error) => self.window_failed(env, opening, error),
        }
    }

    /// A window is read block by block, and a block of the chain several times, before the walk continues without it.
    fn window_failed(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        error: DiskError,
    ) -> Result<(), OpenError> {
        let replay = &mut opening.replay;
        if !replay.one_by_one.contains(&replay.wanted()) {
            replay.one_by_one = replay.next_window(self.superblock.current());
            return self.read_window(env, opening);
        }
        if replay.search.as_ref().is_none_or(GapSearch::follows_chain) && opening.retries.take() {
            return self.read_window(env, opening);
        }

        opening.retries.reset();
        if replay.search.is_none() {
            replay.gap_error = Some(error);
        }

        match self.take_block(opening, &[])? {
            WalkStep::Continue(_) => self.read_window(env, opening),
            WalkStep::Break(()) => self.replay_tail(env, opening),
        }
    }

    /// Walks the chain as far as the window shows it, some records at a time.
    pub(crate) fn walk_log(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        let mut records = 0;
        while records < RECORDS_STEP {
            if let Some(commit) = opening.replay.first_durable() {
                records += usize::from(commit.header.records);
                self.apply_pending(opening)?;
                continue;
            }

            let Some(block) = opening.replay.find_wanted() else {
                return self.read_window(env, opening);
            };
            match self.take_block(opening, block.as_slice())? {
                WalkStep::Continue(decoded) => records += decoded,
                WalkStep::Break(()) => return self.replay_tail(env, opening),
            }
        }

        self.yield_before(env, OpenTask::WalkLog)
    }

    /// Takes the wanted block, which is empty if it cannot be read.
    fn take_block(&mut self, opening: &mut Opening, bytes: &[u8]) -> Result<WalkStep, OpenError> {
        let replay = &mut opening.replay;
        if let Some(search) = &mut replay.search {
            return match search.take(bytes) {
                Some(outcome) => self.end_search(opening, outcome),
                None => Ok(WalkStep::Continue(0)),
            };
        }

        let Some(header) = replay.expected.accepts_with_records(bytes) else {
            let mut predecessor = self.log.carried().clone();
            if let Some(last) = replay.pending.back() {
                predecessor.set(last.addr, last.block.as_slice());
            }
            replay.search = Some(GapSearch::new(
                *self.superblock.current(),
                replay.expected,
                replay.expected_block,
                replay.announced_block,
                predecessor,
            ));
            return Ok(WalkStep::Continue(0));
        };

        self.device.note_logged(header.write_backs);
        replay.accept(header, bytes)?;
        Ok(WalkStep::Continue(header.records.into()))
    }

    fn end_search(&mut self, opening: &mut Opening, outcome: GapOutcome) -> Result<WalkStep, OpenError> {
        let replay = &mut opening.replay;
        replay.search = None;
        let error = replay.gap_error.take();

        match outcome {
            GapOutcome::Restored(bytes) if replay.restored.len() < RESTORED_MAX => {
                let step = self.take_block(opening, &bytes)?;
                opening.replay.restored.extend(opening.replay.pending.back().cloned());
                return Ok(step);
            }
            GapOutcome::End if error.is_none() => return Ok(WalkStep::Break(())),
            // The unreadable block may hold an acknowledged commit.
            GapOutcome::End | GapOutcome::Restored(_) => {}
            GapOutcome::Lost { last } => replay.durable = replay.durable.max(last),
        }

        self.tolerate_loss(opening, DamagedPart::Log, opening.replay.expected_block, error)
            .map(WalkStep::Break)
    }

    /// The chain has ended. Commits that nothing names as durable count if their data is whole.
    fn replay_tail(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        while !opening.replay.pending.is_empty() {
            opening.replay.list_unverified();
            if self.options.planted.has(Bug::AcceptTornCommit) {
                opening.replay.unverified.clear();
            }

            if let Some(extent) = opening.replay.next_unverified() {
                return self.open_read(env, OpenOp::TailData, extent);
            }
            self.apply_pending(opening)?;
        }

        self.begin_tree(env, opening)
    }

    pub(crate) fn tail_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        match &read {
            Ok(buf) => {
                opening.retries.reset();
                if !opening.replay.verify(buf.as_slice()) {
                    return self.cut_tail(env, opening);
                }
            }
            Err(_) if opening.retries.take() => {}
            Err(error) => {
                // Data that cannot be read may or may not be that of an acknowledged commit.
                self.tolerate_loss(opening, DamagedPart::Log, opening.replay.next_block, Some(*error))?;
                return self.cut_tail(env, opening);
            }
        }

        if let Some(extent) = opening.replay.next_unverified() {
            return self.open_read(env, OpenOp::TailData, extent);
        }

        self.apply_pending(opening)?;
        self.replay_tail(env, opening)
    }

    /// Ends the log before the first pending commit.
    fn cut_tail(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        opening.report.cut = opening.replay.pending.len() as u64;
        opening.replay.pending.clear();
        opening.replay.unverified.clear();
        self.begin_tree(env, opening)
    }
}

/// Applying commits.
impl SliceStore {
    fn apply_pending(&mut self, opening: &mut Opening) -> Result<(), OpenError> {
        let Opening { replay, report, .. } = opening;
        let Some(commit) = replay.pending.pop_front().or_bug() else { return Ok(()) };
        let header = commit.header;
        holds(header.number == replay.last + 1);

        let mut has_changes = false;
        for (nth, record) in (1..).zip(commit.records(self.device.blocks())) {
            has_changes |= !record.is_repeated();
            if self.options.planted.has(Bug::LoseLastRecord) && nth > 1 && nth == header.records {
                break;
            }

            self.replay(&record, header.number, commit.addr)?;
            report.records += 1;
        }

        if self.options.planted.has(Bug::ApplyRecordTwice)
            && let Some(record) =
                std::mem::replace(&mut replay.planted_record, commit.records(self.device.blocks()).next())
            && self.objects.index().presence(record.slot) != Presence::Absent
        {
            self.replay(&record, header.number, commit.addr)?;
        }

        report.commits += 1;
        replay.last = header.number;
        replay.next_block = header.next;
        replay.after_next_block = header.after_next;
        if has_changes {
            replay.last_change = header.number;
        }

        self.log.replayed(&header, commit.addr, commit.block.as_slice());
        let only_repeats = header.records > 0 && !has_changes;
        if only_repeats && self.overlays.active().is_empty() {
            self.undecided.add_log_block(commit.addr);
        } else {
            self.overlays.active_mut().add_log_block(commit.addr);
        }
        Ok(())
    }

    /// Lays a record of the commit at `addr` into the overlay. What the object was before is not known yet: `open_page` puts the
    /// page beneath it later.
    pub(crate) fn replay(&mut self, record: &Record, commit: u64, addr: u64) -> Result<(), OpenError> {
        let damaged = OpenError::Damaged { block: addr };
        let Record { slot, object, .. } = *record;
        if slot > self.objects.index().slots() {
            return Err(damaged);
        }

        let fits = match self.objects.index().object(slot) {
            Some(known) => known == object && self.objects.index().presence(slot) != Presence::Absent,
            None if self.objects.index().find(object).is_some() => {
                return Err(OpenError::Duplicate { object });
            }
            None => self.objects.place(slot, object).is_some(),
        };
        if !fits {
            return Err(damaged);
        }

        // A state that becomes stable is not a change, and no longer in flight.
        if record.kind != RecordKind::Stable {
            self.objects.note_replayed(slot);
        }

        self.pages.grow(page_of(slot) + 1);
        self.replay_change(&record.as_ref(), commit).map_err(|Damaged| damaged)
    }

    fn replay_change(&mut self, record: &RecordRef<'_>, commit: u64) -> Result<(), Damaged> {
        let slot = record.slot;
        let (state, emptied) = match record.kind {
            RecordKind::Write => (SlotState::Live, 0),
            RecordKind::Zero => (SlotState::Live, record.mask),
            RecordKind::Replace => (SlotState::Live, !record.mask),
            RecordKind::Delete => (SlotState::Tombstone, u32::MAX),
            RecordKind::Purge => (SlotState::Free, u32::MAX),
            RecordKind::Shard | RecordKind::Stable => return self.replay_shard(record, commit),
        };

        let tentative = self.undecided.take(slot);
        if let Some(tentative) = &tentative {
            self.undecided.forget(tentative);
        }
        if tentative.is_some() || self.objects.index().is_coded(slot) {
            // Of these records only deletions and purges apply to a shard.
            if state == SlotState::Live {
                return Err(Damaged);
            }
            self.objects.replay_stable(slot, ShardState::default());
        }

        let head = self.touch_replayed(record, commit);
        record.each_block(|block, addr, crc| {
            self.overlays.active_mut().lay(head, block, BlockRef { addr, crc })
        });
        for block in blocks(emptied) {
            self.overlays.active_mut().lay(head, block, BlockRef::default());
        }

        if state == SlotState::Free {
            self.objects.replay_purge(slot, self.overlays.active_mut().purged_mut());
        } else {
            self.objects.index_replica(slot, state, record.version, 0);
        }
        Ok(())
    }

    /// Until a shard's page is read, the index has its stable state as far as the log knows it.
    fn replay_shard(&mut self, record: &RecordRef<'_>, commit: u64) -> Result<(), Damaged> {
        let former = self.undecided.take(record.slot);
        let Some(part) = record.shard else {
            let settled = former.filter(|state| state.version == record.version).ok_or(Damaged)?;
            self.replay_stable(record, commit, &settled);
            return Ok(());
        };

        if part.settles {
            self.replay_stable(record, commit, &former.ok_or(Damaged)?);
        } else if let Some(former) = &former {
            self.undecided.forget(former);
        }

        let state = self.undecided.make(record, part, ShardState::default());
        if part.is_stable {
            self.replay_stable(record, commit, &state);
            return Ok(());
        }

        if !part.is_repeated {
            self.touch_replayed(record, commit);
        }
        self.undecided.insert(state);
        Ok(())
    }

    /// Moves a state of a shard into the overlay.
    fn replay_stable(&mut self, record: &RecordRef<'_>, commit: u64, state: &Tentative) {
        let head = self.touch_replayed(record, commit);
        for (block, place) in self.undecided.blocks_of(state) {
            self.overlays.active_mut().lay(head, block, place);
        }

        for block in blocks(state.part.gone) {
            self.overlays.active_mut().lay(head, block, BlockRef::default());
        }

        if state.part.live.is_none() {
            self.overlays.active_mut().removals_mut().add(commit);
        }

        self.objects.replay_stable(record.slot, state.held());
        self.undecided.forget(state);
    }

    /// `Overlay::touch` for a commit that is durable, so that no read waits for it.
    fn touch_replayed(&mut self, record: &RecordRef<'_>, commit: u64) -> u32 {
        self.overlays.active_mut().touch(record, PagedState::ABSENT, commit, commit, 0)
    }
}
