//! `SliceStore`: the pieces together, its operations in flight, and the dispatch of completions.

use std::collections::VecDeque;

use reactor::{DiskError, DiskIndex, DiskOp, Env, IoBuf, Mono, Token};
use wire::{BLOCK_BYTES, ObjectId};

use crate::alloc::Bitmap;
use crate::anchor::Anchoring;
use crate::checkpoint::Checkpoint;
use crate::discard::Discards;
use crate::fetch::Fetches;
use crate::front::FrontState;
use crate::groups::Groups;
use crate::index::Index;
use crate::log::Log;
use crate::maps::Maps;
use crate::moves::Moves;
use crate::open::Opening;
use crate::overlay::Overlay;
use crate::pair::Pair;
use crate::planted::Bug;
use crate::read::Reads;
use crate::salvage::DamagedPart;
use crate::scrub::StructureScrub;
use crate::stacks::Stacks;
use crate::superblock::SliceSuper;
use crate::table::PageTable;
use crate::types::*;
use crate::undecided::Undecided;
use crate::write_back::WriteBack;

/// Buffers a fresh vector has room for: a usual batch, so that vectors stop growing early.
const VEC_BUFS: usize = 64;

/// What a device operation in flight is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpKind {
    /// Not in use.
    Idle,
    /// A part of a commit.
    Commit { number: u64, first: bool },
    /// All of a read.
    Read { read: u32 },
    /// Parts of reads (`fetch`).
    Parts { joined: u32 },
    /// A page whose map is wanted.
    Page { page: u32 },
    /// A structure that is scrubbed.
    Structure,
    /// Blocks of a move, at their new place.
    Move { id: u8 },
    /// The same for a batch of moves, or its flush (`write_back`).
    Batch,
    /// A write of a checkpoint's pages or nodes, or the read that stands in for it when a batch has none.
    Checkpoint,
    /// The flush before a superblock.
    CheckpointFlush,
    /// A superblock copy.
    Super,
    /// The same, with nothing new but the anchor.
    Anchor,
    /// A read of a superblock copy by which the device shows that it is there.
    Probe,
    /// A copy of the count of write-backs (`pair`).
    Count,
    /// Free space that the drive is told of.
    Discard,
    /// Something of the opening; what it is, is the opening's business.
    Open { a: u32, b: u32 },
}

/// Whether the store serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StoreState {
    Opening,
    Running,
    Closing,
    Closed,
    Failed(StoreError),
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) commits: u64,
    pub(crate) mutations: u64,
    pub(crate) checkpoints: u64,
    pub(crate) written_bytes: u64,
    pub(crate) written_data_bytes: u64,
    pub(crate) device_writes: u64,
    pub(crate) device_reads: u64,
    pub(crate) read_bytes: u64,
    pub(crate) page_hits: u64,
    pub(crate) page_misses: u64,
    pub(crate) corrupt: u64,
    pub(crate) discarded_bytes: u64,
    pub(crate) device_ops: u64,
    pub(crate) device_wait_ns: u64,
    pub(crate) device_busy_ns: u64,
    /// Probes that have failed since the last one that did not.
    pub(crate) probes_failed: u32,
}

/// Operations in flight and those that wait for room.
pub(crate) struct Ops {
    pub(crate) kinds: Vec<OpKind>,
    pub(crate) free: Vec<u32>,
    /// Operations without a token yet, or refused by the environment.
    pub(crate) backlog: VecDeque<(OpKind, DiskOp)>,
    limit: u32,
    /// When each was given to the environment, by token.
    pub(crate) started: Vec<Mono>,
    /// Since when there has always been one in flight.
    pub(crate) busy_since: Mono,
    /// One of them is a discard, which nobody waits for.
    pub(crate) discards: bool,
}

/// A slice, open or opening.
pub struct SliceStore {
    pub(crate) disk: DiskIndex,
    pub(crate) geometry: SliceGeometry,
    pub(crate) options: StoreOptions,
    pub(crate) tokens: TokenRange,
    pub(crate) pair: Option<Box<Pair>>,
    pub(crate) life: StoreState,
    pub(crate) superblock: SliceSuper,
    pub(crate) blocks: u64,
    pub(crate) space: Bitmap,
    pub(crate) index: Index,
    pub(crate) groups: Groups,
    pub(crate) stacks: Stacks,
    pub(crate) active: Overlay,
    pub(crate) frozen: Overlay,
    pub(crate) undecided: Undecided,
    pub(crate) table: PageTable,
    pub(crate) maps: Maps,
    pub(crate) structure_scrub: StructureScrub,
    pub(crate) anchoring: Anchoring,
    pub(crate) log: Log,
    pub(crate) reads: Reads,
    pub(crate) fetches: Fetches,
    pub(crate) moves: Moves,
    pub(crate) front: FrontState,
    pub(crate) write_back: WriteBack,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) discards: Discards,
    pub(crate) opening: Option<Box<Opening>>,
    pub(crate) damaged_part: Option<DamagedPart>,
    /// The report of an opening that has dropped pages. It waits for their checkpoint: no new record may meet the old log.
    pub(crate) salvaged: Option<OpenReport>,
    pub(crate) ops: Ops,
    /// Emptied buffer vectors for the next writes.
    pub(crate) vecs: Vec<Vec<IoBuf>>,
    /// Where the data of the mutation at hand lies, kept for reuse.
    pub(crate) runs: Option<Box<crate::commit::Runs>>,
    pub(crate) events: VecDeque<StoreEvent>,
    pub(crate) counters: Counters,
    /// Nobody waits for the device any more: completions only bring memory back.
    pub(crate) abandoned: bool,
}

/// Blocks kept for eager reuse: writes of several blocks cannot use them.
const EAGER_BLOCKS_MAX: usize = 64;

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
        let fits = crate::superblock::usable(geometry.offset, len) && tokens.count >= TOKENS_MIN;
        let blocks = if fits { blocks } else { 64 };
        let mut store = Self {
            disk,
            geometry,
            options,
            tokens,
            pair: geometry.front.map(Pair::new),
            life: StoreState::Opening,
            superblock: SliceSuper::empty(geometry.slice, blocks),
            blocks,
            space: Bitmap::new(blocks, 2),
            index: Index::new(blocks),
            groups: Groups::new(options.history_changes),
            stacks: Stacks::default(),
            active: Overlay::new(),
            frozen: Overlay::new(),
            undecided: Undecided::default(),
            table: PageTable::new(),
            maps: Maps::new(blocks),
            structure_scrub: StructureScrub::default(),
            anchoring: Anchoring::default(),
            log: Log::new(),
            reads: Reads::default(),
            fetches: Fetches::default(),
            moves: Moves::default(),
            front: FrontState::default(),
            write_back: WriteBack::default(),
            checkpoint: Checkpoint::new(),
            discards: Discards::default(),
            opening: None,
            damaged_part: None,
            salvaged: None,
            ops: Ops {
                kinds: Vec::new(),
                free: Vec::new(),
                backlog: VecDeque::new(),
                limit: tokens.count,
                started: Vec::new(),
                busy_since: Mono(0),
                discards: false,
            },
            abandoned: false,
            vecs: Vec::new(),
            runs: None,
            events: VecDeque::with_capacity(1024),
            counters: Counters::default(),
        };
        if fits {
            store.lay_front();
            store.start_opening(env);
        } else {
            store.life = StoreState::Failed(StoreError::Invalid);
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
            // Back to its beginning: the next events find memory that is in the cache.
            self.events.clear();
        }
        event
    }

    /// A completion whose token lies in this store's range.
    pub fn on_event(&mut self, env: &mut dyn Env, token: Token, result: Result<(), DiskError>, op: DiskOp) {
        let Some(kind) = self.finish_op(token, env.now()) else { return };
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
            (OpKind::Commit { number, first }, DiskOp::Write { bufs, .. }) => {
                self.commit_written(number, first, bufs, result);
                if self.is_on_hard_disk() {
                    self.give_answers(env.now());
                }
            }
            (OpKind::Read { read }, DiskOp::Read { buf, .. }) => {
                self.reads.data(read).map(|data| data.insert(buf));
                self.part_read(env, read, result);
            }
            (OpKind::Parts { joined }, DiskOp::ReadParts { bufs, .. }) => {
                self.parts_read(env, joined, bufs, result)
            }
            (OpKind::Page { page }, DiskOp::Read { buf, .. }) => self.page_read(env, page, &buf, result),
            (OpKind::Structure, DiskOp::Read { buf, .. }) => self.structure_read(env, &buf, result),
            (OpKind::Move { id }, DiskOp::Write { bufs, .. }) => {
                self.recycle(bufs);
                self.move_written(env, id.into(), result);
            }
            (OpKind::Batch, op) => {
                if let DiskOp::Write { bufs, .. } = op {
                    self.recycle(bufs);
                }
                self.batch_written(env, result);
            }
            (OpKind::Checkpoint, DiskOp::Write { bufs, .. }) => {
                self.recycle(bufs);
                self.checkpoint_written(result);
            }
            (OpKind::Checkpoint, _) => self.checkpoint_written(Ok(())),
            (OpKind::CheckpointFlush, _) => self.checkpoint_flushed(env, result),
            (OpKind::Super, DiskOp::Write { bufs, .. }) => {
                self.recycle(bufs);
                self.super_written(env, result);
            }
            (OpKind::Anchor, DiskOp::Write { bufs, .. }) => {
                self.recycle(bufs);
                self.anchor_written(env, result);
            }
            (OpKind::Probe, _) => self.probed(result),
            (OpKind::Discard, _) => self.discarded(env, result),
            (OpKind::Open { a, b }, op) => self.opening_event(env, a, b, result, op),
            _ => {}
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
        if matches!(self.life, StoreState::Running | StoreState::Closing) {
            // No event may come that would end it, and the last checkpoint waits for that.
            if self.life == StoreState::Closing {
                self.finish_release();
            }
            self.log_settled(env);
            self.maybe_start_checkpoint(env);
            self.submit_commits(env);
            self.step_checkpoint(env);
            if self.anchoring.is_due {
                self.write_anchor(env);
            }
            if self.structure_scrub.due > 0 {
                self.scrub_structure(env);
            }
            self.finish_closing();
        }
        self.resume_parked(env);
    }

    /// Whether device operations wait for room in the core's disk queue. The queue belongs to all stores of
    /// the core, so that another store's completion may be what makes room: `flush` must be called then.
    pub fn has_backlog(&self) -> bool {
        !self.ops.backlog.is_empty() || self.pair.as_ref().is_some_and(|pair| !pair.backlog.is_empty())
    }

    /// Ends the store: what is queued becomes durable, then everything is checkpointed unless that would take seconds, then
    /// `StoreEvent::Closed`. New operations are refused from now on.
    pub fn close(&mut self, env: &mut dyn Env) {
        match self.life {
            StoreState::Running => {
                self.life = StoreState::Closing;
                self.flush(env);
            }
            StoreState::Closing | StoreState::Closed => {}
            StoreState::Opening => {
                self.life = StoreState::Closed;
                self.opening = None;
                self.events.push_back(StoreEvent::Closed(Ok(())));
            }
            StoreState::Failed(why) => self.events.push_back(StoreEvent::Closed(Err(why))),
        }
    }

    fn finish_closing(&mut self) {
        if self.life == StoreState::Closing
            && self.log.is_idle()
            && self.checkpoints_are_over()
            && self.anchoring.in_flight.is_none()
            && self.discards.is_idle()
            && self.moves_in_flight() == 0
            && self.reads.in_progress() == 0
        {
            self.life = StoreState::Closed;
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
        self.active.unsettled + self.frozen.unsettled
    }

    /// Counters and gauges.
    pub fn stats(&self) -> StoreStats {
        let block = BLOCK_BYTES as u64;
        let free_bytes = (self.available() + self.soon_free()) * block;
        StoreStats {
            objects: self.index.objects(),
            tombstones: self.index.tombstones(),
            data_blocks: self.index.data_blocks() - self.stacks.whiteouts + self.undecided.shard_blocks(),
            used_bytes: (self.blocks * block).saturating_sub(free_bytes),
            superseded_bytes: self.superseded() * block,
            free_bytes,
            commits: self.counters.commits,
            mutations: self.counters.mutations,
            checkpoints: self.counters.checkpoints,
            written_bytes: self.counters.written_bytes,
            written_data_bytes: self.counters.written_data_bytes,
            device_writes: self.counters.device_writes,
            device_reads: self.counters.device_reads,
            read_bytes: self.counters.read_bytes,
            page_hits: self.counters.page_hits,
            page_misses: self.counters.page_misses,
            in_flight: (self.ops.in_flight() + self.ops.backlog.len()) as u64,
            device_ops: self.counters.device_ops,
            device_wait_ns: self.counters.device_wait_ns,
            device_busy_ns: self.counters.device_busy_ns,
            reads: self.reads.in_progress() as u64,
            corrupt: self.counters.corrupt,
            discarded_bytes: self.counters.discarded_bytes,
            index_bytes: self.index_bytes() as u64,
            overlay_bytes: self.overlay_bytes() as u64,
            map_bytes: self.maps.bytes() as u64,
            all_maps_bytes: self.maps.wanted() as u64,
            ordered_blocks: self.moves.ordered_blocks,
            ordered_pieces: self.moves.ordered_pieces,
            scattered_objects: self.moves.scattered.len(),
            front_objects: if self.is_on_hard_disk() { self.write_back.waiting() } else { 0 },
            front_bytes: self.front_room() * block,
            front_used_bytes: self.front_room().saturating_sub(self.front_free()) * block,
            moved_bytes: self.moves.moved_blocks * block,
            log_blocks: (self.active.log_blocks.len()
                + self.frozen.log_blocks.len()
                + self.undecided.log_blocks.len()) as u64,
        }
    }

    /// Whether the store serves, and if not, why.
    pub fn state(&self) -> Result<(), StoreError> {
        match self.life {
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
        if self.reuses_eagerly() && self.log.eager.len() < EAGER_BLOCKS_MAX {
            self.log.eager.push(block);
        } else {
            self.space.release(block);
        }
    }

    /// Byte on the disk of a block of the slice; of a pair, as if its front lay there, too.
    pub(crate) fn byte_of(&self, block: u64) -> u64 {
        self.geometry.offset + block * BLOCK_BYTES as u64
    }

    /// Sends an operation out, or queues it when a bound is reached.
    pub(crate) fn submit(&mut self, env: &mut dyn Env, kind: OpKind, op: DiskOp) {
        match &op {
            DiskOp::Write { bufs, .. } => {
                self.counters.device_writes += 1;
                self.counters.written_bytes += bufs.iter().map(|b| b.len() as u64).sum::<u64>();
            }
            DiskOp::Read { buf, .. } => {
                self.counters.device_reads += 1;
                self.counters.read_bytes += buf.len() as u64;
            }
            DiskOp::ReadParts { bufs, .. } => {
                self.counters.device_reads += 1;
                self.counters.read_bytes += bufs.iter().map(|b| b.len() as u64).sum::<u64>();
            }
            _ => {}
        }
        if self.pair.is_some() {
            self.submit_to_pair(env, kind, op);
        } else if self.ops.backlog.is_empty() {
            if let Some((kind, op)) = self.try_submit(env, self.disk, kind, op) {
                self.ops.backlog.push_back((kind, op));
            }
        } else {
            self.ops.backlog.push_back((kind, op));
        }
    }

    pub(crate) fn try_submit(
        &mut self,
        env: &mut dyn Env,
        disk: DiskIndex,
        kind: OpKind,
        op: DiskOp,
    ) -> Option<(OpKind, DiskOp)> {
        let id = match self.ops.free.pop() {
            Some(id) => id,
            None if (self.ops.kinds.len() as u32) < self.ops.limit => {
                self.ops.kinds.push(OpKind::Idle);
                self.ops.kinds.len() as u32 - 1
            }
            None => return Some((kind, op)),
        };
        match env.submit(disk, op, Token(self.tokens.first + u64::from(id))) {
            Ok(()) => {
                self.op_started(id, kind, env.now());
                if let Some(to) = self.ops.kinds.get_mut(id as usize) {
                    *to = kind;
                }
                None
            }
            Err((_, op)) => {
                self.ops.free.push(id);
                Some((kind, op))
            }
        }
    }

    /// What an operation in flight is for.
    #[inline]
    pub(crate) fn op_kind(&self, token: Token) -> Option<OpKind> {
        self.ops.kinds.get(token.0.checked_sub(self.tokens.first)? as usize).copied()
    }

    fn finish_op(&mut self, token: Token, now: Mono) -> Option<OpKind> {
        let id = token.0.checked_sub(self.tokens.first)?;
        let kind = std::mem::replace(self.ops.kinds.get_mut(id as usize)?, OpKind::Idle);
        if kind == OpKind::Idle {
            return None;
        }
        self.ops.free.push(id as u32);
        self.op_ended(id as usize, kind, now);
        Some(kind)
    }

    fn drain_backlog(&mut self, env: &mut dyn Env) {
        if self.pair.is_some() {
            return self.drain_pair(env);
        }
        while let Some((kind, op)) = self.ops.backlog.pop_front() {
            if let Some(back) = self.try_submit(env, self.disk, kind, op) {
                self.ops.backlog.push_front(back);
                return;
            }
        }
    }

    /// An empty vector for buffers.
    pub(crate) fn take_vec(&mut self) -> Vec<IoBuf> {
        self.vecs.pop().unwrap_or_else(|| Vec::with_capacity(VEC_BUFS))
    }

    /// Takes a vector back.
    pub(crate) fn recycle(&mut self, mut bufs: Vec<IoBuf>) {
        bufs.clear();
        self.vecs.push(bufs);
    }

    /// A buffer from the arena, or from the heap when the arena is exhausted: internal work must not stall
    /// on back-pressure meant for clients.
    pub(crate) fn buffer(env: &mut dyn Env, len: usize) -> Option<IoBuf> {
        env.alloc(len).or_else(|_| IoBuf::heap(len)).ok()
    }

    /// Stops the store: every mutation not yet acknowledged fails.
    pub(crate) fn fail(&mut self, why: StoreError) {
        if matches!(self.life, StoreState::Failed(_)) {
            return;
        }
        tracing::error!(slice = self.geometry.slice.0, error = %why, "store failed");
        let closing = self.life == StoreState::Closing;
        self.life = StoreState::Failed(why);
        self.give_answers(Mono(0));
        self.fail_commits(why);
        if self.salvaged.take().is_some() {
            let error = if let StoreError::Failed(error) = why { error.into() } else { OpenError::NoSpace };
            self.events.push_back(StoreEvent::Opened(Err(error)));
        }
        if closing {
            self.events.push_back(StoreEvent::Closed(Err(why)));
        }
    }
}
