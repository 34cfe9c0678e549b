//! The reconciler has the data of dead nodes re-replicated, and finishes what a command has begun: it marks dead nodes
//! out and returning ones in, moves votes (`txn::votes`), and takes retired disks off the map. `retention` is its part
//! for snapshots, and `expiry` that for the trash, `layout` that for classes. It also trims the audit log.
//!
//! Every node counts by its own clock for how long the others have been down, so a change of leader loses no time. Only the leader
//! acts.

use crate::clock::Clock;
use crate::config::MetaRegion;
use crate::mirror::Mirror;
use crate::planted::{Bug, Planted};
use crate::readers::Readers;
use crate::txn::votes::{self, Roster};
use crate::txn::{disks, nodes};
use crate::view::View;
use crate::{expiry, layout, retention};
use meta::{audit, domains};
use reactor::{Mono, WallMs};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{MetaReply, MetaRequest};
use wire::{NodeId, Status};

/// Pause between two polls, in milliseconds.
const LOOK_MS: u64 = 500;
/// How long a new leader waits before it takes anybody for dead, unless `out_after` is shorter: without a leader nobody could
/// register. Also how long a change of the voters waits for a new one that is down.
const TIMEOUT_S: u64 = 30;

/// A transaction of `retention` or `expiry`.
pub(crate) struct CleanupTxn {
    pub(crate) request: MetaRequest,
    /// What it ends and why, for the log.
    pub(crate) expiry: Option<String>,
}

impl From<MetaRequest> for CleanupTxn {
    fn from(request: MetaRequest) -> Self {
        Self { request, expiry: None }
    }
}

#[derive(Default)]
pub struct Reconciler {
    planted: Planted,
    next: Mono,
    down_since: BTreeMap<NodeId, Mono>,
    /// When a node's whole rack was last down. Its time runs from then: the hosts of a rack come back one by one.
    last_dark: BTreeMap<NodeId, Mono>,
    leads_since: Option<Mono>,
    in_flight: usize,
    clock: Clock,
    pub(crate) readers: Readers,
    /// Of the steps of the last look.
    expiries: Vec<Option<String>>,
    /// One of them found the store full. Then the next ones go without their entries for the audit log.
    was_full: bool,
    /// Entries of the audit log that are kept.
    log_entries: Option<usize>,
}

impl Reconciler {
    /// One that has seen nobody down yet. Only a node with a metadata region can lead.
    pub fn new(planted: Planted, region: Option<MetaRegion>) -> Self {
        Self { planted, log_entries: region.map(|region| audit::entries_max(region.len)), ..Self::default() }
    }

    /// Whether it is time for `plan`.
    pub fn is_due(&self, now: Mono) -> bool {
        now >= self.next && self.in_flight == 0
    }

    /// Whatever the answer, the next look starts from the map.
    pub fn on_reply(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// After `plan`: those that are due for snapshots, for what expires and for the audit log. Each is to be followed by `on_retention_reply`.
    pub(crate) fn plan_retention(
        &mut self,
        view: &View,
        mirror: &Mirror,
        now: Mono,
        wall: WallMs,
    ) -> Vec<MetaRequest> {
        self.clock.follow(mirror, now);
        if self.leads_since.is_none() {
            return Vec::new();
        }
        let trims =
            self.log_entries.into_iter().flat_map(|keep| audit::trim(mirror, keep)).map(CleanupTxn::from);
        let steps = self
            .timed_steps(view, mirror, now, wall)
            .into_iter()
            .chain(trims)
            .chain(layout::plan(view, mirror).into_iter().map(CleanupTxn::from));
        let requests;
        (requests, self.expiries) = steps.map(|step| (step.request, step.expiry)).unzip();
        self.in_flight += self.expiries.len();
        requests
    }

    fn timed_steps(&mut self, view: &View, mirror: &Mirror, now: Mono, wall: WallMs) -> Vec<CleanupTxn> {
        if view.holdings().are_hints() {
            return Vec::new();
        }
        let Some(time) = self.clock.read(view, mirror, now, wall.0, self.planted) else { return Vec::new() };
        let mut steps = Vec::new();
        if self.clock.is_own() {
            steps.extend(retention::plan(view, mirror, &self.readers, time, self.planted));
            steps.extend(expiry::plan(view, mirror, time, std::mem::take(&mut self.was_full)));
        }
        let stored = self.clock.store(time, now, !steps.is_empty()).map(CleanupTxn::from);
        stored.into_iter().chain(steps).collect()
    }

    /// Logs what has expired by the request at this index.
    pub(crate) fn on_retention_reply(&mut self, step: usize, reply: &MetaReply) {
        self.on_reply();
        self.was_full |=
            matches!(reply, MetaReply::Failed { status } if Status::from_u8(*status) == Status::NoSpace);
        match (self.expiries.get_mut(step).and_then(Option::take), reply) {
            (None, _) | (_, MetaReply::CompareFailed { .. }) => {}
            (Some(what), MetaReply::Applied { .. }) => tracing::info!(target: expiry::LOG, "{what}"),
            (Some(what), _) => tracing::info!(target: expiry::LOG, ?reply, "may have {what}"),
        }
    }

    /// The requests that are due; each is to be followed by `on_reply`.
    pub fn plan(&mut self, view: &View, roster: &Roster, leads: bool, now: Mono) -> Vec<MetaRequest> {
        self.next = now.plus_ms(LOOK_MS);
        let known = view.nodes().keys().copied().chain(roster.members());
        let down = known.filter(|node| !view.live().contains_key(node));
        self.down_since =
            down.map(|node| (node, self.down_since.get(&node).copied().unwrap_or(now))).collect();
        self.last_dark.retain(|node, _| self.down_since.contains_key(node));
        self.last_dark.extend(
            domains::down_domains(view).into_iter().flat_map(|dark| dark.nodes).map(|node| (node, now)),
        );
        self.leads_since = leads.then(|| self.leads_since.unwrap_or(now));
        let Some(leads_since) = self.leads_since.filter(|_| !view.holdings().are_hints()) else {
            return Vec::new();
        };

        let lasts = |since: Mono, seconds: u64| now.since(since) / 1_000_000_000 >= seconds;
        let timeout_s = TIMEOUT_S.min(view.settings().out_after_s);
        let is_down_for = |node: &NodeId, seconds: u64| {
            lasts(leads_since, timeout_s)
                && self.down_since.get(node).is_some_and(|since| lasts(*since, seconds))
        };
        let is_dead = |node: &NodeId| view.grace_s(*node).is_some_and(|grace_s| is_down_for(node, grace_s));
        let dead: BTreeSet<NodeId> = self.down_since.keys().copied().filter(is_dead).collect();

        let vote = match roster.joining.iter().any(|node| is_down_for(node, timeout_s)) {
            true => Some(votes::next_step_to_cancel(view, roster)),
            false => votes::next_step(view, roster, &dead).filter(|_| !self.planted.has(Bug::VoteForgotten)),
        };
        let is_alone = |node: &NodeId| {
            let is_over = |(dark, grace_s): (&Mono, u64)| *dark < now && lasts(*dark, grace_s);
            self.last_dark.get(node).zip(view.grace_s(*node)).is_none_or(is_over)
        };
        let alone = dead.iter().copied().filter(is_alone).collect();
        let mark = nodes::mark_in(view, roster).or_else(|| nodes::mark_out(view, &alone));
        let requests: Vec<MetaRequest> =
            [vote, mark, disks::unlist_retired(view)].into_iter().flatten().collect();
        for request in &requests {
            tracing::info!(?dead, ?request, "the reconciler asks for a change");
        }
        self.in_flight = requests.len();
        requests
    }
}
