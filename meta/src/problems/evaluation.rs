//! Runs all checks. A command runs them at once. A node runs them in steps, because its loop also renews its lease.

use super::folding::fold;
use super::healing::{Withheld, beyond_safe_level};
use super::{
    Facts, Problem, access, clients, clocks, damage, disks, files, late, layout, limits, metadata, misses,
    network, nodes, pgs, pools, quotas, restore, services, work,
};
use crate::backup::coverage::{BackupSummary, CoverageScan};
use crate::backup::problems::{jobs as backup_jobs, sends};
use crate::drains::Draining;
use crate::healing::{Ledger, Occupancy, SafeFill, SafeLevel};
use crate::pg_count::PgShortage;
use crate::pg_tally::PgTally;
use crate::space::{PoolSpace, likely_available};
use crate::txn::forecast::NodeReports;
use crate::txn::votes::Roster;
use crate::txn::{AdminError, Keys};
use crate::usage::UsageReport;
use crate::view::View;
use placement::{Pool, Topology};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use wire::{NodeId, PgId, PoolId};

/// The placement groups that one step counts.
const PGS_PER_STEP: u32 = 1_024;

type Check = fn(&Facts) -> Vec<Problem>;
/// A check that needs only the view and the date.
type ImageCheck = fn(&View, u64) -> Vec<Problem>;

/// Each is one step, and passes over the images, slices or placement groups only a few times.
const CHECKS: &[Check] = &[
    metadata::check,
    restore::check,
    nodes::check,
    network::check,
    limits::check,
    |facts| clocks::skew_warnings(facts.view.nodes(), &facts.reports.0),
    disks::check,
    disks::full_slices,
    |facts| layout::of_layout(facts.view),
    |facts| quotas::of_quotas(facts.view, facts.usage),
    services::check,
    access::check,
    clients::check,
    misses::check,
    backup_jobs::check,
];

const IMAGE_CHECKS: &[ImageCheck] = &[
    |view, _| damage::unreadable(view),
    |view, _| damage::damaged(view).collect(),
    |view, _| damage::lost_blocks(view),
    |view, _| late::kept(view),
    |view, _| late::restored(view),
    |view, _| damage::unavailable_parents(view),
    work::overdue_schedules,
    |view, _| sends::failing(view).collect(),
    |view, _| backup_jobs::unsent(view),
    |view, _| work::stalled(view),
    |view, _| files::all(view),
];

/// The list, and the figures behind it.
#[derive(Default, Serialize, Deserialize)]
pub struct Assessment {
    /// The worst come first, and each cause stands before its consequences.
    #[serde(with = "super::transfer")]
    pub problems: Vec<Problem>,
    pub pgs: BTreeMap<PoolId, PgTally>,
    /// The result of `View::provisioned`.
    pub provisioned: BTreeMap<PoolId, u64>,
    /// The space of the pools that lie on some open slice.
    pub spaces: BTreeMap<PoolId, PoolSpace>,
    /// How many more placement groups each pool should have that has far too few.
    pub lacking_pgs: BTreeMap<PoolId, u32>,
    /// What the pools may hold of which some loss can be healed.
    pub safe_levels: BTreeMap<PoolId, SafeLevel>,
    /// How well each backup job protects its images.
    pub backups: Vec<BackupSummary>,
    /// The drains that have not ended.
    pub draining: Draining,
}

impl Assessment {
    /// A copy without the list.
    pub(crate) fn figures(&self) -> Self {
        Self {
            problems: Vec::new(),
            pgs: self.pgs.clone(),
            provisioned: self.provisioned.clone(),
            spaces: self.spaces.clone(),
            lacking_pgs: self.lacking_pgs.clone(),
            safe_levels: self.safe_levels.clone(),
            backups: self.backups.clone(),
            draining: self.draining.clone(),
        }
    }
}

enum Step {
    Cluster(Check),
    Images(ImageCheck),
    DownNode(NodeId),
    SumProvisioned,
    FindDraining,
    /// It is repeated until the estimate is complete.
    SafeFill(SafeFill),
    /// It is repeated until all images have been looked at. Its first turn begins the scan.
    Backups(Option<CoverageScan>),
    CountPgs(PoolId, Range<u32>),
    Pool(PoolId, fn(&mut Evaluation, &Facts, &Pool)),
}

/// An assessment in progress. The facts may change between two steps: every problem was true at its own step.
pub struct Evaluation {
    steps: VecDeque<Step>,
    room: Topology,
    found: Assessment,
}

impl Evaluation {
    pub fn new(view: &View) -> Self {
        // Placement groups come first, while their records and the reports on them are of the same age.
        let mut steps = VecDeque::new();
        for pool in view.pools().values() {
            for first in (0..pool.pg_count).step_by(PGS_PER_STEP as usize) {
                steps.push_back(Step::CountPgs(pool.id, first..pool.pg_count.min(first + PGS_PER_STEP)));
            }
        }

        let down_nodes = view.nodes().keys().filter(|node| !view.live().contains_key(node));
        steps.extend(down_nodes.copied().map(Step::DownNode));
        steps.extend(CHECKS.iter().copied().map(Step::Cluster));
        steps.extend([Step::FindDraining, Step::Backups(None)]);
        steps.extend(IMAGE_CHECKS.iter().copied().map(Step::Images));

        let room = view.room();
        steps.push_back(Step::SumProvisioned);
        steps.push_back(Step::SafeFill(SafeFill::new(view, &room)));
        for &pool in view.pools().keys() {
            steps.push_back(Step::Pool(pool, Self::check_pool));
            steps.push_back(Step::Pool(pool, Self::check_vacancies));
            steps.push_back(Step::Pool(pool, Self::check_space));
            steps.push_back(Step::Pool(pool, Self::check_pg_count));
        }
        Self { steps, room, found: Assessment::default() }
    }

    /// Runs all steps.
    pub fn run(facts: &Facts, has_grace: &dyn Fn(PgId) -> bool) -> Assessment {
        let mut evaluation = Self::new(facts.view);
        loop {
            if let Some(assessment) = evaluation.step(facts, has_grace) {
                return assessment;
            }
        }
    }

    /// Takes one step. The last returns the result. `has_grace` says whether an inactive placement group may just be between
    /// two epochs.
    pub fn step(&mut self, facts: &Facts, has_grace: &dyn Fn(PgId) -> bool) -> Option<Assessment> {
        let view = facts.view;
        let Some(step) = self.steps.pop_front() else {
            let found = std::mem::take(&mut self.found);
            return Some(Assessment { problems: fold(found.problems), ..found });
        };

        match step {
            Step::Cluster(check) => self.found.problems.extend(check(facts)),
            Step::Images(check) => self.found.problems.extend(check(view, facts.date_ms)),
            Step::DownNode(node) => self.found.problems.extend(nodes::down(view, node)),
            Step::SumProvisioned => self.found.provisioned = view.provisioned(),
            Step::FindDraining => self.found.draining = Draining::of(view),
            Step::SafeFill(estimate) => self.estimate_safe_fill(facts, estimate),
            Step::Backups(scan) => {
                self.scan_backups(view, scan.unwrap_or_else(|| CoverageScan::new(view, facts.date_ms)))
            }
            Step::CountPgs(pool, indices) => {
                let tally = self.found.pgs.entry(pool).or_default();
                for index in indices {
                    tally.add(view, facts.reports, PgId { pool, index }, has_grace);
                }
            }
            Step::Pool(pool, check) => check(self, facts, view.pools().get(&pool)?),
        }
        None
    }

    fn scan_backups(&mut self, view: &View, mut scan: CoverageScan) {
        match scan.step(view) {
            Some(summaries) => {
                self.found.problems.extend(summaries.iter().filter_map(|job| backup_jobs::late(view, job)));
                self.found.backups = summaries;
            }
            None => self.steps.push_front(Step::Backups(Some(scan))),
        }
    }

    fn estimate_safe_fill(&mut self, facts: &Facts, mut estimate: SafeFill) {
        let sizes_of = |pool| self.found.pgs.get(&pool).map(PgTally::sizes).unwrap_or_default();
        match estimate.step(facts.view, &self.room, facts.reports, &sizes_of) {
            Some(levels) => self.found.safe_levels = levels,
            None => self.steps.push_front(Step::SafeFill(estimate)),
        }
    }

    fn check_vacancies(&mut self, &Facts { view, reports, .. }: &Facts, pool: &Pool) {
        let Some(withheld) = Withheld::candidates(view, &self.room, pool).filter(|_| !pool.removing) else {
            return;
        };
        let occupancy = Occupancy::of(reports);
        let Some(problem) = withheld.problem(view, &self.room, &Ledger::new(view, &self.room, &occupancy))
        else {
            return;
        };

        // It says more than that a member is too full.
        self.found
            .problems
            .retain(|other| other.kind != problem.kind || other.subject.scope != problem.subject.scope);
        self.found.problems.push(problem);
        self.found.pgs.entry(pool.id).or_default().too_full += withheld.pg_count();
    }

    fn check_pool(&mut self, facts: &Facts, pool: &Pool) {
        let tally = self.found.pgs.entry(pool.id).or_default();
        self.found.problems.extend(pgs::check(facts.view, pool, tally));
        if !pool.removing {
            self.found.problems.extend(pools::check(facts, &self.room, pool));
        }
    }

    fn check_space(&mut self, facts: &Facts, pool: &Pool) {
        let Some(free_bytes) = likely_available(facts.view, pool, facts.reports.slices()) else { return };
        let tally = self.found.pgs.entry(pool.id).or_default();
        let provisioned_bytes = self.found.provisioned.get(&pool.id).copied().unwrap_or(0);
        let space =
            PoolSpace::new(tally.used_bytes, free_bytes, provisioned_bytes, facts.view.pool_quota(pool.id));

        if tally.inactive.is_empty() && space.overcommitted_bytes > 0 {
            self.found.problems.push(pools::overcommitted(pool, &space));
        }
        // While a loss is being healed, the levels are about a further one.
        if tally.degraded == 0
            && let Some(level) = self.found.safe_levels.get(&pool.id)
        {
            self.found.problems.extend(beyond_safe_level(pool, &space, *level));
        }
        self.found.spaces.insert(pool.id, space);
    }

    fn check_pg_count(&mut self, facts: &Facts, pool: &Pool) {
        if self.found.pgs.get(&pool.id).is_none_or(|tally| tally.clean < pool.pg_count) {
            return;
        }
        let Some(shortage) = PgShortage::of(facts.view, &self.room, pool) else { return };

        self.found.problems.push(pools::short_of_pgs(pool, &shortage));
        if shortage.is_severe {
            self.found.lacking_pgs.insert(pool.id, shortage.wanted.saturating_sub(pool.pg_count));
        }
    }
}

/// All problems at this instant, with no grace period for inactive placement groups.
pub fn list(facts: &Facts) -> Vec<Problem> {
    Evaluation::run(facts, &|_| false).problems
}

/// Like [`list`], without the quotas of pools and keys, whose usage only a node knows.
pub fn of_keys(keys: &Keys, roster: &Roster, date_ms: u64) -> Result<Vec<Problem>, AdminError> {
    let view = keys.view()?;
    let reports = NodeReports::of(keys)?;
    Ok(list(&Facts { view: &view, roster, reports: &reports, usage: &UsageReport::default(), date_ms }))
}

/// The problems of images alone.
pub fn of_images(view: &View, date_ms: u64) -> Vec<Problem> {
    fold(IMAGE_CHECKS.iter().flat_map(|check| check(view, date_ms)).collect())
}
