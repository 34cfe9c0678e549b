//! The leader's bound on every wait for a live node.
//!
//! The `fence` and the `barrier` wait for a node's `/seen/N`, and a hand-over for its consent. Each of these waits also ends with the
//! node's lease. So the leader suspends the renewals of a *laggard*, a node that has owed one of them for too long, whatever the
//! cause. The lease runs out as if the node had died, unless it catches up first. Safety is not affected.
//!
//! A node is late with `/seen/N` only in comparison with the others, so slow metadata makes no laggard. Time is that of the `LoopClock`.

use crate::decide::director::pg_record::finish_hand_over;
use crate::periods::{EXCLUDED_LAG_MS, LAG_MS};
use crate::view::View;
use std::collections::{BTreeMap, BTreeSet};
use wire::{NodeId, PgId, Revision, SessionId};

/// On top of that, a node may take this many times as long as half of the nodes did.
const MEDIAN_FACTOR: u64 = 3;
/// The pending hand-overs that are examined in one tick: some microseconds each.
const HAND_OVERS_PER_TICK: usize = 256;

/// The revisions of `/seen/N`.
#[derive(Clone, Copy)]
struct SeenRevisions {
    layers: Revision,
    records: Revision,
}

impl SeenRevisions {
    fn of(view: &View, node: NodeId) -> Self {
        Self {
            layers: view.layers.seen.get(&node).map_or(Revision(0), |seen| seen.revision),
            // The fence does not wait for a node that says nothing.
            records: crate::decide::fence::published(view, node)
                .map_or(Revision(u64::MAX), |(_, revision)| revision),
        }
    }

    /// What half of the nodes that are not excluded have seen.
    fn median(view: &View) -> Option<Self> {
        let nodes = view.live().keys().filter(|node| view.takes_part(**node));
        let mut all = Vec::from_iter(nodes.map(|node| Self::of(view, *node)));
        let middle = all.len() / 2;

        all.sort_unstable_by_key(|seen| seen.layers);
        let layers = all.get(middle)?.layers;
        all.sort_unstable_by_key(|seen| seen.records);
        Some(Self { layers, records: all.get(middle)?.records })
    }

    fn covers(self, other: Self) -> bool {
        self.layers >= other.layers && self.records >= other.records
    }

    fn limited_to(self, other: Self) -> Self {
        Self { layers: self.layers.min(other.layers), records: self.records.min(other.records) }
    }
}

struct OwedRevisions {
    revisions: SeenRevisions,
    waited_ms: u64,
    /// The part of that time in which most nodes owed them too.
    median_ms: u64,
}

/// One of the consents that a node owes stands for all.
struct OwedConsent {
    pg: PgId,
    waited_ms: u64,
}

#[derive(Default)]
pub(crate) struct Laggards {
    /// The PG whose record has changed last. Once it is removed, a node that starts later never sees that revision.
    latest_pg: Option<PgId>,
    /// The PGs between the halves of a hand-over.
    hand_overs: BTreeSet<PgId>,
    /// Those that have yet to be examined in this pass.
    unexamined: Vec<PgId>,
    revisions: BTreeMap<SessionId, OwedRevisions>,
    consents: BTreeMap<SessionId, OwedConsent>,
    suspended: BTreeSet<SessionId>,
}

/// The excluded node's session that could finish this PG's hand-over. The director itself gives up those of other nodes.
fn awaited_session(view: &View, pg: PgId) -> Option<SessionId> {
    let entry = view.pgs().get(&pg)?;
    let session = entry.record.primary_session?;
    view.node_of_session(session).filter(|node| view.connectivity.is_excluded(*node))?;

    finish_hand_over(view, entry, view.pools().get(&pg.pool)?, session).map(|_| session)
}

impl Laggards {
    /// Every node does this, since it may become the leader.
    pub(crate) fn on_pg_change(&mut self, view: &View, pg: PgId) {
        self.hand_overs.remove(&pg);
        let Some(entry) = view.pgs().get(&pg) else { return };

        if entry.record.primary.is_none() && entry.record.primary_session.is_some() {
            self.hand_overs.insert(pg);
        }
        if entry.revision > self.latest_record(view) {
            self.latest_pg = Some(pg);
        }
    }

    fn latest_record(&self, view: &View) -> Revision {
        self.latest_pg.and_then(|pg| view.pgs().get(&pg)).map_or(Revision(0), |entry| entry.revision)
    }

    pub(crate) fn on_leadership_change(&mut self) {
        self.revisions.clear();
        self.consents.clear();
        self.suspended.clear();
    }

    /// Returns the leases that are not to be renewed. The view must have all of a revision.
    pub(crate) fn on_tick(&mut self, view: &View, ran_ms: u64) -> BTreeSet<u64> {
        self.update_revisions(view, ran_ms);
        self.update_consents(view, ran_ms);

        let before = std::mem::take(&mut self.suspended);
        for (node, live) in view.live() {
            let Some(owes) = self.overdue(view, *node, live.session) else { continue };
            if !before.contains(&live.session) {
                tracing::warn!(%node, owes, "a node keeps the others waiting: its lease is not renewed");
            }
            self.suspended.insert(live.session);
        }
        self.suspended.iter().map(|session| session.0).collect()
    }

    /// What a node has owed for too long, in words.
    fn overdue(&self, view: &View, node: NodeId, session: SessionId) -> Option<&'static str> {
        let lag_ms = if view.connectivity.is_excluded(node) { EXCLUDED_LAG_MS } else { LAG_MS };
        if self.consents.get(&session).is_some_and(|owed| owed.waited_ms > lag_ms) {
            return Some("its consent to a hand-over");
        }

        // PGs would lose their redundancy with the lease of a node that they need.
        let lag_ms = if view.connectivity.verdict().needed.contains(&node) { LAG_MS } else { lag_ms };
        let owed = self.revisions.get(&session)?;
        (owed.waited_ms > lag_ms + MEDIAN_FACTOR * owed.median_ms).then_some("its confirmation of the map")
    }

    fn update_revisions(&mut self, view: &View, ran_ms: u64) {
        let mut before = std::mem::take(&mut self.revisions);
        let Some(median) = SeenRevisions::median(view) else { return };
        let layers = view.layers.seen.values().map(|seen| seen.revision).max().unwrap_or_default();
        let latest = SeenRevisions { layers, records: self.latest_record(view) };

        for (node, live) in view.live() {
            let seen = SeenRevisions::of(view, *node);
            if seen.covers(latest) {
                continue;
            }

            let earlier =
                before.remove(&live.session).filter(|owed| !seen.covers(owed.revisions.limited_to(latest)));
            let mut owed = earlier.unwrap_or(OwedRevisions { revisions: latest, waited_ms: 0, median_ms: 0 });
            owed.waited_ms += ran_ms;
            if !median.covers(owed.revisions.limited_to(latest)) {
                owed.median_ms += ran_ms;
            }
            self.revisions.insert(live.session, owed);
        }
    }

    fn update_consents(&mut self, view: &View, ran_ms: u64) {
        self.consents.retain(|session, owed| awaited_session(view, owed.pg) == Some(*session));
        if self.unexamined.is_empty() && !view.connectivity.verdict().excluded.is_empty() {
            self.unexamined.extend(&self.hand_overs);
        }

        let rest = self.unexamined.len().saturating_sub(HAND_OVERS_PER_TICK);
        for pg in self.unexamined.drain(rest..) {
            if let Some(session) = awaited_session(view, pg) {
                self.consents.entry(session).or_insert(OwedConsent { pg, waited_ms: 0 });
            }
        }

        for owed in self.consents.values_mut() {
            owed.waited_ms += ran_ms;
        }
    }
}
