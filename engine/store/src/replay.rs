//! Replay: the log, from the checkpoint to its end, into the overlay.
//!
//! Commits are read in windows of neighbouring blocks, since the next one mostly lies after the data of the one
//! before. A commit waits until one after it names it as durable; those that nothing names so are verified with
//! their data at the end. Where the chain breaks, `gap` says whether it goes on.

use std::ops::{ControlFlow, Range};

use reactor::{DiskError, Env, IoBuf};
use wire::crc::is_as_written;
use wire::layers::blocks;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, block_crc};

use crate::anchor::Anchor;
use crate::commit::{CommitHeader, Record, RecordKind, Records};
use crate::gap::{Outcome, Search};
use crate::open::{LOG, Opening, TAIL, WALK};
use crate::page::{BlockRef, Paged, SLOTS_PER_PAGE, SlotState, WHITEOUT};
use crate::planted::Bug;
use crate::salvage::{DamagedPart, READ_TRIES};
use crate::store::SliceStore;
use crate::tentative::ShardState;
use crate::types::*;
use crate::undecided::Tentative;

/// Blocks of the log read at a time: one read of 256 KiB, as each waits for the one before.
pub(crate) const WINDOW_BLOCKS: u64 = 64;
/// Records of the log decoded or replayed in one step, each counted once for both: half a millisecond.
const RECORDS_STEP: usize = 1024;

/// Commits that one opening restores. Each may take a walk through the whole log.
const RESTORED_MAX: usize = 64;

/// A commit that the walk has accepted and replay has not applied.
#[derive(Clone)]
pub(crate) struct Pending {
    pub(crate) header: CommitHeader,
    pub(crate) addr: u64,
    pub(crate) block: IoBuf,
}

impl Opening {
    /// The block of the log that is to be looked at next.
    fn wanted(&self) -> u64 {
        self.search.as_ref().map_or(self.at, |search| search.at)
    }
}

impl SliceStore {
    fn next_window(&self, o: &Opening) -> Range<u64> {
        let wanted = o.wanted();
        match &o.search {
            _ if o.one_by_one.contains(&wanted) => wanted..wanted + 1,
            Some(search) => search.window(),
            None => wanted..self.superblock.device_of(wanted).end.min(wanted + WINDOW_BLOCKS),
        }
    }

    pub(crate) fn read_window(&mut self, env: &mut dyn Env, o: &mut Opening) {
        let window = self.next_window(o);
        o.window_start = window.start;
        self.open_read(env, LOG, 0, window.start, window.end - window.start);
    }

    /// A window is read block by block, and a block of the chain several times, before the walk goes on without it.
    pub(crate) fn window_failed(
        &mut self,
        env: &mut dyn Env,
        o: &mut Opening,
        error: DiskError,
    ) -> Result<(), OpenError> {
        if !o.one_by_one.contains(&o.wanted()) {
            o.one_by_one = self.next_window(o);
        } else if o.tries < READ_TRIES && o.search.as_ref().is_none_or(Search::follows_chain) {
            o.tries += 1;
        } else {
            o.tries = 0;
            if o.search.is_none() {
                o.gap_error = Some(error);
            }
            if self.take_block(o, &[])?.is_break() {
                return self.next_tail(env, o);
            }
        }
        self.read_window(env, o);
        Ok(())
    }

    /// Walks the chain as far as this window shows it, some records at a time.
    pub(crate) fn walk_log(&mut self, env: &mut dyn Env, o: &mut Opening) -> Result<(), OpenError> {
        let Some(buf) = o.window.take() else { return Ok(()) };
        let mut records = 0;
        loop {
            if records >= RECORDS_STEP {
                o.window = Some(buf);
                self.pause(env, WALK);
                return Ok(());
            }
            if let Some(durable) = o.pending.front().filter(|p| p.header.number <= o.durable) {
                records += usize::from(durable.header.records);
                self.apply_pending(o)?;
                continue;
            }
            let Some(at) =
                o.wanted().checked_sub(o.window_start).filter(|at| (*at as usize) < buf.len() / BLOCK_BYTES)
            else {
                self.read_window(env, o);
                return Ok(());
            };
            let block = buf.slice(at as usize * BLOCK_BYTES, BLOCK_BYTES);
            match self.take_block(o, block.as_slice())? {
                ControlFlow::Continue(decoded) => records += decoded,
                ControlFlow::Break(()) => return self.next_tail(env, o),
            }
        }
    }

    /// Takes the wanted block, which is empty if it cannot be read. Continues with the number of its records, or ends the log.
    fn take_block(&mut self, o: &mut Opening, bytes: &[u8]) -> Result<ControlFlow<(), usize>, OpenError> {
        if let Some(search) = o.search.as_mut() {
            return search
                .take(bytes)
                .map_or(Ok(ControlFlow::Continue(0)), |outcome| self.end_search(o, outcome));
        }

        let Some(header) = o.expect.accepts_with_records(bytes) else {
            let mut predecessor = self.log.carried.clone();
            if let Some(last) = o.pending.back() {
                predecessor.set(last.addr, last.block.as_slice());
            }
            o.search = Some(Search::new(self.superblock, o.expect, o.at, predecessor));
            return Ok(ControlFlow::Continue(0));
        };

        o.durable = o.durable.max(header.durable);
        self.pair.iter_mut().for_each(|pair| pair.note_logged(header.write_backs));
        // The window's memory would be held by a slice of it: keep a copy while the commit waits.
        let block = IoBuf::copy_of(bytes).map_err(|_| OpenError::Disk(DiskError::Io(0)))?;
        o.pending.push_back(Pending { header, addr: o.at, block });
        o.expect.number += 1;
        o.at = header.next;
        Ok(ControlFlow::Continue(header.records.into()))
    }

    fn end_search(&mut self, o: &mut Opening, outcome: Outcome) -> Result<ControlFlow<(), usize>, OpenError> {
        o.search = None;
        let error = o.gap_error.take();
        match outcome {
            Outcome::Restored(bytes) if o.restored.len() < RESTORED_MAX => {
                let flow = self.take_block(o, &bytes)?;
                o.restored.extend(o.pending.back().cloned());
                return Ok(flow);
            }
            Outcome::End if error.is_none() => return Ok(ControlFlow::Break(())),
            // The unreadable block may hold an acknowledged commit.
            Outcome::End | Outcome::Restored(_) => {}
            Outcome::Lost { last } => o.durable = o.durable.max(last),
        }
        self.do_without(o, DamagedPart::Log, o.at, error).map(ControlFlow::Break)
    }

    fn apply_pending(&mut self, o: &mut Opening) -> Result<(), OpenError> {
        let Some(pending) = o.pending.pop_front() else { return Ok(()) };
        let again = if self.options.planted.has(Bug::ApplyRecordTwice) { o.twice.take() } else { None };
        let count = pending.header.records;
        let lost = self.options.planted.has(Bug::LoseLastRecord) && count > 1;
        let records = Records::new(pending.block.as_slice(), &pending.header, self.blocks);
        let mut repeats = count > 0;
        for (i, record) in records.flatten().enumerate() {
            repeats &= record.is_repeated();
            if i == 0 {
                o.twice = Some(record);
            }
            if lost && i + 1 == usize::from(count) {
                break;
            }
            self.replay(&record, pending.header.number, pending.addr)?;
            o.report.records += 1;
        }
        if let Some(record) = again
            && self.index.presence(record.slot) != Presence::Absent
        {
            self.replay(&record, pending.header.number, pending.addr)?;
        }
        o.report.commits += 1;
        o.last = pending.header.number;
        o.next = pending.header.next;
        self.log.carried.set(pending.addr, pending.block.as_slice());
        if count > 0 {
            self.log.anchor = Anchor { commit: o.last, block: pending.addr, next: o.next };
        }
        if count > 0 && !repeats {
            o.last_change = o.last;
        }
        if repeats && self.active.is_empty() {
            self.undecided.log_blocks.push(pending.addr);
        } else {
            self.active.log_blocks.push(pending.addr);
        }
        Ok(())
    }

    /// Lays a record into the overlay. What the object was before is not known yet: `open_page` puts the
    /// page beneath it later.
    pub(crate) fn replay(&mut self, record: &Record, number: u64, addr: u64) -> Result<(), OpenError> {
        let damaged = Err(OpenError::Damaged { block: addr });
        let slot = record.slot;
        if slot > self.index.slots() {
            return damaged;
        }
        match self.index.object(slot) {
            None => {
                if self.index.find(record.object).is_some() {
                    return Err(OpenError::Duplicate { object: record.object });
                }
                if self.index.place(slot, record.object).is_none() {
                    return damaged;
                }
            }
            Some(object) => {
                if object != record.object || self.index.presence(slot) == Presence::Absent {
                    return damaged;
                }
            }
        }
        self.table.grow(slot / SLOTS_PER_PAGE as u32 + 1);
        let (state, emptied) = match record.kind {
            RecordKind::Write => (SlotState::Live, 0),
            RecordKind::Zero => (SlotState::Live, record.mask),
            RecordKind::Replace => (SlotState::Live, !record.mask),
            RecordKind::Delete => (SlotState::Tombstone, u32::MAX),
            RecordKind::Purge => (SlotState::Free, u32::MAX),
            RecordKind::Shard | RecordKind::Stable => {
                return self.replay_shard(record, number).map_or(damaged, Ok);
            }
        };
        if self.undecided.take(slot).map(|state| self.undecided.forget(&state)).is_some()
            || self.index.is_coded(slot)
        {
            if state == SlotState::Live {
                return damaged;
            }
            self.index.set_held(slot, ShardState::default(), false);
        }
        let head = self.active.touch(&record.as_ref(), Paged::ABSENT, number, number, 0);
        let mut lay = |block: usize, to: BlockRef| self.active.lay(head, block, to);
        record.as_ref().each_block(|block, addr, crc| lay(block, BlockRef { addr, crc }));
        for block in (0..OBJECT_BLOCKS).filter(|b| emptied >> b & 1 == 1) {
            lay(block, BlockRef::default());
        }
        if state == SlotState::Free {
            self.index.remove(slot, &mut self.active.purged);
        } else {
            self.index.set(slot, state, record.version, 0);
        }
        Ok(())
    }

    /// The same for a shard. Until its page is read, the index has its stable state as far as the log tells it.
    fn replay_shard(&mut self, record: &Record, number: u64) -> Option<()> {
        let (record, former) = (record.as_ref(), self.undecided.take(record.slot));
        let settle = |store: &mut Self, state: &Tentative| {
            let head = store.active.touch(&record, Paged::ABSENT, number, number, 0);
            state.blocks(&store.undecided.lists).for_each(|(block, to)| store.active.lay(head, block, to));
            blocks(state.part.gone).for_each(|block| store.active.lay(head, block, BlockRef::default()));
            store.active.has_removals |= state.part.live.is_none();
            store.index.set_held(record.slot, state.held(), false);
            store.undecided.forget(state);
        };
        let Some(part) = record.shard else {
            settle(self, &former.filter(|state| state.version == record.version)?);
            return Some(());
        };
        match former {
            _ if part.settles => settle(self, &former?),
            Some(former) => self.undecided.forget(&former),
            None => {}
        }
        let state = self.undecided.make(&record, part, ShardState::default());
        if part.is_stable {
            settle(self, &state);
            return Some(());
        }
        if !part.is_repeated {
            self.active.touch(&record, Paged::ABSENT, number, number, 0);
        }
        self.undecided.insert(state);
        Some(())
    }

    /// The chain has ended. Commits that nothing names as durable count if their data is whole.
    fn next_tail(&mut self, env: &mut dyn Env, o: &mut Opening) -> Result<(), OpenError> {
        while let Some(pending) = o.pending.front() {
            if pending.header.number > o.durable && !self.options.planted.has(Bug::AcceptTornCommit) {
                let records = Records::new(pending.block.as_slice(), &pending.header, self.blocks);
                for record in records.flatten().filter(|record| !record.is_repeated()) {
                    record.as_ref().each_block(|_, addr, crc| {
                        o.verify.extend((addr != WHITEOUT).then_some((addr, crc)))
                    });
                }
            }
            if !o.verify.is_empty() {
                self.read_tail(env, o);
                return Ok(());
            }
            self.apply_pending(o)?;
        }
        self.begin_tree(env, o)
    }

    fn read_tail(&mut self, env: &mut dyn Env, o: &mut Opening) {
        let first = o.verify.front().map_or(2, |v| v.0);
        let n = o
            .verify
            .iter()
            .zip(first..first + WINDOW_BLOCKS)
            .take_while(|((addr, _), expected)| addr == expected)
            .count();
        self.open_read(env, TAIL, 0, first, n as u64);
    }

    /// Data that cannot be read may or may not be that of an acknowledged commit.
    pub(crate) fn tail_failed(
        &mut self,
        env: &mut dyn Env,
        o: &mut Opening,
        error: DiskError,
    ) -> Result<(), OpenError> {
        if o.tries < READ_TRIES {
            o.tries += 1;
            self.read_tail(env, o);
            return Ok(());
        }

        self.do_without(o, DamagedPart::Log, o.next, Some(error))?;
        self.cut_tail(env, o)
    }

    fn cut_tail(&mut self, env: &mut dyn Env, o: &mut Opening) -> Result<(), OpenError> {
        o.report.cut = o.pending.len() as u64;
        o.pending.clear();
        o.verify.clear();
        self.begin_tree(env, o)
    }

    pub(crate) fn open_tail(
        &mut self,
        env: &mut dyn Env,
        o: &mut Opening,
        buf: &IoBuf,
    ) -> Result<(), OpenError> {
        for block in buf.as_slice().chunks(BLOCK_BYTES) {
            let Some((_, crc)) = o.verify.pop_front() else { break };
            if !is_as_written(block_crc(block), crc) {
                return self.cut_tail(env, o);
            }
        }
        if !o.verify.is_empty() {
            self.read_tail(env, o);
            return Ok(());
        }
        self.apply_pending(o)?;
        self.next_tail(env, o)
    }
}
