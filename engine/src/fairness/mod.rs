//! Images that use a core at the same time get equal windows.
//!
//! Everything behind admission is first in, first out: connections to members, logs and drives. So an image's share of them is its
//! share of what is in flight, and a small write waits for all of that. While a core is *contended*, each image's reads and its changes
//! are a *flow* that may have a window of bytes in flight. Further requests wait as frames, as if the network were slow, and pass
//! every check again when their turn comes. An image that is alone has no flow.
//!
//! # Invariants
//!
//! - A flow that holds frames has operations in flight, or is in `ready`.
//! - `held` counts the frames in all flows and in `released`.
//! - `index` names every flow, and nothing else.

mod window;

use crate::hash::Table;
use crate::op::{Charge, Op, OpKind};
use crate::slab::{Key, Slab};
use reactor::invariant::{OrBug, holds};
use reactor::{ConnId, Frame, Mono};
use std::collections::VecDeque;
use window::{DEFAULT_BYTES, Window};
use wire::frame::FLAG_BACKGROUND;
use wire::{BLOCK_BYTES, FrameKind, Header, ImageId, PoolId, Status};

/// An image counts as using a core for this long after its last request, in milliseconds: longer than a write waits on a busy hard disk.
const ACTIVE_MS: u64 = 250;
/// A write is a sample for its pool's window if it has at most this many blocks, and is one of at most this many in flight.
const SAMPLE_BLOCKS_MAX: u16 = 4;
const SAMPLE_DEPTH_MAX: u32 = 4;
/// Windows are this many times as wide on hard disks, which need a MiB or two for each seek.
const HARD_DISK_FACTOR: u32 = 16;
/// A flow is dissolved when nothing of it has ended for this long, in milliseconds: a PG that hangs must not hold up the others.
const STALL_MS: u64 = 100;
/// A core keeps this part of its table of operations for flows that have none in flight.
const RESERVED_OPS_PART: usize = 8;
/// Frames that one core may hold: sixteen clients with all they can send. Further ones are refused.
const HELD_MAX: usize = 16_384;
/// Flows of one core. Only those of the last tick are kept, and further ones are not throttled.
const FLOWS_MAX: usize = 16_384;
/// Pools whose windows are remembered, removed ones included. Beyond that, all are learned again.
const WINDOWS_MAX: usize = 4_096;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct FlowId {
    pool: PoolId,
    image: ImageId,
    is_read: bool,
}

impl FlowId {
    fn of(header: &Header) -> Self {
        let is_read = header.kind == FrameKind::Read;
        Self { pool: header.object.pool, image: header.object.image.base(), is_read }
    }
}

struct Flow {
    id: FlowId,
    /// The sum of its operations' charges.
    in_flight: u32,
    /// When an operation of it last began or ended.
    moved_at: Mono,
    held: VecDeque<(ConnId, Frame)>,
}

/// The flows of one core.
pub(crate) struct Fairness {
    /// With this many operations in flight, only the reserved ones are left.
    crowded_ops: usize,
    last_image: ImageId,
    /// Until when a request for another image than `last_image` would meet that one.
    last_until: Mono,
    contended_until: Mono,
    flows: Slab<Flow>,
    index: Table<FlowId, Key>,
    windows: Table<PoolId, Window>,
    /// Flows that hold frames and may have room now.
    ready: VecDeque<Key>,
    /// The frames of dissolved flows.
    released: VecDeque<(ConnId, Frame)>,
    /// Frames in flows and in `released`.
    held: usize,
    stall_check_at: Mono,
    /// The requests that are admitted now have waited already.
    pub(crate) resuming: bool,
}

impl Fairness {
    pub(crate) fn new(ops_max: usize) -> Self {
        Self {
            crowded_ops: ops_max - ops_max / RESERVED_OPS_PART,
            last_image: ImageId(0),
            last_until: Mono(0),
            contended_until: Mono(0),
            flows: Slab::with_capacity(0),
            index: Table::default(),
            windows: Table::default(),
            ready: VecDeque::new(),
            released: VecDeque::new(),
            held: 0,
            stall_check_at: Mono(0),
            resuming: false,
        }
    }

    /// Takes note of a request, from a client or a primary. Returns whether it belongs to a flow. Background work has `share`.
    #[inline]
    pub(crate) fn note(&mut self, now: Mono, header: &Header) -> bool {
        if header.flags & FLAG_BACKGROUND != 0 {
            return false;
        }

        let image = header.object.image.base();
        if image != self.last_image {
            self.last_image = image;
            self.contended_until = self.last_until;
        }
        self.last_until = now.plus_ms(ACTIVE_MS);
        now < self.contended_until
    }

    pub(crate) fn held(&self) -> usize {
        self.held
    }

    fn flow_of(&self, header: &Header) -> Option<&Flow> {
        self.flows.get(*self.index.get(&FlowId::of(header))?)
    }

    fn has_room(&self, flow: &Flow, core_ops: usize) -> bool {
        let window = || match self.windows.get(&flow.id.pool) {
            Some(window) if !flow.id.is_read => window.bytes,
            // Reads have no baseline: holes and a drive's cache answer at once.
            _ => DEFAULT_BYTES,
        };
        flow.in_flight == 0 || core_ops < self.crowded_ops && flow.in_flight < window()
    }

    /// Whether a request has to wait, on a core with this many operations in flight.
    pub(crate) fn must_wait(&self, header: &Header, core_ops: usize) -> bool {
        let is_full = |flow: &Flow| !flow.held.is_empty() || !self.has_room(flow, core_ops);
        !self.resuming && self.flow_of(header).is_some_and(is_full)
    }

    /// Keeps a request for which `must_wait` is true. Fails if the core holds too many.
    pub(crate) fn hold(&mut self, conn: ConnId, frame: Frame) -> Result<(), Status> {
        if self.held >= HELD_MAX {
            return Err(Status::Busy);
        }

        let key = self.index.get(&FlowId::of(&frame.header));
        let flow = key.and_then(|key| self.flows.get_mut(*key)).or_bug().ok_or(Status::Busy)?;
        flow.held.push_back((conn, frame));
        self.held += 1;
        Ok(())
    }

    /// Counts an operation that begins to its flow.
    pub(crate) fn charge(&mut self, now: Mono, header: &Header, on_hard_disk: bool) -> Charge {
        let id = FlowId::of(header);
        let key = match self.index.get(&id) {
            Some(key) => *key,
            // What a dissolved flow held may hang as well, and must not fill the next one.
            None if self.resuming || self.flows.len() >= FLOWS_MAX => return Charge::default(),
            None => {
                let key = self.flows.insert(Flow { id, in_flight: 0, moved_at: now, held: VecDeque::new() });
                self.index.insert(id, key);
                key
            }
        };

        let has_data = matches!(header.kind, FrameKind::Read | FrameKind::Write);
        let blocks = if has_data { header.blocks.max(1) } else { 1 };
        let bytes = u32::from(blocks) * BLOCK_BYTES as u32 / if on_hard_disk { HARD_DISK_FACTOR } else { 1 };
        if let Some(flow) = self.flows.get_mut(key) {
            flow.in_flight += bytes;
            flow.moved_at = now;
        }
        Charge { flow: key, bytes }
    }

    /// An operation has its answer, on a core with this many in flight.
    #[inline]
    pub(crate) fn on_answer(&mut self, now: Mono, op: &Op, status: Status, core_ops: usize) {
        let is_light = match self.flows.get_mut(op.charge.flow) {
            Some(flow) => {
                flow.moved_at = now;
                let is_light = flow.held.is_empty() && flow.in_flight <= SAMPLE_DEPTH_MAX * op.charge.bytes;
                self.refund(op.charge);
                is_light
            }
            None => core_ops <= SAMPLE_DEPTH_MAX as usize,
        };
        if is_light && op.kind == OpKind::Write && status == Status::Ok {
            self.sample(op, now.since(op.arrived));
        }
    }

    fn sample(&mut self, write: &Op, took_ns: u64) {
        // What was answered without a drive says nothing of the baseline.
        if write.header.blocks > SAMPLE_BLOCKS_MAX || write.is_duplicate || took_ns == 0 {
            return;
        }

        let window = self.windows.entry(write.header.object.pool).or_default();
        window.observe(took_ns);
        if !write.charge.flow.is_none() {
            window.adjust(took_ns);
        }
    }

    /// Nobody waits for an operation any more.
    pub(crate) fn refund(&mut self, charge: Charge) {
        let Some(flow) = self.flows.get_mut(charge.flow) else { return };
        flow.in_flight -= charge.bytes;
        if !flow.held.is_empty() && self.ready.back() != Some(&charge.flow) {
            self.ready.push_back(charge.flow);
        }
    }

    /// Whether `next` may have something.
    pub(crate) fn is_due(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The next request that has waited and may begin. Flows take turns.
    pub(crate) fn next(&mut self, core_ops: usize) -> Option<(ConnId, Frame)> {
        let mut next = self.released.pop_front();
        while next.is_none() {
            let key = self.ready.pop_front()?;
            if self.flows.get(key).is_some_and(|flow| !flow.held.is_empty() && self.has_room(flow, core_ops))
            {
                next = self.flows.get_mut(key)?.held.pop_front();
                self.ready.push_back(key);
            }
        }
        self.held -= 1;
        next
    }

    /// Dissolves the flows that hang. Returns when to do so again.
    pub(crate) fn dissolve_stalled(&mut self, now: Mono) -> Mono {
        if now >= self.stall_check_at {
            self.stall_check_at = now.plus_ms(STALL_MS / 2);
            self.dissolve(|flow| !flow.held.is_empty() && now >= flow.moved_at.plus_ms(STALL_MS));
        }
        self.stall_check_at
    }

    /// Lets everything continue that is held.
    pub(crate) fn dissolve_all(&mut self) {
        self.dissolve(|_| true);
    }

    fn dissolve(&mut self, wanted: impl Fn(&Flow) -> bool) {
        for key in self.flows.select(wanted) {
            let Some(mut flow) = self.flows.remove(key).or_bug() else { continue };
            self.index.remove(&flow.id);
            self.released.append(&mut flow.held);
        }
    }

    /// Forgets idle flows, and ages the windows.
    pub(crate) fn tick(&mut self, now: Mono) {
        self.dissolve(|flow| flow.held.is_empty() && now >= flow.moved_at.plus_ms(ACTIVE_MS));
        if self.windows.len() > WINDOWS_MAX {
            self.windows.clear();
        }
        for window in self.windows.values_mut() {
            window.tick();
        }

        let in_flows: usize = self.flows.iter().map(|(_, flow)| flow.held.len()).sum();
        holds(self.held == in_flows + self.released.len());
        holds(self.index.len() == self.flows.len());
    }
}
