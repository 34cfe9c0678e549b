//! `SliceStore`: its parts, the order in which they get their turns, and the dispatch of completions.
//!
//! Each part keeps its fields private to its module or folder, and states its invariants there. Steps that concern several parts are
//! methods of the store. They lie with the part that they mostly change, and reach the others through their methods.
//!
//! # Invariants
//!
//! - A mutation or read that was accepted ends with exactly one event. One that was refused has changed nothing.
//! - Mutations are acknowledged in the order of their submission, and only when they are durable.
//! - No block is written while anything that a power cut can leave behind refers to it, but for the superblock's copies.

use std::collections::VecDeque;

use reactor::invariant::{OrBug, impossible};
use reactor::{DiskError, DiskIndex, DiskOp, Env, IoBuf, NoBuffers, Token};
use wire::{BLOCK_BYTES, InFlightBound, ObjectId};

use crate::alloc::Bitmap;
use crate::log::Log;
use crate::planted::Bug;
use crate::scratch::Scratch;
use crate::slice::background::Background;
use crate::slice::device::Device;
use crate::slice::device::queue::OpKind;
use crate::slice::lifecycle::Lifecycle;
use crate::slice::moves::Moves;
use crate::slice::objects::Objects;
use crate::slice::overlay::Overlays;
use crate::slice::pages::Pages;
use crate::slice::reads::Reads;
use crate::slice::super_writer::SuperWriter;
use crate::slice::undecided::Undecided;
use crate::superblock::{SUPER_COPIES, SliceSuper, is_valid_place};
use crate::types::*;

/// Events that the queue has room for from the start.
const EVENTS_CAPACITY: usize = 1024;
/// The size that the parts of a store get if its geometry is impossible. Such a store never opens.
const PLACEHOLDER_BLOCKS: u64 = 64;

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
}

/// A slice, open or opening.
pub struct SliceStore {
    pub(crate) lifecycle: Lifecycle,
    pub(crate) device: Device,

    // What the slice holds. A block is looked up among the tentative states, then in the overlays, then in the pages.
    pub(crate) objects: Objects,
    pub(crate) undecided: Undecided,
    pub(crate) overlays: Overlays,
    pub(crate) pages: Pages,
    pub(crate) superblock: SuperWriter,
    pub(crate) space: Bitmap,

    // Work in progress.
    pub(crate) log: Log,
    pub(crate) reads: Reads,
    pub(crate) moves: Moves,
    pub(crate) background: Background,

    // What all steps use.
    pub(crate) options: StoreOptions,
    pub(crate) events: VecDeque<StoreEvent>,
    pub(crate) counters: Counters,
    pub(crate) scratch: Scratch,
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
            lifecycle: Lifecycle::default(),
            device: Device::new(env, disk, geometry, blocks, tokens),
            objects: Objects::new(blocks, options.history_changes),
            undecided: Undecided::default(),
            overlays: Overlays::new(),
            pages: Pages::new(blocks),
            superblock: SuperWriter::new(SliceSuper::empty(geometry.slice, blocks)),
            space: Bitmap::new(blocks, SUPER_COPIES),
            log: Log::new(),
            reads: Reads::default(),
            moves: Moves::default(),
            background: Background::default(),
            options,
            events: VecDeque::with_capacity(EVENTS_CAPACITY),
            counters: Counters::default(),
            scratch: Scratch::new(),
        };

        if fits {
            store.update_front();
            store.start_opening(env);
        } else {
            store.lifecycle.fail_opening(StoreError::Invalid);
            store.events.push_back(StoreEvent::Opened(Err(OpenError::Geometry)));
        }
        store
    }

    /// The slice this is.
    pub fn geometry(&self) -> SliceGeometry {
        self.device.geometry()
    }

    /// The superblock as last read or written.
    pub fn superblock(&self) -> &SliceSuper {
        self.superblock.current()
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
        let Some(kind) = self.device.complete(token, env.now()) else { return };
        if self.device.is_abandoned() {
            return;
        }

        if self.device.is_pair() {
            self.pair_completed(env, token, kind, result, op);
        } else {
            self.completed(env, kind, result, op);
        }

        self.device.drain_backlog(env);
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
                self.scratch.recycle_vec(bufs);
                self.commit_written(env, number, result);

                if self.is_on_hard_disk() {
                    self.release_acks(env.now());
                }
            }
            (OpKind::CommitFlush { number }, _) => self.commit_written(env, number, result),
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
                self.scratch.recycle_vec(bufs);
                self.move_written(env, id.into(), result);
            }
            (OpKind::Batch, op) => {
                if let DiskOp::Write { bufs, .. } = op {
                    self.scratch.recycle_vec(bufs);
                }
                self.batch_written(env, result);
            }
            (OpKind::Checkpoint, DiskOp::Write { bufs, .. }) => {
                self.scratch.recycle_vec(bufs);
                self.checkpoint_written(result);
            }
            (OpKind::Checkpoint, _) => self.checkpoint_written(Ok(())),
            (OpKind::CheckpointFlush, _) => self.checkpoint_flushed(env, result),
            (OpKind::Super, DiskOp::Write { bufs, .. }) => {
                self.scratch.recycle_vec(bufs);
                self.super_written(env, result);
            }
            (OpKind::Anchor, DiskOp::Write { bufs, .. }) => {
                self.scratch.recycle_vec(bufs);
                self.anchor_written(env, result);
            }
            (OpKind::Catalog, op) => self.catalog_completed(env, result, op),
            (OpKind::Journal, DiskOp::Write { bufs, .. }) => {
                self.scratch.recycle_vec(bufs);
                self.journal_written(result);
            }
            (OpKind::Probe, op) => self.probed(result, &op),
            (OpKind::Discard, _) => self.discarded(env, result),
            (OpKind::Open(step), op) => self.opening_event(env, step, result, op),
            // The environment brings back the operation that it was given.
            _ => impossible(),
        }
    }

    /// Seals the group commit of what was submitted since the last call, and sends it out. Call once after
    /// every batch of events.
    pub fn flush(&mut self, env: &mut dyn Env) {
        self.moves.forget_scanned();
        self.device.drain_backlog(env);
        self.start_fresh(env);
        if self.is_on_hard_disk() {
            self.step_write_back(env);
        }

        if self.lifecycle.is_running() {
            // No further event may come that would end the release, and the last checkpoint waits for it.
            if self.lifecycle.is_closing() {
                self.finish_release();
            }

            self.log_settled(env);
            self.maybe_start_checkpoint(env);
            self.submit_commits(env);
            self.step_checkpoint(env);
            if self.superblock.is_anchor_due() {
                self.write_anchor(env);
                self.step_spare_catalog(env);
            }

            self.step_background(env);
            self.finish_closing();
        }
        self.resume_parked(env);
    }

    /// Whether device operations wait for room in the core's disk queue. The queue belongs to all stores of
    /// the core, so that another store's completion may be what makes room: `flush` must be called then.
    pub fn has_backlog(&self) -> bool {
        self.device.has_backlog()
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
        self.pages.tick();
        self.overlays.tick();
        self.objects.resize_notes(self.options.memory_bytes);
        self.moves.tick();
        self.background.tick();
        self.tick_defrag();
        self.update_front();
        self.undecided.expedite();
        self.superblock.request_anchor();
        self.name_last_commit();
    }

    /// What the slice knows of an object, mutations not yet durable included.
    pub fn lookup(&self, object: ObjectId) -> Presence {
        self.objects.index().find(object).map_or(Presence::Absent, |slot| self.objects.index().presence(slot))
    }

    /// Which blocks of an object are written, mutations not yet durable included.
    pub fn written_mask(&self, object: ObjectId) -> u32 {
        self.objects.index().find(object).map_or(0, |slot| self.objects.index().mask(slot))
    }

    /// Bytes in use and bytes that can be had, superseded ones among the latter.
    pub fn space(&self) -> (u64, u64) {
        let free = self.available() + self.soon_free() + self.overlays.unsettled();
        let block = BLOCK_BYTES as u64;
        (self.device.blocks().saturating_sub(free) * block, free * block)
    }

    /// Bytes that may be in use before new data is refused: all but the reserve.
    pub fn usable_bytes(&self) -> u64 {
        self.device.blocks().saturating_sub(self.reserve()) * BLOCK_BYTES as u64
    }

    /// Live objects and tombstones. This costs nothing, while `stats` grows with the slice.
    pub fn records(&self) -> u64 {
        self.objects.index().objects()
    }

    /// Counters and gauges.
    pub fn stats(&self) -> StoreStats {
        let block = BLOCK_BYTES as u64;
        let free_bytes = (self.available() + self.soon_free()) * block;
        let device = self.device.counters();

        StoreStats {
            objects: self.objects.index().objects(),
            tombstones: self.objects.index().tombstones(),
            data_blocks: self.objects.index().data_blocks() - self.objects.stacks().whiteouts()
                + self.undecided.shard_blocks(),
            used_bytes: (self.device.blocks() * block).saturating_sub(free_bytes),
            superseded_bytes: self.overlays.unsettled() * block,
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
            in_flight: self.device.queue_depth() as u64,
            device_ops: device.completed,
            device_wait_ns: device.wait_ns,
            device_busy_ns: device.busy_ns,
            reads: self.reads.in_progress() as u64,
            corrupt: self.counters.corrupt,
            discarded_bytes: self.counters.discarded_bytes,
            index_bytes: self.index_bytes() as u64,
            overlay_bytes: self.overlay_bytes() as u64,
            map_bytes: self.pages.maps().bytes() as u64,
            all_maps_bytes: self.pages.maps().wanted() as u64,
            ordered_blocks: self.moves.scans().ordered_blocks(),
            ordered_pieces: self.moves.scans().ordered_pieces(),
            scattered_objects: self.moves.scans().scattered_count(),
            front_objects: if self.is_on_hard_disk() { self.moves.objects_in_front() } else { 0 },
            front_bytes: self.front_room() * block,
            front_used_bytes: self.front_room().saturating_sub(self.front_free()) * block,
            moved_bytes: self.moves.moved_blocks() * block,
            visited_slots: self.objects.visited_slots(),
            log_blocks: self.overlays.log_block_count() + self.undecided.log_blocks().len() as u64,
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

    /// Gives the device an operation. Reads of the blocks that it changes have to start again.
    pub(crate) fn submit(&mut self, env: &mut dyn Env, kind: OpKind, op: DiskOp) {
        if self.reads.in_progress() > 0
            && let Some(blocks) = self.device.blocks_changed_by(&op)
        {
            self.reads.mark_overtaken(blocks);
        }

        self.device.submit(env, kind, op);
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
}
