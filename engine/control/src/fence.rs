//! An epoch serves nothing while a member that it continues without may still answer reads (`engine::sealed`).
//!
//! Each node says in `/seen/N` up to which revision all its data cores know the records of placement groups. A primary waits until
//! the nodes of dropped members have said so of its record, or are no longer live. Where this node has not seen every epoch, it does
//! not know who was dropped, and waits for all. A node that says nothing is not waited for: it is of an older version, or has just
//! come, and its members answer only once it has heard its own word.
//!
//! *Limit:* a member that is dropped in the moment in which its node hangs makes the pause as long as the rest of its lease.

use crate::view::View;
use engine::ToData;
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use wire::{CoreId, NodeId, PgId, Revision, SessionId};

/// Who has to have seen which revision.
#[derive(Default)]
struct Wait {
    nodes: BTreeSet<NodeId>,
    /// Also all that are live when the view has the whole revision.
    all: bool,
    revision: Revision,
}

#[derive(Default)]
pub(crate) struct Fence {
    waits: BTreeMap<PgId, Wait>,
    /// The last revision that has changed a record, and the last that has dropped a member here.
    latest: Revision,
    dropped_here: Revision,
    /// What the data cores were told last, and under which session.
    told: (Revision, Option<SessionId>),
    /// The cores that have yet to answer, and the end of the last lease that they got before the question.
    silent: BTreeSet<CoreId>,
    lease_until: Mono,
    stopped: BTreeSet<CoreId>,
    /// What all of them know.
    pub(crate) known: Revision,
}

/// What a node's running process has said.
fn said(view: &View, node: NodeId) -> Option<(SessionId, Revision)> {
    let session = view.live().get(&node)?.session;
    view.layers.seen.get(&node)?.records.filter(|(by, _)| *by == session)
}

impl Fence {
    /// The view's last change was of this PG's record.
    pub(crate) fn touched(&mut self, view: &View, own: NodeId, pg: PgId) {
        let Some(entry) = view.pgs().get(&pg) else {
            self.waits.remove(&pg);
            return;
        };
        self.latest = self.latest.max(entry.revision);
        let homes = view.dropped().iter().map(|slice| view.home(*slice).map(|home| home.node));
        let dropped = homes.collect::<Option<Vec<NodeId>>>();
        if dropped.iter().flatten().any(|node| *node == own) {
            self.dropped_here = entry.revision;
        }
        let all = dropped.is_none() || entry.record.epoch.0 > view.former_epoch().0 + 1;
        if all || !view.dropped().is_empty() {
            let wait = self.waits.entry(pg).or_default();
            wait.nodes.extend(dropped.into_iter().flatten());
            (wait.all, wait.revision) = (wait.all || all, entry.revision);
        }
    }

    pub(crate) fn holds_back(&self, pg: PgId) -> bool {
        self.waits.contains_key(&pg)
    }

    /// The view has all of a revision. The PGs that need not wait any longer.
    pub(crate) fn lift(&mut self, view: &View) -> Vec<PgId> {
        let mut lifted = Vec::new();
        self.waits.retain(|pg, wait| {
            if std::mem::take(&mut wait.all) {
                wait.nodes.extend(view.live().keys());
            }
            wait.nodes.retain(|node| said(view, *node).is_some_and(|(_, seen)| seen < wait.revision));
            lifted.extend(wait.nodes.is_empty().then_some(*pg));
            !wait.nodes.is_empty()
        });
        lifted
    }

    /// What the data cores are to be told, after all records of the view. One question at a time.
    pub(crate) fn ask(
        &mut self,
        view: &View,
        own: (NodeId, SessionId),
        cores: u16,
        lease: Mono,
    ) -> Option<impl Fn() -> ToData + use<>> {
        let awaited = said(view, own.0).map(|(session, _)| session).filter(|session| *session == own.1);
        if self.known < self.told.0 || self.told == (self.latest, awaited) {
            return None;
        }
        (self.told, self.lease_until) = ((self.latest, awaited), lease);
        self.silent = (0..cores).map(CoreId).filter(|core| !self.stopped.contains(core)).collect();
        let revision = self.latest;
        Some(move || ToData::Records { revision, is_awaited: awaited.is_some() })
    }

    pub(crate) fn heard(&mut self, core: CoreId, revision: Revision) {
        if revision >= self.told.0 {
            self.silent.remove(&core);
        }
    }

    pub(crate) fn core_stopped(&mut self, core: CoreId) {
        self.stopped.insert(core);
        self.silent.remove(&core);
    }

    /// Takes the answers. A core that hangs finds the question ahead of its next lease. True when a primary waits for the news.
    pub(crate) fn sum_up(&mut self, now: Mono) -> bool {
        let before = self.known;
        if self.silent.is_empty() || now >= self.lease_until {
            self.known = self.told.0;
        }
        before < self.dropped_here && self.dropped_here <= self.known
    }
}
