//! Opening: superblock, log, page map, pages; then a new incarnation.
//!
//! The log is walked first (`replay`), into the overlay, without touching the index of free space; then every page is
//! read once (`load`) and what the overlay says is laid over it, so that exactly the blocks in use are marked, each
//! once. The time is linear in what is stored. At the end the device is flushed (what replay has seen may
//! have been in a volatile cache only) and both superblock copies name a new incarnation and the last valid
//! commit: nothing left over from past the log's end can ever be taken for valid again.

use std::collections::VecDeque;
use std::ops::Range;

use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, Version};

use crate::alloc::Run;
use crate::commit::{Expect, Record, ShardPart};
use crate::gap::Search;
use crate::load::Loading;
use crate::memory::page_of;
use crate::page::{BlockRef, Paged, SLOTS_PER_PAGE, Slot, SlotState};
use crate::planted::Bug;
use crate::replay::Pending;
use crate::store::{OpKind, SliceStore, StoreState};
use crate::tentative::{ShardState, Stability};
use crate::types::*;
use crate::undecided::Tentative;

/// Blocks of the log marked as used in one step.
const LOG_BLOCKS_STEP: usize = 16_384;
/// Pages made room for in one step: some 0.4 MiB of index, which the kernel gives page by page, half a millisecond.
const GROW_PAGES_STEP: u32 = 2048;

/// Both copies of the superblock, and one alone.
const SUPER: u32 = 0;
pub(crate) const SUPER_COPY: u32 = 10;
pub(crate) const LOG: u32 = 1;
pub(crate) const TAIL: u32 = 2;
pub(crate) const INDEX: u32 = 3;
const RESTORE: u32 = 4;
const FLUSH: u32 = 5;
pub(crate) const EMPTY: u32 = 6;
const GROW: u32 = 7;
pub(crate) const WALK: u32 = 8;
const END: u32 = 9;
pub(crate) const PARITY: u32 = 11;

/// Whether a read is there for its completion only: see `pause`.
fn is_pause(a: u32) -> bool {
    matches!(a, EMPTY | GROW | WALK | END)
}

/// The state of an opening.
#[derive(Default)]
pub(crate) struct Opening {
    pub(crate) expect: Expect,
    /// Where the next commit is expected.
    pub(crate) at: u64,
    /// The part of the log that was read last, and where it begins.
    pub(crate) window: Option<IoBuf>,
    pub(crate) window_start: u64,
    /// Blocks that could not be read together: beside the log lies what nobody needs.
    pub(crate) one_by_one: Range<u64>,
    /// The first superblock copy, where each had to be read alone; what kept it from being read.
    pub(crate) first_copy: Option<Result<IoBuf, DiskError>>,
    pub(crate) durable: u64,
    pub(crate) pending: VecDeque<Pending>,
    /// Data of the first pending commit still to be verified.
    pub(crate) verify: VecDeque<(u64, u32)>,
    pub(crate) twice: Option<Record>,
    /// Reads of the log that have failed in a row.
    pub(crate) tries: u8,
    /// The chain has broken: the search past that, and the error if the commit's block is unreadable.
    pub(crate) search: Option<Search>,
    pub(crate) gap_error: Option<DiskError>,
    /// Commits that were restored from their successors, and have yet to be written back.
    pub(crate) restored: Vec<Pending>,
    /// What is damaged may be dropped (`salvage`).
    pub(crate) salvages: bool,
    pub(crate) has_lost_commits: bool,
    pub(crate) unreadable_blocks: u32,
    pub(crate) loading: Loading,
    /// Blocks of the log that are marked as used.
    marked: usize,
    pub(crate) report: OpenReport,
    /// Where the log goes on.
    pub(crate) next: u64,
    pub(crate) last: u64,
    /// The last commit that does more than repeat tentative records.
    pub(crate) last_change: u64,
    pub(crate) superblocks: u8,
}

impl SliceStore {
    pub(crate) fn start_opening(&mut self, env: &mut dyn Env) {
        let expect =
            Expect { slice: self.geometry.slice, number: 0, incarnation: 0, cut: 0, blocks: self.blocks };
        self.opening = Some(Box::new(Opening { expect, ..Opening::default() }));
        if self.pair.is_some() { self.read_count(env) } else { self.read_supers(env) }
    }

    pub(crate) fn read_supers(&mut self, env: &mut dyn Env) {
        self.open_read(env, SUPER, 0, 0, 2);
    }

    pub(crate) fn open_read(&mut self, env: &mut dyn Env, a: u32, b: u32, block: u64, blocks: u64) {
        let Some(buf) = Self::buffer(env, blocks as usize * BLOCK_BYTES) else {
            self.open_failed(OpenError::Disk(DiskError::Io(0)));
            return;
        };
        let op = DiskOp::Read { offset: self.byte_of(block), buf };
        self.submit(env, OpKind::Open { a, b }, op);
    }

    /// Comes back in a step of its own: the others on this core have their turn first. Only a completion brings
    /// the store back, and every device has its first block. What it holds is not wanted, so it need not be readable.
    pub(crate) fn pause(&mut self, env: &mut dyn Env, then: u32) {
        self.open_read(env, then, 0, 0, 1);
    }

    pub(crate) fn open_failed(&mut self, why: OpenError) {
        if self.life != StoreState::Opening {
            return;
        }
        tracing::warn!(slice = self.geometry.slice.0, error = %why, "slice does not open");
        self.opening = None;
        self.life = StoreState::Failed(match &why {
            OpenError::Disk(error) => StoreError::Failed(*error),
            OpenError::NoSpace => StoreError::NoSpace,
            _ => StoreError::Damaged,
        });
        self.events.push_back(StoreEvent::Opened(Err(why)));
    }

    pub(crate) fn opening_event(
        &mut self,
        env: &mut dyn Env,
        a: u32,
        b: u32,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        let Some(mut o) = self.opening.take() else { return };
        let done = match (a, op) {
            (SUPER_COPY, DiskOp::Read { buf, .. }) => self.open_super_copy(env, &mut o, result.map(|()| buf)),
            (INDEX, DiskOp::Read { buf, .. }) => self.span_read(env, &mut o, b, result.map(|()| buf)),
            (PARITY, DiskOp::Read { buf, .. }) => self.parity_read(env, &mut o, result.map(|()| buf)),
            (_, op) => match result {
                Err(error) if !is_pause(a) => self.read_otherwise(env, &mut o, a, error),
                _ => self.opening_read(env, &mut o, a, op),
            },
        };
        match done {
            Ok(()) => self.opening = Some(o),
            Err(why) => self.open_failed(why),
        }
    }

    /// What was read together can perhaps be read apart, as far as it is needed.
    fn read_otherwise(
        &mut self,
        env: &mut dyn Env,
        o: &mut Opening,
        a: u32,
        error: DiskError,
    ) -> Result<(), OpenError> {
        match a {
            SUPER => self.open_read(env, SUPER_COPY, 0, 0, 1),
            LOG => return self.window_failed(env, o, error),
            TAIL => return self.tail_failed(env, o, error),
            _ => return Err(OpenError::Disk(error)),
        }
        Ok(())
    }

    fn opening_read(
        &mut self,
        env: &mut dyn Env,
        o: &mut Opening,
        a: u32,
        op: DiskOp,
    ) -> Result<(), OpenError> {
        o.tries = 0;
        match (a, op) {
            (SUPER, DiskOp::Read { buf, .. }) => {
                let (first, second) = buf.as_slice().split_at_checked(BLOCK_BYTES).unwrap_or_default();
                self.open_super(env, o, first, second)
            }
            (LOG, DiskOp::Read { buf, .. }) => {
                o.window = Some(buf);
                self.walk_log(env, o)
            }
            (WALK, _) => self.walk_log(env, o),
            (TAIL, DiskOp::Read { buf, .. }) => self.open_tail(env, o, &buf),
            (EMPTY, _) => self.open_empty_pages(env, o),
            (RESTORE, _) => {
                self.write_restored(env, o);
                Ok(())
            }
            (GROW, _) => {
                self.make_place(env, o);
                Ok(())
            }
            (END, _) => self.end_of_pages(env, o),
            (FLUSH, _) => {
                self.open_incarnation(env, o);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Makes room for what the checkpoint holds, a part at a time, before the log is read that speaks of it.
    pub(crate) fn make_place(&mut self, env: &mut dyn Env, o: &mut Opening) {
        let pages = self.table.len().saturating_add(GROW_PAGES_STEP).min(self.superblock.pages);
        self.table.grow(pages);
        self.index.grow(pages * SLOTS_PER_PAGE as u32);
        if pages < self.superblock.pages {
            self.pause(env, GROW);
        } else {
            self.read_window(env, o);
        }
    }

    pub(crate) fn use_block(&mut self, block: u64) -> Result<(), OpenError> {
        if self.space.mark(Run { start: block, len: 1 }) {
            Ok(())
        } else {
            Err(OpenError::DoubleUse { block })
        }
    }

    /// The log is known; now what lies under it.
    pub(crate) fn begin_tree(&mut self, env: &mut dyn Env, o: &mut Opening) -> Result<(), OpenError> {
        self.check_pair(o)?;
        let pages = self.superblock.pages.max(self.table.len());
        self.table.grow(pages);
        self.index.grow(pages * SLOTS_PER_PAGE as u32);
        self.begin_loading(env, o)
    }

    pub(crate) fn open_page(&mut self, page: u32, bytes: Option<&[u8]>) -> Result<(), OpenError> {
        for i in 0..SLOTS_PER_PAGE {
            let slot = page * SLOTS_PER_PAGE as u32 + i as u32;
            let damaged = OpenError::Damaged { block: self.table.get(page).addr };
            let record = bytes.map(|bytes| Slot::of(bytes, i));
            let state = match &record {
                Some(record) => record.state().ok_or(damaged.clone())?,
                None => SlotState::Free,
            };
            let is_logged = self.active.head(slot).is_some() || self.undecided.get(slot).is_some();
            let logged = is_logged.then(|| self.index.presence(slot));
            if state == SlotState::Free && logged.is_none() {
                self.index.add_free(slot);
                continue;
            }
            if let Some(record) = record.filter(|_| state != SlotState::Free) {
                let object = record.object();
                match (self.index.object(slot), logged.is_some()) {
                    (Some(other), true) if other == object => {}
                    (None, false) => {
                        if self.index.find(object).is_some() {
                            return Err(OpenError::Duplicate { object });
                        }
                        self.index.place(slot, object).ok_or(damaged.clone())?;
                    }
                    _ => return Err(damaged),
                }
            }
            let mut blocks = [BlockRef::default(); OBJECT_BLOCKS];
            if let Some(record) = &record {
                for (i, to) in blocks.iter_mut().enumerate() {
                    *to = record.block(i);
                }
            }
            for change in self.active.changes(slot, u32::MAX) {
                if let Some(to) = blocks.get_mut(change.block) {
                    *to = change.to;
                }
            }
            let (mask, whiteouts) = self.use_blocks(&blocks)?;
            self.find_in_front(slot, &blocks);
            let shard = record.map_or(Ok(None), |record| record.shard()).map_err(|_| damaged.clone())?;
            if let Some(record) = record.filter(|_| is_logged) {
                self.active.set_before(slot, Paged { presence: state.with(record.version()), shard });
            }
            if self.index.is_coded(slot)
                || shard.is_some() && !is_logged
                || self.undecided.get(slot).is_some()
            {
                let version = record.filter(|_| state != SlotState::Free).map(|record| record.version());
                let paged =
                    ShardPart { live: shard, ..ShardPart::default() }.held(version.unwrap_or_default());
                // A slot that only tentative records have named has no version yet.
                let is_known = logged.is_some_and(|logged| logged != Presence::Live(Version::default()));
                let stable = if is_known { self.index.held(slot) } else { paged };
                if stable.stored() != mask || whiteouts != 0 {
                    return Err(damaged);
                }
                self.open_shard(slot, stable)?;
                continue;
            }
            let (state, version) = match (logged, &record) {
                (Some(logged), _) => (SlotState::of(logged), logged.version().unwrap_or_default()),
                (None, Some(record)) => (state, record.version()),
                (None, None) => continue,
            };
            if state != SlotState::Free {
                self.index.set(slot, state, version, mask);
                if let Some(object) =
                    self.index.object(slot).filter(|object| object.layer() != wire::Layer::BASE)
                {
                    self.restack(object, slot, whiteouts);
                }
            }
        }
        Ok(())
    }

    /// Puts a tentative state, if there is one, over the stable one.
    fn open_shard(&mut self, slot: u32, stable: ShardState) -> Result<(), OpenError> {
        let damaged = OpenError::Damaged { block: self.table.get(page_of(slot).0).addr };
        let object = self.index.object(slot).ok_or(damaged.clone())?;
        self.undecided.stable_blocks += u64::from(stable.stored().count_ones());
        let Some(state) = self.undecided.take(slot) else {
            self.index_shard(slot, object, stable, Stability::Stable);
            return Ok(());
        };
        if (stable.stored() & !state.part.gone | state.mask) != state.held().stored() {
            return Err(damaged);
        }
        let own: Vec<_> = state.blocks(&self.undecided.lists).collect();
        for (_, at) in own {
            if !self.options.planted.has(Bug::OpeningFreesTentative) {
                self.use_block(at.addr)?;
            }
        }
        self.index_shard(slot, object, state.held(), Stability::Tentative);
        self.undecided.insert(Tentative { stable, ..state });
        Ok(())
    }

    /// Marks an object's blocks, runs at a time; returns which are written, and the whiteouts among them.
    fn use_blocks(&mut self, blocks: &[BlockRef; OBJECT_BLOCKS]) -> Result<(u32, u32), OpenError> {
        let (mut mask, mut whiteouts) = (0, 0);
        let mut run = Run::default();
        for (i, block) in blocks.iter().enumerate().filter(|(_, b)| b.addr != 0) {
            mask |= 1 << i;
            if block.addr == crate::page::WHITEOUT {
                whiteouts |= 1 << i;
                continue;
            }
            if run.start + run.len == block.addr {
                run.len += 1;
                continue;
            }
            if run.len > 0 && !self.space.mark(run) {
                return Err(OpenError::DoubleUse { block: run.start });
            }
            run = Run { start: block.addr, len: 1 };
        }
        if run.len > 0 && !self.space.mark(run) {
            return Err(OpenError::DoubleUse { block: run.start });
        }
        Ok((mask, whiteouts))
    }

    /// Everything is known: the log's blocks, its end, and a place for what follows.
    pub(crate) fn end_of_pages(&mut self, env: &mut dyn Env, o: &mut Opening) -> Result<(), OpenError> {
        let until = o.marked.saturating_add(LOG_BLOCKS_STEP).min(self.active.log_blocks.len());
        for at in o.marked..until {
            let block = self.active.log_blocks.get(at).copied().unwrap_or_default();
            self.use_block(block)?;
        }
        o.marked = until;
        if until < self.active.log_blocks.len() {
            self.pause(env, END);
            return Ok(());
        }
        for block in self.undecided.log_blocks.clone() {
            self.use_block(block)?;
        }
        for parity in self.superblock.parity.into_iter().filter(|parity| parity.addr != 0) {
            self.use_block(parity.addr)?;
        }
        self.allow_maps();
        self.use_block(o.next)?;
        self.log.head = Run { start: o.next, len: 1 };
        let want = (self.space.free_blocks() / 32).min(1023);
        self.log.head.len += self.space.take_at(o.next + 1, want);
        self.space.set_cursor(self.log.head.start + self.log.head.len);
        self.log.next_number = o.last + 1;
        self.log.durable = o.last;
        self.log.named = o.last;
        o.report.objects = self.index.objects();
        o.restored.retain(|commit| commit.header.number <= o.last);
        self.write_restored(env, o);
        Ok(())
    }

    /// Puts the restored commits back, since their successors may be cut off; then flushes.
    fn write_restored(&mut self, env: &mut dyn Env, o: &mut Opening) {
        let Some(Pending { addr, block, .. }) = o.restored.pop() else {
            return self.submit(env, OpKind::Open { a: FLUSH, b: 0 }, DiskOp::Flush);
        };

        tracing::warn!(
            slice = self.geometry.slice.0,
            block = addr,
            "a bad commit is restored from its successor"
        );
        let write = DiskOp::Write { offset: self.byte_of(addr), bufs: vec![block], durable: false };
        self.submit(env, OpKind::Open { a: RESTORE, b: 0 }, write);
    }
}
