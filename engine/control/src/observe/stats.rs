//! `/stats/N`: what this node's cores report, for `status`, and for other nodes to compare their disks with (`suspects`).
//! It is written seldom, in parts of bounded size, and ends with the node's lease.

use crate::clock::{CLOCK_INTERVAL_MS, OFF_MAX_MS};
use crate::observe::recovery::{RecoveryMeter, is_recovering};
use crate::periods::{STATS_INTERVAL_MS, STATS_PAUSE_MAX_MS};
use crate::records::while_live;
use crate::thresholds::Thresholds;
use crate::units::NS_PER_MS;
use crate::view::View;
use engine::msg::PgReport;
use meta::restored::record_json;
use placement::restored::CopyGaps;
use placement::{
    DiskFailure, FailureReason, LimitMet, NodeStats, NvmeHealth, PgStat, Settings, SliceCondition, SliceStat,
    key,
};
use reactor::{Mono, Shortage, WallMs};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use wire::control::{MetaReply, MetaRequest, Write};
use wire::{DiskUuid, NodeId, PgId, PoolId, SessionId, SliceId};

/// The part that also holds the slices and the wall clock.
const FIRST_PART: u32 = 0;
/// Every node gets the first part, so the PGs are kept out of it.
const FIRST_PG_PART: u32 = FIRST_PART + 1;
/// Large values are written less often: this many bytes add a millisecond to the pause.
const BYTES_PER_PAUSE_MS: u64 = 1024;
/// The voters receive what all write, and every node the first parts. So in a cluster with more nodes than this, they share a rate that does not grow with it.
const UNPACED_NODES: u64 = 4;
/// That rate for reports in which a state has changed, and for those with only other counts, in bytes a millisecond.
const STATE_BYTES_PER_MS: u64 = 256;
const COUNT_BYTES_PER_MS: u64 = 32;

/// What the control core thinks of a whole disk (`suspects`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DiskAssessment {
    pub(crate) suspicion: Option<FailureReason>,
    pub(crate) stalled_percent: Option<u8>,
}

impl DiskAssessment {
    /// Replaces any earlier assessment. A slice that has a fault of its own keeps its state.
    fn apply_to(&self, stat: &mut SliceStat) {
        stat.stalled_percent = self.stalled_percent;
        if matches!(stat.state(), SliceCondition::Open) || stat.code.is_some_and(DiskFailure::is_suspicion) {
            let why = self.suspicion.as_ref();
            stat.state =
                why.map_or(SliceCondition::Open, |why| SliceCondition::Failing(&why.text)).to_string();
            stat.code = why.map(|why| why.code);
        }
    }
}

/// The PGs are published in order, in parts of `Thresholds::pgs_per_report`, from `FIRST_PG_PART` on.
#[derive(Default)]
pub struct Stats {
    thresholds: Thresholds,
    pgs: BTreeMap<PgId, PgStat>,
    slices: BTreeMap<SliceId, SliceStat>,
    /// Slices that are lost when the process ends, and why.
    failing: BTreeMap<SliceId, FailureReason>,
    assessments: BTreeMap<SliceId, DiskAssessment>,
    limit_met: Option<LimitMet>,
    lacks_io_uring: bool,
    /// Bounded by the disks that a process can open. Readers ignore those that are not in the node's record.
    nvme: BTreeMap<DiskUuid, NvmeHealth>,
    recovery: RecoveryMeter,
    recovered_per_minute: Option<NonZeroU64>,
    /// The parts that have to be written.
    dirty: BTreeSet<u32>,
    /// The parts that were written under this session.
    written: BTreeSet<u32>,
    in_flight: Option<u32>,
    next: Mono,
    /// When a report is due in which only counts have changed.
    next_counts: Mono,
    /// The dirty parts in which more than counts have changed.
    news: BTreeSet<u32>,
    /// The part that was written last. They take turns, so that one that always changes holds up no other.
    last_part: Option<u32>,
    copy_gaps: Option<CopyGaps>,
    /// When the wall clock was reported last, and what it showed.
    reported: Option<(Mono, WallMs)>,
}

impl Stats {
    pub(crate) fn new(thresholds: Thresholds, lacks_io_uring: bool) -> Self {
        Self { thresholds, lacks_io_uring, ..Self::default() }
    }

    fn part_of(&self, pg: PgId) -> u32 {
        FIRST_PG_PART + (self.pgs.range(..pg).count() / self.thresholds.pgs_per_report) as u32
    }

    fn mark_news(&mut self, part: u32) {
        self.dirty.insert(part);
        self.news.insert(part);
    }

    fn mark_changed(&mut self, part: u32, is_news: bool) {
        self.dirty.insert(part);
        self.news.extend(is_news.then_some(part));
    }

    fn mark_all_dirty(&mut self) {
        self.mark_news(FIRST_PART);
        self.mark_pgs_dirty();
    }

    /// To be called when the PGs have shifted between the parts.
    fn mark_pgs_dirty(&mut self) {
        let parts = self.pgs.len().div_ceil(self.thresholds.pgs_per_report) as u32;
        let written = Vec::from_iter(self.written.range(FIRST_PG_PART..).copied());
        for part in (FIRST_PG_PART..FIRST_PG_PART + parts).chain(written) {
            self.mark_news(part);
        }
    }

    /// A primary's report.
    pub fn update_pg(&mut self, report: PgReport) {
        let PgReport { pg, epoch, state, objects, bytes, missing, .. } = report;
        let stat = PgStat { state, epoch, objects, bytes: Some(bytes), missing };
        if self.pgs.get(&pg) == Some(&stat) {
            return;
        }
        let is_news =
            self.pgs.get(&pg).is_some_and(|before| before.state != stat.state || before.epoch != epoch);
        if let Some(before) = self.pgs.insert(pg, stat) {
            if before.epoch == epoch {
                self.recovery.add(before.missing.saturating_sub(missing));
            }
            self.mark_changed(self.part_of(pg), is_news);
        } else {
            self.mark_pgs_dirty();
        }
    }

    /// To be called once a second.
    pub(crate) fn sample_recovery(&mut self, view: &View, now: Mono) {
        let missing = self.pgs.values().map(|stat| stat.missing).sum();
        // A node that has done its part keeps its count, or the cluster's progress would fall back.
        if missing == 0 && self.recovery.recovered() > 0 && !is_recovering(view) {
            self.recovery = RecoveryMeter::default();
            self.dirty.insert(FIRST_PART);
        }

        let rate = NonZeroU64::new(self.recovery.sample(now, missing));
        if std::mem::replace(&mut self.recovered_per_minute, rate) != rate {
            self.dirty.insert(FIRST_PART);
        }
    }

    /// This node is no longer the PG's primary.
    pub fn forget_pg(&mut self, pg: PgId) {
        if self.pgs.remove(&pg).is_some() {
            self.mark_pgs_dirty();
        }
    }

    /// The pool is gone.
    pub fn forget_pool(&mut self, pool: PoolId) {
        let gone: Vec<PgId> = self
            .pgs
            .range(PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX })
            .map(|(pg, _)| *pg)
            .collect();
        for pg in gone {
            self.forget_pg(pg);
        }
    }

    /// A slice will be gone when the process ends: it is failing, whatever its core says.
    pub fn mark_failing(&mut self, slice: SliceId, why: FailureReason) {
        self.failing.insert(slice, why);
        if let Some(stat) = self.slices.get(&slice) {
            self.update_slice(slice, stat.clone());
        }
    }

    pub(crate) fn set_assessment(&mut self, slice: SliceId, assessment: &DiskAssessment) {
        let before = self.assessments.insert(slice, assessment.clone());
        if before.as_ref() != Some(assessment)
            && let Some(stat) = self.slices.get(&slice)
        {
            self.update_slice(slice, stat.clone());
        }
    }

    pub(crate) fn slice(&self, slice: SliceId) -> Option<&SliceStat> {
        self.slices.get(&slice)
    }

    /// The slices whose state has this reason.
    pub(crate) fn slices_with(&self, code: DiskFailure) -> Vec<SliceId> {
        self.slices().filter(|(_, stat)| stat.code == Some(code)).map(|(slice, _)| slice).collect()
    }

    /// A slice's counters.
    pub fn update_slice(&mut self, slice: SliceId, mut stat: SliceStat) {
        if let Some(assessment) = self.assessments.get(&slice) {
            assessment.apply_to(&mut stat);
        }
        if let Some(why) = self.failing.get(&slice).filter(|_| stat.is_open()) {
            stat.state = SliceCondition::Failing(&why.text).to_string();
            stat.code = Some(why.code);
        }
        if self.slices.get(&slice) != Some(&stat) {
            let is_news = self.slices.get(&slice).is_none_or(|before| before.state != stat.state);
            self.slices.insert(slice, stat);
            self.mark_changed(FIRST_PART, is_news);
        }
    }

    /// The limit that the node's process has met lately, if any.
    pub fn set_shortage(&mut self, shortage: Option<Shortage>) {
        let limit_met = shortage.map(|shortage| match shortage {
            Shortage::OpenFiles { limit } => LimitMet::OpenFiles { limit },
            Shortage::Connections { limit } => LimitMet::Connections { limit },
        });
        if self.limit_met != limit_met {
            self.limit_met = limit_met;
            self.mark_news(FIRST_PART);
        }
    }

    /// What the last copy of the metadata on this node's disks lacks.
    pub(crate) fn set_copy_gaps(&mut self, gaps: Option<CopyGaps>) {
        if std::mem::replace(&mut self.copy_gaps, gaps) != gaps {
            self.dirty.insert(FIRST_PART);
        }
    }

    pub fn set_drive_health(&mut self, disk: DiskUuid, health: NvmeHealth) {
        if self.drive_health(disk) != Some(&health) {
            self.nvme.insert(disk, health);
            self.dirty.insert(FIRST_PART);
        }
    }

    pub fn drive_health(&self, disk: DiskUuid) -> Option<&NvmeHealth> {
        self.nvme.get(&disk)
    }

    /// The slice is no longer this node's.
    pub fn forget_slice(&mut self, slice: SliceId) {
        self.assessments.remove(&slice);
        if self.slices.remove(&slice).is_some() {
            self.mark_news(FIRST_PART);
        }
    }

    /// Bytes written in the PGs of a pool that this node leads.
    pub fn pool_bytes(&self, pool: PoolId) -> u64 {
        self.pgs
            .range(PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX })
            .filter_map(|(_, stat)| stat.bytes)
            .sum()
    }

    /// This node's slices.
    pub fn slices(&self) -> impl Iterator<Item = (SliceId, &SliceStat)> {
        self.slices.iter().map(|(slice, stat)| (*slice, stat))
    }

    /// The slices that will soon be of no use.
    pub fn failing(&self) -> Vec<SliceId> {
        self.slices.iter().filter(|(_, stat)| stat.is_failing()).map(|(slice, _)| *slice).collect()
    }

    /// The slices that serve with an index that has outgrown their share of an SSD.
    pub fn ssd_share_full(&self) -> Vec<SliceId> {
        self.slices()
            .filter(|(_, stat)| stat.ssd_share_full && stat.is_open())
            .map(|(slice, _)| slice)
            .collect()
    }

    /// The slices that have reached a threshold. One that was full `before` stays so until it is a percent below.
    pub fn full(&self, percent: u8, before: &[SliceId]) -> Vec<SliceId> {
        let reached = |(slice, stat): (&SliceId, &SliceStat)| {
            let percent = percent.saturating_sub(u8::from(before.contains(slice)));
            Settings::reaches(stat.used_bytes, stat.size_bytes, percent).then_some(*slice)
        };
        // The last figures of a slice that has failed never change.
        self.slices.iter().filter(|(_, stat)| stat.is_open()).filter_map(reached).collect()
    }

    /// A new session has an empty lease: everything is to be written again.
    pub fn restart(&mut self) {
        self.written.clear();
        self.in_flight = None;
        self.mark_all_dirty();
    }

    /// The write that is due, in a cluster of this many nodes.
    pub fn plan(
        &mut self,
        node: NodeId,
        session: SessionId,
        nodes: usize,
        now: Mono,
        wall: WallMs,
    ) -> Option<MetaRequest> {
        if now < self.next || self.in_flight.is_some() {
            return None;
        }
        if !self.is_clock_current(now, wall) {
            self.mark_news(FIRST_PART);
        }

        let due = if now < self.next_counts { &self.news } else { &self.dirty };
        let part = *due.iter().find(|part| Some(**part) > self.last_part).or(due.first())?;
        self.last_part = Some(part);
        self.dirty.remove(&part);
        self.news.remove(&part);

        let stats = self.record(part, wall);
        let value = record_json(&stats);
        self.pause(value.len() as u64, nodes as u64, now);
        self.in_flight = Some(part);
        self.written.insert(part);

        let lease = Some(session.0);
        let write = if part == FIRST_PART {
            self.reported = Some((now, wall));
            Write::Put { key: key::stats(node), value, lease }
        } else if stats.pgs.is_empty() {
            Write::Delete { key: key::stats_part(node, part) }
        } else {
            Write::Put { key: key::stats_part(node, part), value, lease }
        };
        Some(MetaRequest::Txn { compares: vec![while_live(node, session)], writes: vec![write] })
    }

    fn pause(&mut self, bytes: u64, nodes: u64, now: Mono) {
        let paced_ms =
            |rate: u64| (bytes * nodes.saturating_sub(UNPACED_NODES) / rate).min(STATS_PAUSE_MAX_MS);
        let least_ms = STATS_INTERVAL_MS + bytes / BYTES_PER_PAUSE_MS;

        self.next = now.plus_ms(least_ms.max(paced_ms(STATE_BYTES_PER_MS)));
        self.next_counts = now.plus_ms(paced_ms(COUNT_BYTES_PER_MS));
    }

    /// Whether the last report of the wall clock is recent, and the clock has not jumped since.
    fn is_clock_current(&self, now: Mono, wall: WallMs) -> bool {
        self.reported.is_some_and(|(at, shown)| {
            now.since(at) / NS_PER_MS < CLOCK_INTERVAL_MS && wall.0.abs_diff(shown.0) <= OFF_MAX_MS
        })
    }

    fn record(&self, part: u32, wall: WallMs) -> NodeStats {
        let skipped = part
            .checked_sub(FIRST_PG_PART)
            .map_or(self.pgs.len(), |nth| nth as usize * self.thresholds.pgs_per_report);
        let pgs = self.pgs.iter().skip(skipped).take(self.thresholds.pgs_per_report);
        let pgs = pgs.map(|(pg, stat)| (pg.to_string(), stat.clone())).collect();
        if part != FIRST_PART {
            return NodeStats { pgs, ..NodeStats::default() };
        }

        let slices = self.slices.iter().map(|(slice, stat)| (slice.to_string(), stat.clone())).collect();
        NodeStats {
            pgs,
            slices,
            wall_ms: Some(wall.0),
            limit_met: self.limit_met,
            lacks_io_uring: self.lacks_io_uring,
            nvme: self.nvme.clone(),
            recovered_per_minute: self.recovered_per_minute,
            recovered: NonZeroU64::new(self.recovery.recovered()),
            copy_gaps: self.copy_gaps,
        }
    }

    /// A part whose write has failed is written again.
    pub fn on_reply(&mut self, reply: &MetaReply) {
        if let Some(part) = self.in_flight.take()
            && !matches!(reply, MetaReply::Applied { .. })
        {
            self.mark_news(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_large_cluster_counts_wait_and_states_hardly_do() {
        let writes_in_ten_seconds = |nodes: usize, changes_state: bool| {
            let mut stats = Stats::default();
            let wrote = |step: &u64| {
                let state = if changes_state { step.to_string() } else { String::new() };
                for slice in 0..100 {
                    stats.update_slice(
                        SliceId(slice),
                        SliceStat { used_bytes: *step, state: state.clone(), ..SliceStat::default() },
                    );
                }
                let request =
                    stats.plan(NodeId(1), SessionId(1), nodes, Mono(0).plus_ms(step * 50), WallMs(0));
                stats.on_reply(&MetaReply::Applied { revision: wire::Revision(1) });
                request.is_some()
            };
            (0..200).filter(wrote).count()
        };

        assert_eq!(writes_in_ten_seconds(3, false), writes_in_ten_seconds(3, true));
        assert!(50 * writes_in_ten_seconds(50, false) <= 12 * writes_in_ten_seconds(12, false) + 50);
        assert!(writes_in_ten_seconds(50, true) >= 4 * writes_in_ten_seconds(50, false));
    }

    #[test]
    fn a_first_part_that_always_changes_does_not_hold_up_the_separate_pgs() {
        let mut stats = Stats::default();
        let stat =
            PgStat { state: "active".into(), epoch: wire::Epoch(1), objects: 0, bytes: None, missing: 0 };
        stats.pgs.insert(PgId { pool: PoolId(1), index: 0 }, stat);
        stats.restart();

        let written = [0, 1, 2].map(|step| {
            stats.update_slice(SliceId(1), SliceStat { state: step.to_string(), ..SliceStat::default() });
            let request = stats.plan(NodeId(1), SessionId(1), 9, Mono(0).plus_ms(step * 1_000), WallMs(0));
            stats.on_reply(&MetaReply::Applied { revision: wire::Revision(1) });

            let Some(MetaRequest::Txn { writes, .. }) = request else { return None };
            let Some(Write::Put { key, value, .. }) = writes.first() else { return None };
            Some((key::is_stats_part(key), value.contains("active")))
        });
        assert_eq!(written, [false, true, false].map(|is_part| Some((is_part, is_part))));
    }

    #[test]
    fn a_full_slice_stays_so_until_it_is_a_percent_below() {
        let mut stats = Stats::default();
        let mut full = |used_bytes, before: &[SliceId]| {
            let state = "open".to_owned();
            stats.update_slice(
                SliceId(1),
                SliceStat { size_bytes: 1000, used_bytes, state, ..SliceStat::default() },
            );
            !stats.full(95, before).is_empty()
        };
        assert!(!full(949, &[]) && full(950, &[]));
        assert!(full(949, &[SliceId(1)]) && full(940, &[SliceId(1)]) && !full(939, &[SliceId(1)]));
        stats.update_slice(SliceId(1), SliceStat::default());
        assert!(stats.full(95, &[]).is_empty(), "a slice that is not open yet is not full");

        let state = "failed: it is gone".to_owned();
        stats.update_slice(
            SliceId(1),
            SliceStat { size_bytes: 1000, used_bytes: 990, state, ..SliceStat::default() },
        );
        assert!(stats.full(95, &[SliceId(1)]).is_empty());
    }
}
