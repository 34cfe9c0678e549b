//! `SliceStore`: the pieces together, its operations in flight, and the dispatch of completions.
//!
//! # Invariants
//!
//! - A mutation or read that was accepted ends with exactly one event. One that was refused has changed nothing.
//! - Mutations are acknowledged in the order of their submission, and only when they are durable.
//! - No block is written while anything that a power cut can leave behind refers to it, but for the superblock's copies.
//! - A store that has failed stays so.

use std::cell::Cell;
use std::collections::VecDeque;

use reactor::invariant::{OrBug, impossible};
use reactor::{DiskError, DiskIndex, DiskOp, Env, IoBuf, Mono, NoBuffers, Token};
use wire::{BLOCK_BYTES, InFlightBound, ObjectId};

use crate::alloc::Bitmap;
use crate::bands::MirroredImages;
use crate::checkpoint::Checkpoint;
use crate::defrag::Defrag;
use crate::discard::Discards;
use crate::exposure::Exposure;
use crate::fetch::Fetches;
use crate::front::FrontState;
use crate::groups::Groups;
use crate::index::Index;
use crate::journal::JournalWriter;
use crate::log::Log;
use crate::maps::Maps;
use crate::moves::Moves;
use crate::open::Opening;
use crate::overlay::Overlay;
use crate::pair::Pair;
use crate::parity_map::ParityMap;
use crate::parity_writer::ParityWriter;
use crate::parked::Parked;
use crate::planted::Bug;
use crate::queue::{DeviceQueue, OpKind, VecPool};
use crate::read::Reads;
use crate::salvage::DamagedPart;
use crate::scans::ScanDetector;
use crate::scrub::StructureScrub;
use crate::spare_catalog::CatalogCopier;
use crate::stacks::Stacks;
use crate::super_writer::SuperWriter;
use crate::superblock::{SUPER_COPIES, SliceSuper, is_valid_place};
use crate::table::PageTable;
use crate::types::*;
use crate::undecided::Undecided;
use crate::unread::PageRetry;
use crate::write_back::WriteBack;

/// Events that the queue has room for from the start.
const EVENTS_CAPACITY: usize = 1024;
/// The size that the parts of a store get if its geometry is impossible. Such a store never opens.
const PLACEHOLDER_BLOCKS: u64 = 64;

/// Whether the store serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StoreState {
    Opening,
    Running,
    Closing,
    Closed,
    Failed(StoreError),
}

/// `StoreStats` explains these.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) commits: u64,
    pub(crate) mutations: u64,
    pub(crate) checkpoints: u64,
    pub(crate) written_data_bytes: u64,
    pub(crate) page_hits: u64,
    pub(crate) page_misses: u64,
    pub(crate) corrupt: u64,
    pub(crate) discarded_bytes: u64,
    /// Probes that have failed since the last one that did not.
    pub(crate) probes_failed: u32,
    /// Listings count in it, although they change nothing else.
    visited_slots: Cell<u64>,
}

impl Counters {
    #[inline]
    pub(crate) fn visit(&self, slots: u64) {
        self.visited_slots.set(self.visited_slots.get() + slots);
    }
}

/// A slice, open or opening.
pub struct SliceStore {
    pub(crate) geometry: SliceGeometry,
    /// The slice's size, with the part that lies on an SSD in front.
    pub(crate) blocks: u64,
    pub(crate) options: StoreOptions,
    pub(crate) state: StoreState,
    pub(crate) events: VecDeque<StoreEvent>,
    pub(crate) counters: Counters,

    // The device.
    pub(crate) disk: DiskIndex,
    pub(crate) pair: Option<Box<Pair>>,
    pub(crate) queue: DeviceQueue,
    pub(crate) vecs: VecPool,
    /// Nobody waits for the device any more: completions only bring memory back.
    pub(crate) abandoned: bool,

    // The objects, and where their blocks are.
    pub(crate) index: Index,
    pub(crate) groups: Groups,
    pub(crate) stacks: Stacks,
    pub(crate) active: Overlay,
    pub(crate) frozen: Overlay,
    pub(crate) undecided: Undecided,
    pub(crate) table: PageTable,
    pub(crate) maps: Maps,

    // Writing.
    pub(crate) space: Bitmap,
    /// The end of the last blocks that were placed away from their home (`placing`).
    pub(crate) away_cursor: u64,
    pub(crate) mirrored: Option<MirroredImages>,
    /// Where the data of the mutation at hand lies, kept for reuse.
    pub(crate) runs: Option<Box<crate::commit::Runs>>,
    pub(crate) log: Log,
    pub(crate) exposure: Exposure,
    pub(crate) front: FrontState,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) parity_map: ParityMap,
    pub(crate) parity_writer: ParityWriter,
    pub(crate) page_retry: PageRetry,
    pub(crate) superblock: SliceSuper,
    pub(crate) super_writer: SuperWriter,

    // Reading.
    pub(crate) reads: Reads,
    pub(crate) parked: Parked,
    pub(crate) fetches: Fetches,

    // Background work.
    pub(crate) moves: Moves,
    pub(crate) scans: ScanDetector,
    pub(crate) defrag: Defrag,
    pub(crate) write_back: WriteBack,
    pub(crate) discards: Discards,
    pub(crate) structure_scrub: StructureScrub,
    pub(crate) catalog_copier: CatalogCopier,
    pub(crate) journal: JournalWriter,

    // Opening.
    pub(crate) opening: Option<Box<Opening>>,
    pub(crate) damaged_part: Option<DamagedPart>,
    /// The report of an opening that has dropped pages. It waits for their checkpoint: no new record may meet the old log.
    pub(crate) salvaged: Option<OpenReport>,
}

impl SliceStore {
    /// Starts opening a slice; `StoreEvent::Opened` tells the end. Until then operations are refused.
    pub fn open(
        env: &mut dyn Env,
        disk: DiskIndex,
        geometry: SliceGeometry,
        options: StoreOptions,
        tokens: TokenRange,
    ) -> Self {
        let len = geometry.len.saturating_add(geometry.front.map_or(0, |front| front.len));
        let blocks = len / BLOCK_BYTES as u64;
        let fits = is_valid_place(geometry.offset, len) && tokens.count >= TOKENS_MIN;
        let blocks = if fits { blocks } else { PLACEHOLDER_BLOCKS };

        let mut store = Self {
            disk,
            geometry,
            options,
            pair: geometry.front.map(Pair::new),
            state: StoreState::Opening,
            superblock: SliceSuper::empty(geometry.slice, blocks),
            blocks,
            space: Bitmap::new(blocks, SUPER_COPIES),
            away_cursor: 0,
            mirrored: None,
            index: Index::new(blocks),
            groups: Groups::new(options.history_changes),
            stacks: Stacks::default(),
            active: Overlay::new(),
            frozen: Overlay::new(),
            undecided: Undecided::default(),
            table: PageTable::new(),
            maps: Maps::new(blocks),
            structure_scrub: StructureScrub::default(),
            catalog_copier: CatalogCopier::default(),
            journal: JournalWriter::default(),
            super_writer: SuperWriter::default(),
            page_retry: PageRetry::default(),
            parity_map: ParityMap::default(),
            parity_writer: ParityWriter::default(),
            log: Log::new(),
            exposure: Exposure::default(),
            reads: Reads::default(),
            parked: Parked::default(),
            fetches: Fetches::default(),
            moves: Moves::default(),
            scans: ScanDetector::default(),
            defrag: Defrag::default(),
            front: FrontState::default(),
            write_back: WriteBack::default(),
            checkpoint: Checkpoint::new(),
            discards: Discards::default(),
            opening: None,
            damaged_part: None,
            salvaged: None,
            queue: DeviceQueue::new(tokens),
            abandoned: false,
            vecs: VecPool::new(),
            runs: None,
            events: VecDeque::with_capacity(EVENTS_CAPACITY),
            counters: Counters::default(),
        };

        if fits {
            store.update_front();
            store.start_opening(env);
        } else {
            store.state = StoreState::Failed(StoreError::Invalid);
            store.events.push_back(StoreEvent::Opened(Err(OpenError::Geometry)));
        }
        store
    }

    /// The slice this is.
    pub fn geometry(&self) -> SliceGeometry {
        self.geometry
    }

    /// The superblock as last read or written.
    pub fn superblock(&self) -> &SliceSuper {
        &self.superblock
    }

    /// Takes the next event. Call until `None` after `on_event` and `flush`.
    pub fn poll(&mut self) -> Option<StoreEvent> {
        let event = self.events.pop_front();
        if event.is_none() {
            // This rewinds the ring, so that the next events find memory that is in the cache.
            self.events.clear();
        }
        event
    }

    /// A completion whose token lies in this store's range.
    pub fn on_event(&mut self, env: &mut dyn Env, token: Token, result: Result<(), DiskError>, op: DiskOp) {
        // The token may be that of a store which had this range before.
        let Some(kind) = self.queue.complete(token, env.now()) else { return };
        if self.abandoned {
            return;
        }

        if self.pair.is_some() {
            self.pair_completed(env, token, kind, result, op);
        } else {
            self.completed(env, kind, result, op);
        }

        self.drain_backlog(env);
        self.resume_parked(env);
        self.step_checkpoint(env);
    }

    #[inline(always)]
    pub(crate) fn completed(
        &mut self,
        env: &mut dyn Env,
        kind: OpKind,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        match (kind, op) {
            (OpKind::Commit { number, is_first }, DiskOp::Write { mut bufs, .. }) => {
                if is_first && !bufs.is_empty() {
                    self.log.recycle_block(bufs.swap_remove(0));
                }
                self.vecs.recycle(bufs);
                self.commit_written(number, result);

                if self.is_on_hard_disk() {
                    self.release_acks(env.now());
                }
            }
            (OpKind::Read { read }, DiskOp::Read { buf, .. }) => {
                self.reads.return_buffer(read, buf);
                self.part_read(env, read, result);
            }
            (OpKind::Parts { joined }, DiskOp::ReadParts { bufs, .. }) => {
                self.parts_read(env, joined, bufs, result)
            }
            (OpKind::Page { page }, DiskOp::Read { buf, .. }) => self.page_read(env, page, &buf, result),
            (OpKind::Structure, DiskOp::Read { buf, .. }) => self.structure_read(env, &buf, result),
            (OpKind::Move { id }, DiskOp::Write { bufs, .. }) => {
                self.vecs.recycle(bufs);
                self.move_written(env, id.into(), result);
            }
            (OpKind::Batch, op) => {
                if let DiskOp::Write { bufs, .. } = op {
                    self.vecs.recycle(bufs);
                }
                self.batch_written(env, result);
            }
            (OpKind::Checkpoint, DiskOp::Write { bufs, .. }) => {
                self.vecs.recycle(bufs);
                self.checkpoint_written(result);
            }
            (OpKind::Checkpoint, _) => self.checkpoint_written(Ok(())),
            (OpKind::CheckpointFlush, _) => self.checkpoint_flushed(env, result),
            (OpKind::Super, DiskOp::Write { bufs, .. }) => {
                self.vecs.recycle(bufs);
                self.super_written(env, result);
            }
            (OpKind::Anchor, DiskOp::Write { bufs, .. }) => {
                self.vecs.recycle(bufs);
                self.anchor_written(env, result);
            }
            (OpKind::Catalog, op) => self.catalog_completed(env, result, op),
            (OpKind::Journal, DiskOp::Write { bufs, .. }) => {
                self.vecs.recycle(bufs);
                self.journal_written(result);
            }
            (OpKind::Probe, op) => self.probed(result, &op),
            (OpKind::Discard, _) => self.discarded(env, result),
            (OpKind::Open(step), op) => self.opening_event(env, step, result, op),
            // The environment brings back the operation that it was given.
            _ => impossible(),
        }
    }

    /// Closes the group commit of what was submitted since the last call, and sends it out. Call once after
    /// every batch of events.
    pub fn flush(&mut self, env: &mut dyn Env) {
        self.drain_backlog(env);
        self.start_fresh(env);
        if self.is_on_hard_disk() {
            self.step_write_back(env);
        }

        if self.is_running() {
            // No further event may come that would end the release, and the last checkpoint waits for it.
            if self.state == StoreState::Closing {
                self.finish_release();
            }

            self.log_settled(env);
            self.maybe_start_checkpoint(env);
            self.submit_commits(env);
            self.step_checkpoint(env);
            if self.super_writer.is_anchor_due() {
                self.write_anchor(env);
                self.step_spare_catalog(env);
            }
            if self.journal.has_work() {
                self.step_journal(env);
            }

            if self.structure_scrub.is_due() {
                self.scrub_structure(env);
            }
            self.finish_closing();
        }
        self.resume_parked(env);
    }

    /// Whether device operations wait for room in the core's disk queue. The queue belongs to all stores of
    /// the core, so that another store's completion may be what makes room: `flush` must be called then.
    pub fn has_backlog(&self) -> bool {
        self.queue.backlog_len() > 0 || self.pair.as_deref().is_some_and(Pair::has_backlog)
    }

    /// How many of the slice's changes other copies may lack. The store only keeps this for its owner, through restarts.
    #[inline]
    pub fn in_flight(&self) -> InFlightBound {
        self.log.bound()
    }

    /// Sets `in_flight` from the next commit on. If it falls, the next `tick` sees to such a commit.
    #[inline]
    pub fn set_in_flight(&mut self, bound: InFlightBound) {
        self.log.set_bound(bound);
    }

    /// To be called once a second, before `flush`.
    pub fn tick(&mut self) {
        self.page_retry.resume();
        self.active.tick();
        self.exposure.tick(self.active.log_blocks());
        self.groups.note_budget.resize(self.index.slots(), self.options.memory_bytes);
        self.moves.tick();
        self.catalog_copier.tick();
        self.tick_defrag();
        self.write_back.resume();
        self.update_front();
        self.undecided.expedite();
        self.super_writer.request_anchor();
        self.name_last_commit();
    }

    /// Whether commits and checkpoints go on, as they do while the store closes.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state, StoreState::Running | StoreState::Closing)
    }

    /// Ends the store: what is queued becomes durable, then everything is checkpointed unless that would take seconds, then
    /// `StoreEvent::Closed`. New operations are refused from now on.
    pub fn close(&mut self, env: &mut dyn Env) {
        match self.state {
            StoreState::Running => {
                self.state = StoreState::Closing;
                self.flush(env);
            }
            StoreState::Closing | StoreState::Closed => {}
            StoreState::Opening => {
                self.state = StoreState::Closed;
                self.opening = None;
                self.events.push_back(StoreEvent::Closed(Ok(())));
            }
            StoreState::Failed(why) => self.events.push_back(StoreEvent::Closed(Err(why))),
        }
    }

    fn finish_closing(&mut self) {
        if self.state == StoreState::Closing
            && self.log.is_idle()
            && self.checkpoints_are_over()
            && !self.super_writer.is_writing_anchor()
            && !self.catalog_copier.is_in_flight()
            && !self.journal.is_in_flight()
            && self.discards.is_idle()
            && self.moves_in_flight() == 0
            && self.reads.in_progress() == 0
        {
            self.state = StoreState::Closed;
            self.events.push_back(StoreEvent::Closed(Ok(())));
        }
    }

    /// What the slice knows of an object, mutations not yet durable included.
    pub fn lookup(&self, object: ObjectId) -> Presence {
        self.index.find(object).map_or(Presence::Absent, |slot| self.index.presence(slot))
    }

    /// Which blocks of an object are written, mutations not yet durable included.
    pub fn written_mask(&self, object: ObjectId) -> u32 {
        self.index.find(object).map_or(0, |slot| self.index.mask(slot))
    }

    /// Lists objects that `filter` accepts, in no particular order, looking at no more than `max` slots.
    /// This is for jobs that concern the whole slice: see `list_group` and `list_image`.
    /// Appends to `out`; returns where to go on, `None` at the end. Objects made or removed meanwhile may or
    /// may not be listed; all others are, once.
    pub fn list(
        &self,
        cursor: ListCursor,
        max: u32,
        mut filter: impl FnMut(&ObjectId) -> bool,
        out: &mut Vec<ListEntry>,
    ) -> Option<ListCursor> {
        let end = cursor.0.saturating_add(max.max(1)).min(self.index.slots());
        self.counters.visit(end.saturating_sub(cursor.0).into());
        for slot in cursor.0..end {
            let (version, tombstone) = match self.index.presence(slot) {
                Presence::Absent => continue,
                Presence::Live(version) => (version, false),
                Presence::Tombstone(version) => (version, true),
            };

            if let Some(object) = self.index.object(slot)
                && filter(&object)
            {
                out.push(ListEntry { object, version, tombstone });
            }
        }
        (end < self.index.slots()).then_some(ListCursor(end))
    }

    /// Bytes in use and bytes that can be had, superseded ones among the latter.
    pub fn space(&self) -> (u64, u64) {
        let free = self.available() + self.soon_free() + self.superseded();
        let block = BLOCK_BYTES as u64;
        (self.blocks.saturating_sub(free) * block, free * block)
    }

    /// Bytes that may be in use before new data is refused: all but the reserve.
    pub fn usable_bytes(&self) -> u64 {
        self.blocks.saturating_sub(self.reserve()) * BLOCK_BYTES as u64
    }

    /// Blocks that only a checkpoint frees.
    fn superseded(&self) -> u64 {
        self.active.unsettled() + self.frozen.unsettled()
    }

    /// Live objects and tombstones. This costs nothing, while `stats` grows with the slice.
    pub fn records(&self) -> u64 {
        self.index.objects()
    }

    /// Counters and gauges.
    pub fn stats(&self) -> StoreStats {
        let block = BLOCK_BYTES as u64;
        let free_bytes = (self.available() + self.soon_free()) * block;
        let device = self.queue.counters();
        let backlog = self.pair.as_deref().map_or(self.queue.backlog_len(), Pair::ssd_backlog_len);

        StoreStats {
            objects: self.index.objects(),
            tombstones: self.index.tombstones(),
            data_blocks: self.index.data_blocks() - self.stacks.whiteouts() + self.undecided.shard_blocks(),
            used_bytes: (self.blocks * block).saturating_sub(free_bytes),
            superseded_bytes: self.superseded() * block,
            free_bytes,
            commits: self.counters.commits,
            mutations: self.counters.mutations,
            checkpoints: self.counters.checkpoints,
            written_bytes: device.written_bytes,
            written_data_bytes: self.counters.written_data_bytes,
            device_writes: device.writes,
            device_reads: device.reads,
            read_bytes: device.read_bytes,
            page_hits: self.counters.page_hits,
            page_misses: self.counters.page_misses,
            in_flight: (self.queue.in_flight() + backlog) as u64,
            device_ops: device.completed,
            device_wait_ns: device.wait_ns,
            device_busy_ns: device.busy_ns,
            reads: self.reads.in_progress() as u64,
            corrupt: self.counters.corrupt,
            discarded_bytes: self.counters.discarded_bytes,
            index_bytes: self.index_bytes() as u64,
            overlay_bytes: self.overlay_bytes() as u64,
            map_bytes: self.maps.bytes() as u64,
            all_maps_bytes: self.maps.wanted() as u64,
            ordered_blocks: self.scans.ordered_blocks(),
            ordered_pieces: self.scans.ordered_pieces(),
            scattered_objects: self.scans.scattered_count(),
            front_objects: if self.is_on_hard_disk() { self.write_back.waiting() } else { 0 },
            front_bytes: self.front_room() * block,
            front_used_bytes: self.front_room().saturating_sub(self.front_free()) * block,
            moved_bytes: self.moves.moved_blocks() * block,
            visited_slots: self.counters.visited_slots.get(),
            log_blocks: (self.active.log_blocks().len()
                + self.frozen.log_blocks().len()
                + self.undecided.log_blocks().len()) as u64,
        }
    }

    /// Whether the store serves, and if not, why.
    pub fn state(&self) -> Result<(), StoreError> {
        match self.state {
            StoreState::Running => Ok(()),
            StoreState::Failed(why) => Err(why),
            StoreState::Opening | StoreState::Closing | StoreState::Closed => Err(StoreError::NotOpen),
        }
    }

    /// Whether freed blocks go to the next write at once (test switch; planted reuse needs it to show).
    #[inline]
    fn reuses_eagerly(&self) -> bool {
        let bugs = [Bug::ReuseTooEarly, Bug::ReuseWhenDurable, Bug::FreeWhenStableInMemory];
        reactor::BUGS_CAN_BE_PLANTED
            && (self.options.eager_reuse || bugs.into_iter().any(|bug| self.options.planted.has(bug)))
    }

    /// Gives a superseded block back.
    #[inline]
    pub(crate) fn free_superseded(&mut self, block: u64) {
        if self.reuses_eagerly() && self.log.keep_for_reuse(block) {
            return;
        }

        self.space.release(block);
    }

    /// Byte on the disk of a block of the slice; of a pair, as if its front lay there, too.
    pub(crate) fn offset_of(&self, block: u64) -> u64 {
        self.geometry.offset + block * BLOCK_BYTES as u64
    }

    /// Sends an operation out, or queues it when a bound is reached.
    pub(crate) fn submit(&mut self, env: &mut dyn Env, kind: OpKind, op: DiskOp) {
        self.queue.count(&op);
        if self.reads.in_progress() > 0
            && let Some(blocks) = self.blocks_changed_by(&op)
        {
            self.reads.mark_overtaken(blocks);
        }

        if self.pair.is_some() {
            self.submit_to_pair(env, kind, op);
        } else {
            self.queue.submit(env, self.disk, kind, op);
        }
    }

    #[inline]
    fn blocks_changed_by(&self, op: &DiskOp) -> Option<std::ops::Range<u64>> {
        let bytes = match op {
            DiskOp::Write { offset, bufs, .. } => {
                *offset..offset + bufs.iter().map(IoBuf::len).sum::<usize>() as u64
            }
            DiskOp::Discard { offset, len } => *offset..offset + len,
            DiskOp::Read { .. } | DiskOp::ReadParts { .. } | DiskOp::Flush => return None,
        };

        let block_at = |offset: u64| (offset - self.geometry.offset) / BLOCK_BYTES as u64;
        Some(block_at(bytes.start)..block_at(bytes.end))
    }

    fn drain_backlog(&mut self, env: &mut dyn Env) {
        match &mut self.pair {
            Some(pair) => pair.drain_backlogs(env, &mut self.queue, self.disk),
            None => self.queue.drain_backlog(env, self.disk),
        }
    }

    /// A buffer from the arena, or from the heap when the arena is exhausted: internal work must not stall
    /// on back-pressure meant for clients.
    pub(crate) fn buffer(env: &mut dyn Env, len: usize) -> Result<IoBuf, NoBuffers> {
        env.alloc(len).or_else(|_| IoBuf::heap(len))
    }

    /// The bytes of a buffer that has just come from `buffer`, and so is not shared.
    pub(crate) fn bytes_of(buf: &mut IoBuf) -> &mut [u8] {
        buf.as_mut_slice().or_bug().unwrap_or_default()
    }

    /// Stops the store: every mutation not yet acknowledged fails.
    pub(crate) fn fail(&mut self, why: StoreError) {
        if matches!(self.state, StoreState::Failed(_)) {
            return;
        }

        tracing::error!(slice = self.geometry.slice.0, error = %why, "store failed");
        let was_closing = self.state == StoreState::Closing;
        self.state = StoreState::Failed(why);
        self.release_acks(Mono(0));
        self.log.abort(|ticket| self.events.push_back(StoreEvent::Done { ticket, result: Err(why) }));

        if self.salvaged.take().is_some() {
            let error = if let StoreError::Failed(error) = why { error.into() } else { OpenError::NoSpace };
            self.events.push_back(StoreEvent::Opened(Err(error)));
        }

        if was_closing {
            self.events.push_back(StoreEvent::Closed(Err(why)));
        }
    }
}
