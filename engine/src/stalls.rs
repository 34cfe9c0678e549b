//! The times in which a slice's device has kept an operation waiting for long. The core only records them. The control core puts
//! those of a whole disk together, and judges it beside its peers (`control::suspects`).
//!
//! # Invariants
//!
//! - The stalls of a log are in order, and do not overlap.
//! - No stall includes a time in which this core did not run.

use crate::config::{NS_PER_MS, TICK_MS};
use reactor::{DiskOp, IoBuf, Mono, PAUSE_MS, was_paused};
use std::ops::Range;

/// An operation that takes this long is a stall. Sound flash needs a hundredth of it.
pub const STALL_NS: u64 = 16 * NS_PER_MS;
/// The same on a hard disk, which may let one operation wait while it serves many that lie closer.
pub(crate) const HARD_DISK_STALL_NS: u64 = 250 * NS_PER_MS;
/// As many stalls as fit between two ticks.
const STALLS_MAX: usize = ((TICK_MS + PAUSE_MS) * NS_PER_MS / STALL_NS) as usize + 1;

/// An amount of work for a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceWork {
    /// The number of operations.
    pub operations: u64,
    /// Their bytes.
    pub bytes: u64,
}

impl DeviceWork {
    fn of(op: &DiskOp) -> Self {
        let bytes = match op {
            DiskOp::Read { buf, .. } => buf.len(),
            DiskOp::ReadParts { bufs, .. } | DiskOp::Write { bufs, .. } => bufs.iter().map(IoBuf::len).sum(),
            DiskOp::Flush | DiskOp::Discard { .. } => 0,
        };
        Self { operations: 1, bytes: bytes as u64 }
    }

    /// Adds more work.
    pub fn add(&mut self, more: Self) {
        self.operations = self.operations.saturating_add(more.operations);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}

/// The stalls of one slice that have ended within one tick.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StallReport {
    /// When they were.
    pub stalls: Vec<Range<Mono>>,
    /// What the device did in them. A deep queue makes a sound drive stall, too, but with much work done.
    pub work: DeviceWork,
}

pub(crate) struct StallLog {
    stalls: Vec<Range<Mono>>,
    work: DeviceWork,
    /// Writes that the drive's cache has taken. Their work is that of the next flush.
    cached: DeviceWork,
    ticked_at: Mono,
    /// The core has run without a break since then.
    awake_since: Mono,
}

impl StallLog {
    pub(crate) fn new() -> Self {
        Self {
            stalls: Vec::with_capacity(STALLS_MAX),
            work: DeviceWork::default(),
            cached: DeviceWork::default(),
            ticked_at: Mono(0),
            awake_since: Mono(0),
        }
    }

    /// Records an operation that has ended in good time.
    #[inline]
    pub(crate) fn record_prompt(&mut self, op: &DiskOp) {
        match op {
            DiskOp::Write { durable: false, .. } => self.cached.add(DeviceWork::of(op)),
            DiskOp::Flush => self.cached = DeviceWork::default(),
            _ => {}
        }
    }

    /// Records an operation that has taken long.
    #[cold]
    pub(crate) fn record_stall(&mut self, op: &DiskOp, mut stall: Range<Mono>) {
        // Nobody waits for a discard.
        if matches!(op, DiskOp::Discard { .. }) || stall.start < self.awake_since {
            return;
        }

        self.work.add(DeviceWork::of(op));
        if matches!(op, DiskOp::Flush) {
            self.work.add(std::mem::take(&mut self.cached));
        }

        while let Some(overlapping) = self.stalls.pop_if(|earlier| earlier.end >= stall.start) {
            stall.start = stall.start.min(overlapping.start);
        }
        if self.stalls.len() < STALLS_MAX {
            self.stalls.push(stall);
        }
    }

    /// Takes the stalls since the last tick, if there were any.
    pub(crate) fn tick(&mut self, now: Mono) -> Option<StallReport> {
        if was_paused(self.ticked_at.plus_ms(TICK_MS), now) {
            self.awake_since = now;
            self.stalls.clear();
        }
        self.ticked_at = now;

        let report = StallReport { stalls: self.stalls.clone(), work: std::mem::take(&mut self.work) };
        self.stalls.clear();
        (!report.stalls.is_empty()).then_some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    #[test]
    fn stalls_that_overlap_count_once_and_a_flush_has_the_work_of_its_writes() {
        let mut log = StallLog::new();
        log.record_prompt(&DiskOp::Write {
            offset: 0,
            bufs: vec![IoBuf::heap(4096).unwrap()],
            durable: false,
        });
        for (start, end) in [(100, 200), (300, 400), (50, 500), (600, 700)] {
            log.record_stall(&DiskOp::Flush, at(start)..at(end));
        }

        let report = log.tick(at(1_000)).unwrap();
        assert_eq!(report.stalls, [at(50)..at(500), at(600)..at(700)]);
        assert_eq!(report.work, DeviceWork { operations: 5, bytes: 4096 });
        assert_eq!(log.tick(at(2_000)), None);
    }

    #[test]
    fn a_stopped_process_does_not_blame_its_disk() {
        let mut log = StallLog::new();
        log.record_stall(&DiskOp::Flush, at(100)..at(5_000));
        assert_eq!(log.tick(at(5_000)), None);

        log.record_stall(&DiskOp::Flush, at(100)..at(5_001));
        assert_eq!(log.tick(at(6_000)), None);
    }
}
