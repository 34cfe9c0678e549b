//! An epoch serves nothing while a member that it continues without may still answer reads (`engine::sealed`).
//!
//! Each node says in `/seen/N` up to which revision all its data cores know the records of placement groups. A primary waits until
//! the nodes of dropped members have said so of its record, or are no longer live. Where this node has not seen every epoch, it does
//! not know who was dropped, and waits for all. A node that says nothing is not waited for: it has just come, and its members
//! answer only once it has heard its own word.
//!
//! *Limit:* a member that is dropped in the moment in which its node hangs makes the pause as long as the rest of its lease.
//! One that lives and does not answer loses its lease (`staleness`, `laggards`).
//!
//! # Invariants
//!
//! - The data cores have one query at a time, so `known <= query.revision <= latest`.
//! - A revision is known only when each core has confirmed it, has stopped, or has no lease left from before the query.

use crate::view::View;
use engine::ToData;
use reactor::Mono;
use reactor::invariant::holds;
use std::collections::{BTreeMap, BTreeSet};
use wire::{CoreId, NodeId, PgId, Revision, SessionId};

/// The nodes that have to see a PG's record before the PG serves.
#[derive(Default)]
struct AwaitedNodes {
    nodes: BTreeSet<NodeId>,
    /// All nodes are to be added that are live when the view has the whole revision.
    includes_all: bool,
    revision: Revision,
}

/// Asks the data cores whether they know all PG records up to a revision.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct RecordsQuery {
    revision: Revision,
    /// The session under which other nodes wait for this one's word, if they do.
    awaited_as: Option<SessionId>,
}

impl RecordsQuery {
    pub(crate) fn message(self) -> ToData {
        ToData::Records { revision: self.revision, is_awaited: self.awaited_as.is_some() }
    }
}

#[derive(Default)]
pub(crate) struct ReadFence {
    waits: BTreeMap<PgId, AwaitedNodes>,
    /// The last revision that has changed a record.
    latest: Revision,
    /// The last revision that has dropped a member on this node.
    dropped_here: Revision,
    query: RecordsQuery,
    /// The cores that have yet to answer the query.
    unanswered: BTreeSet<CoreId>,
    /// The end of the last lease that the cores got before the query.
    lease_until: Mono,
    stopped: BTreeSet<CoreId>,
    known: Revision,
}

/// A node's running session, and the revision that it has published as known.
pub(crate) fn published(view: &View, node: NodeId) -> Option<(SessionId, Revision)> {
    let session = view.live().get(&node)?.session;
    view.layers.seen.get(&node)?.records.filter(|(by, _)| *by == session)
}

impl ReadFence {
    /// To be called while the view's last change is that of this PG's record.
    pub(crate) fn on_pg_change(&mut self, view: &View, own: NodeId, pg: PgId) {
        let Some(entry) = view.pgs().get(&pg) else {
            self.waits.remove(&pg);
            return;
        };
        self.latest = self.latest.max(entry.revision);

        let homes = view.dropped().iter().map(|slice| view.home(*slice).map(|home| home.node));
        let dropped: Option<Vec<NodeId>> = homes.collect();
        if dropped.iter().flatten().any(|node| *node == own) {
            self.dropped_here = entry.revision;
        }

        let has_missed_epochs = entry.record.epoch.0 > view.former_epoch().0 + 1;
        let is_unknown = dropped.is_none() || has_missed_epochs;
        if is_unknown || !view.dropped().is_empty() {
            let wait = self.waits.entry(pg).or_default();
            wait.nodes.extend(dropped.into_iter().flatten());
            wait.includes_all |= is_unknown;
            wait.revision = entry.revision;
        }
    }

    pub(crate) fn holds_back(&self, pg: PgId) -> bool {
        self.waits.contains_key(&pg)
    }

    /// Ends the waits that are over, and returns their PGs. The view must have all of a revision.
    pub(crate) fn lift(&mut self, view: &View) -> Vec<PgId> {
        let mut lifted = Vec::new();
        for (pg, wait) in &mut self.waits {
            if std::mem::take(&mut wait.includes_all) {
                wait.nodes.extend(view.live().keys());
            }

            wait.nodes.retain(|node| published(view, *node).is_some_and(|(_, seen)| seen < wait.revision));
            if wait.nodes.is_empty() {
                lifted.push(*pg);
            }
        }

        for pg in &lifted {
            self.waits.remove(pg);
        }
        lifted
    }

    /// Starts the query that is due. It has to reach the cores after all records of the view.
    pub(crate) fn start_query(
        &mut self,
        view: &View,
        node: NodeId,
        session: SessionId,
        cores: u16,
        lease_until: Mono,
    ) -> Option<RecordsQuery> {
        let awaited_as = published(view, node).map(|(by, _)| by).filter(|by| *by == session);
        let query = RecordsQuery { revision: self.latest, awaited_as };
        if self.known < self.query.revision || query == self.query {
            return None;
        }

        self.query = query;
        self.lease_until = lease_until;
        self.unanswered = (0..cores).map(CoreId).filter(|core| !self.stopped.contains(core)).collect();
        Some(query)
    }

    /// A core that has hung may answer an earlier query.
    pub(crate) fn on_answer(&mut self, core: CoreId, revision: Revision) {
        if revision >= self.query.revision {
            self.unanswered.remove(&core);
        }
    }

    pub(crate) fn on_core_stopped(&mut self, core: CoreId) {
        self.stopped.insert(core);
        self.unanswered.remove(&core);
    }

    /// The revision up to which all data cores know the records.
    pub(crate) fn known(&self) -> Revision {
        self.known
    }

    /// Ends the query if it can. Returns whether a primary waits to learn of that.
    pub(crate) fn update_known(&mut self, now: Mono) -> bool {
        holds(self.known <= self.query.revision && self.query.revision <= self.latest);

        // A core that hangs finds the query ahead of its next lease.
        let before = self.known;
        if self.unanswered.is_empty() || now >= self.lease_until {
            self.known = self.query.revision;
        }
        before < self.dropped_here && self.dropped_here <= self.known
    }
}
