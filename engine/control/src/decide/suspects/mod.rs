//! The one policy for disks that still work, but badly: worn, slow or stuttering ones.
//!
//! Each node judges its own disks, once a second. It announces the slices of a *suspect* disk as failing, and the director does the
//! rest: they stop leading, and their copies move where there is room (`director::pg_record`). After a while without symptoms the
//! disk is tried again, and each relapse doubles that while.
//!
//! A disk is *worn* if many of its reads have failed lately. Whether it is *slow* beside its peers is for `observe::slowness` to say,
//! which judges hosts as well.
//!
//! # Invariants
//!
//! - A suspicion closes nothing, and takes no member out of a PG. Only the director does that, and it sees all members. So any number
//!   of disks may be suspect at once, rightly or not, and every PG that could serve still does.
//! - Every suspicion ends by itself once its symptom has.

#[cfg(test)]
mod tests;

use crate::observe::mirror::Mirror;
use crate::observe::slowness::peers::{Baseline, PeerDisks};
use crate::observe::slowness::{Slowness, SlownessRule, Suspicion};
use crate::observe::stats::{DiskAssessment, Stats};
use crate::periods::{CORE_REPORT_MS, SLOW_DISK_PROBATION, WORN_DISK_PROBATION};
use crate::view::View;
use engine::msg::{StallReport, WORN_READ_ERRORS};
use placement::{Disk, DiskFailure, FailureReason, SliceStat};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::DiskUuid;

/// A slow disk that stays leaves a waiting client four fifths of its rate.
const SLOW_DISK: SlownessRule = SlownessRule { percent_min: 15, probation: SLOW_DISK_PROBATION };
/// The fewest objects that cannot be read on a worn disk.
const WORN_READ_ERRORS_MIN: u64 = 20;

/// A slice with few objects could fail to read them all without reaching `WORN_READ_ERRORS`, so half of them are enough.
fn is_worn(stat: &SliceStat) -> bool {
    stat.read_errors >= (stat.objects / 2).clamp(WORN_READ_ERRORS_MIN, WORN_READ_ERRORS)
}
/// The lost share is published in such steps, so that it seldom changes.
const PERCENT_STEP: u8 = 5;

/// What is known against one disk.
#[derive(Default)]
struct DiskHistory {
    slowness: Slowness,
    /// It has the number of read errors.
    wear: Suspicion<u64>,
    /// What was last logged.
    logged: Option<DiskFailure>,
}

impl DiskHistory {
    /// Judges the disk, once per poll. `wear` is the read errors of its worst slice, if they are too many.
    fn assess(&mut self, baseline: &Baseline, wear: Option<u64>, now: Mono) -> DiskAssessment {
        if let Some(read_errors) = wear {
            self.wear.raise(read_errors, WORN_DISK_PROBATION, now);
        }
        self.slowness.assess(baseline, &SLOW_DISK, now);

        // Slowness comes first, since clients must not wait for a disk that is both.
        let slow = self.slowness.suspected_percent(now).map(|percent| {
            DiskFailure::Slow.with_text(format!("it is slow, and has stalled for {percent}% of the time"))
        });
        let worn =
            |errors| DiskFailure::Worn.with_text(format!("too many read errors, {errors} within minutes"));

        let percent = self.slowness.percent(baseline);
        DiskAssessment {
            suspicion: slow.or_else(|| self.wear.why(now).map(worn)),
            stalled_percent: (percent >= PERCENT_STEP).then_some(percent - percent % PERCENT_STEP),
        }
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
    histories: BTreeMap<DiskUuid, DiskHistory>,
    peers: PeerDisks,
    next_poll: Mono,
}

impl Suspects {
    pub(crate) fn record_stalls(&mut self, disk: DiskUuid, report: StallReport) {
        self.histories.entry(disk).or_default().slowness.record(report);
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
            let wear = slices.filter(|stat| is_worn(stat)).map(|stat| stat.read_errors).max();

            let history = self.histories.entry(disk.uuid).or_default();
            let assessment = history.assess(&self.peers.baseline(view, disk.uuid), wear, now);
            history.log_change(disk, assessment.suspicion.as_ref());
            for slice in &disk.slices {
                stats.set_assessment(slice.id, &assessment);
            }
        }
    }
}
