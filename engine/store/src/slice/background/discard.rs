//! Discarding free space: SSDs stay fast, and files on a host's disk give their space back.
//!
//! What may be discarded is what may be overwritten: blocks that are free in `Bitmap`. They get there only when
//! nothing that a power cut can leave behind refers to them any more (`log`: superseded blocks; `checkpoint`: old
//! pages and log). While the drive works on a run it is marked as used, so that nobody writes there.
//!
//! Once a second the owner gives it a *turn* of some ranges, one after the other. There are none where space is short, as that is used
//! again at once. Whatever goes wrong costs nothing but the space.
//!
//! What was discarded is remembered in memory (`trimmed`). So each start discards everything once more.
//! An idle slice makes a checkpoint when that frees enough, or deleted objects would hold their space until the
//! next change.
//!
//! *Limits:* drives need Linux 6.12, older kernels can only write zeroes; a drive that refuses one discard gets no
//! more from that slice until its node starts again; a part of what deleted objects held comes free only when their tombstones
//! are purged, minutes later. It is off by default because the kernel punches holes in files in a worker that nothing
//! interrupts: on a disk that hangs, the node's process could not end before the disk answers.

use reactor::{DiskError, DiskOp, Env};
use wire::BLOCK_BYTES;

use crate::alloc::Extent;
use crate::planted::Bug;
use crate::slice::device::queue::OpKind;
use crate::slice::store::SliceStore;

/// Less is not worth a command, and would cut a file into crumbs: 64 KiB. An object of 128 KiB that lies alone has at
/// least one such unit, wherever it begins.
const UNIT_BLOCKS_MIN: u64 = 16;
/// The most at a time: 16 MiB. Some drives, and files, do nothing else meanwhile. A drive that forgets only larger
/// pieces gets no discards, as those are hardly ever free.
const RUN_BLOCKS_MAX: u64 = 4096;
/// A run has at most this part of the free space, since nobody can use it meanwhile.
const RUN_DIVISOR: u64 = 32;
/// Ranges discarded in one turn, while the device has little else to do and while it has. A disk of eight slices gets a
/// hundred a second, or sixteen.
const RUNS_QUIET: u32 = 16;
const RUNS_BUSY: u32 = 2;
/// Device operations since the last turn from which on the device is busy.
const BUSY_OPS: u64 = 64;
/// Places looked at in one step: some 20 microseconds. A terabyte in which nothing is free takes a minute, one in which
/// something is free everywhere half an hour.
const SCAN_STEPS_MAX: u32 = 8192;
/// Blocks that a checkpoint would free before one is made for the drive's sake, and how many they must be for each block
/// that it writes. Few, since each of them may lie between deleted objects and keep a whole unit: a megabyte in all.
const SETTLE_BLOCKS_MIN: u64 = 16;
const SETTLE_GAIN: u64 = 8;

#[derive(Default)]
pub(crate) struct Discards {
    state: DiscardSupport,
    /// Where to look next.
    cursor: u64,
    /// What the drive is working on.
    in_flight: Option<Extent>,
    /// Ranges left for this turn.
    left: u32,
    /// Device operations that had ended by the last turn.
    ops: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum DiscardSupport {
    /// Nobody has asked what the drive can do.
    #[default]
    Unknown,
    On,
    /// The drive has no discards, one has failed, or they are not wanted.
    Off,
}

impl Discards {
    /// Blocks that are free as soon as the drive has done its work.
    pub(crate) fn blocks(&self) -> u64 {
        self.in_flight.map_or(0, |run| run.len)
    }

    /// Begins a turn, when the device has completed this many operations. Returns whether it was quiet since the last one.
    fn begin_turn(&mut self, completed: u64) -> bool {
        let is_quiet = completed - self.ops < BUSY_OPS;
        self.ops = completed;
        self.left = if is_quiet { RUNS_QUIET } else { RUNS_BUSY };
        is_quiet
    }

    fn may_submit(&self) -> bool {
        self.state == DiscardSupport::On && self.is_idle() && self.left > 0
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }
}

impl SliceStore {
    /// Discards some of what is free. To be called about once a second, before `flush`.
    pub fn discard(&mut self, env: &mut dyn Env) {
        if !self.lifecycle.is_serving() {
            return;
        }

        if self.background.discards.state == DiscardSupport::Unknown {
            self.begin_discards(env);
        }

        if self.background.discards.state == DiscardSupport::Off {
            return;
        }

        if self.background.discards.begin_turn(self.device.counters().completed) {
            self.settle_for_space();
        }
        self.next_discard(env);
    }

    fn begin_discards(&mut self, env: &dyn Env) {
        let least = env.disk_info(self.device.disk()).map_or(0, |info| u64::from(info.discard_bytes));
        let unit = least.div_ceil(BLOCK_BYTES as u64).max(UNIT_BLOCKS_MIN);
        if !self.options.discard || least == 0 || unit > RUN_BLOCKS_MAX {
            self.background.discards.state = DiscardSupport::Off;
            return;
        }

        // The drive's pieces begin where the disk begins.
        let start = self.device.geometry().offset / BLOCK_BYTES as u64;
        self.space.enable_trimming(start.next_multiple_of(unit) - start, unit);
        self.background.discards.state = DiscardSupport::On;
    }

    /// Deleted objects may lie between the log's blocks, and what was deleted while its page was not in memory is free
    /// after the next checkpoint only, which a slice with nothing to do would never make.
    fn settle_for_space(&mut self) {
        let gain = self.overlays.active().log_blocks().len() as u64 + self.overlays.active().unsettled();
        if gain >= SETTLE_BLOCKS_MIN && gain >= SETTLE_GAIN * self.checkpoint_need() {
            self.log.request_space();
        }
    }

    fn next_discard(&mut self, env: &mut dyn Env) {
        if !self.lifecycle.is_serving()
            || !self.background.discards.may_submit()
            || self.has_backlog()
            || self.is_short_of_space()
        {
            return;
        }

        if self.options.planted.has(Bug::DiscardTooEarly)
            && let Some(block) = self.log.last_superseded()
        {
            return self.submit_discard(env, Extent::block(block));
        }

        let Some(run) = self.choose_discard() else {
            self.background.discards.left = 0;
            return;
        };

        self.background.discards.left -= 1;
        self.background.discards.in_flight = Some(run);
        self.submit_discard(env, run);
    }

    fn submit_discard(&mut self, env: &mut dyn Env, run: Extent) {
        let op =
            DiskOp::Discard { offset: self.device.offset_of(run.start), len: run.len * BLOCK_BYTES as u64 };
        self.submit(env, OpKind::Discard, op);
    }

    /// Takes a run that is to be discarded.
    fn choose_discard(&mut self) -> Option<Extent> {
        let max = RUN_BLOCKS_MAX.min(self.space.free_blocks() / RUN_DIVISOR);
        let (run, next) = self.space.next_untrimmed(self.background.discards.cursor, max, SCAN_STEPS_MAX);
        self.background.discards.cursor = next;
        (run.len > 0 && self.space.mark(run)).then_some(run)
    }

    /// The drive has done its work, or refuses.
    pub(crate) fn discarded(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        // The discard of `Bug::DiscardTooEarly` has no run.
        let Some(run) = self.background.discards.in_flight.take() else { return };
        self.space.release_discarded(run);
        match result {
            Ok(()) => {
                self.space.mark_trimmed(run);
                self.counters.discarded_bytes += run.len * BLOCK_BYTES as u64;
                self.next_discard(env);
            }
            Err(error) => {
                let slice = self.device.slice().0;
                tracing::info!(slice, %error, "disk takes no discards; it is not told any more what is free");
                self.space.disable_trimming();
                self.background.discards.state = DiscardSupport::Off;
            }
        }
    }
}
