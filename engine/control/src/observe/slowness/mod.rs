//! Whether a disk or a host is slow: it keeps losing time that its load does not explain (`lost_time`), and its peers do not. Crawling
//! and stuttering are the same to that measure.

pub(crate) mod hosts;
mod lost_time;
pub(crate) mod peers;

use crate::periods::SUSPECT_TRIAL_MS;
use engine::msg::StallReport;
use lost_time::LostTime;
use peers::Baseline;
use reactor::{Mono, Probation, ProbationRule};

/// What is slow loses this many times as much as its median peer.
const PEER_FACTOR: u8 = 3;

/// The latest suspicion of one kind. It is kept after its end, to recognise a relapse.
#[derive(Default)]
pub(crate) struct Suspicion<Why> {
    latest: Option<Why>,
    probation: Probation,
}

impl<Why> Suspicion<Why> {
    /// Takes a symptom: it prolongs the suspicion, or begins another.
    pub(crate) fn raise(&mut self, why: Why, rule: ProbationRule, now: Mono) {
        if self.probation.is_in_force(now) {
            return self.probation.restart(now);
        }

        self.latest = Some(why);
        self.probation.begin(now, rule);
    }

    /// The symptom with which it began, while it is in force.
    pub(crate) fn why(&self, now: Mono) -> Option<&Why> {
        self.latest.as_ref().filter(|_| self.probation.is_in_force(now))
    }

    fn is_on_trial(&self, now: Mono) -> bool {
        self.latest.is_some() && now < self.probation.end().plus_ms(SUSPECT_TRIAL_MS)
    }
}

/// What differs between disks and hosts.
pub(crate) struct SlownessRule {
    /// What is slow loses at least this share of the time.
    pub percent_min: u8,
    pub probation: ProbationRule,
}

#[derive(Default)]
pub(crate) struct Slowness {
    lost_time: LostTime,
    /// It has the lost share in percent.
    suspicion: Suspicion<u8>,
}

impl Slowness {
    pub(crate) fn record(&mut self, report: StallReport) {
        self.lost_time.record(report);
    }

    /// The share of the time that was lost lately.
    pub(crate) fn percent(&self, baseline: &Baseline) -> u8 {
        self.lost_time.percent(baseline)
    }

    /// To be called once per poll.
    pub(crate) fn assess(&mut self, baseline: &Baseline, rule: &SlownessRule, now: Mono) {
        self.lost_time.close_sample();
        let percent = self.percent(baseline);

        let stands_out =
            percent >= rule.percent_min.max(baseline.stalled_percent.saturating_mul(PEER_FACTOR));
        let is_proven = self.suspicion.is_on_trial(now) || self.lost_time.is_lasting(baseline);
        if stands_out && is_proven && !baseline.are_many_slow {
            self.suspicion.raise(percent, rule.probation, now);
        }
    }

    /// The lost share with which the suspicion began, while it is in force.
    pub(crate) fn suspected_percent(&self, now: Mono) -> Option<u8> {
        self.suspicion.why(now).copied()
    }
}
