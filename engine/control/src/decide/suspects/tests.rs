//! The policy on its own, second by second.

use super::*;
use crate::observe::slowness::peers::{FLASH, PeerFigures};
use engine::msg::DeviceWork;

const FAST: PeerFigures = PeerFigures { service_us: 64, stalled_percent: 0, is_slow: false };

fn at(second: u64) -> Mono {
    Mono(0).plus_ms((3_600 + second) * 1000)
}

/// A stall of this many small operations, which has ended at a second.
fn stall(second: u64, ms: u64, operations: u64) -> StallReport {
    let stall = Mono(at(second).0 - ms * 1_000_000)..at(second);
    StallReport { stalls: vec![stall], work: DeviceWork { operations, bytes: operations * 4096 } }
}

/// The seconds of an hour at which a disk becomes suspect, or ceases to be. It has no load while it is.
fn changes<R: IntoIterator<Item = StallReport>>(
    others: &[PeerFigures],
    reports: impl Fn(u64) -> R,
) -> Vec<u64> {
    let baseline = Baseline::new(FLASH, others);
    let mut history = DiskHistory::default();
    let mut changes = Vec::new();
    for second in 1..3_600 {
        let was_suspect = changes.len() % 2 == 1;
        for report in reports(second).into_iter().filter(|_| !was_suspect) {
            history.slowness.record(report);
        }
        if history.assess(&baseline, None, at(second)).suspicion.is_some() != was_suspect {
            changes.push(second);
        }
    }
    changes
}

fn crawls(second: u64) -> [StallReport; 1] {
    [stall(second, 1000, 20)]
}

#[test]
fn a_slow_disk_is_tried_again_ever_more_seldom_and_briefly() {
    assert_eq!(changes(&[FAST; 2], crawls), [17, 97, 101, 241, 245, 505, 509, 1009, 1013, 1993, 1997]);
}

#[test]
fn a_disk_that_stutters_is_suspect() {
    for (ms, period) in [(200, 1), (1_000, 4), (3_000, 10)] {
        let changes =
            changes(&[FAST; 2], |second| (second % period == 1 % period).then(|| stall(second, ms, 32)));
        assert!(changes[0] <= 21, "{ms} ms in {period} s: {changes:?}");
    }
}

#[test]
fn a_short_spell_one_hang_hiccups_and_a_deep_queue_are_no_symptoms() {
    let peers = [FAST; 2];
    assert!(changes(&peers, |second| (second < 15).then(|| stall(second, 1000, 20))).is_empty());
    assert!(changes(&peers, |second| (second == 99).then(|| stall(second, 60_000, 1))).is_empty());
    assert!(changes(&peers, |second| vec![stall(second, 100, 1); 64]).is_empty(), "64 slices see the same");
    assert!(changes(&peers, |second| [stall(second, 1000, 3_000)]).is_empty());
}

#[test]
fn a_disk_is_judged_beside_its_peers() {
    assert!(changes(&[PeerFigures { service_us: 16_384, ..FAST }; 2], crawls).is_empty());
    assert!(changes(&[PeerFigures { stalled_percent: 40, ..FAST }; 2], crawls).is_empty());
    assert!(changes(&[FAST, FAST, PeerFigures { is_slow: true, ..FAST }], crawls).is_empty());

    let too_few = [FAST, PeerFigures::default()];
    assert!(changes(&too_few, crawls).is_empty());
    assert!(!changes(&too_few, |second| [stall(second, 1000, 1)]).is_empty());
}

#[test]
fn a_worn_disk_is_tried_again_after_hours() {
    let baseline = Baseline::new(FLASH, &[]);
    let mut history = DiskHistory::default();
    let mut assess = |wear, second| history.assess(&baseline, wear, at(second)).suspicion.map(|why| why.code);

    assert_eq!(assess(None, 0), None);
    assert_eq!(assess(Some(WORN_READ_ERRORS), 1), Some(DiskFailure::Worn));
    assert_eq!(assess(None, 6 * 3_600), Some(DiskFailure::Worn));
    assert_eq!(assess(None, 6 * 3_600 + 1), None);
}

#[test]
fn a_slice_with_few_objects_is_worn_with_fewer_errors() {
    for (objects, fewest_errors) in [(1_000_000, WORN_READ_ERRORS), (48, 24), (5, WORN_READ_ERRORS_MIN)] {
        let with = |read_errors| is_worn(&SliceStat { objects, read_errors, ..SliceStat::default() });
        assert!(with(fewest_errors) && !with(fewest_errors - 1), "{objects} objects");
    }
}
