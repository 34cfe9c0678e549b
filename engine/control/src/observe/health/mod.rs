//! Evaluates the list of problems for the metrics and the sums. That happens only on demand, and in turns, so that a large cluster does
//! not hold up the loop.

#[cfg(test)]
mod tests;

use crate::observe::mirror::Mirror;
use crate::periods::{ASSESSMENT_REST_MS, ASSESSMENT_REUSE_MS};
use crate::thresholds::Thresholds;
use crate::units::NS_PER_MS;
use consensus::bounds::RANGE_BYTES_MAX;
use meta::clock::date_at_node;
use meta::pg_tally::INACTIVE_GRACE;
use meta::problems::{Assessment, Evaluation, Facts, is_down, no_quorum};
use meta::sums::{self, PageBounds, SumsQuery};
use meta::txn::forecast::NodeReports;
use meta::txn::votes::Roster;
use meta::usage::UsageReport;
use meta::view::View;
use reactor::{Mono, WallMs};
use std::collections::BTreeMap;
use wire::control::KeyValue;
use wire::{NodeId, PgId, Revision};

/// From so many records on, an assessment is reused and followed by a rest for the whole of those periods. A cheaper one gets its share
/// of them, so that the share of the loop's time is the same, and a small cluster's sums are fresh.
const COSTLY_RECORDS: usize = 10_000;

/// What a node knows at the start of a turn.
pub(crate) struct HealthInputs<'a> {
    pub view: &'a View,
    pub mirror: &'a Mirror,
    pub roster: &'a Roster,
    /// Without its lease, a node's view may be of any age.
    pub has_lease: bool,
    /// A query waits for newer sums than those that would do for a scrape.
    pub is_asked: bool,
    pub now: Mono,
    pub wall: WallMs,
}

struct HealthRound {
    /// The nodes whose reports are still to be parsed, one in each step.
    unread: Vec<NodeId>,
    usage: UsageReport,
    date_ms: u64,
    /// That of the mirror at the start.
    revision: Revision,
    evaluation: Evaluation,
}

impl HealthRound {
    fn new(&HealthInputs { view, mirror, wall, .. }: &HealthInputs) -> Self {
        Self {
            unread: view.live().keys().copied().collect(),
            usage: mirror.accounts.report(view, meta::usage::KeyScope::Tight),
            date_ms: date_at_node(view, mirror, wall.0),
            revision: mirror.revision(),
            evaluation: Evaluation::new(view),
        }
    }
}

#[derive(Default)]
pub(crate) struct HealthMonitor {
    thresholds: Thresholds,
    round: Option<HealthRound>,
    reports: NodeReports,
    /// The end of the grace period of each placement group that the last round has found inactive.
    grace_ends: BTreeMap<PgId, Mono>,
    latest: Option<Assessment>,
    reusable_until: Mono,
    /// The revision that `latest` has reached, and when it was completed. `None` if it is not fit to be sent.
    sendable: Option<(Revision, Mono)>,
    rested_at: Mono,
}

impl HealthMonitor {
    pub(crate) fn new(thresholds: Thresholds) -> Self {
        Self { thresholds, ..Self::default() }
    }

    pub(crate) fn latest(&self) -> Option<&Assessment> {
        self.latest.as_ref()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.round.is_some()
    }

    pub(crate) fn is_reusable(&self, now: Mono) -> bool {
        now < self.reusable_until
    }

    pub(crate) fn is_rested(&self, now: Mono) -> bool {
        now >= self.rested_at
    }

    /// The page that a query asks for, if the latest assessment is as new as it wants, or is the one that it has begun to read.
    pub(crate) fn page(&self, query: SumsQuery, now: Mono) -> Option<Vec<KeyValue>> {
        let (revision, completed) = self.sendable?;
        let stamp = completed.0 ^ revision.0.rotate_right(u32::BITS);
        let is_wanted = match query.cursor {
            Some(cursor) => cursor.stamp == stamp,
            None => revision >= query.revision && now.since(completed) / NS_PER_MS <= query.age_ms,
        };

        let bounds = PageBounds { problems: self.thresholds.problems_per_page, bytes: RANGE_BYTES_MAX };
        self.latest().filter(|_| is_wanted).map(|assessment| sums::page(assessment, stamp, query, bounds))
    }

    /// Takes a voter's assessment in place of one of its own.
    pub(crate) fn adopt(&mut self, assessment: Assessment, reusable_until: Mono) {
        *self = Self { latest: Some(assessment), reusable_until, ..Self::new(self.thresholds) };
    }

    pub(crate) fn abandon_round(&mut self) {
        self.round = None;
    }

    /// Works for one turn. [`Self::latest`] is up to date once the monitor is no longer busy.
    pub(crate) fn advance(&mut self, inputs: &HealthInputs) {
        if self.is_reusable(inputs.now) && !inputs.is_asked && !self.is_busy() {
            return;
        }

        let records = count_records(inputs.view);
        let mut round = self.round.take().unwrap_or_else(|| HealthRound::new(inputs));
        self.reports.0.retain(|node, _| inputs.view.live().contains_key(node));

        for _ in 0..self.thresholds.records_per_turn.div_ceil(records.max(1)) {
            if let Some(assessment) = self.step(&mut round, inputs) {
                // The next assessment would cut off those who read the further pages of this one.
                let is_paged = assessment.problems.len() > self.thresholds.problems_per_page;
                let rest_ms =
                    if is_paged { ASSESSMENT_REST_MS } else { by_cost(ASSESSMENT_REST_MS, inputs.view) };

                self.reusable_until = inputs.now.plus_ms(by_cost(ASSESSMENT_REUSE_MS, inputs.view));
                self.sendable = inputs.has_lease.then_some((round.revision, inputs.now));
                self.rested_at = inputs.now.plus_ms(rest_ms);
                return self.finish(assessment, inputs);
            }
        }
        self.round = Some(round);
    }

    fn step(&mut self, round: &mut HealthRound, inputs: &HealthInputs) -> Option<Assessment> {
        let &HealthInputs { view, mirror, roster, now, .. } = inputs;
        if let Some(node) = round.unread.pop() {
            self.reports.0.remove(&node);
            self.reports.0.extend(mirror.report_of(node).map(|stats| (node, stats)));
            return None;
        }

        let has_grace = |pg: PgId| {
            let cannot_serve = view.pgs().get(&pg).is_some_and(|entry| is_down(view, pg, &entry.record));
            !cannot_serve && self.grace_ends.get(&pg).is_none_or(|end| now < *end)
        };
        let facts =
            Facts { view, roster, reports: &self.reports, usage: &round.usage, date_ms: round.date_ms };
        round.evaluation.step(&facts, &has_grace)
    }

    fn finish(&mut self, mut assessment: Assessment, inputs: &HealthInputs) {
        if !inputs.has_lease {
            // An old view must not raise alerts about what has long recovered. But the alerts about damage and stalled work
            // have to outlast a loss of the quorum.
            assessment.pgs.clear();
            assessment.problems.retain(|problem| problem.kind.outlasts_quorum());

            assessment.problems.insert(0, no_quorum());
            for problem in &mut assessment.problems {
                problem.cause = None;
            }
        }

        let new_end = inputs.now.plus_ms(INACTIVE_GRACE.as_millis() as u64);
        let inactive = assessment.pgs.values().flat_map(|tally| &tally.inactive);
        self.grace_ends =
            inactive.map(|pg| (*pg, self.grace_ends.get(pg).copied().unwrap_or(new_end))).collect();
        self.latest = Some(assessment);
    }
}

/// The share of a period that an assessment of this cluster is worth.
pub(crate) fn by_cost(period_ms: u64, view: &View) -> u64 {
    period_ms * count_records(view).min(COSTLY_RECORDS) as u64 / COSTLY_RECORDS as u64
}

/// The most records that one step passes over.
fn count_records(view: &View) -> usize {
    let slices: usize =
        view.nodes().values().flat_map(|node| &node.disks).map(|disk| disk.slices.len()).sum();
    slices + view.pgs().len() + view.image_records().len()
}
