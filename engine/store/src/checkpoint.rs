//! Checkpoints: what the log says goes into the pages, so that the log can be short.
//!
//! At a commit boundary the active overlay becomes the frozen one; when its commits are durable, the pages
//! it touches are merged and written to new places, then the nodes above them and the parity, then (after a flush) the
//! superblock's two copies, one after the other. Only then are the old pages, the old nodes and the log
//! blocks free. A cut at any point leaves the former checkpoint and a longer log. A page without objects is not
//! written, nor is a level 0 node without pages.
//!
//! A page is made from its block map and the index, so it is read only where the map is not in memory.
//!
//! The pages hold exactly the state at the checkpoint's last commit, not a newer one: what follows may
//! never become durable. Of shards they hold the stable state; tentative ones are logged again after that commit (`undecided`). Work is done in bounded pieces, driven by the completions of its own writes.

use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::BLOCK_BYTES;

use crate::alloc::Run;
use crate::commit::SHARD_RECORDS_MIN;
use crate::generation;
use crate::overlay::{Head, Overlay};
use crate::page::{
    BlockRef, NODE_ENTRIES, Paged, SLOTS_PER_PAGE, SlotMut, seal_node, seal_page, set_node_entry, tree_shape,
};
use crate::parity::{LEVELS, ParityRef};
use crate::planted::Bug;
use crate::store::{OpKind, SliceStore, StoreState};
use crate::superblock::{FEATURE_NAMES_POOLS, FEATURE_SHARDS, FEATURES_OF_LAYERS, SliceSuper};
use crate::types::{Presence, StoreError, StoreEvent};
use crate::unread::Unread;

/// Pages or nodes merged and written in one step: some 100 microseconds of work.
const BATCH: usize = 32;
/// Blocks or slots released in one step.
const RELEASE_STEP: usize = 4096;
/// Commits that make a checkpoint due, as a share of the slice (1/32), and its bounds: replay
/// reads that many blocks.
const LOG_SHARE: u64 = 32;
const LOG_BLOCKS_MIN: u64 = 256;
const LOG_BLOCKS_MAX: u64 = 65_536;
/// Changed objects per page before a checkpoint is worth its page writes: with 5 random changes per page
/// about 0.2 pages are written per change.
const CHANGES_PER_PAGE: u64 = 5;
/// A checkpoint below this many changed objects is not started by their number.
const CHANGES_MIN: u64 = 4096;
/// Changed blocks per changed object, at most, before a checkpoint starts: full-object writes change 32.
const ENTRIES_PER_OBJECT: u64 = 4;
/// A checkpoint that is due waits until the log has this many blocks for each page that it would write. So pages add a quarter at most
/// to what random writes write, on a slice of any size, and replay reads at most four times as much as the pages have.
const LOGGED_PER_PAGE: u64 = 4;
/// It begins when the changes take this part of the slice's memory, at this many bytes for an object. Twice as many may gather
/// while it runs.
const CHANGES_SHARE: usize = 6;
const CHANGE_BYTES: usize = 78;
/// Nor does it wait for more calls of `rest`, one a second: where writes are so few, their pages cost less than a long replay.
const WAITING_RESTS_MAX: u32 = 600;
/// Pages that a store writes at most when it closes: a quarter of a gigabyte. With more it leaves them to the log.
const CLOSING_PAGES_MAX: u32 = 65_536;
/// Calls of `rest`, one a second, for which a deletion or a purge waits for a checkpoint at most. Only a checkpoint frees slots
/// and pages. It also raises the generation, so that a copy of the slice from before a deletion is known to be older by the
/// time that the tombstone is purged.
const REMOVAL_RESTS_MAX: u32 = 30;
/// The part of `checkpoint_need` that is there even with nothing to write.
const NEED_AT_REST: u64 = 2 + LEVELS.len() as u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// Waits until its commits are durable.
    WaitDurable,
    Pages,
    Nodes(u8),
    Parity,
    Flush,
    SuperFirst,
    SuperSecond,
    Release,
}

#[derive(Default)]
pub(crate) struct Checkpoint {
    phase: Phase,
    /// The last commit it contains, and where the next one is.
    commit: u64,
    log: u64,
    /// The last commit that it waits for: after its own come those that repeat the tentative records.
    awaited: u64,
    /// Commits with records were made since the opening. An empty one must not raise the generation.
    has_changes: bool,
    /// Next page or node to look at.
    cursor: u32,
    /// Pages that are merged next, or written, and whether their maps are pinned.
    batch: Vec<(u32, bool)>,
    /// Writes outstanding.
    writes: u32,
    /// Blocks free once the superblock is durable.
    old: Vec<u64>,
    /// Level 0 and 1 nodes to write: bit per node.
    dirty: [Vec<u64>; 2],
    /// The parity that it has written.
    parity: [ParityRef; LEVELS.len()],
    next_super: Option<SliceSuper>,
    log_released: usize,
    /// A page that it cannot read.
    pub(crate) unread: Unread,
}

impl Checkpoint {
    pub(crate) fn new() -> Self {
        Self { batch: Vec::with_capacity(BATCH), ..Self::default() }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// Blocks that its end will free.
    pub(crate) fn old_blocks(&self) -> u64 {
        self.old.len() as u64
    }

    fn mark(&mut self, level: usize, node: usize) {
        let Some(bits) = self.dirty.get_mut(level) else { return };
        if bits.len() <= node / 64 {
            bits.resize(node / 64 + 1, 0);
        }
        if let Some(word) = bits.get_mut(node / 64) {
            *word |= 1 << (node % 64);
        }
    }

    fn next_dirty(&self, level: usize, from: u32) -> Option<u32> {
        let bits = self.dirty.get(level)?;
        (from as usize..bits.len() * 64)
            .find(|n| bits.get(n / 64).is_some_and(|w| w >> (n % 64) & 1 == 1))
            .map(|n| n as u32)
    }
}

impl SliceStore {
    /// Blocks that checkpointing this many pages may take before it gives any back.
    fn need_of(&self, pages: u32) -> u64 {
        let pages = u64::from(pages);
        let (maps, tops) = tree_shape(self.table.len());
        pages + pages.min(maps as u64) + pages.min(tops as u64) + NEED_AT_REST
    }

    pub(crate) fn checkpoint_need(&self) -> u64 {
        let frozen = if self.checkpoint.is_idle() { 0 } else { self.need_of(self.frozen.page_count()) };
        self.need_with(self.active.page_count(), self.undecided.len()) + frozen
    }

    /// The same with some tentative states. Each may change a page without asking for room, and be logged twice more.
    #[inline]
    fn need_with(&self, pages: u32, tentative: usize) -> u64 {
        if tentative == 0 {
            return self.need_of(pages);
        }
        let commits = tentative.div_ceil(SHARD_RECORDS_MIN) as u64 + 1;
        self.need_of((pages + tentative as u32).min(self.table.len())) + commits
    }

    /// The part of `checkpoint_need` that ends with the checkpoints.
    pub(crate) fn passing_need(&self) -> u64 {
        self.checkpoint_need() - self.need_with(0, self.undecided.open())
    }

    fn changes_room(&self) -> u64 {
        (self.options.memory_bytes / CHANGES_SHARE / CHANGE_BYTES) as u64
    }

    fn changes_limit(&self) -> u64 {
        (u64::from(self.table.len()) * CHANGES_PER_PAGE)
            .min(self.changes_room())
            .max(CHANGES_MIN)
            .min(u64::from(self.options.dirty_objects_max).max(64))
    }

    fn log_limit(&self) -> u64 {
        (self.blocks / LOG_SHARE).clamp(LOG_BLOCKS_MIN, LOG_BLOCKS_MAX)
    }

    /// Whether the active overlay has reached this many times its bounds.
    fn has_grown(&self, times: u64) -> bool {
        let (limit, active) = (self.changes_limit(), &self.active);
        active.objects() as u64 >= times * limit
            || active.entries() as u64 >= times * limit * ENTRIES_PER_OBJECT
            || active.log_blocks.len() as u64 >= times * self.log_limit()
    }

    /// Whether it may grow beyond them to this many times what makes writing `pages` pages worth it.
    fn may_grow(&self, times: u64, pages: u32) -> bool {
        self.active.logged() < times * self.changes_room().min(u64::from(pages) * LOGGED_PER_PAGE)
    }

    /// Whether mutations must wait for a checkpoint that is in progress: memory and log are bounded.
    pub fn overlay_is_full(&self) -> bool {
        !self.checkpoint.is_idle() && self.has_grown(2) && !self.may_grow(2, self.frozen.page_count())
    }

    /// Whether a store that closes leaves its changes in the log.
    fn closes_without_checkpoint(&self) -> bool {
        let unwritten = matches!(self.checkpoint.phase, Phase::WaitDurable | Phase::Pages);
        let frozen = if unwritten { self.frozen.page_count() } else { 0 };
        self.life == StoreState::Closing && self.active.page_count().max(frozen) > CLOSING_PAGES_MAX
    }

    /// Whether a store that closes has written what it is going to write.
    pub(crate) fn checkpoints_are_over(&self) -> bool {
        let rests =
            matches!(self.checkpoint.phase, Phase::Idle | Phase::Pages) && self.checkpoint.writes == 0;
        self.checkpoint.is_idle() && self.active.is_empty() || rests && self.closes_without_checkpoint()
    }

    /// Whether what is free now will be used soon.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.available() < 2 * self.reserve() + 2 * self.checkpoint_need()
    }

    /// Starts a checkpoint when there is reason to.
    pub(crate) fn maybe_start_checkpoint(&mut self, env: &mut dyn Env) {
        if self.closes_without_checkpoint() {
            self.anchoring.is_due = true;
            return self.name_last_commit();
        }
        if !self.checkpoint.is_idle() || self.active.is_empty() {
            return;
        }
        let log = self.active.log_blocks.len() as u64;
        let waits = self.may_grow(1, self.active.page_count()) && self.active.rests < WAITING_RESTS_MAX;
        let due = self.has_grown(1) && !waits
            || self.active.removal_rests >= REMOVAL_RESTS_MAX
            || self.active.has_bad_page
            || self.log_fills_front();
        let debt = log + u64::from(self.active.page_count()) + self.active.unsettled;
        let recycle = self.is_short_of_space() && debt >= self.reserve() / 8;
        let asked = self.log.want_space && log + self.active.unsettled > 0;
        if due || recycle || asked || self.life == StoreState::Closing {
            self.start_checkpoint(env);
        }
    }

    fn start_checkpoint(&mut self, env: &mut dyn Env) {
        self.seal_commit();
        if !self.is_running() {
            return;
        }
        self.reserve_index_zone();
        let c = &mut self.checkpoint;
        c.phase = Phase::WaitDurable;
        c.has_changes = self.log.has_records;
        c.commit = self.log.next_number - 1;
        c.log = self.log.head.start;
        c.cursor = 0;
        c.log_released = 0;
        std::mem::swap(&mut self.active, &mut self.frozen);
        self.repeat_tentative(env);
        self.checkpoint.awaited = self.log.next_number - 1;
    }

    /// Does what can be done now without waiting for the device.
    pub(crate) fn step_checkpoint(&mut self, env: &mut dyn Env) {
        if !self.is_running() {
            return;
        }
        match self.checkpoint.phase {
            Phase::Idle | Phase::Flush | Phase::SuperFirst | Phase::SuperSecond => {}
            Phase::WaitDurable => {
                if self.log.durable >= self.checkpoint.awaited
                    || self.options.planted.has(Bug::CheckpointTooEarly)
                {
                    self.checkpoint.phase = Phase::Pages;
                    self.step_pages(env);
                }
            }
            Phase::Pages => self.step_pages(env),
            Phase::Nodes(level) => self.step_nodes(env, level),
            Phase::Parity if self.checkpoint.writes == 0 => self.begin_flush(env),
            Phase::Parity => {}
            Phase::Release => self.step_release(),
        }
    }

    /// One batch of pages: gather, wait until they are in memory, merge, write.
    fn step_pages(&mut self, env: &mut dyn Env) {
        if self.checkpoint.writes > 0 || self.closes_without_checkpoint() || self.waits_for_page() {
            return;
        }
        let mut batch = std::mem::take(&mut self.checkpoint.batch);
        if batch.is_empty() {
            let mut cursor = self.checkpoint.cursor;
            while batch.len() < BATCH
                && let Some(page) = self.frozen.next_page(cursor)
            {
                batch.push((page, false));
                cursor = page + 1;
            }
            self.checkpoint.cursor = cursor;
            if batch.is_empty() {
                self.checkpoint.batch = batch;
                self.begin_nodes(env, 0);
                return;
            }
        }
        for (page, pinned) in batch.iter_mut().filter(|(_, pinned)| !pinned) {
            *pinned = self.table.get(*page).addr == 0 || self.maps.get(*page).is_some();
            if *pinned {
                self.maps.pin(*page, true);
                self.checkpoint.unread.has_come(*page);
            } else if let Err(error) = self.load_page(env, *page) {
                self.fail(error);
            }
        }
        if batch.iter().all(|(_, pinned)| *pinned) && self.merge_batch(env, &batch).is_none() {
            self.fail(StoreError::NoSpace);
        }
        self.checkpoint.batch = batch;
    }

    fn merge_batch(&mut self, env: &mut dyn Env, batch: &[(u32, bool)]) -> Option<()> {
        let mut buf = Self::buffer(env, batch.len() * BLOCK_BYTES)?;
        let mut merged = [(0, 0); BATCH];
        let mut count = 0;
        for (page, _) in batch {
            let bytes = buf.as_mut_slice()?.chunks_mut(BLOCK_BYTES).nth(count)?;
            match self.merge_page(*page, bytes) {
                Some(crc) => {
                    *merged.get_mut(count)? = (*page, crc);
                    count += 1;
                }
                None => self.move_page(*page, BlockRef::default()),
            }
        }
        self.write_index_blocks(env, &buf, count, |store, nth, addr| {
            let (page, crc) = *merged.get(nth)?;
            store.move_page(page, BlockRef { addr, crc });
            Some(())
        })?;
        if count == 0 {
            // Only a completion starts the next batch.
            buf.truncate(BLOCK_BYTES);
            self.checkpoint.writes += 1;
            self.submit(env, OpKind::Checkpoint, DiskOp::Read { offset: self.byte_of(0), buf });
        }
        Some(())
    }

    /// Writes the first `count` blocks of a buffer to free places, and tells `placed` of each.
    fn write_index_blocks(
        &mut self,
        env: &mut dyn Env,
        buf: &IoBuf,
        count: usize,
        placed: impl Fn(&mut Self, usize, u64) -> Option<()>,
    ) -> Option<()> {
        let mut done = 0;
        while done < count {
            let Run { start, len } = self.space.take_for_index((count - done) as u64)?;
            for (nth, addr) in (done..).zip(start..start + len) {
                placed(self, nth, addr)?;
            }

            let mut bufs = self.take_vec();
            bufs.push(buf.slice(done * BLOCK_BYTES, len as usize * BLOCK_BYTES));
            self.write_batch(env, start, &mut bufs);
            self.recycle(bufs);
            done += len as usize;
        }
        Some(())
    }

    /// Gives a page its new place, or none.
    fn move_page(&mut self, page: u32, to: BlockRef) {
        let old = self.table.get(page);
        if old.addr != 0 {
            self.checkpoint.old.push(old.addr);
        }
        self.table.set(page, to);
        self.checkpoint.mark(0, page as usize / NODE_ENTRIES);
    }

    fn write_batch(&mut self, env: &mut dyn Env, start: u64, bufs: &mut Vec<IoBuf>) {
        if bufs.is_empty() {
            return;
        }
        let next = self.take_vec();
        let bufs = std::mem::replace(bufs, next);
        self.checkpoint.writes += 1;
        let op = DiskOp::Write { offset: self.byte_of(start), bufs, durable: false };
        self.submit(env, OpKind::Checkpoint, op);
    }

    /// Makes a page as it was at the checkpoint's last commit, and its map. Returns its checksum; `None` when it has no objects.
    fn merge_page(&mut self, page: u32, bytes: &mut [u8]) -> Option<u32> {
        let leaks = self.options.planted.has(Bug::LeakSuperseded);
        bytes.fill(0);
        if let Some(map) = self.maps.get(page) {
            map.unpack(bytes);
        }
        let (mut settled, mut has_objects) = (0, false);
        for (i, slot) in (page * SLOTS_PER_PAGE as u32..).take(SLOTS_PER_PAGE).enumerate() {
            let mut record = SlotMut::of(bytes, i);
            let object = self.index.object(slot);
            let former = self.frozen.head(slot).map(Head::before);
            if let Some(former) = former {
                record.set_state(object, former);
                self.table.parity_of_pages().toggle(slot, record.bytes());
            }

            for change in self.frozen.changes(slot, u32::MAX) {
                let old = record.block(change.block).addr;
                settled += u64::from(!change.settled);
                if !change.settled && old != 0 && !leaks {
                    self.space.release(old);
                }
                record.set_block(change.block, change.to);
            }

            let state = match self.active.head(slot) {
                Some(head) => head.before(),
                None if self.index.is_coded(slot) => self.logged_stable(slot).paged(),
                None => Paged::replica(self.index.presence(slot)),
            };
            record.set_state(object, state);
            if former.is_some() {
                self.table.parity_of_pages().toggle(slot, record.bytes());
            }
            has_objects |= state.presence != Presence::Absent;
        }
        self.frozen.unsettled = self.frozen.unsettled.saturating_sub(settled);
        self.maps.changed(page, has_objects.then_some(bytes));
        has_objects.then(|| seal_page(bytes, self.geometry.slice, page, self.checkpoint.commit))
    }

    fn begin_nodes(&mut self, env: &mut dyn Env, level: u8) {
        self.checkpoint.phase = Phase::Nodes(level);
        self.checkpoint.cursor = 0;
        self.step_nodes(env, level);
    }

    /// One batch of nodes of a level; goes up when the level is done.
    fn step_nodes(&mut self, env: &mut dyn Env, level: u8) {
        if self.checkpoint.writes > 0 {
            return;
        }
        let mut bufs = self.take_vec();
        let (mut start, mut end) = (0, 0);
        let mut done = 0;
        while done < BATCH {
            let cursor = self.checkpoint.cursor;
            let node = match level {
                0 | 1 => self.checkpoint.next_dirty(usize::from(level), cursor),
                _ => (cursor == 0 && self.checkpoint.next_dirty(1, 0).is_some()).then_some(0),
            };
            let Some(node) = node else { break };
            self.checkpoint.cursor = node + 1;
            if level == 0 && (0..NODE_ENTRIES).all(|i| self.table.child(0, node as usize, i).addr == 0) {
                self.move_node(0, node, BlockRef::default());
                continue;
            }
            let Some(run) = self.space.take_for_index(1) else { return self.fail(StoreError::NoSpace) };
            let Some(buf) = self.build_node(env, level, node, run.start) else {
                return self.fail(StoreError::NoSpace);
            };
            if run.start != end {
                self.write_batch(env, start, &mut bufs);
                start = run.start;
            }
            end = run.start + 1;
            bufs.push(buf);
            done += 1;
        }
        self.write_batch(env, start, &mut bufs);
        self.recycle(bufs);
        if done < BATCH && self.checkpoint.writes == 0 {
            if level < 2 {
                self.begin_nodes(env, level + 1);
            } else if self.table.root.addr == 0 {
                self.begin_flush(env);
            } else if self.write_parity(env).is_none() {
                self.fail(StoreError::NoSpace);
            }
        }
    }

    fn write_parity(&mut self, env: &mut dyn Env) -> Option<()> {
        self.checkpoint.phase = Phase::Parity;
        let former = self.superblock.parity.map(|parity| parity.addr);
        self.checkpoint.old.extend(former.into_iter().filter(|addr| *addr != 0));

        let mut buf = Self::buffer(env, LEVELS.len() * BLOCK_BYTES)?;
        for (parity, block) in self.table.parity.iter().zip(buf.as_mut_slice()?.chunks_mut(BLOCK_BYTES)) {
            parity.encode_into(block, self.geometry.slice, self.checkpoint.commit);
        }
        self.write_index_blocks(env, &buf, LEVELS.len(), |store, height, addr| {
            let digest = store.table.parity.get(height)?.digest;
            *store.checkpoint.parity.get_mut(height)? = ParityRef { addr, digest };
            Some(())
        })
    }

    /// Asks for a checkpoint if the stored parity is not that of the index which an opening has read. Earlier releases write none.
    pub(crate) fn renew_parity(&mut self) {
        let mut levels = self.superblock.parity.iter().zip(&self.table.parity);
        if levels.any(|(stored, found)| stored.digest != found.digest) {
            self.rewrite_page(0);
        }
    }

    fn build_node(&mut self, env: &mut dyn Env, level: u8, node: u32, addr: u64) -> Option<IoBuf> {
        let mut buf = Self::buffer(env, BLOCK_BYTES)?;
        let bytes = buf.as_mut_slice()?;
        bytes.fill(0);
        for i in 0..NODE_ENTRIES {
            set_node_entry(bytes, i, self.table.child(level, node as usize, i));
        }
        let crc = seal_node(bytes, self.geometry.slice, level, u64::from(node), self.checkpoint.commit);
        self.move_node(level, node, BlockRef { addr, crc });
        Some(buf)
    }

    /// Gives a node its new place, or none.
    fn move_node(&mut self, level: u8, node: u32, to: BlockRef) {
        let old = self.table.node(level, node);
        self.table.set_node(level, node, to);
        if old.addr != 0 {
            self.checkpoint.old.push(old.addr);
        }
        if level == 0 {
            self.checkpoint.mark(1, node as usize / NODE_ENTRIES);
        }
    }

    /// A write of pages or nodes has ended.
    pub(crate) fn checkpoint_written(&mut self, result: Result<(), DiskError>) {
        if let Err(error) = result {
            self.fail(StoreError::Failed(error));
            return;
        }
        let c = &mut self.checkpoint;
        c.writes = c.writes.saturating_sub(1);
        if c.writes == 0 && c.phase == Phase::Pages {
            c.batch.drain(..).for_each(|(page, _)| self.maps.pin(page, false));
        }
    }

    fn begin_flush(&mut self, env: &mut dyn Env) {
        self.checkpoint.phase = Phase::Flush;
        self.submit(env, OpKind::CheckpointFlush, DiskOp::Flush);
    }

    pub(crate) fn checkpoint_flushed(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        if let Err(error) = result {
            self.fail(StoreError::Failed(error));
            return;
        }
        let root = self.table.root;
        // Pages that were never written stay out of the count: a checkpoint covers the pages it knows.
        let pages = if root.addr == 0 { 0 } else { self.table.len() };
        let before = self.superblock.generation;
        let generation = if self.checkpoint.has_changes { generation::advanced(before) } else { before };
        self.checkpoint.next_super = Some(SliceSuper {
            number: self.superblock.number + 1,
            checkpoint: self.checkpoint.commit,
            log: self.checkpoint.log,
            root: root.addr,
            root_crc: root.crc,
            parity: self.checkpoint.parity,
            pages,
            generation,
            write_backs: self.write_backs(),
            anchor: self.log.anchor,
            ..self.superblock
        });
        self.checkpoint.phase = Phase::SuperFirst;
        self.write_super(env, 0);
    }

    /// Whether the slice may hold layers. If not, it begins to say so in both superblocks: older programs must not open it then.
    pub fn enable_layers(&mut self, env: &mut dyn Env) -> bool {
        self.enable(env, FEATURES_OF_LAYERS)
    }

    /// The same for shards.
    pub fn enable_shards(&mut self, env: &mut dyn Env) -> bool {
        self.enable(env, FEATURE_SHARDS)
    }

    /// The same for images in two pools.
    pub fn enable_names_pools(&mut self, env: &mut dyn Env) -> bool {
        self.enable(env, FEATURE_NAMES_POOLS)
    }

    #[inline]
    pub(crate) fn enable(&mut self, env: &mut dyn Env, features: u64) -> bool {
        let enabled = self.superblock.features & features == features;
        if !enabled && self.life == StoreState::Running && self.checkpoint.is_idle() {
            self.set_next_super(SliceSuper {
                number: self.superblock.number + 1,
                features: self.superblock.features | features,
                anchor: self.log.anchor,
                ..self.superblock
            });
            self.checkpoint.phase = Phase::SuperFirst;
            self.write_super(env, 0);
        }
        enabled
    }

    /// Writes one copy of the coming superblock; `second` = 1 for the copy written last.
    pub(crate) fn write_super(&mut self, env: &mut dyn Env, second: u64) {
        let Some(next) = self.checkpoint.next_super else { return };
        if self.anchoring.in_flight.is_some() {
            self.anchoring.holds_up_superblock = true;
            return;
        }

        // The first copy written is the one that holds the older superblock when only one could be
        // written last time.
        self.write_super_copy(env, OpKind::Super, next, (next.number + second) % 2);
    }

    pub(crate) fn is_writing_superblock(&self) -> bool {
        self.checkpoint.next_super.is_some() || self.anchoring.in_flight.is_some()
    }

    /// The last commit that the pages have, or are about to have.
    pub(crate) fn last_checkpointed(&self) -> u64 {
        self.superblock.checkpoint.max(self.checkpoint.commit)
    }

    pub(crate) fn write_super_copy(&mut self, env: &mut dyn Env, kind: OpKind, next: SliceSuper, copy: u64) {
        let Some(mut buf) = Self::buffer(env, BLOCK_BYTES) else {
            self.fail(StoreError::NoSpace);
            return;
        };
        if let Some(bytes) = buf.as_mut_slice() {
            next.encode_into(bytes);
        }
        let mut bufs = self.take_vec();
        bufs.push(buf);
        let op = DiskOp::Write { offset: self.byte_of(copy), bufs, durable: true };
        self.submit(env, kind, op);
    }

    /// Takes a superblock to be written outside a checkpoint (on open).
    pub(crate) fn set_next_super(&mut self, next: SliceSuper) {
        self.checkpoint.next_super = Some(next);
    }

    /// It is durable.
    pub(crate) fn take_next_super(&mut self) -> Option<SliceSuper> {
        self.checkpoint.next_super.take()
    }

    pub(crate) fn super_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        if self.life == StoreState::Opening {
            self.opening_super_written(env, result);
            return;
        }
        if let Err(error) = result {
            self.fail(StoreError::Failed(error));
            return;
        }
        match self.checkpoint.phase {
            Phase::SuperFirst => {
                self.checkpoint.phase = Phase::SuperSecond;
                self.write_super(env, 1);
            }
            Phase::SuperSecond => {
                if let Some(next) = self.checkpoint.next_super.take() {
                    self.superblock = next;
                }
                self.checkpoint.phase = Phase::Release;
                self.release_named(self.checkpoint.commit);
                self.events.extend(self.salvaged.take().map(|report| StoreEvent::Opened(Ok(report))));
            }
            _ => {}
        }
    }

    /// Frees what the checkpoint has made superfluous, a piece at a time.
    fn step_release(&mut self) {
        for _ in 0..RELEASE_STEP {
            if let Some(block) = self.checkpoint.old.pop() {
                self.space.release(block);
            } else if let Some(block) = self.frozen.log_blocks.pop() {
                self.space.release(block);
            } else {
                break;
            }
        }
        if !self.checkpoint.old.is_empty() || !self.frozen.log_blocks.is_empty() {
            return;
        }
        let mut purged = self.frozen.purged;
        let done = self.index.release(&mut purged, RELEASE_STEP);
        self.frozen.purged = purged;
        if !done {
            return;
        }
        if self.frozen.objects() as u64 > 2 * self.changes_limit() {
            self.frozen = Overlay::new();
        }
        self.frozen.clear();
        for bits in &mut self.checkpoint.dirty {
            bits.fill(0);
        }
        self.checkpoint.phase = Phase::Idle;
        self.counters.checkpoints += 1;
        self.log.want_space = false;
    }

    /// Ends the release at once: when closing, no further event may come.
    pub(crate) fn finish_release(&mut self) {
        while self.checkpoint.phase == Phase::Release {
            self.step_release();
        }
    }

    /// Whether the checkpoint needs this page now.
    pub(crate) fn wants_page(&self, page: u32) -> bool {
        self.checkpoint.phase == Phase::Pages && self.checkpoint.batch.iter().any(|(p, _)| *p == page)
    }
}
