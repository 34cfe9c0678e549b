//! What a slice's device shows, and when that is reason enough to go on without the slice.
//!
//! A write that fails stops the store by itself, because what the device did to it is unknown, and takes the
//! disk's other slices along where other copies are there. Everything else is
//! judged here, once per tick. Ticks are counted, not time: a process that was stopped for a while must not
//! take its own absence for a disk that hangs.
//!
//! | what | then |
//! |---|---|
//! | an operation says that the device is gone or has been cut short | out, at once |
//! | no operation ends for `disk_timeout_s` although some are in flight | out, if other copies are there |
//! | one operation takes three times as long although others end | the same |
//! | reads fail again and again (unreadable or damaged blocks) | the same |
//! | `PROBES_MAX` probes of an idle device fail in a row | the same |
//! | `SLOW_OUT_NS` and more per operation for `SLOW_OUT_TICKS` | the same |
//! | a page that the next checkpoint needs cannot be read | out; before that, what only this slice has is copied elsewhere |
//! | an outlier among the cluster's disks (the control core says from when on) for as long | the same |
//!
//! A device that nobody uses shows nothing. So one that had nothing to do for `disk_probe_s` is made to read one block,
//! and again with every tick until that works.
//!
//! Where nobody else has the data clients wait, for as long as the kernel does: it ends every operation of a drive at
//! some time, with an error if need be. What is given up may come back (`reopen`).

use placement::FailureReason;
use reactor::Mono;
use std::collections::VecDeque;
use wire::ObjectId;

/// Why a slice whose store is stuck (`SliceStore::is_stuck`) is of no use for long.
pub(crate) const NO_CHECKPOINTS: &str =
    "an object page cannot be read, and without it there are no more checkpoints";
/// Objects of a slice of which reads may fail before it goes out. Each is repaired from another copy, and a drive with a
/// handful of weak sectors is best read to its end; one with this many at a time is losing more than it shows.
pub(crate) const READ_ERRORS_MAX: usize = 50;
/// Probes in a row that may fail, of one copy of the superblock and of the other in turn.
pub(crate) const PROBES_MAX: u32 = 5;
/// Ticks after which the oldest read error is forgotten.
const READ_ERROR_TICKS: u32 = 10;
/// One operation may hang this many times longer than all of them: a drive with a deep queue may be unfair.
const HANGING_TIMES: u32 = 3;
/// Time per operation, while there is always one in flight, at which a device is as good as broken: a
/// hundred times what a disk with moving parts needs.
pub(crate) const SLOW_OUT_NS: u64 = 1_000_000_000;
/// This many slow ticks take it out; each that is twice as fast as the bound takes two back.
pub(crate) const SLOW_OUT_TICKS: u32 = 30;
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
}

/// What one tick has shown.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum DiskCondition {
    Fine,
    /// It serves nobody any more.
    Stuck(FailureReason),
    /// It serves, badly.
    Bad(FailureReason),
}

#[derive(Default)]
pub(crate) struct DiskWatch {
    last: DeviceUse,
    /// Ticks in which nothing ended although something was in flight.
    stuck: u32,
    /// Ticks in which the oldest operation was the same.
    hanging: u32,
    slow: u32,
    /// From this time per operation on the disk is an outlier among others; 0: never.
    outlier_ns: u64,
    /// Ticks in which it was one, as `slow`.
    outlier: u32,
    /// The time per operation in the last ticks that had any; 0 where there is none yet.
    samples_ns: [u64; SERVICE_SAMPLES],
    /// Time in flight since the last end of an operation.
    unended_ns: u64,
    /// Objects that could not be read, the latest last.
    errors: VecDeque<ObjectId>,
    ticks: u32,
    /// Ticks in which there was nothing to do.
    idle: u32,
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

    /// Whether it hangs, or has lately been so slow that it would be given up if that lasted.
    pub(crate) fn is_slow(&self) -> bool {
        self.stuck > 0 || self.slow + self.outlier > 0 && self.idle < SERVICE_TICKS
    }

    /// Read errors not yet forgotten.
    pub(crate) fn errors(&self) -> u64 {
        self.errors.len() as u64
    }

    fn service_ns(&self) -> u64 {
        self.samples_ns.into_iter().min().unwrap_or(0)
    }

    /// Time per operation, rounded up to a power of two so that it is seldom news; 0 before it is known, and when the
    /// disk has rested for a while.
    pub(crate) fn service_us(&self) -> u64 {
        if self.service_ns() == 0 { 0 } else { (self.service_ns() / 1000).max(1).next_power_of_two() }
    }

    /// Whether the device is to be asked if it is there: after this many ticks with nothing to do, and on when it has
    /// `failed` to answer the last time.
    pub(crate) fn wants_probe(&self, after_ticks: u32, failed: u32) -> bool {
        after_ticks > 0 && (self.idle >= after_ticks || failed > 0)
    }

    /// From this much time per operation on, in nanoseconds, the disk is an outlier; 0: never.
    pub(crate) fn outlier_from(&mut self, ns: u64) {
        self.outlier_ns = ns;
        if ns == 0 {
            self.outlier = 0;
        }
    }

    /// Looks at what the device has done since the tick before.
    pub(crate) fn tick(&mut self, now: DeviceUse, timeout_ticks: u32) -> DiskCondition {
        let ended = now.ended.saturating_sub(self.last.ended);
        let busy_ns = now.busy_ns.saturating_sub(self.last.busy_ns);
        let same = now.oldest.is_some() && now.oldest == self.last.oldest;
        self.hanging = if same { self.hanging + 1 } else { 0 };
        self.stuck = if same && ended == 0 { self.stuck + 1 } else { 0 };
        self.idle = if now.oldest.is_none() && ended == 0 { self.idle + 1 } else { 0 };
        self.last = now;
        self.measure(ended, busy_ns);
        if self.idle >= SERVICE_TICKS {
            self.samples_ns.fill(0);
        }
        self.ticks += 1;
        if self.ticks.is_multiple_of(READ_ERROR_TICKS) {
            self.errors.pop_front();
        }
        if self.stuck >= timeout_ticks || self.hanging >= timeout_ticks.saturating_mul(HANGING_TIMES) {
            DiskCondition::Stuck(
                format!("disk hangs: an operation did not end within {} s", self.hanging).into(),
            )
        } else if self.errors.len() >= READ_ERRORS_MAX {
            DiskCondition::Bad(format!("too many read errors: {} within minutes", self.errors.len()).into())
        } else if self.slow >= SLOW_OUT_TICKS {
            let ms = self.service_ns() / 1_000_000;
            DiskCondition::Bad(format!("disk is too slow: {ms} ms per operation").into())
        } else if self.outlier >= SLOW_OUT_TICKS {
            let ms = self.service_ns() / 1_000_000;
            let from_ms = self.outlier_ns / 1_000_000;
            let why = format!(
                "disk is slow beside the others: {ms} ms per operation, and {from_ms} ms is a multiple of what they need"
            );
            DiskCondition::Bad(why.into())
        } else if let Some(why) = &self.condemned {
            DiskCondition::Bad(why.clone())
        } else {
            DiskCondition::Fine
        }
    }

    fn measure(&mut self, ended: u64, busy_ns: u64) {
        // Of an operation that takes several ticks, the last one would show too little.
        let busy_ns = busy_ns + std::mem::take(&mut self.unended_ns);
        let each = busy_ns / ended.max(1);
        if ended == 0 {
            self.unended_ns = busy_ns;
        }
        let count = |ticks: &mut u32, from_ns: u64| {
            if each >= from_ns / 2 {
                *ticks += u32::from(each >= from_ns);
            } else if ended > 0 {
                *ticks = ticks.saturating_sub(2);
            }
        };
        count(&mut self.slow, SLOW_OUT_NS);
        if self.outlier_ns > 0 {
            count(&mut self.outlier, self.outlier_ns);
        }
        if ended > 0 {
            self.samples_ns.rotate_left(1);
            let [.., latest] = &mut self.samples_ns;
            *latest = each;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: u32 = 10;

    fn seconds(n: u64) -> u64 {
        n * 1_000_000_000
    }

    #[test]
    fn a_disk_that_ends_nothing_is_stuck_and_one_that_is_only_deep_is_not() {
        let mut watch = DiskWatch::default();
        let hangs = DeviceUse { oldest: Some(Mono(5)), ended: 7, busy_ns: 0 };
        let verdicts: Vec<DiskCondition> = (0..=TIMEOUT).map(|_| watch.tick(hangs, TIMEOUT)).collect();
        assert!(verdicts[..TIMEOUT as usize].iter().all(|v| *v == DiskCondition::Fine));
        assert!(matches!(verdicts[TIMEOUT as usize], DiskCondition::Stuck(_)));

        // Others end all the time: this one may take longer, not for ever.
        let mut watch = DiskWatch::default();
        let deep = |n: u64| DeviceUse { oldest: Some(Mono(5)), ended: n, busy_ns: seconds(1) };
        let first = (0..200).find(|n| matches!(watch.tick(deep(*n), TIMEOUT), DiskCondition::Stuck(_)));
        assert_eq!(first, Some(u64::from(TIMEOUT * HANGING_TIMES)));
    }

    #[test]
    fn a_disk_with_nothing_to_do_is_never_stuck() {
        let mut watch = DiskWatch::default();
        for _ in 0..1000 {
            assert_eq!(watch.tick(DeviceUse { oldest: None, ended: 3, busy_ns: 9 }, 1), DiskCondition::Fine);
        }
    }

    #[test]
    fn slowness_counts_only_while_it_lasts() {
        let slow = |n: u64| DeviceUse { oldest: None, ended: n, busy_ns: seconds(2) * n };
        let mut watch = DiskWatch::default();
        let out = (1..100).find(|n| watch.tick(slow(*n), TIMEOUT) != DiskCondition::Fine);
        assert_eq!(out, Some(u64::from(SLOW_OUT_TICKS)));
        assert!(watch.service_us() >= 2_000_000);

        // One slow second in three is never enough.
        let mut watch = DiskWatch::default();
        let mut now = DeviceUse::default();
        for n in 0..1000u64 {
            let slow = n.is_multiple_of(3);
            now.ended += if slow { 1 } else { 100 };
            now.busy_ns += seconds(if slow { 2 } else { 1 });
            assert_eq!(watch.tick(now, TIMEOUT), DiskCondition::Fine);
        }
    }

    #[test]
    fn what_a_disk_needed_once_is_not_said_of_it_when_it_rests() {
        let mut watch = DiskWatch::default();
        let mut once = DeviceUse::default();
        for ended in 1..=3 {
            once = DeviceUse { oldest: None, ended, busy_ns: ended * 20_000_000 };
            watch.tick(once, TIMEOUT);
        }
        assert!(watch.service_us() >= 16_384, "slow, as far as three operations tell");
        (0..SERVICE_TICKS).for_each(|_| {
            watch.tick(once, TIMEOUT);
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
            watch.tick(now, TIMEOUT);
            assert!(watch.service_us() <= 128, "{} after {us}", watch.service_us());
        }
        assert_eq!(watch.service_us(), 128);
    }

    #[test]
    fn an_outlier_goes_after_a_while_and_only_while_it_is_one() {
        let at = |n: u64| DeviceUse { oldest: None, ended: n * 20, busy_ns: seconds(1) * n };
        let mut watch = DiskWatch::default();
        assert!(
            (1..100).all(|n| watch.tick(at(n), TIMEOUT) == DiskCondition::Fine),
            "50 ms by itself are no fault"
        );
        watch.outlier_from(32_000_000);
        let out = (100..200).find(|n| watch.tick(at(*n), TIMEOUT) != DiskCondition::Fine);
        assert_eq!(out, Some(100 + u64::from(SLOW_OUT_TICKS) - 1));
        watch.outlier_from(0);
        assert_eq!(watch.tick(at(200), TIMEOUT), DiskCondition::Fine, "another disk is the slowest now");
        watch.outlier_from(32_000_000);
        // Nothing to do is not slow.
        assert!((0..100).all(|_| watch.tick(at(200), TIMEOUT) == DiskCondition::Fine));
    }

    #[test]
    fn read_errors_add_up_and_are_forgotten() {
        let mut watch = DiskWatch::default();
        let object = |n: usize| ObjectId { index: n as u64, ..ObjectId::default() };
        (0..READ_ERRORS_MAX).for_each(|_| watch.read_error(object(0)));
        assert_eq!(watch.tick(DeviceUse::default(), TIMEOUT), DiskCondition::Fine, "one object is one error");
        (0..READ_ERRORS_MAX).for_each(|n| watch.read_error(object(n)));
        assert!(matches!(watch.tick(DeviceUse::default(), TIMEOUT), DiskCondition::Bad(_)));
        (0..READ_ERROR_TICKS).for_each(|_| {
            watch.tick(DeviceUse::default(), TIMEOUT);
        });
        assert_eq!(watch.tick(DeviceUse::default(), TIMEOUT), DiskCondition::Fine);
    }
}
