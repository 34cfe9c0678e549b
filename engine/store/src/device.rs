//! What the store knows of its device: how long operations take, which is the oldest, and how to go on
//! without it.

use crate::queue::OpKind;
use crate::store::{SliceStore, StoreState};
use crate::types::StoreError;
use reactor::{DiskError, DiskOp, Env, Mono, Token};
use wire::BLOCK_BYTES;

/// How the magic of every block begins that a probe reads.
const PROBED_MAGIC_START: &[u8] = b"DRYS";

impl SliceStore {
    /// When the oldest operation began that the device has not completed.
    pub fn oldest_operation(&self) -> Option<Mono> {
        self.queue.start_times().map(|(_, started)| started).min()
    }

    /// When the operation with this token was submitted, if it is in flight.
    #[inline]
    pub fn started_at(&self, token: Token) -> Option<Mono> {
        self.queue.started_at(token)
    }

    /// Operations completed, and the time in which there was one in flight, until now.
    pub fn device_use(&self, env: &dyn Env) -> (u64, u64) {
        let total = self.total_use(env);
        let ignored = self.catalog_copier.own_use();
        (total.operations - ignored.operations, total.busy_ns.saturating_sub(ignored.busy_ns))
    }

    /// Reads one copy of the superblock, so that a device that nobody uses shows whether it is still there. The spare
    /// follows a copy that could not be read: one bad stretch is no dead device. Nothing is written, and nothing is done
    /// while the device has something to do anyway.
    pub fn probe(&mut self, env: &mut dyn Env) {
        let is_idle = self.queue.in_flight() == 0 && !self.has_backlog();
        if self.state != StoreState::Running || !is_idle {
            return;
        }
        let Ok(buf) = Self::buffer(env, BLOCK_BYTES) else { return };
        let failed = self.counters.probes_failed;
        let first = self.pair.as_mut().map_or(0, |pair| pair.next_probed_block(failed));
        let [.., spare_count] = self.superblock.count_blocks();
        let spare = if first == 0 { self.superblock.spare } else { spare_count.saturating_sub(first) };
        let copies = [0, spare.max(1), 1];
        let copy = copies[failed as usize % copies.len()];

        let op = DiskOp::Read { offset: self.offset_of(first + copy), buf };
        self.submit(env, OpKind::Probe, op);
    }

    /// A device that was zeroed or overwritten answers, too, so the block has to be one of ours. Lesser decay is left to the scrub,
    /// which can repair it.
    pub(crate) fn probed(&mut self, result: Result<(), DiskError>, op: &DiskOp) {
        let is_ours =
            matches!(op, DiskOp::Read { buf, .. } if buf.as_slice().starts_with(PROBED_MAGIC_START));
        if result.is_ok() && is_ours {
            self.counters.probes_failed = 0;
        } else {
            self.counters.probes_failed += 1;
        }
    }

    /// Probes in a row that have found no superblock, up to the last one.
    pub fn probes_failed(&self) -> u32 {
        self.counters.probes_failed
    }

    /// Why the store has stopped by itself, if it has.
    pub fn failure(&self) -> Option<StoreError> {
        match self.state {
            StoreState::Failed(why) => Some(why),
            _ => None,
        }
    }

    /// Whether the device has ended everything that it was given.
    pub fn is_quiet(&self) -> bool {
        self.queue.is_quiet()
    }

    /// Gives the store up: everything in progress fails now, and nothing is asked of the device any more.
    /// What it still ends brings back memory and nothing else.
    pub fn abandon(&mut self) {
        if self.abandoned || self.state == StoreState::Closed {
            return;
        }

        self.abandoned = true;
        self.opening = None;
        self.salvaged = None;
        self.fail(StoreError::Abandoned);
        self.fail_reads(StoreError::Abandoned);
        self.queue.clear_backlog();
        if let Some(pair) = &mut self.pair {
            pair.clear_backlogs();
        }
    }
}
