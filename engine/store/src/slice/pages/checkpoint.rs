//! Checkpoints: what the log says goes into the pages, so that the log can be short.
//!
//! At a commit boundary the active overlay becomes the frozen one; when its commits are durable, the pages
//! it touches are merged and written to new places, then the nodes above them and the parity, then (after a flush) the
//! superblock's copies, one after the other. Only then are the old pages, the old nodes and the log
//! blocks free. A cut at any point leaves the former checkpoint and a longer log. A page without objects is not
//! written, nor is a level 0 node without pages.
//!
//! A page is made from its block map and the index, so it is read only where the map is not in memory.
//!
//! Work is done in bounded steps, driven by the completions of its own writes. `checkpoint_policy` says when it begins.
//!
//! # Invariants
//!
//! - The pages hold exactly the state at the checkpoint's last commit, not a newer one: what follows may never become durable. Of
//!   shards they hold the stable state; tentative ones are logged again after that commit (`undecided`).
//! - A phase begins only when all writes of the one before have completed.
//! - The map of a page is pinned from before its merge until its write has completed, so nobody reads the page meanwhile.

use reactor::invariant::{OrBug, holds};
use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::BLOCK_BYTES;

use crate::alloc::Extent;
use crate::generation;
use crate::page::{
    BlockRef, NODE_ENTRIES, PagedState, ROOT_LEVEL, SlotMut, page_of, seal_node, seal_page, slots_of,
};
use crate::planted::Bug;
use crate::slice::device::queue::OpKind;
use crate::slice::overlay::{ChangedObject, Overlay};
use crate::slice::store::SliceStore;
use crate::slot_set::SlotSet;
use crate::superblock::{FEATURE_NAMES_POOLS, FEATURE_SHARDS, FEATURES_OF_LAYERS, SliceSuper};
use crate::types::{Presence, StoreError, StoreEvent};

/// Pages or nodes merged and written in one step: some 100 microseconds of work.
const BATCH: usize = 32;
/// Blocks or slots released in one step.
const RELEASE_STEP: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum CheckpointPhase {
    #[default]
    Idle,
    /// Waits until its commits are durable.
    WaitDurable,
    Pages,
    Nodes {
        level: u8,
    },
    Parity,
    Flush,
    Superblock,
    Release,
}

/// A page that is merged next, or is being written.
#[derive(Clone, Copy)]
struct BatchPage {
    page: u32,
    /// Its map is pinned, or it is new and has none.
    is_ready: bool,
}

#[derive(Clone, Copy, Default)]
struct MergedPage {
    page: u32,
    crc: u32,
}

/// Neighbouring blocks that will be one device write.
pub(crate) struct GatheredWrite {
    pub(crate) start: u64,
    pub(crate) bufs: Vec<IoBuf>,
}

#[derive(Default)]
pub(crate) struct Checkpoint {
    phase: CheckpointPhase,
    /// The last commit that it contains, and the blocks of the next two.
    commit: u64,
    log: u64,
    after_log: u64,
    /// The last commit that it waits for: after its own come those that repeat the tentative records.
    awaited: u64,
    /// Commits with records were made since the opening. A checkpoint without any must not raise the generation.
    has_changes: bool,
    /// The lowest page that has not been in a batch.
    next_page: u32,
    batch: Vec<BatchPage>,
    writes_in_flight: u32,
    /// Blocks that are free once the superblock is durable.
    replaced: Vec<u64>,
    /// By level, the nodes that have yet to be written.
    dirty_nodes: [SlotSet; ROOT_LEVEL as usize + 1],
}

impl Checkpoint {
    pub(crate) fn new() -> Self {
        Self { batch: Vec::with_capacity(BATCH), ..Self::default() }
    }

    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.phase == CheckpointPhase::Idle
    }

    pub(crate) fn has_pages_to_write(&self) -> bool {
        matches!(self.phase, CheckpointPhase::WaitDurable | CheckpointPhase::Pages)
    }

    /// Whether a store may close without waiting for it.
    pub(crate) fn may_be_dropped(&self) -> bool {
        matches!(self.phase, CheckpointPhase::Idle | CheckpointPhase::Pages) && self.writes_in_flight == 0
    }

    /// Whether it reads or writes this page now.
    pub(crate) fn wants_page(&self, page: u32) -> bool {
        self.phase == CheckpointPhase::Pages && self.batch.iter().any(|entry| entry.page == page)
    }

    /// Blocks that its end will free.
    pub(crate) fn old_blocks(&self) -> u64 {
        self.replaced.len() as u64
    }

    fn enter(&mut self, phase: CheckpointPhase) {
        holds(self.writes_in_flight == 0);
        self.phase = phase;
    }

    fn fill_batch(&mut self, frozen: &Overlay) {
        while self.batch.len() < BATCH
            && let Some(page) = frozen.next_page(self.next_page)
        {
            self.batch.push(BatchPage { page, is_ready: false });
            self.next_page = page + 1;
        }
    }

    /// Frees a block of the former checkpoint at the end of this one. Block 0 stands for none.
    pub(crate) fn retire(&mut self, block: u64) {
        if block != 0 {
            self.replaced.push(block);
        }
    }

    /// Marks the node of this level that names `child`. There is none above the root.
    fn mark_parent(&mut self, level: u8, child: u32) {
        if let Some(nodes) = self.dirty_nodes.get_mut(usize::from(level)) {
            nodes.insert(child / NODE_ENTRIES as u32);
        }
    }

    fn take_dirty_node(&mut self, level: u8) -> Option<u32> {
        self.dirty_nodes.get_mut(usize::from(level))?.take_lowest()
    }
}

impl SliceStore {
    /// The last commit that the pages have, or are about to have.
    pub(crate) fn last_checkpointed(&self) -> u64 {
        self.superblock.current().checkpoint.max(self.pages.checkpoint.commit)
    }

    pub(crate) fn start_checkpoint(&mut self, env: &mut dyn Env) {
        holds(self.pages.checkpoint.is_idle() && self.overlays.frozen().is_empty());
        self.seal_commit();
        if !self.lifecycle.is_running() {
            return;
        }
        self.reserve_index_zone();

        self.pages.checkpoint.enter(CheckpointPhase::WaitDurable);
        self.pages.checkpoint.has_changes = self.log.has_records();
        self.pages.checkpoint.commit = self.log.last_begun();
        self.pages.checkpoint.log = self.log.next_block();
        self.pages.checkpoint.after_log = self.log.other_lane().start;
        self.pages.checkpoint.next_page = 0;
        self.overlays.freeze();

        self.repeat_tentative(env);
        self.pages.checkpoint.awaited = self.log.last_begun();
        if self.options.planted.has(Bug::CheckpointTooEarly) {
            self.pages.checkpoint.awaited = 0;
        }
    }

    /// Does what can be done now without waiting for the device. A checkpoint that cannot continue fails the store.
    #[inline]
    pub(crate) fn step_checkpoint(&mut self, env: &mut dyn Env) {
        if self.pages.checkpoint.is_idle()
            || self.pages.checkpoint.writes_in_flight > 0
            || !self.lifecycle.is_running()
        {
            return;
        }

        if let Err(error) = self.step_phase(env) {
            self.fail(error);
        }
    }

    #[inline(never)]
    fn step_phase(&mut self, env: &mut dyn Env) -> Result<(), StoreError> {
        match self.pages.checkpoint.phase {
            CheckpointPhase::WaitDurable if self.log.durable() >= self.pages.checkpoint.awaited => {
                self.pages.checkpoint.enter(CheckpointPhase::Pages);
                self.step_pages(env)?;
            }
            CheckpointPhase::Pages => self.step_pages(env)?,
            CheckpointPhase::Nodes { level } => self.step_nodes(env, level)?,
            CheckpointPhase::Parity => self.step_parity(env)?,
            CheckpointPhase::Release => self.step_release(),
            CheckpointPhase::Idle
            | CheckpointPhase::WaitDurable
            | CheckpointPhase::Flush
            | CheckpointPhase::Superblock => {}
        }
        Ok(())
    }

    /// One batch of pages: gather, wait until their maps are in memory, merge, write.
    fn step_pages(&mut self, env: &mut dyn Env) -> Result<(), StoreError> {
        if self.closes_without_checkpoint() {
            return Ok(());
        }
        if let Some(cause) = self.pages.page_retry.paused_by() {
            // A store that closes does not wait for the page: its log says everything.
            return if self.lifecycle.is_closing() { Err(cause) } else { Ok(()) };
        }

        if self.pages.checkpoint.batch.is_empty() {
            self.pages.checkpoint.fill_batch(self.overlays.frozen());
        }
        if self.pages.checkpoint.batch.is_empty() {
            return self.step_nodes(env, 0);
        }

        let mut batch = std::mem::take(&mut self.pages.checkpoint.batch);
        let result = self.step_batch(env, &mut batch);
        self.pages.checkpoint.batch = batch;
        result
    }

    fn step_batch(&mut self, env: &mut dyn Env, batch: &mut [BatchPage]) -> Result<(), StoreError> {
        for entry in batch.iter_mut().filter(|entry| !entry.is_ready) {
            entry.is_ready =
                self.pages.table.get(entry.page).addr == 0 || self.pages.maps.get(entry.page).is_some();
            if entry.is_ready {
                self.pages.maps.pin(entry.page);
                self.pages.page_retry.succeeded(entry.page);
            } else {
                self.load_page(env, entry.page)?;
            }
        }

        if batch.iter().all(|entry| entry.is_ready) {
            self.merge_batch(env, batch)?;
        }
        Ok(())
    }

    /// Merges the pages of a batch, and writes those that still have objects.
    fn merge_batch(&mut self, env: &mut dyn Env, batch: &[BatchPage]) -> Result<(), StoreError> {
        let mut buf = Self::buffer(env, batch.len() * BLOCK_BYTES)?;
        let (blocks, _) = Self::bytes_of(&mut buf).as_chunks_mut::<BLOCK_BYTES>();
        let mut merged = [MergedPage::default(); BATCH];
        let mut count = 0;

        for &BatchPage { page, .. } in batch {
            let Some(crc) = self.merge_page(page, &mut blocks[count]) else {
                self.move_page(page, BlockRef::default());
                continue;
            };
            merged[count] = MergedPage { page, crc };
            count += 1;
        }

        if count == 0 {
            // Only a completion starts the next batch.
            buf.truncate(BLOCK_BYTES);
            self.pages.checkpoint.writes_in_flight += 1;
            self.submit(env, OpKind::Checkpoint, DiskOp::Read { offset: self.device.offset_of(0), buf });
            return Ok(());
        }

        self.write_pages(env, &buf, &merged[..count])
    }

    /// Makes a page as it was at the checkpoint's last commit, and its map. Returns its checksum; `None` when it has no objects.
    fn merge_page(&mut self, page: u32, bytes: &mut [u8]) -> Option<u32> {
        bytes.fill(0);
        if let Some(map) = self.pages.maps.get(page) {
            map.unpack(bytes);
        }

        let mut has_objects = false;
        for (nth, slot) in slots_of(page).enumerate() {
            let state = self.state_at_checkpoint(slot);
            self.merge_record(slot, state, SlotMut::of(bytes, nth));
            has_objects |= state.presence != Presence::Absent;
        }

        self.pages.maps.changed(page, has_objects.then_some(bytes));
        has_objects.then(|| seal_page(bytes, self.device.slice(), page, self.pages.checkpoint.commit))
    }

    /// The index has the newest state of a slot, so the active overlay has to undo what came after the checkpoint's last commit.
    fn state_at_checkpoint(&self, slot: u32) -> PagedState {
        match self.overlays.active().head(slot) {
            Some(changed) => changed.before(),
            None if self.objects.index().is_coded(slot) => self.logged_stable(slot).paged(),
            None => PagedState::replica(self.objects.index().presence(slot)),
        }
    }

    /// Brings a record that has the blocks of the former checkpoint up to `state`. It leaves its stripe of the parity, and
    /// `write_pages` adds it to the next.
    fn merge_record(&mut self, slot: u32, state: PagedState, mut record: SlotMut<'_>) {
        let object = self.objects.index().object(slot);
        let former = self.overlays.frozen().head(slot).map(ChangedObject::before);
        record.set_state(object, former.unwrap_or(state));

        let old_addr = self.pages.table.get(page_of(slot)).addr;
        self.pages.table.parity_of_pages().toggle_record(old_addr, slot, record.bytes());
        if former.is_none() {
            return;
        }
        self.pages.table.parity_of_pages().toggle_digest(slot, record.bytes());

        let mut settled = 0;
        for change in self.overlays.frozen().changes(slot, u32::MAX) {
            let superseded = record.block(change.block).addr;
            record.set_block(change.block, change.to);
            if change.settled {
                continue;
            }

            settled += 1;
            if self.options.planted.has(Bug::LeakSuperseded) {
                continue;
            }
            if superseded != 0 {
                self.space.release(superseded);
            }
        }
        self.overlays.settle_frozen(settled);

        record.set_state(object, state);
        self.pages.table.parity_of_pages().toggle_digest(slot, record.bytes());
    }

    /// Gives a page its new place, or none.
    fn move_page(&mut self, page: u32, to: BlockRef) {
        self.pages.checkpoint.retire(self.pages.table.get(page).addr);
        self.pages.table.set(page, to);
        self.pages.checkpoint.mark_parent(0, page);
    }

    /// Writes the pages that a buffer begins with to free places.
    fn write_pages(
        &mut self,
        env: &mut dyn Env,
        buf: &IoBuf,
        pages: &[MergedPage],
    ) -> Result<(), StoreError> {
        let mut unplaced = pages.iter().zip(buf.as_slice().chunks(BLOCK_BYTES));
        let mut offset = 0;

        while unplaced.len() > 0 {
            let extent = self.take_index_blocks(unplaced.len() as u64)?;
            for (addr, (&MergedPage { page, crc }, bytes)) in extent.blocks().zip(&mut unplaced) {
                self.move_page(page, BlockRef { addr, crc });
                self.pages.table.parity_of_pages().toggle_body(addr, bytes);
            }

            let bufs = self.scratch.take_vec_with(buf.slice(offset, extent.bytes()));
            self.submit_index_write(env, extent.start, bufs);
            offset += extent.bytes();
        }
        Ok(())
    }

    pub(crate) fn take_index_blocks(&mut self, want: u64) -> Result<Extent, StoreError> {
        self.reclaim_lanes();
        self.space.take_for_index(want).ok_or(StoreError::NoSpace)
    }

    /// Adds a block to a write. If it does not continue that, the write is submitted and another one begins.
    pub(crate) fn gather(&mut self, env: &mut dyn Env, write: &mut GatheredWrite, addr: u64, buf: IoBuf) {
        if addr != write.start + write.bufs.len() as u64 {
            let full = std::mem::replace(write, GatheredWrite { start: addr, bufs: self.scratch.take_vec() });
            self.submit_index_write(env, full.start, full.bufs);
        }
        write.bufs.push(buf);
    }

    pub(crate) fn submit_index_write(&mut self, env: &mut dyn Env, start: u64, bufs: Vec<IoBuf>) {
        if bufs.is_empty() {
            return self.scratch.recycle_vec(bufs);
        }

        self.pages.checkpoint.writes_in_flight += 1;
        self.submit(
            env,
            OpKind::Checkpoint,
            DiskOp::Write { offset: self.device.offset_of(start), bufs, durable: false },
        );
    }

    /// Writes one batch of nodes, of the lowest level from `first_level` on that has any left. After the root comes the parity.
    fn step_nodes(&mut self, env: &mut dyn Env, first_level: u8) -> Result<(), StoreError> {
        for level in first_level..=ROOT_LEVEL {
            self.pages.checkpoint.enter(CheckpointPhase::Nodes { level });
            self.write_nodes(env, level)?;
            if self.pages.checkpoint.writes_in_flight > 0 {
                return Ok(());
            }
        }

        self.pages.checkpoint.enter(CheckpointPhase::Parity);
        self.begin_parity();
        self.step_parity(env)
    }

    fn step_parity(&mut self, env: &mut dyn Env) -> Result<(), StoreError> {
        if self.pages.parity_writer.is_done() {
            self.begin_flush(env);
            return Ok(());
        }
        self.write_parity(env)
    }

    fn write_nodes(&mut self, env: &mut dyn Env, level: u8) -> Result<(), StoreError> {
        let mut write = GatheredWrite { start: 0, bufs: self.scratch.take_vec() };
        let mut count = 0;

        while count < BATCH
            && let Some(node) = self.pages.checkpoint.take_dirty_node(level)
        {
            if level == 0 && self.pages.table.children(level, node).all(|page| page.addr == 0) {
                self.move_node(level, node, BlockRef::default());
                continue;
            }

            let addr = self.take_index_blocks(1)?.start;
            let buf = self.build_node(env, level, node, addr)?;
            self.gather(env, &mut write, addr, buf);
            count += 1;
        }

        self.submit_index_write(env, write.start, write.bufs);
        Ok(())
    }

    fn build_node(
        &mut self,
        env: &mut dyn Env,
        level: u8,
        node: u32,
        addr: u64,
    ) -> Result<IoBuf, StoreError> {
        let mut buf = Self::buffer(env, BLOCK_BYTES)?;
        let bytes = Self::bytes_of(&mut buf);
        bytes.fill(0);
        self.pages.table.encode_entries(level, node, bytes);

        let crc = seal_node(bytes, self.device.slice(), level, node.into(), self.pages.checkpoint.commit);
        self.move_node(level, node, BlockRef { addr, crc });
        Ok(buf)
    }

    /// Gives a node its new place, or none.
    fn move_node(&mut self, level: u8, node: u32, to: BlockRef) {
        self.pages.checkpoint.retire(self.pages.table.node(level, node).addr);
        self.pages.table.set_node(level, node, to);
        self.pages.checkpoint.mark_parent(level + 1, node);
    }

    /// A write of pages, nodes or parity has ended.
    pub(crate) fn checkpoint_written(&mut self, result: Result<(), DiskError>) {
        if let Err(error) = result {
            return self.fail(StoreError::Failed(error));
        }

        let Some(left) = self.pages.checkpoint.writes_in_flight.checked_sub(1).or_bug() else { return };
        self.pages.checkpoint.writes_in_flight = left;
        if left == 0 {
            for entry in self.pages.checkpoint.batch.drain(..) {
                self.pages.maps.unpin(entry.page);
            }
        }
    }

    fn begin_flush(&mut self, env: &mut dyn Env) {
        self.pages.checkpoint.enter(CheckpointPhase::Flush);
        self.submit(env, OpKind::CheckpointFlush, DiskOp::Flush);
    }

    pub(crate) fn checkpoint_flushed(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        holds(self.pages.checkpoint.phase == CheckpointPhase::Flush);
        if let Err(error) = result {
            return self.fail(StoreError::Failed(error));
        }

        let root = self.pages.table.root();
        let before = self.superblock.current().generation;
        let next = SliceSuper {
            checkpoint: self.pages.checkpoint.commit,
            log: self.pages.checkpoint.log,
            after_log: self.pages.checkpoint.after_log,
            root: root.addr,
            root_crc: root.crc,
            parity: Default::default(),
            parity_map: self.pages.parity_writer.written,
            // Without a root, the table has only pages that came after the checkpoint.
            pages: if root.addr == 0 { 0 } else { self.pages.table.len() },
            generation: if self.pages.checkpoint.has_changes { generation::advanced(before) } else { before },
            write_backs: self.write_backs(),
            in_flight: self.in_flight(),
            ..*self.superblock.current()
        };

        self.pages.checkpoint.enter(CheckpointPhase::Superblock);
        self.write_superblock(env, next);
    }

    /// Whether the slice may hold layers. If not, it begins to say so in its superblock: older programs must not open it then.
    pub fn enable_layers(&mut self, env: &mut dyn Env) -> bool {
        self.enable(env, FEATURES_OF_LAYERS)
    }

    /// As `enable_layers`, for shards.
    pub fn enable_shards(&mut self, env: &mut dyn Env) -> bool {
        self.enable(env, FEATURE_SHARDS)
    }

    /// As `enable_layers`, for images in two pools.
    pub fn enable_names_pools(&mut self, env: &mut dyn Env) -> bool {
        self.enable(env, FEATURE_NAMES_POOLS)
    }

    /// Raises the generation without writing any page, for the removals that are durable.
    pub(crate) fn raise_generation(&mut self, env: &mut dyn Env) {
        self.overlays.active_mut().removals_mut().generation_raised(self.log.durable());
        let generation = generation::advanced(self.superblock.current().generation);
        self.update_superblock(env, SliceSuper { generation, ..*self.superblock.current() });
    }

    /// Begins a checkpoint that consists of nothing but its superblock.
    pub(crate) fn update_superblock(&mut self, env: &mut dyn Env, next: SliceSuper) {
        holds(self.pages.checkpoint.is_idle());
        self.pages.checkpoint.enter(CheckpointPhase::Superblock);
        self.write_superblock(env, next);
    }

    #[inline]
    pub(crate) fn enable(&mut self, env: &mut dyn Env, features: u64) -> bool {
        let is_enabled = self.superblock.current().features & features == features;
        if !is_enabled && self.lifecycle.is_serving() && self.pages.checkpoint.is_idle() {
            self.update_superblock(
                env,
                SliceSuper {
                    features: self.superblock.current().features | features,
                    ..*self.superblock.current()
                },
            );
        }
        is_enabled
    }

    /// All copies of the checkpoint's superblock are durable.
    pub(crate) fn begin_release(&mut self) {
        holds(self.pages.checkpoint.phase == CheckpointPhase::Superblock);
        self.pages.checkpoint.enter(CheckpointPhase::Release);
        self.release_named(self.pages.checkpoint.commit);

        if let Some(report) = self.lifecycle.take_deferred_report() {
            self.events.push_back(StoreEvent::Opened(Ok(report)));
        }
    }

    /// Frees what the checkpoint has made superfluous, a piece at a time: blocks first, then slots.
    fn step_release(&mut self) {
        for _ in 0..RELEASE_STEP {
            let Some(block) =
                self.pages.checkpoint.replaced.pop().or_else(|| self.overlays.pop_frozen_log_block())
            else {
                break;
            };
            self.space.release(block);
        }

        let has_blocks_left =
            !self.pages.checkpoint.replaced.is_empty() || !self.overlays.frozen().log_blocks().is_empty();
        if has_blocks_left || !self.objects.release_slots(self.overlays.frozen_purged_mut(), RELEASE_STEP) {
            return;
        }

        if self.frozen_is_oversized() {
            self.overlays.drop_frozen();
        } else {
            self.overlays.clear_frozen();
        }

        self.pages.checkpoint.enter(CheckpointPhase::Idle);
        self.counters.checkpoints += 1;
        self.log.end_space_request();
    }

    /// Ends the release at once: when closing, no further event may come.
    pub(crate) fn finish_release(&mut self) {
        while self.pages.checkpoint.phase == CheckpointPhase::Release {
            self.step_release();
        }
    }
}
