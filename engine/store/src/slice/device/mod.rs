//! The device of a slice: where its blocks lie, the operations in flight, and how to continue without it.
//!
//! # Invariants
//!
//! - Every operation passes through `Device::submit`, so each is counted once, and a `pair` looks like one device.
//! - Once the device is abandoned, its backlog is gone, and `SliceStore::on_event` ignores its completions.

mod pair;
pub(crate) mod queue;

use std::ops::Range;

use reactor::{DiskError, DiskIndex, DiskOp, Env, IoBuf, Mono, Token};
use wire::{BLOCK_BYTES, SliceId};

use crate::slice::store::SliceStore;
use crate::types::{SliceGeometry, TokenRange};
use pair::Pair;
use queue::{DeviceCounters, DeviceQueue, OpKind};

/// How the magic of every block begins that a probe reads.
const PROBED_MAGIC_START: &[u8] = b"DRYS";

/// Completed operations, and the time in which one was in flight.
#[derive(Clone, Copy, Default)]
pub(crate) struct DeviceUse {
    pub(crate) operations: u64,
    pub(crate) busy_ns: u64,
}

pub(crate) struct Device {
    geometry: SliceGeometry,
    /// The slice's size, with the part that lies on an SSD in front.
    blocks: u64,
    disk: DiskIndex,
    /// Writes that do not ask for durability end in a cache that a power cut empties.
    has_volatile_cache: bool,
    pair: Option<Box<Pair>>,
    queue: DeviceQueue,
    /// Nobody waits for the device any more: completions only bring memory back.
    is_abandoned: bool,
    /// Probes that have failed since the last one that did not.
    probes_failed: u32,
}

impl Device {
    pub(crate) fn new(
        env: &dyn Env,
        disk: DiskIndex,
        geometry: SliceGeometry,
        blocks: u64,
        tokens: TokenRange,
    ) -> Self {
        Self {
            geometry,
            blocks,
            disk,
            has_volatile_cache: env.disk_info(disk).is_some_and(|info| !info.write_through),
            pair: geometry.front.map(Pair::new),
            queue: DeviceQueue::new(tokens),
            is_abandoned: false,
            probes_failed: 0,
        }
    }

    #[inline]
    pub(crate) fn geometry(&self) -> SliceGeometry {
        self.geometry
    }

    #[inline]
    pub(crate) fn slice(&self) -> SliceId {
        self.geometry.slice
    }

    #[inline]
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    pub(crate) fn disk(&self) -> DiskIndex {
        self.disk
    }

    #[inline]
    pub(crate) fn has_volatile_cache(&self) -> bool {
        self.has_volatile_cache
    }

    #[inline]
    pub(crate) fn is_pair(&self) -> bool {
        self.pair.is_some()
    }

    pub(crate) fn pair(&self) -> Option<&Pair> {
        self.pair.as_deref()
    }

    /// Byte on the disk of a block of the slice; of a pair, as if its front lay there, too.
    #[inline]
    pub(crate) fn offset_of(&self, block: u64) -> u64 {
        self.geometry.offset + block * BLOCK_BYTES as u64
    }

    /// The blocks that an operation writes or discards.
    #[inline]
    pub(crate) fn blocks_changed_by(&self, op: &DiskOp) -> Option<Range<u64>> {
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

    /// Sends an operation out, or queues it when a bound is reached. Only `SliceStore::submit` calls this.
    #[inline(always)]
    pub(crate) fn submit(&mut self, env: &mut dyn Env, kind: OpKind, op: DiskOp) {
        self.queue.count(&op);

        if self.is_pair() {
            self.submit_to_pair(env, kind, op);
        } else {
            self.queue.submit(env, self.disk, kind, op);
        }
    }

    /// Frees the token of a completion, and returns what it was for. `None` if it is of a store which had this range before.
    #[inline]
    pub(crate) fn complete(&mut self, token: Token, now: Mono) -> Option<OpKind> {
        self.queue.complete(token, now)
    }

    #[inline]
    pub(crate) fn kind_of(&self, token: Token) -> Option<OpKind> {
        self.queue.kind_of(token)
    }

    #[inline]
    pub(crate) fn has_backlog(&self) -> bool {
        self.queue.backlog_len() > 0 || self.pair.as_deref().is_some_and(Pair::has_backlog)
    }

    pub(crate) fn drain_backlog(&mut self, env: &mut dyn Env) {
        match &mut self.pair {
            Some(pair) => pair.drain_backlogs(env, &mut self.queue, self.disk),
            None => self.queue.drain_backlog(env, self.disk),
        }
    }

    /// Operations in flight and in the backlog. Of a pair, the hard disk's backlog is left out.
    pub(crate) fn queue_depth(&self) -> usize {
        self.queue.in_flight() + self.pair.as_deref().map_or(self.queue.backlog_len(), Pair::ssd_backlog_len)
    }

    pub(crate) fn counters(&self) -> &DeviceCounters {
        self.queue.counters()
    }

    pub(crate) fn total_use(&self, env: &dyn Env) -> DeviceUse {
        DeviceUse { operations: self.queue.counters().completed, busy_ns: self.queue.busy_ns(env) }
    }

    #[inline]
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    /// Drops the backlog. Nobody waits for what is in flight any more.
    pub(crate) fn abandon(&mut self) {
        self.is_abandoned = true;

        self.queue.clear_backlog();
        if let Some(pair) = &mut self.pair {
            pair.clear_backlogs();
        }
    }
}

impl SliceStore {
    /// When the oldest operation began that the device has not completed.
    pub fn oldest_operation(&self) -> Option<Mono> {
        self.device.queue.start_times().map(|(_, started)| started).min()
    }

    /// When the operation with this token was submitted, if it is in flight.
    #[inline]
    pub fn started_at(&self, token: Token) -> Option<Mono> {
        self.device.queue.started_at(token)
    }

    /// Operations completed, and the time in which there was one in flight, until now.
    pub fn device_use(&self, env: &dyn Env) -> (u64, u64) {
        let total = self.device.total_use(env);
        let ignored = self.background.own_use();
        (total.operations - ignored.operations, total.busy_ns.saturating_sub(ignored.busy_ns))
    }

    /// Reads one copy of the superblock, so that a device that nobody uses shows whether it is still there. The spare
    /// follows a copy that could not be read: one bad stretch is not a dead device. Nothing is written, and nothing is done
    /// while the device has something to do anyway.
    pub fn probe(&mut self, env: &mut dyn Env) {
        if !self.lifecycle.is_serving() {
            return;
        }

        let failed = self.device.probes_failed;
        let is_idle = self.device.queue.in_flight() == 0 && !self.has_backlog();
        let first = match &mut self.device.pair {
            Some(pair) => pair.next_probed_block(&self.device.queue, failed),
            None => is_idle.then_some(0),
        };
        let Some(first) = first else { return };

        let Ok(buf) = Self::buffer(env, BLOCK_BYTES) else { return };
        let [.., spare_count] = self.superblock.current().count_blocks();
        let spare =
            if first == 0 { self.superblock.current().spare } else { spare_count.saturating_sub(first) };
        let copies = [0, spare.max(1), 1];
        let copy = copies[failed as usize % copies.len()];

        let op = DiskOp::Read { offset: self.device.offset_of(first + copy), buf };
        self.submit(env, OpKind::Probe, op);
    }

    /// A device that was zeroed or overwritten answers, too, so the block has to be one of ours. Lesser decay is left to the scrub,
    /// which can repair it.
    pub(crate) fn probed(&mut self, result: Result<(), DiskError>, op: &DiskOp) {
        let is_ours =
            matches!(op, DiskOp::Read { buf, .. } if buf.as_slice().starts_with(PROBED_MAGIC_START));
        if result.is_ok() && is_ours {
            self.device.probes_failed = 0;
        } else {
            self.device.probes_failed += 1;
        }
    }

    /// Probes in a row that have found no superblock, up to the last one.
    pub fn probes_failed(&self) -> u32 {
        self.device.probes_failed
    }

    /// Whether the device has ended everything that it was given.
    pub fn is_quiet(&self) -> bool {
        self.device.queue.is_quiet()
    }
}
