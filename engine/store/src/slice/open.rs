//! Opening: superblock, log, page map, pages; then a new incarnation.
//!
//! The log is walked first (`replay`), into the overlay, without touching the index of free space; then every page is
//! read once (`load`) and what the overlay says is laid over it, so that exactly the blocks in use are marked, each
//! once. The time is linear in what is stored. At the end the device is flushed (what replay has seen may
//! have been in a volatile cache only) and all superblock copies name a new incarnation and the last valid
//! commit: nothing left over from past the log's end can ever be taken for valid again.
//!
//! # Invariants
//!
//! - Nothing is written before all has been read, so a slice that is found damaged stays as it was.
//! - What the disk holds is never trusted: a contradiction in it is an `OpenError`, not a broken invariant.

use reactor::invariant::impossible;
use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::{BLOCK_BYTES, Layer, OBJECT_BLOCKS, ObjectId, Version};

use crate::alloc::Extent;
use crate::commit::ShardPart;
use crate::page::{BlockRef, PagedState, SLOTS_PER_PAGE, Slot, SlotState, WHITEOUT, page_of, slots_of};
use crate::planted::Bug;
use crate::shard_state::ShardState;
use crate::slice::device::queue::{OpKind, OpenOp, OpenTask};
use crate::slice::incarnation::SuperSearch;
use crate::slice::objects::stacks::BlockMasks;
use crate::slice::pages::load::Loading;
use crate::slice::replay::{PendingCommit, Replay};
use crate::slice::salvage::{ReadRetries, Salvage};
use crate::slice::store::SliceStore;
use crate::slice::tentative::Stability;
use crate::slice::undecided::Tentative;
use crate::types::*;

/// Blocks of the log marked as used in one step.
const LOG_BLOCKS_STEP: usize = 16_384;
/// Pages made room for in one step: some 0.4 MiB of index, which the kernel gives page by page, half a millisecond.
const GROW_PAGES_STEP: u32 = 2048;

/// The stages of an opening, and what they share.
#[derive(Default)]
pub(crate) struct Opening {
    pub(crate) superblocks: SuperSearch,
    pub(crate) replay: Replay,
    pub(crate) loading: Loading,
    pub(crate) salvage: Salvage,
    pub(crate) retries: ReadRetries,
    pub(crate) report: OpenReport,
    /// Blocks of the log that are marked as used.
    marked: usize,
}

impl SliceStore {
    pub(crate) fn start_opening(&mut self, env: &mut dyn Env) {
        self.lifecycle.keep_opening(Box::default());

        if let Err(why) = self.read_superblocks(env) {
            self.open_failed(why);
        }
    }

    pub(crate) fn open_read(
        &mut self,
        env: &mut dyn Env,
        step: OpenOp,
        extent: Extent,
    ) -> Result<(), OpenError> {
        let buf = Self::buffer(env, extent.bytes())?;
        self.submit(
            env,
            OpKind::Open(step),
            DiskOp::Read { offset: self.device.offset_of(extent.start), buf },
        );
        Ok(())
    }

    /// Continues with a task after the others on this core have had their turn. Only a completion brings the store back, and every
    /// device has its first block. What that holds is not wanted, so it need not be readable.
    pub(crate) fn yield_before(&mut self, env: &mut dyn Env, task: OpenTask) -> Result<(), OpenError> {
        self.open_read(env, OpenOp::Yield(task), Extent::block(0))
    }

    pub(crate) fn open_failed(&mut self, why: OpenError) {
        if !self.lifecycle.is_opening() {
            return;
        }

        tracing::warn!(slice = self.device.slice().0, error = %why, "slice does not open");
        self.lifecycle.fail_opening(match &why {
            OpenError::Disk(error) => StoreError::Failed(*error),
            OpenError::NoSpace => StoreError::NoSpace,
            _ => StoreError::Damaged,
        });
        self.events.push_back(StoreEvent::Opened(Err(why)));
    }

    pub(crate) fn opening_event(
        &mut self,
        env: &mut dyn Env,
        step: OpenOp,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        // The opening may have failed, or the store been closed, while this was in flight.
        let Some(mut opening) = self.lifecycle.take_opening() else { return };

        let done = match op {
            DiskOp::Read { buf, .. } => self.opening_read(env, &mut opening, step, result.map(|()| buf)),
            _ => result.map_err(OpenError::Disk).map(|()| self.opening_written(env, &mut opening, step)),
        };

        match done {
            Ok(()) => self.lifecycle.keep_opening(opening),
            Err(why) => self.open_failed(why),
        }
    }

    fn opening_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        step: OpenOp,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        match step {
            OpenOp::Superblocks => self.superblocks_read(env, opening, read),
            OpenOp::SuperblockCopy => self.superblock_copy_read(env, opening, read),
            OpenOp::SparePlace => self.spare_place_read(env, opening, read),
            OpenOp::LogWindow => self.window_read(env, opening, read),
            OpenOp::TailData => self.tail_read(env, opening, read),
            OpenOp::ParityMap { copy } => self.parity_map_read(env, opening, copy, read),
            OpenOp::Index { first } => self.span_read(env, opening, first, read),
            OpenOp::Parity => self.parity_read(env, opening, read),
            OpenOp::JournalMap => self.journal_map_read(env, opening, read),
            OpenOp::Yield(task) => self.resume_task(env, opening, task),
            OpenOp::RestoredCommit | OpenOp::Flush => {
                impossible();
                Ok(())
            }
        }
    }

    fn resume_task(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        task: OpenTask,
    ) -> Result<(), OpenError> {
        opening.retries.reset();
        match task {
            OpenTask::GrowIndex => self.grow_index(env, opening),
            OpenTask::WalkLog => self.walk_log(env, opening),
            OpenTask::EmptyPages => self.open_empty_pages(env, opening),
            OpenTask::MarkLog => self.mark_log(env, opening),
        }
    }

    fn opening_written(&mut self, env: &mut dyn Env, opening: &mut Opening, step: OpenOp) {
        match step {
            OpenOp::RestoredCommit => self.write_restored(env, opening),
            OpenOp::Flush => self.begin_incarnation(env, opening),
            _ => impossible(),
        }
    }

    /// Makes room for what the checkpoint holds, a part at a time, before the log is read that refers to it.
    pub(crate) fn grow_index(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        let pages =
            self.pages.table().len().saturating_add(GROW_PAGES_STEP).min(self.superblock.current().pages);
        self.grow_to(pages);

        if pages < self.superblock.current().pages {
            return self.yield_before(env, OpenTask::GrowIndex);
        }
        self.read_window(env, opening)
    }

    fn grow_to(&mut self, pages: u32) {
        self.pages.grow(pages);
        self.objects.grow(pages * SLOTS_PER_PAGE as u32);
    }

    /// The log is replayed. Continues with the index beneath it.
    pub(crate) fn begin_tree(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        self.check_log_end(opening)?;
        self.check_pair(opening)?;
        self.grow_to(self.superblock.current().pages.max(self.pages.table().len()));
        self.read_parity_map(env, opening, 0)
    }

    /// Takes in the objects of a page. One without bytes has only what the log says.
    pub(crate) fn open_page(&mut self, page: u32, bytes: Option<&[u8]>) -> Result<(), OpenError> {
        static EMPTY_PAGE: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

        for (nth, slot) in slots_of(page).enumerate() {
            self.open_slot(slot, Slot::of(bytes.unwrap_or(&EMPTY_PAGE), nth))?;
        }
        Ok(())
    }

    /// The error for a slot whose record makes no sense.
    #[cold]
    fn damaged(&self, slot: u32) -> OpenError {
        OpenError::Damaged { block: self.pages.table().get(page_of(slot)).addr }
    }

    /// Lays what the log says of a slot over its record, and marks the object's blocks as used.
    fn open_slot(&mut self, slot: u32, record: Slot<'_>) -> Result<(), OpenError> {
        let stored = record.state().ok_or_else(|| self.damaged(slot))?.with(record.version());
        let has_tentative = self.undecided.get(slot).is_some();
        let is_logged = has_tentative || self.overlays.active().head(slot).is_some();
        let logged = is_logged.then(|| self.objects.index().presence(slot));

        match (stored, logged) {
            (Presence::Absent, None) => {
                self.objects.add_free_slot(slot);
                return Ok(());
            }
            (Presence::Absent, Some(_)) => {}
            (_, None) => self.place_stored(slot, record.object())?,
            (_, Some(_)) if self.objects.index().object(slot) == Some(record.object()) => {}
            (_, Some(_)) => return Err(self.damaged(slot)),
        }

        let mut blocks = record.blocks();
        for change in self.overlays.active().changes(slot, u32::MAX) {
            blocks[change.block] = change.to;
        }
        let masks = self.use_blocks(&blocks)?;
        self.find_in_front(slot, &blocks);

        let shard = record.shard().map_err(|_| self.damaged(slot))?;
        let paged = PagedState { presence: stored, shard };
        if is_logged {
            self.overlays.active_mut().set_before(slot, paged);
        }

        if self.objects.index().is_coded(slot) || has_tentative || shard.is_some() && !is_logged {
            return self.open_shard(slot, self.stable_state(slot, paged, logged), masks);
        }
        self.open_replica(slot, logged.unwrap_or(stored), masks);
        Ok(())
    }

    /// Enters an object that only its page knows into the index.
    fn place_stored(&mut self, slot: u32, object: ObjectId) -> Result<(), OpenError> {
        if self.objects.index().object(slot).is_some() {
            return Err(self.damaged(slot));
        }
        if self.objects.index().find(object).is_some() {
            return Err(OpenError::Duplicate { object });
        }

        self.objects.place(slot, object).ok_or_else(|| self.damaged(slot))
    }

    fn open_replica(&mut self, slot: u32, presence: Presence, masks: BlockMasks) {
        // The log may have purged the object.
        let Some(version) = presence.version() else { return };
        self.objects.index_replica(slot, SlotState::of(presence), version, masks.written);

        if let Some(object) = self.objects.index().object(slot)
            && object.layer() != Layer::BASE
        {
            self.objects.restack(object, slot, masks.whiteouts);
        }
    }

    /// The stable state of a shard: that of the log, else that of its page.
    fn stable_state(&self, slot: u32, paged: PagedState, logged: Option<Presence>) -> ShardState {
        // A slot that only tentative records have named has no version yet.
        if logged.is_some_and(|logged| logged != Presence::Live(Version::default())) {
            return self.objects.index().held(slot);
        }

        ShardPart { live: paged.shard, ..ShardPart::default() }
            .held(paged.presence.version().unwrap_or_default())
    }

    /// Checks a shard's stable state against its blocks, and puts a tentative state over it if there is one.
    fn open_shard(&mut self, slot: u32, stable: ShardState, masks: BlockMasks) -> Result<(), OpenError> {
        if stable.stored() != masks.written || masks.whiteouts != 0 {
            return Err(self.damaged(slot));
        }
        let object = self.objects.index().object(slot).ok_or_else(|| self.damaged(slot))?;
        self.undecided.count_stable(stable.stored(), 0);

        let Some(state) = self.undecided.take(slot) else {
            self.objects.index_shard(slot, object, stable, Stability::Stable);
            return Ok(());
        };
        if (stable.stored() & !state.part.gone | state.mask) != state.held().stored() {
            return Err(self.damaged(slot));
        }

        let mut own: Vec<u64> = self.undecided.blocks_of(&state).map(|(_, place)| place.addr).collect();
        if self.options.planted.has(Bug::OpeningFreesTentative) {
            own.clear();
        }
        for block in own {
            self.use_block(block)?;
        }

        self.objects.index_shard(slot, object, state.held(), Stability::Tentative);
        self.undecided.insert(Tentative { stable, ..state });
        Ok(())
    }

    pub(crate) fn use_block(&mut self, block: u64) -> Result<(), OpenError> {
        self.use_extent(Extent::block(block))
    }

    fn use_extent(&mut self, extent: Extent) -> Result<(), OpenError> {
        if self.space.mark(extent) { Ok(()) } else { Err(OpenError::DoubleUse { block: extent.start }) }
    }

    /// Marks an object's blocks as used, a run at a time.
    fn use_blocks(&mut self, blocks: &[BlockRef; OBJECT_BLOCKS]) -> Result<BlockMasks, OpenError> {
        let mut masks = BlockMasks::default();
        let mut run = Extent::default();

        for (nth, block) in blocks.iter().enumerate().filter(|(_, block)| block.addr != 0) {
            masks.written |= 1 << nth;
            if block.addr == WHITEOUT {
                masks.whiteouts |= 1 << nth;
            } else if block.addr == run.end() {
                run.len += 1;
            } else {
                self.use_extent(run)?;
                run = Extent::block(block.addr);
            }
        }

        self.use_extent(run)?;
        Ok(masks)
    }

    /// All pages are read. Marks the log's blocks as used, a part at a time.
    pub(crate) fn mark_log(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        let total = self.overlays.active().log_blocks().len();
        let end = total.min(opening.marked + LOG_BLOCKS_STEP);
        for nth in opening.marked..end {
            self.use_block(self.overlays.active().log_blocks()[nth])?;
        }

        opening.marked = end;
        if end < total {
            return self.yield_before(env, OpenTask::MarkLog);
        }

        let mut others = self.undecided.log_blocks().to_vec();
        others.extend(self.pages.parity_map().blocks().chain(self.superblock.current().parity_map.blocks()));
        others.extend(self.superblock.current().spares());
        for block in others {
            self.use_block(block)?;
        }
        self.open_journal(env, opening)
    }

    /// All blocks in use are marked.
    pub(crate) fn finish_marking(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
    ) -> Result<(), OpenError> {
        // The opening raises the generation for the removals in the log, unless an earlier one has.
        self.overlays.active_mut().removals_mut().generation_raised(opening.replay.last());

        self.allow_maps();
        self.resume_log(&opening.replay)?;
        opening.report.objects = self.objects.index().objects();
        self.write_restored(env, opening);
        Ok(())
    }

    /// Puts the restored commits back, one at a time, since their successors may be cut off. Then it flushes.
    fn write_restored(&mut self, env: &mut dyn Env, opening: &mut Opening) {
        let Some(PendingCommit { addr, block, .. }) = opening.replay.pop_restored() else {
            return self.submit(env, OpKind::Open(OpenOp::Flush), DiskOp::Flush);
        };

        tracing::warn!(
            slice = self.device.slice().0,
            block = addr,
            "a bad commit is restored from its successor"
        );
        let write = DiskOp::Write { offset: self.device.offset_of(addr), bufs: vec![block], durable: false };
        self.submit(env, OpKind::Open(OpenOp::RestoredCommit), write);
    }
}
