//! What a slice's device shows, and when the slice has *failed*, so that the core continues without it.
//!
//! A device that still works, however badly, has not failed. Its read errors and its `stalls` are only reported. They may make the
//! disk *suspect* (`control::suspects`), which closes nothing.
//!
//! | what | the slice is given up |
//! |---|---|
//! | a write fails, or the device is gone or cut short | at once; the disk's other slices if other copies are there |
//! | the file system beneath the disk is full | if enough other copies have room (`core::host_space`) |
//! | a write fails for that, because no ballast is left | at once, and no other slice with it |
//! | no operation ends for `disk_timeout_s` although some are in flight | if other copies are there |
//! | one operation takes three times as long although others end | the same |
//! | `PROBES_MAX` probes of an idle device fail in a row | the same |
//! | a page that the next checkpoint needs cannot be read | when what only this slice has is copied elsewhere |
//!
//! Ticks are counted, not time: a process that was stopped for a while must not take its own absence for a disk that hangs.
//!
//! A device that nobody uses shows nothing. So one that had nothing to do for `disk_probe_s` is made to read one block,
//! and again with every tick until that works. The two devices of a pair count separately.
//!
//! Where nobody else has the data clients wait, for as long as the kernel does: it ends every operation of a drive at
//! some time, with an error if need be. What is given up may come back (`reopen`).

use crate::stalls::STALL_NS;
use placement::FailureReason;
use reactor::Mono;
use std::collections::VecDeque;
use wire::ObjectId;

/// Why a slice whose store is stuck (`SliceStore::is_stuck`) is of no use for long.
pub(crate) const NO_CHECKPOINTS: &str =
    "an object page cannot be read, and without it there are no more checkpoints";
/// Why a slice has failed with `Fault::NoSpace`.
pub(crate) const NO_SPACE: &str =
    "no space left on the device: the file system or thin device that holds the disk is full";

/// A disk is worn when reads of this many objects of one slice have failed lately. Each is repaired from another copy, but a
/// drive with so many at a time is losing more than it shows.
pub const WORN_READ_ERRORS: u64 = 50;
/// The read errors that a slice remembers.
pub(crate) const READ_ERRORS_MAX: usize = 2 * WORN_READ_ERRORS as usize;
/// Probes in a row that may fail, of one copy of the superblock and of the other in turn.
pub(crate) const PROBES_MAX: u32 = 5;
/// Ticks after which the oldest read error is forgotten.
const READ_ERROR_TICKS: u32 = 10;
/// One operation may hang this many times longer than all of them: a drive with a deep queue may be unfair.
const HANGING_TIMES: u32 = 3;
/// With this much time per operation a member leaves reads to its primary.
const CRAWLING_NS: u64 = 1_000_000_000;
/// Ticks without an operation after which the time per operation is not known any more. What a few operations took while
/// the host was busy would otherwise be said of a disk until it has more to do.
const SERVICE_TICKS: u32 = 10;
/// The time per operation that is reported is the least of this many ticks with operations. It includes the wait for a processor, so
/// a single tick may only show that the host was busy, as it is at a start.
const SERVICE_SAMPLES: usize = 3;

/// What a slice is given up for: how much of its disk goes with it, and when it is tried again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Something that concerns this slice alone. Tried again where nobody else has what it holds.
    Slice,
    /// The disk is not to be trusted any more: its other slices go, too, where other copies are there. Tried again
    /// likewise.
    Disk,
    /// The disk ends nothing. Its other slices go likewise, and all come back when it answers.
    Hang,
    /// The file system or thin device beneath the slice is full. Nothing is wrong with the disk, so it is tried again when
    /// there may be room, or when it is needed.
    NoSpace,
    /// The slice must not serve, whatever its disk does. Never tried again.
    Refused,
}

/// What a slice's device has done up to now.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeviceUse {
    /// Since when the oldest operation is in flight.
    pub(crate) oldest: Option<Mono>,
    /// Operations ended.
    pub(crate) ended: u64,
    /// Time in which there was one in flight.
    pub(crate) busy_ns: u64,
    /// Probes that have failed in a row.
    pub(crate) probes_failed: u32,
}

/// Why a slice cannot continue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SliceFault {
    pub(crate) fault: Fault,
    pub(crate) why: FailureReason,
}

#[derive(Default)]
pub(crate) struct DiskWatch {
    last: DeviceUse,
    /// Ticks in which nothing ended although something was in flight.
    stuck: u32,
    /// Ticks in which the oldest operation was the same.
    hanging: u32,
    /// The time per operation in the last ticks that had any; 0 where there is none yet.
    samples_ns: [u64; SERVICE_SAMPLES],
    /// Time in flight since the last end of an operation.
    unended_ns: u64,
    /// Objects that could not be read, the latest last.
    errors: VecDeque<ObjectId>,
    ticks: u32,
    /// Ticks in which there was nothing to do.
    idle: u32,
    /// This much of any time may have been spent waiting for a CPU.
    pub(crate) loop_lag_ns: u64,
    /// What another slice has found out about the disk that both are on.
    pub(crate) condemned: Option<FailureReason>,
}

impl DiskWatch {
    /// Counts an object once, however often it is wanted: what is good on no copy is read again and again.
    pub(crate) fn read_error(&mut self, object: ObjectId) {
        if self.errors.len() < READ_ERRORS_MAX && !self.errors.contains(&object) {
            self.errors.push_back(object);
        }
    }

    /// Whether the device hangs or crawls at this moment.
    pub(crate) fn is_slow(&self) -> bool {
        let [.., latest_ns] = self.samples_ns;
        self.stuck > 0 || latest_ns >= CRAWLING_NS
    }

    /// Read errors not yet forgotten.
    pub(crate) fn errors(&self) -> u64 {
        self.errors.len() as u64
    }

    fn service_ns(&self) -> u64 {
        let least_ns = self.samples_ns.into_iter().min().unwrap_or(0);
        let may_be_lag = (STALL_NS / 2..2 * self.loop_lag_ns).contains(&least_ns);
        if may_be_lag { 0 } else { least_ns }
    }

    /// Time per operation, rounded up to a power of two so that it is seldom news; 0 before it is known, when the
    /// disk has rested for a while, and when a lack of CPU time explains it.
    pub(crate) fn service_us(&self) -> u64 {
        if self.service_ns() == 0 { 0 } else { (self.service_ns() / 1000).max(1).next_power_of_two() }
    }

    /// Whether the device is to be probed: after this many idle ticks, and then until a probe succeeds. With 0 it never is. A pair counts
    /// idle ticks for each of its devices, and gives the larger number.
    pub(crate) fn wants_probe(&self, after_ticks: u32, idle_of_pair: Option<u32>) -> bool {
        let idle = idle_of_pair.unwrap_or(self.idle);
        after_ticks > 0 && (idle >= after_ticks || self.last.probes_failed > 0)
    }

    /// Takes what the device has done up to this tick.
    pub(crate) fn tick(&mut self, now: DeviceUse) {
        let ended = now.ended.saturating_sub(self.last.ended);
        let busy_ns = now.busy_ns.saturating_sub(self.last.busy_ns);
        let has_same_oldest = now.oldest.is_some() && now.oldest == self.last.oldest;
        self.last = now;

        self.hanging = if has_same_oldest { self.hanging + 1 } else { 0 };
        self.stuck = if has_same_oldest && ended == 0 { self.stuck + 1 } else { 0 };
        self.idle = if now.oldest.is_none() && ended == 0 { self.idle + 1 } else { 0 };
        self.sample_service_time(ended, busy_ns);

        self.ticks += 1;
        if self.ticks.is_multiple_of(READ_ERROR_TICKS) {
            self.errors.pop_front();
        }
    }

    fn sample_service_time(&mut self, ended: u64, busy_ns: u64) {
        // An operation may take several ticks, of which the last one alone would show too little.
        self.unended_ns += busy_ns;
        if let Some(each_ns) = self.unended_ns.checked_div(ended) {
            self.unended_ns = 0;
            self.samples_ns.rotate_left(1);
            let [.., latest_ns] = &mut self.samples_ns;
            *latest_ns = each_ns;
        } else if self.idle >= SERVICE_TICKS {
            self.samples_ns.fill(0);
        }
    }

    /// Why the slice cannot continue, as of the last tick.
    pub(crate) fn fault(&self, timeout_ticks: u32) -> Option<SliceFault> {
        if self.stuck >= timeout_ticks || self.hanging >= timeout_ticks.saturating_mul(HANGING_TIMES) {
            let why = format!("disk hangs: an operation did not end within {} s", self.hanging);
            return Some(SliceFault { fault: Fault::Hang, why: why.into() });
        }
        if let Some(why) = &self.condemned {
            return Some(SliceFault { fault: Fault::Disk, why: why.clone() });
        }

        let failed = self.last.probes_failed;
        if failed < PROBES_MAX {
            return None;
        }
        let why = format!("disk does not answer, or was wiped: the last {failed} reads found no superblock");
        Some(SliceFault { fault: Fault::Disk, why: why.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: u32 = 10;

    /// The first tick with a fault, if the oldest operation stays and this many others end in each.
    fn first_fault(oldest: Option<Mono>, ended_per_tick: u64) -> Option<u32> {
        let mut watch = DiskWatch::default();
        (0..1000).find(|tick| {
            watch.tick(DeviceUse {
                oldest,
                ended: u64::from(*tick) * ended_per_tick,
                ..DeviceUse::default()
            });
            watch.fault(TIMEOUT).is_some()
        })
    }

    #[test]
    fn a_disk_that_ends_nothing_is_stuck_and_one_that_is_only_deep_is_not() {
        assert_eq!(first_fault(Some(Mono(5)), 0), Some(TIMEOUT));
        assert_eq!(first_fault(Some(Mono(5)), 1), Some(TIMEOUT * HANGING_TIMES));
    }

    #[test]
    fn a_disk_with_nothing_to_do_is_never_stuck() {
        assert_eq!(first_fault(None, 0), None);
    }

    #[test]
    fn read_errors_add_up_and_are_forgotten() {
        let mut watch = DiskWatch::default();
        for index in [0, 0, 1] {
            watch.read_error(ObjectId { index, ..ObjectId::default() });
        }
        assert_eq!(watch.errors(), 2, "one object is one error");

        for _ in 0..READ_ERROR_TICKS {
            watch.tick(DeviceUse::default());
        }
        assert_eq!(watch.errors(), 1);
    }

    #[test]
    fn what_a_disk_needed_once_is_not_said_of_it_when_it_rests() {
        let mut watch = DiskWatch::default();
        let mut once = DeviceUse::default();
        for ended in 1..=3 {
            once = DeviceUse { oldest: None, ended, busy_ns: ended * 20_000_000, probes_failed: 0 };
            watch.tick(once);
        }
        assert!(watch.service_us() >= 16_384, "slow, as far as three operations tell");
        (0..SERVICE_TICKS).for_each(|_| {
            watch.tick(once);
        });
        assert_eq!(watch.service_us(), 0);
    }

    #[test]
    fn a_busy_moment_of_the_host_makes_no_disk_slow() {
        let mut watch = DiskWatch::default();
        let mut now = DeviceUse::default();
        for us in [30_000, 30_000, 100, 100, 900_000, 100] {
            now.ended += 1;
            now.busy_ns += us * 1000;
            watch.tick(now);
            assert!(watch.service_us() <= 128, "{} after {us}", watch.service_us());
        }
        assert_eq!(watch.service_us(), 128);
    }
}
