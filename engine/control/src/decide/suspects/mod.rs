//! The one policy for disks that still work, but badly: worn, slow or stuttering ones.
//!
//! Each node judges its own disks, once a second. It announces the slices of a *suspect* disk as failing, and the director does the
//! rest: they stop leading, and their copies move where there is room (`director::pg_record`). After a while without symptoms the
//! disk is tried again, and each relapse doubles that while.
//!
//! A disk is *worn* if many of its reads have failed lately. It is *slow* if it keeps losing time in stalls that its load does not
//! explain (`lost_time`), and its `peers` do not. Crawling and stuttering are the same to that measure.
//!
//! # Invariants
//!
//! - A suspicion closes nothing, and takes no member out of a PG. Only the director does that, and it sees all members. So any number
//!   of disks may be suspect at once, rightly or not, and every PG that could serve still does.
//! - Every suspicion ends by itself once its symptom has.

mod lost_time;
pub(crate) mod peers;
#[cfg(test)]
mod tests;

use crate::observe::mirror::Mirror;
use crate::observe::stats::{DiskAssessment, Stats};
use crate::periods::{CORE_REPORT_MS, SLOW_DISK_PROBATION, SUSPECT_TRIAL_MS, WORN_DISK_PROBATION};
use crate::view::View;
use collections::SortedMap;
use engine::msg::{StallReport, WORN_READ_ERRORS};
use lost_time::LostTime;
use peers::{Baseline, PeerDisks};
use placement::{Disk, DiskFailure, FailureReason};
use reactor::{Mono, Probation, ProbationRule};
use wire::DiskUuid;

/// A slow disk loses at least this share of the time. So one that stays leaves a waiting client four fifths of its rate.
const SLOW_PERCENT: u8 = 15;
/// It also loses this many times as much as its median peer.
const PEER_FACTOR: u8 = 3;
/// The lost share is published in such steps, so that it seldom changes.
const PERCENT_STEP: u8 = 5;

/// The latest suspicion of one kind against a disk. It is kept after its end, to recognise a relapse.
struct Suspicion {
    why: FailureReason,
    probation: Probation,
}

impl Suspicion {
    /// Takes a symptom: it prolongs the `latest` suspicion, or begins another.
    fn raise(latest: &mut Option<Self>, why: FailureReason, rule: ProbationRule, now: Mono) {
        if let Some(latest) = latest.as_mut().filter(|latest| latest.probation.is_in_force(now)) {
            return latest.probation.restart(now);
        }

        let mut probation = latest.as_ref().map(|latest| latest.probation).unwrap_or_default();
        probation.begin(now, rule);
        *latest = Some(Self { why, probation });
    }
}

/// What is known against one disk.
#[derive(Default)]
struct DiskHistory {
    lost_time: LostTime,
    slow: Option<Suspicion>,
    worn: Option<Suspicion>,
    /// What was last logged.
    logged: Option<DiskFailure>,
}

impl DiskHistory {
    /// Judges the disk, once per poll. `read_errors` are those of its worst slice.
    fn assess(&mut self, baseline: &Baseline, read_errors: u64, now: Mono) -> DiskAssessment {
        if read_errors >= WORN_READ_ERRORS {
            let why =
                DiskFailure::Worn.with_text(format!("too many read errors, {read_errors} within minutes"));
            Suspicion::raise(&mut self.worn, why, WORN_DISK_PROBATION, now);
        }

        self.lost_time.close_sample();
        let percent = self.lost_time.percent(baseline);
        if self.is_slow(percent, baseline, now) {
            let why = DiskFailure::Slow
                .with_text(format!("it is slow, and has stalled for {percent}% of the time"));
            Suspicion::raise(&mut self.slow, why, SLOW_DISK_PROBATION, now);
        }

        // Slowness comes first, since clients must not wait for a disk that is both.
        let suspicion =
            self.slow.iter().chain(&self.worn).find(|suspicion| suspicion.probation.is_in_force(now));
        DiskAssessment {
            suspicion: suspicion.map(|suspicion| suspicion.why.clone()),
            stalled_percent: (percent >= PERCENT_STEP).then_some(percent - percent % PERCENT_STEP),
        }
    }

    fn is_slow(&self, percent: u8, baseline: &Baseline, now: Mono) -> bool {
        let stands_out = percent >= SLOW_PERCENT.max(baseline.stalled_percent.saturating_mul(PEER_FACTOR));
        let is_on_trial =
            self.slow.as_ref().is_some_and(|slow| now < slow.probation.end().plus_ms(SUSPECT_TRIAL_MS));
        stands_out && !baseline.are_many_slow && (is_on_trial || self.lost_time.is_lasting(baseline))
    }

    fn log_change(&mut self, disk: &Disk, suspicion: Option<&FailureReason>) {
        let code = suspicion.map(|why| why.code);
        if std::mem::replace(&mut self.logged, code) == code {
            return;
        }

        match suspicion {
            Some(why) => tracing::warn!(disk = %disk.uuid, path = disk.path, %why, "a disk is suspect"),
            None => {
                tracing::info!(target: reactor::OUTAGE_LOG, disk = %disk.uuid, path = disk.path, "a suspect disk is tried again")
            }
        }
    }
}

/// The judge of this node's disks.
#[derive(Default)]
pub(crate) struct Suspects {
    histories: SortedMap<DiskUuid, DiskHistory>,
    peers: PeerDisks,
    next_poll: Mono,
}

impl Suspects {
    pub(crate) fn record_stalls(&mut self, disk: DiskUuid, report: StallReport) {
        self.histories.entry(disk).or_default().lost_time.record(report);
    }

    pub(crate) fn is_due(&self, now: Mono) -> bool {
        now >= self.next_poll
    }

    /// Judges the node's disks, and puts the outcome into their slices' statistics.
    pub(crate) fn poll(&mut self, mirror: &Mirror, view: &View, own: &[Disk], stats: &mut Stats, now: Mono) {
        self.next_poll = now.plus_ms(CORE_REPORT_MS);
        self.histories.retain(|known, _| own.iter().any(|disk| disk.uuid == *known));
        self.peers.refresh(mirror, view);

        for disk in own {
            let slices = disk.slices.iter().filter_map(|slice| stats.slice(slice.id));
            let read_errors = slices.map(|stat| stat.read_errors).max().unwrap_or(0);

            let history = self.histories.entry(disk.uuid).or_default();
            let assessment = history.assess(&self.peers.baseline(view, disk.uuid), read_errors, now);
            history.log_change(disk, assessment.suspicion.as_ref());
            for slice in &disk.slices {
                stats.set_assessment(slice.id, &assessment);
            }
        }
    }
}
