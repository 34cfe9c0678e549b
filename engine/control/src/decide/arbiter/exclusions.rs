//! How the verdict develops over time.
//!
//! ```text
//! taking part ── chosen, or flapping ──> excluded <──> on probation ──> returned ──> forgotten
//! ```
//! The choice is made again only when a settled link is left among the nodes that take part, or when the links have long been the same.
//! So the order in which links recover blames nobody. A new leader takes the verdict over, and starts its timers again.
//! That is why the terms stand in the verdict, and in no `Probation`.

use super::choice::{Choice, Tolerance, ends};
use super::cover::Nodes;
use super::faults::{FaultyLinks, add_evidence};
use super::flapping::FLAPS;
use super::survey::Survey;
use crate::decide::director::RouteSummary;
use crate::periods::{
    COMMON_OUTAGE_SETTLE_MS, EXCLUDED_DOWN_MS, EXCLUSION_PROBATION, FLAPPING_PROBATION_MS, LEADER_SETTLE_MS,
    VERDICT_REVIEW_MS,
};
use crate::view::View;
use meta::domains::domains_without;
use placement::connectivity::{Evidence, ExcludedDomain, Exclusion, FaultyLink, NetworkVerdict};
use reactor::Mono;
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use wire::NodeId;

/// The most exclusions that name their links. This keeps the verdict within one value of the store for 800 excluded nodes.
const DETAILED_EXCLUSIONS_MAX: usize = 64;

/// How a node fares that the verdict names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Faulty,
    Down,
    OnProbation,
    Returned,
}

/// What a choice was made from. The same would come of it again.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Occasion {
    links_changed_at: Mono,
    open_links: usize,
}

pub(super) struct Exclusions {
    verdict: NetworkVerdict,
    links: FaultyLinks,
    /// Each with the time at which it began.
    standings: BTreeMap<NodeId, (Standing, Mono)>,
    last_occasion: Option<Occasion>,
    /// When everybody was last known to be slow.
    widespread_at: Mono,
    /// Until then a node that has died with the last leader may still have its lease, or links may be coming back after a common outage.
    settle_until: Mono,
}

impl Exclusions {
    pub(super) fn new(verdict: NetworkVerdict, now: Mono) -> Self {
        Self {
            verdict,
            links: FaultyLinks::default(),
            standings: BTreeMap::new(),
            last_occasion: None,
            widespread_at: now,
            settle_until: now.plus_ms(LEADER_SETTLE_MS),
        }
    }

    pub(super) fn verdict(&self) -> &NetworkVerdict {
        &self.verdict
    }

    pub(super) fn set_routes(&mut self, routes: RouteSummary) {
        self.verdict.needed = routes.needed;
        self.verdict.partitioned_pgs = routes.partitioned_pgs;
    }

    /// `reregistered` are the nodes that have just come back after losing a lease.
    pub(super) fn advance(&mut self, survey: &Survey<'_>, reregistered: &[NodeId], now: Mono) {
        let view = survey.view;
        self.follow_links(view, now);
        self.forget_replaced(view);

        for node in reregistered {
            self.on_reregistered(survey, *node);
        }
        if !reregistered.is_empty() && survey.lost_leases.have_most_returned(now) {
            self.settle_until = now.plus_ms(COMMON_OUTAGE_SETTLE_MS);
        }
        if now >= self.settle_until {
            self.choose_if_due(survey, now);
        }

        self.follow_excluded(view, now);
        self.follow_returned(now);
        self.update_domain(view);
        self.verdict.needed.retain(|node| self.verdict.excluded.contains_key(node));
    }

    fn follow_links(&mut self, view: &View, now: Mono) {
        // A general slowness has lasted for as long as the links in which it was found.
        if self.last_occasion.is_some_and(|last| last.links_changed_at == self.links.changed_at()) {
            self.widespread_at = now;
        }

        self.links.follow(view, now);
        if self.links.all().all(|link| !Tolerance::Overload.includes(link.fault)) {
            self.verdict.widespread = None;
        }
    }

    /// A restart is how many faults are repaired, so a new process starts clean.
    fn forget_replaced(&mut self, view: &View) {
        self.verdict.excluded.retain(|node, exclusion| {
            let is_same = view.live().get(node).is_none_or(|live| live.process() == exclusion.process);
            is_same && view.nodes().contains_key(node)
        });

        let NetworkVerdict { excluded, returned, .. } = &self.verdict;
        self.standings.retain(|node, _| excluded.contains_key(node) || returned.contains_key(node));
    }

    fn on_reregistered(&mut self, survey: &Survey<'_>, node: NodeId) {
        self.standings.remove(&node);

        // General loss costs leases, and distance does not.
        if survey.lost_leases.is_flapping(node) && self.tolerance() < Tolerance::Loss {
            let exclusion = self.exclude(survey, node);
            exclusion.lost_leases = FLAPS as u32;
            exclusion.probation_ms = exclusion.probation_ms.max(FLAPPING_PROBATION_MS);
        }
    }

    fn exclude(&mut self, survey: &Survey<'_>, node: NodeId) -> &mut Exclusion {
        let last_probation_ms = self.verdict.returned.remove(&node).unwrap_or(0);
        self.verdict.excluded.entry(node).or_insert_with(|| Exclusion {
            process: survey.lost_leases.process(node),
            probation_ms: EXCLUSION_PROBATION.term_after(last_probation_ms),
            ..Exclusion::default()
        })
    }

    /// What the verdict tolerates.
    fn tolerance(&self) -> Tolerance {
        let worst = self.verdict.widespread.as_ref().and_then(|evidence| evidence.links.first());
        worst.and_then(|link| Tolerance::least_for(link.fault)).unwrap_or(Tolerance::None)
    }

    fn is_excluded(&self, node: NodeId) -> bool {
        self.verdict.excluded.contains_key(&node)
    }

    fn settled_links(&self, now: Mono) -> impl Iterator<Item = &FaultyLink> {
        self.links.settled(self.tolerance(), self.widespread_at, now)
    }

    /// `None` if there is no reason to choose.
    fn occasion(&self, now: Mono) -> Option<Occasion> {
        let is_open = |link: &&FaultyLink| !self.is_excluded(link.reporter) && !self.is_excluded(link.peer);
        let open_links = self.settled_links(now).filter(is_open).count();

        let links_changed_at = self.links.changed_at();
        let is_review_due =
            now >= links_changed_at.plus_ms(VERDICT_REVIEW_MS) && self.links.all().next().is_some();
        (open_links > 0 || is_review_due).then_some(Occasion { links_changed_at, open_links })
    }

    fn choose_if_due(&mut self, survey: &Survey<'_>, now: Mono) {
        let occasion = self.occasion(now);
        if occasion.is_none() || occasion == self.last_occasion {
            return;
        }

        // Links that have not settled help to find the end that is to blame, but exclude nobody by themselves.
        let mut choice = survey.choose(&Vec::from_iter(self.links.all().copied()), &self.verdict);
        // A general loss counts at once, also if it is found only because of a stall that it has caused.
        let settled = self.links.settled(self.tolerance().max(choice.tolerance), self.widespread_at, now);
        let decisive = settled.filter(|link| !choice.tolerance.includes(link.fault));
        let accused: Nodes = decisive.flat_map(ends).collect();
        let is_complete =
            choice.excluded.iter().all(|node| accused.contains(node) || self.is_excluded(*node));
        choice.excluded.retain(|node| accused.contains(node) || self.is_excluded(*node));

        for node in &choice.excluded {
            self.exclude(survey, *node).lacked_descriptors =
                survey.view.connectivity.lacks_descriptors(*node);
        }
        if is_complete {
            self.acquit_others(survey.view, &choice);
        }
        if is_complete || choice.is_widespread() {
            self.verdict.widespread = choice.is_widespread().then(|| self.tolerated_links(choice.tolerance));
            self.widespread_at = now;
        }
        self.last_occasion = self.occasion(now);
    }

    /// A node that the choice spares serves its probation, unless others explain its links or too few nodes would be left.
    fn acquit_others(&mut self, view: &View, choice: &Choice) {
        let remaining = view.live().keys().filter(|node| !self.is_excluded(**node)).count();
        let are_all_wanted = choice.tolerance >= Tolerance::Loss || remaining <= self.verdict.excluded.len();
        let is_explained = |link: &FaultyLink| ends(link).iter().any(|end| choice.excluded.contains(end));

        self.verdict.excluded.retain(|node, exclusion| {
            let is_innocent = exclusion.lost_leases == 0 && exclusion.evidence.links.iter().all(is_explained);
            choice.excluded.contains(node) || !(is_innocent || are_all_wanted)
        });
    }

    fn tolerated_links(&self, tolerance: Tolerance) -> Evidence {
        let mut evidence = Evidence::default();
        for link in self.links.all().filter(|link| tolerance.includes(link.fault)) {
            add_evidence(&mut evidence, *link);
        }
        evidence
    }

    /// The links from each excluded node to those that take part, as far as their faults are not tolerated.
    fn evidence(&self) -> BTreeMap<NodeId, Evidence> {
        let mut evidence: BTreeMap<NodeId, Evidence> = BTreeMap::new();
        let tolerance = self.tolerance();
        for link in self.links.all().filter(|link| !tolerance.includes(link.fault)) {
            let node = match [link.reporter, link.peer].map(|end| self.is_excluded(end)) {
                [true, false] => link.reporter,
                [false, true] => link.peer,
                _ => continue,
            };
            add_evidence(evidence.entry(node).or_default(), *link);
        }

        for surplus in evidence.values_mut().skip(DETAILED_EXCLUSIONS_MAX) {
            surplus.links.clear();
        }
        evidence
    }

    fn follow_excluded(&mut self, view: &View, now: Mono) {
        let mut evidence = self.evidence();
        let mut returning: Vec<NodeId> = Vec::new();

        // A probation guards the many against the few. Where most are excluded, the fault was hardly theirs.
        let remaining = view.live().keys().filter(|node| !self.is_excluded(**node)).count();
        let are_most_excluded = 2 * remaining < view.live().len();

        for node in Vec::from_iter(self.verdict.excluded.keys().copied()) {
            let evidence = evidence.remove(&node);
            let misses_returning =
                returning.iter().any(|other| view.connectivity.fault_between(node, *other).is_some());
            let standing = match view.live().get(&node) {
                _ if evidence.is_some() || misses_returning => Standing::Faulty,
                Some(_) => Standing::OnProbation,
                None => Standing::Down,
            };
            let since = self.note_standing(node, standing, now);

            let Some(exclusion) = self.verdict.excluded.get_mut(&node).or_bug() else { continue };
            exclusion.is_on_probation = standing == Standing::OnProbation;
            if let Some(evidence) = evidence.filter(|new| new.link_count >= exclusion.evidence.link_count) {
                exclusion.evidence = evidence;
            }

            let wait_ms = match standing {
                Standing::OnProbation if are_most_excluded => 0,
                Standing::OnProbation => exclusion.probation_ms,
                _ => EXCLUDED_DOWN_MS,
            };
            if standing != Standing::Faulty && now >= since.plus_ms(wait_ms) {
                self.verdict.returned.insert(node, exclusion.probation_ms);
                self.verdict.excluded.remove(&node);
                returning.push(node);
            }
        }
    }

    fn follow_returned(&mut self, now: Mono) {
        for node in Vec::from_iter(self.verdict.returned.keys().copied()) {
            if now >= EXCLUSION_PROBATION.forgiven_at(self.note_standing(node, Standing::Returned, now)) {
                self.verdict.returned.remove(&node);
            }
        }
    }

    /// Returns since when the node has had this standing.
    fn note_standing(&mut self, node: NodeId, standing: Standing, now: Mono) -> Mono {
        let (known, since) = self.standings.entry(node).or_insert((standing, now));
        if std::mem::replace(known, standing) != standing {
            *since = now;
        }
        *since
    }

    fn update_domain(&mut self, view: &View) {
        if self.verdict.excluded.is_empty() {
            self.verdict.domain = None;
            return;
        }

        let mut absent =
            domains_without(view, |node| view.live().contains_key(&node) && !self.is_excluded(node));
        absent.retain(|domain| domain.nodes.iter().any(|node| self.is_excluded(*node)));
        let largest = absent.into_iter().max_by_key(|domain| domain.nodes.len());
        self.verdict.domain =
            largest.map(|domain| ExcludedDomain { level: domain.level, label: domain.label });
    }
}
