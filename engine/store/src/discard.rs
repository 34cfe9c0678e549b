//! Telling the drive what is free: SSDs stay fast, and files on a host's disk give their space back.
//!
//! What may be discarded is what may be overwritten: blocks that are free in `Bitmap`. They get there only when
//! nothing that a power cut can leave behind refers to them any more (`write`: superseded blocks; `checkpoint`: old
//! pages and log). While the drive works on a run it is marked as used, so that nobody writes there.
//!
//! It is done a little at a time, when the owner says so, about once a second: one range after the other, and fewer while
//! clients keep the device busy. Whatever goes wrong with it costs nothing but the space.
//!
//! One range at a time, whole units of 64 KiB or what the drive forgets, if more, 16 MiB at most; sixteen a second, two while
//! clients keep the slice busy; none where space is short, as it is used again at once. What the drive knows is remembered in
//! memory: each start tells it everything once more, which is also what makes preparing a used SSD need no pass of its own. A
//! slice at rest makes a checkpoint when that frees eight times what it writes, or deleted objects would hold their space
//! until the next change.
//!
//! *Limits:* drives need Linux 6.12, older kernels can only write zeroes; a drive that refuses one discard is told nothing
//! more by that slice until its node starts again; a part of what deleted objects held comes free only when their tombstones
//! are purged, minutes later. It is off by default because the kernel punches holes in files in a worker that nothing
//! interrupts: on a disk that hangs, the node's process could not end before the disk answers.

use reactor::{DiskError, DiskOp, Env};
use wire::BLOCK_BYTES;

use crate::alloc::Run;
use crate::planted::Bug;
use crate::store::{OpKind, SliceStore, StoreState};

/// Less is not worth a command, and would cut a file into crumbs: 64 KiB. An object of 128 KiB that lies alone has at
/// least one such unit, wherever it begins.
const UNIT_BLOCKS_MIN: u64 = 16;
/// The most at a time: 16 MiB. Some drives, and files, do nothing else meanwhile. A drive that forgets only larger
/// pieces is told of nothing, as those are hardly ever free.
const RUN_BLOCKS_MAX: u64 = 4096;
/// Ranges told of in one turn, while the device has little else to do and while it has. A disk of eight slices gets a
/// hundred a second, or sixteen.
const RUNS_QUIET: u32 = 16;
const RUNS_BUSY: u32 = 2;
/// Device operations since the last turn from which on the device is busy.
const BUSY_OPS: u64 = 64;
/// Places looked at in one step: some 20 microseconds. A terabyte in which nothing is free takes a minute, one in which
/// something is free everywhere half an hour.
const LOOKS: u32 = 8192;
/// Blocks that a checkpoint would free before one is made for the drive's sake, and how many they must be for each block
/// that it writes. Few, since each of them may lie between deleted objects and keep a whole unit: a megabyte in all.
const SETTLE_BLOCKS_MIN: u64 = 16;
const SETTLE_GAIN: u64 = 8;

#[derive(Default)]
pub(crate) struct Discards {
    state: State,
    /// Where to look next.
    cursor: u64,
    /// What the drive is working on.
    in_flight: Option<Run>,
    /// Ranges left for this turn.
    left: u32,
    /// Device operations that had ended by the last turn.
    ops: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum State {
    /// Nobody has asked what the drive can do.
    #[default]
    Unknown,
    On,
    /// It cannot, or it failed, or it is not wanted.
    Off,
}

impl Discards {
    /// Blocks that are free as soon as the drive has done its work.
    pub(crate) fn blocks(&self) -> u64 {
        self.in_flight.map_or(0, |run| run.len)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }
}

impl SliceStore {
    /// Tells the drive of some of what is free. To be called about once a second, before `flush`.
    pub fn discard(&mut self, env: &mut dyn Env) {
        if self.life != StoreState::Running {
            return;
        }
        if self.discards.state == State::Unknown {
            self.begin_discards(env);
        }
        if self.discards.state == State::Off {
            return;
        }
        let ended = self.counters.device_ops;
        let busy = ended - std::mem::replace(&mut self.discards.ops, ended) >= BUSY_OPS;
        if !busy {
            self.settle_for_space();
        }
        self.discards.left = if busy { RUNS_BUSY } else { RUNS_QUIET };
        self.next_discard(env);
    }

    fn begin_discards(&mut self, env: &dyn Env) {
        let least = env.disk_info(self.disk).map_or(0, |info| u64::from(info.discard_bytes));
        let unit = least.div_ceil(BLOCK_BYTES as u64).max(UNIT_BLOCKS_MIN);
        if !self.options.discard || least == 0 || unit > RUN_BLOCKS_MAX {
            self.discards.state = State::Off;
            return;
        }
        // The drive's pieces begin where the disk begins.
        let start = self.geometry.offset / BLOCK_BYTES as u64;
        self.space.begin_telling(start.next_multiple_of(unit) - start, unit);
        self.discards.state = State::On;
    }

    /// Deleted objects may lie between the log's blocks, and what was deleted while its page was not in memory is free
    /// after the next checkpoint only, which a slice with nothing to do would never make.
    fn settle_for_space(&mut self) {
        let gain = self.active.log_blocks.len() as u64 + self.active.unsettled;
        if gain >= SETTLE_BLOCKS_MIN && gain >= SETTLE_GAIN * self.checkpoint_need() {
            self.log.want_space = true;
        }
    }

    fn next_discard(&mut self, env: &mut dyn Env) {
        let discards = &self.discards;
        let may = self.life == StoreState::Running && discards.state == State::On && discards.is_idle();
        // Where space is short it is used again at once.
        if !may || discards.left == 0 || self.has_backlog() || self.is_short_of_space() {
            return;
        }
        if self.options.planted.has(Bug::DiscardTooEarly)
            && let Some(block) = self.log.last_superseded()
        {
            return self.submit_discard(env, Run { start: block, len: 1 });
        }
        let Some(run) = self.choose_discard() else {
            self.discards.left = 0;
            return;
        };
        self.discards.left -= 1;
        self.discards.in_flight = Some(run);
        self.submit_discard(env, run);
    }

    fn submit_discard(&mut self, env: &mut dyn Env, run: Run) {
        let op = DiskOp::Discard { offset: self.byte_of(run.start), len: run.len * BLOCK_BYTES as u64 };
        self.submit(env, OpKind::Discard, op);
    }

    /// Takes a run that the drive is to be told of.
    fn choose_discard(&mut self) -> Option<Run> {
        let max = RUN_BLOCKS_MAX.min(self.space.free_blocks() / 32);
        let (run, next) = self.space.next_untrimmed(self.discards.cursor, max, LOOKS);
        self.discards.cursor = next;
        (run.len > 0 && self.space.mark(run)).then_some(run)
    }

    /// The drive has done its work, or refuses.
    pub(crate) fn discarded(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        let Some(run) = self.discards.in_flight.take() else { return };
        self.space.release_run(run);
        match result {
            Ok(()) => {
                self.space.mark_trimmed(run);
                self.counters.discarded_bytes += run.len * BLOCK_BYTES as u64;
                self.next_discard(env);
            }
            Err(error) => {
                let slice = self.geometry.slice.0;
                tracing::info!(slice, %error, "disk takes no discards; it is not told any more what is free");
                self.space.end_telling();
                self.discards.state = State::Off;
            }
        }
    }
}
