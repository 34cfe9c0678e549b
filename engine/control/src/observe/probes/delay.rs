//! Whether a link has become late. Hosts may be far apart by design, so only the delay above the link's *baseline* counts: the
//! lowest round-trip time that the kernel has measured on it.
//!
//! # Invariants
//!
//! - The baseline never rises, so time alone ends no fault. Nor does a restart of the peer, unless that changes its address.

use placement::connectivity::LinkFault;
use reactor::Delivery;
use reactor::probe::DelayMeter;

const NS_PER_US: u64 = 1_000;
const US_PER_MS: u32 = 1_000;

#[derive(Default)]
pub(super) struct AddedDelay {
    baseline_us: Option<u32>,
    /// It gets all times less the baseline.
    meter: DelayMeter,
}

impl AddedDelay {
    /// What is kept for the peer's next process.
    pub(super) fn after_restart(&self) -> Self {
        Self { baseline_us: self.baseline_us, ..Self::default() }
    }

    pub(super) fn on_connected(&mut self) {
        self.meter.on_connected();
    }

    /// Takes a probe that was answered after `answer_ns`.
    pub(super) fn sample(&mut self, answer_ns: u64, sent: Delivery, is_loaded: bool) {
        let lowest_us = sent.min_round_trip_us;
        // The kernel has no figure yet.
        if lowest_us == 0 {
            return;
        }

        let baseline_us = self.baseline_us.map_or(lowest_us, |known_us| known_us.min(lowest_us));
        self.baseline_us = Some(baseline_us);

        let added_us = (answer_ns / NS_PER_US).saturating_sub(baseline_us.into());
        self.meter.sample(
            added_us,
            Delivery { min_round_trip_us: lowest_us - baseline_us, ..sent },
            is_loaded,
        );
    }

    /// The part of a probe's time that distance does not explain.
    pub(super) fn added_ns(&self, answer_ns: u64) -> u64 {
        answer_ns.saturating_sub(u64::from(self.baseline_us.unwrap_or(0)) * NS_PER_US)
    }

    pub(super) fn needs_new_connection(&self) -> bool {
        self.meter.needs_new_connection()
    }

    /// It names the whole round trip, as `ping` would.
    pub(super) fn fault(&self) -> Option<LinkFault> {
        let round_trip_us = self.meter.round_trip_us()? + self.baseline_us?;
        Some(LinkFault::Late { ms: round_trip_us / US_PER_MS, stalled_percent: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROBES_PER_HOUR: u32 = 4 * 3_600;

    /// The fault after an hour at each of these round-trip times.
    fn fault_after(round_trips_ms: &[u32]) -> Option<LinkFault> {
        let mut delay = AddedDelay::default();
        for ms in round_trips_ms {
            let sent = Delivery { min_round_trip_us: ms * US_PER_MS, ..Delivery::default() };
            for _ in 0..PROBES_PER_HOUR {
                delay.sample(u64::from(sent.min_round_trip_us) * NS_PER_US, sent, false);
            }
        }
        delay.fault()
    }

    #[test]
    fn distance_is_no_fault() {
        for history in [&[80][..], &[14, 21], &[0, 30]] {
            assert_eq!(fault_after(history), None, "{history:?}");
        }
    }

    #[test]
    fn a_link_that_has_slowed_down_is_late_until_it_is_repaired() {
        for history in [&[1, 60][..], &[30, 60], &[30, 45, 60], &[60, 1, 60]] {
            assert_eq!(
                fault_after(history),
                Some(LinkFault::Late { ms: 60, stalled_percent: None }),
                "{history:?}"
            );
        }
        assert_eq!(fault_after(&[30, 60, 35]), None);
    }
}
