//! The reconciler has the data of dead nodes re-replicated, and finishes what a command has begun: it marks dead nodes
//! out and returning ones in, moves votes (`txn::votes`), and takes retired disks off the map. `retention` is its part
//! for snapshots, and `expiry` that for the trash, `layout` that for classes. It also trims the audit log.
//!
//! Every node counts by its own clock for how long the others have been down, so a change of leader loses no time. Only the leader
//! acts. A node that is excluded for its network is marked out like a dead one, but keeps its vote while it is up.
//!
//! # Invariants
//!
//! - A pass begins only when all requests of the last one have been answered.
//! - No node is marked out, no vote moves and nothing expires while restored records are unconfirmed.

use super::{expiry, layout, retention};
use crate::clock::Clock;
use crate::config::MetaRegion;
use crate::decide::expiry::AuditMode;
use crate::decide::schedules::ScheduleQueue;
use crate::observe::mirror::Mirror;
use crate::observe::readers::SnapshotReaders;
use crate::periods::{ABSENCE_MIN_S, CLEANUP_BUSY_POLL_MS, MARK_OUT_SETTLE_MS, SLOW_POLL_MS};
use crate::planted::{Bug, Planted};
use crate::txn::votes::{self, Roster};
use crate::txn::{disks, nodes};
use crate::units::NS_PER_S;
use crate::view::View;
use meta::{audit, domains};
use reactor::invariant::{OrBug, holds};
use reactor::{Mono, Retry, WallMs};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{MetaReply, MetaRequest};
use wire::{NodeId, Status};

/// A transaction of `retention` or `expiry`.
pub(crate) struct CleanupTxn {
    pub(crate) request: MetaRequest,
    /// What the log says once it is applied.
    pub(crate) report: Option<String>,
}

impl From<MetaRequest> for CleanupTxn {
    fn from(request: MetaRequest) -> Self {
        Self { request, report: None }
    }
}

#[derive(Default)]
pub struct Reconciler {
    planted: Planted,
    retry: Retry,
    down_since: BTreeMap<NodeId, Mono>,
    /// When a node's whole rack was last down. Its time runs from then: the hosts of a rack come back one by one.
    domain_down_at: BTreeMap<NodeId, Mono>,
    leads_since: Option<Mono>,
    last_out_settles_at: Mono,
    clock: Clock,
    readers: SnapshotReaders,
    pub(crate) schedules: ScheduleQueue,
    /// When the last pass began, and how many of its steps have succeeded.
    last_pass: (Mono, usize),
    /// What each step of the last pass ends, for the log.
    expiries: Vec<Option<String>>,
    /// `Skip` for one pass after a step has found the store full.
    audit: AuditMode,
    /// Entries of the audit log that are kept.
    log_entries: Option<usize>,
}

impl Reconciler {
    /// Only a node with a metadata region can lead.
    pub fn new(planted: Planted, region: Option<MetaRegion>) -> Self {
        Self { planted, log_entries: region.map(|region| audit::entries_max(region.len)), ..Self::default() }
    }

    /// Whether it is time for `plan`.
    pub fn is_due(&self, now: Mono) -> bool {
        self.retry.is_due(now)
    }

    /// Whatever the answer, the next pass starts from the map.
    pub fn on_reply(&mut self) {
        self.retry.ended();
    }

    /// The requests for snapshots, for what expires and for the audit log. To be called after `plan`. Their replies go to
    /// `on_retention_reply`.
    pub(crate) fn plan_retention(
        &mut self,
        view: &View,
        mirror: &Mirror,
        now: Mono,
        wall: WallMs,
    ) -> Vec<MetaRequest> {
        self.clock.follow(mirror, now);
        if self.leads_since.is_none() {
            self.readers = SnapshotReaders::default();
            self.schedules = ScheduleQueue::default();
            return Vec::new();
        }
        self.readers.update(view, mirror, now);
        self.last_pass = (now, 0);

        let mut steps = self.timed_steps(view, mirror, now, wall);
        if let Some(keep) = self.log_entries {
            steps.extend(audit::trim(mirror, keep).into_iter().map(CleanupTxn::from));
        }
        steps.extend(layout::plan(view, mirror).into_iter().map(CleanupTxn::from));

        for _ in &steps {
            self.retry.started();
        }
        self.expiries = steps.iter_mut().map(|step| step.report.take()).collect();
        steps.into_iter().map(|step| step.request).collect()
    }

    fn timed_steps(&mut self, view: &View, mirror: &Mirror, now: Mono, wall: WallMs) -> Vec<CleanupTxn> {
        if view.holdings().are_hints() {
            return Vec::new();
        }

        let Some(time) = self.clock.read(view, mirror, now, wall.0, self.planted) else { return Vec::new() };
        let mut steps = Vec::new();
        if self.clock.is_own() {
            steps.extend(retention::plan(
                view,
                mirror,
                &self.readers,
                &mut self.schedules,
                time,
                self.planted,
            ));
            steps.extend(expiry::plan(view, mirror, time, std::mem::take(&mut self.audit)));
        }
        let stored = self.clock.store(time, now, !steps.is_empty()).map(CleanupTxn::from);
        stored.into_iter().chain(steps).collect()
    }

    /// Logs what has expired by the request at this index.
    pub(crate) fn on_retention_reply(&mut self, step: usize, reply: &MetaReply) {
        self.on_reply();
        if matches!(reply, MetaReply::Failed { status } if Status::from_u8(*status) == Status::NoSpace) {
            self.audit = AuditMode::Skip;
        }

        let (began, succeeded) = &mut self.last_pass;
        *succeeded += usize::from(matches!(reply, MetaReply::Applied { .. }));
        if *succeeded >= retention::REQUESTS_MAX / 2 {
            self.retry.schedule(began.plus_ms(CLEANUP_BUSY_POLL_MS));
        }

        match (self.expiries.get_mut(step).or_bug().and_then(Option::take), reply) {
            (None, _) | (_, MetaReply::CompareFailed { .. }) => {}
            (Some(what), MetaReply::Applied { .. }) => tracing::info!(target: expiry::LOG, "{what}"),
            (Some(what), _) => tracing::info!(target: expiry::LOG, ?reply, "may have {what}"),
        }
    }

    /// The requests that are due; each is to be followed by `on_reply`.
    pub fn plan(&mut self, view: &View, roster: &Roster, is_leader: bool, now: Mono) -> Vec<MetaRequest> {
        holds(!self.retry.is_in_flight());
        self.retry.schedule(now.plus_ms(SLOW_POLL_MS));
        self.track_down_nodes(view, roster, now);

        self.leads_since = is_leader.then(|| self.leads_since.unwrap_or(now));
        if !is_leader || view.holdings().are_hints() {
            return Vec::new();
        }

        let is_dead = |node: &NodeId| {
            view.grace_s(*node).is_some_and(|grace_s| self.is_down_for(view, *node, grace_s, now))
        };
        let dead: BTreeSet<NodeId> = self.down_since.keys().copied().filter(is_dead).collect();
        let alone = dead.iter().copied().filter(|node| self.is_down_alone(view, *node, now)).collect();

        let down = dead.iter().copied().filter(|node| !view.live().contains_key(node)).collect();
        let vote = self.plan_vote(view, roster, &down, now);
        let mark = nodes::mark_in(view, roster).or_else(|| self.plan_mark_out(view, &alone, now));
        let requests: Vec<MetaRequest> =
            [vote, mark, disks::unlist_retired(view)].into_iter().flatten().collect();
        for request in &requests {
            tracing::info!(?dead, ?request, "the reconciler asks for a change");
        }

        for _ in &requests {
            self.retry.started();
        }
        requests
    }

    /// Hosts go out one by one. Copies that stay on the last one beyond a short time wait for space, and hold up no other.
    fn plan_mark_out(&mut self, view: &View, dead: &BTreeSet<NodeId>, now: Mono) -> Option<MetaRequest> {
        if now < self.last_out_settles_at && nodes::has_copies_on_out_nodes(view) {
            return None;
        }

        let request = nodes::mark_out(view, dead)?;
        self.last_out_settles_at = now.plus_ms(MARK_OUT_SETTLE_MS);
        Some(request)
    }

    fn track_down_nodes(&mut self, view: &View, roster: &Roster, now: Mono) {
        let known = view.nodes().keys().copied().chain(roster.members());
        let down = known.filter(|node| !view.takes_part(*node));
        self.down_since =
            down.map(|node| (node, self.down_since.get(&node).copied().unwrap_or(now))).collect();

        self.domain_down_at.retain(|node, _| self.down_since.contains_key(node));
        let absent_domains = domains::domains_without(view, |node| view.takes_part(node));
        for node in absent_domains.into_iter().flat_map(|domain| domain.nodes) {
            self.domain_down_at.insert(node, now);
        }
    }

    /// Whether a node has been down for this long, and has had time to register with this leader.
    fn is_down_for(&self, view: &View, node: NodeId, seconds: u64, now: Mono) -> bool {
        self.leads_since.is_some_and(|since| elapsed_s(since, now) >= timeout_s(view))
            && self.down_since.get(&node).is_some_and(|since| elapsed_s(*since, now) >= seconds)
    }

    /// Whether the rest of a node's rack has been up for the node's whole grace period.
    fn is_down_alone(&self, view: &View, node: NodeId, now: Mono) -> bool {
        let outage = self.domain_down_at.get(&node).zip(view.grace_s(node));
        outage.is_none_or(|(&at, grace_s)| at < now && elapsed_s(at, now) >= grace_s)
    }

    fn plan_vote(
        &self,
        view: &View,
        roster: &Roster,
        dead: &BTreeSet<NodeId>,
        now: Mono,
    ) -> Option<MetaRequest> {
        let mut absent = roster.joining.iter().filter(|node| !view.live().contains_key(node));
        if absent.any(|node| self.is_down_for(view, *node, timeout_s(view), now)) {
            return Some(votes::next_step_to_cancel(view, roster));
        }

        let mut step = votes::next_step(view, roster, dead);
        if self.planted.has(Bug::VoteForgotten) {
            step = None;
        }
        step
    }
}

fn elapsed_s(since: Mono, now: Mono) -> u64 {
    now.since(since) / NS_PER_S
}

fn timeout_s(view: &View) -> u64 {
    ABSENCE_MIN_S.min(view.settings().out_after_s)
}
