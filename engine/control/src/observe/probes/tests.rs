//! The figures in a node's report of its links.

use super::{is_same_report, link_fault};
use placement::connectivity::LinkFault;
use reactor::Delivery;
use reactor::probe::{LossMeter, PathFault};
use sim_env::rng::Stream;

const SEGMENTS_PER_PROBE: u32 = 10;
const PROBES: u32 = 1_000;

/// What a node reports in the end of a link that loses this share of its segments at random.
fn reported_after_loss(percent: u64, seed: u64) -> Option<LinkFault> {
    let mut random = Stream::new(seed, "loss");
    let mut meter = LossMeter::default();
    let mut sent = Delivery::default();
    let mut reported = None;

    for _ in 0..PROBES {
        sent.segments += SEGMENTS_PER_PROBE;
        sent.retransmitted += (0..SEGMENTS_PER_PROBE).filter(|_| random.below(100) < percent).count() as u32;
        meter.sample(sent, false);

        let fault = meter.per_mille().and_then(|per_mille| link_fault(PathFault::Lossy { per_mille }));
        if !is_same_report(fault, reported) {
            reported = fault;
        }
    }
    reported
}

#[test]
fn a_steady_loss_is_reported_at_about_its_rate() {
    for (percent, expected) in [(2, 2..=2), (10, 8..=13)] {
        for seed in 0..20 {
            let reported = reported_after_loss(percent, seed);
            let is_right =
                matches!(reported, Some(LinkFault::Lossy { percent }) if expected.contains(&percent));
            assert!(is_right, "{percent} %, seed {seed}: {reported:?}");
        }
    }
}

#[test]
fn a_report_changes_for_a_figure_only_if_that_of_a_loss_was_far_off() {
    let lossy = |percent| Some(LinkFault::Lossy { percent });
    assert!(is_same_report(lossy(10), lossy(12)));
    assert!(!is_same_report(lossy(2), lossy(3)));

    let late = |ms, stalled_percent| Some(LinkFault::Late { ms, stalled_percent });
    assert!(is_same_report(late(30, Some(40)), late(90, Some(80))));
    assert!(!is_same_report(late(30, Some(40)), late(30, None)), "only one of them blames the peer");
}
