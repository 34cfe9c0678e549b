//! Which of the other hosts are slow, going by the time in which they answer this node's probes: one that swaps, say, or whose link has
//! fallen to a fraction of its speed.
//!
//! A probe waits wherever a request would, except for a drive. So a late one stands for a stall since the probe before, and `slowness`
//! judges those as it does a disk's. The traffic that the host reports is its work. If this node is slow itself, all the others look
//! alike, and none stands out. The result goes into the node's report of its links, and the arbiter decides.

use super::peers::{Baseline, PeerFigures};
use super::{Slowness, SlownessRule};
use crate::periods::{CORE_REPORT_MS, SLOW_HOST_PROBATION};
use crate::units::{NS_PER_MS, NS_PER_S};
use engine::msg::{DeviceWork, STALL_NS, StallReport};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::NodeId;

/// Probes are few, so it takes twice the share of a disk to rule out chance.
const SLOW_HOST: SlownessRule = SlownessRule { percent_min: 30, probation: SLOW_HOST_PROBATION };
/// The longest time that one probe stands for. A longer silence is an outage.
const SAMPLE_MAX_NS: u64 = 2_000 * NS_PER_MS;

/// An answered probe.
#[derive(Clone, Copy)]
pub(crate) struct ProbeSample {
    /// How much longer it took than the link's distance explains.
    pub added_ns: u64,
    /// What the host says of its traffic.
    pub bytes_per_second: u64,
}

#[derive(Default)]
struct HostHistory {
    slowness: Slowness,
    sampled_at: Option<Mono>,
}

#[derive(Default)]
pub(crate) struct SlowHosts {
    hosts: BTreeMap<NodeId, HostHistory>,
    next_poll: Mono,
}

impl SlowHosts {
    pub(crate) fn record(&mut self, node: NodeId, sample: ProbeSample, now: Mono) {
        let history = self.hosts.entry(node).or_default();
        let Some(since) = history.sampled_at.replace(now) else { return };

        let stall_ns = now.since(since);
        if sample.added_ns >= STALL_NS && stall_ns <= SAMPLE_MAX_NS {
            let bytes = sample.bytes_per_second.saturating_mul(stall_ns) / NS_PER_S;
            let stall = since..now;
            history
                .slowness
                .record(StallReport { stalls: vec![stall], work: DeviceWork { operations: 0, bytes } });
        }
    }

    /// A new process begins without a past.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.hosts.remove(&node);
    }

    /// Judges all hosts, if that is due. Only those that are up count as peers.
    pub(crate) fn poll(&mut self, is_up: impl Fn(NodeId) -> bool, now: Mono) {
        if now < self.next_poll {
            return;
        }
        self.next_poll = now.plus_ms(CORE_REPORT_MS);

        let alone = Baseline::of_hosts(&[]);
        let figures_of = |history: &HostHistory| PeerFigures {
            service_us: 0,
            stalled_percent: history.slowness.percent(&alone),
            is_slow: history.slowness.suspected_percent(now).is_some(),
        };
        let up = self.hosts.iter().filter(|(node, _)| is_up(**node));
        let figures: Vec<(NodeId, PeerFigures)> =
            up.map(|(node, history)| (*node, figures_of(history))).collect();

        for (node, history) in &mut self.hosts {
            // Most have lost no time, and need no comparison.
            let has_lost_time = history.slowness.percent(&alone) > 0;
            let others = figures.iter().filter(|(other, _)| has_lost_time && other != node);
            let baseline = Baseline::of_hosts(&Vec::from_iter(others.map(|(_, figures)| *figures)));
            history.slowness.assess(&baseline, &SLOW_HOST, now);
        }
    }

    /// The share of the time that a suspect host had lost when it was found.
    pub(crate) fn suspected_percent(&self, node: NodeId, now: Mono) -> Option<u8> {
        self.hosts.get(&node)?.slowness.suspected_percent(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    const PROBE_MS: u64 = 250;

    /// The second at which each host is first suspect. Of every four probes, `late` gives those that take 50 ms.
    fn suspected_at(late: &[u64], bytes_per_second: u64) -> Vec<Option<u64>> {
        let mut hosts = SlowHosts::default();
        let mut found = vec![None; late.len()];
        for probe in 0..240 {
            let now = Mono(0).plus_ms(probe * PROBE_MS);
            for (node, late) in (0..).map(NodeId).zip(late) {
                let added_ns = if probe % 4 < *late { 50 * NS_PER_MS } else { 0 };
                hosts.record(node, ProbeSample { added_ns, bytes_per_second }, now);
            }

            hosts.poll(|_| true, now);
            for (node, found) in (0..).map(NodeId).zip(&mut found) {
                *found = found.or(hosts.suspected_percent(node, now).map(|_| probe * PROBE_MS / 1_000));
            }
        }
        found
    }

    #[test]
    fn a_host_that_keeps_probes_waiting_beside_prompt_ones_is_suspect_in_17_seconds() {
        assert_eq!(suspected_at(&[0, 2], 2_000_000), [None, Some(17)]);
        assert_eq!(suspected_at(&[1, 4, 1], 0), [None, Some(17), None]);
    }

    #[test]
    fn a_host_is_not_blamed_for_its_load_for_a_general_slowness_or_without_peers() {
        assert_eq!(suspected_at(&[0, 4], 100_000_000), [None; 2]);
        assert_eq!(suspected_at(&[3, 4, 3], 0), [None; 3]);
        assert_eq!(suspected_at(&[0, 1], 0), [None; 2]);
        assert_eq!(suspected_at(&[4], 0), [None]);
    }

    /// Node 1 of three answers no probe promptly in these seconds. Returns those at which it becomes suspect, or ceases to be.
    fn changes(slow_seconds: Range<u64>, bytes_per_second: u64) -> Vec<u64> {
        let mut hosts = SlowHosts::default();
        let mut changes = Vec::new();
        for ms in (0..600_000).step_by(PROBE_MS as usize) {
            let now = Mono(0).plus_ms(ms);
            let second = ms / 1_000;
            for node in (0..3).map(NodeId) {
                let is_late = node == NodeId(1) && slow_seconds.contains(&second);
                let added_ns = if is_late { 50 * NS_PER_MS } else { 0 };
                hosts.record(node, ProbeSample { added_ns, bytes_per_second }, now);
            }

            hosts.poll(|_| true, now);
            let was_suspect = changes.len() % 2 == 1;
            if hosts.suspected_percent(NodeId(1), now).is_some() != was_suspect {
                changes.push(second);
            }
        }
        changes
    }

    #[test]
    fn a_host_that_turns_slow_is_suspect_within_30_seconds_and_cleared_after_its_probation() {
        let slow_seconds = 100..200;
        let [found, cleared] = changes(slow_seconds.clone(), 0)[..] else {
            panic!("it is suspect not just once")
        };
        assert!((slow_seconds.start..slow_seconds.start + 30).contains(&found), "{found}");

        let earliest = slow_seconds.end + SLOW_HOST_PROBATION.term.min_ms / 1_000;
        assert!((earliest..earliest + 30).contains(&cleared), "{cleared}");
    }

    #[test]
    fn a_short_spell_of_slowness_is_no_symptom() {
        assert!(changes(100..112, 0).is_empty());
    }

    #[test]
    fn a_full_port_explains_late_answers_unless_it_carries_a_tenth_of_a_gigabit() {
        assert!(changes(100..200, 118_000_000).is_empty());
        assert!(!changes(100..200, 11_800_000).is_empty());
    }
}
