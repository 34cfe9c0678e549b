//! What if these slices go? Plans, refusals, `explain` and the arbiter all ask here, and the installer and the operator ask `explain`.
//!
//! The answer comes from the director's own rules: `membership` for what happens at once, and `healing` for what is re-replicated later
//! (`Forecast::without`). So it is what then happens.

use crate::membership::{Membership, protected_minimum};
use crate::pg::may_serve;
use crate::planted::Planted;
use crate::roster::Roster;
use crate::view::View;
use placement::connectivity::LinkFault;
use placement::{PgRecord, Pool};
use schemars::JsonSchema;
use serde::Serialize;
use wire::{NodeId, SliceId};

/// Over a link that loses 5 % of its packets guests continue. At 12 % they wait for three quarters of the time.
const GRAVE_LOSS_PERCENT: u8 = 8;

/// How a PG fares, the worst last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fate {
    /// It serves, with at least its `protected_minimum` of complete members.
    Protected,
    /// It serves, and the loss of one more member may lose data.
    Unprotected,
    /// It has its data, and too few members to serve.
    Stopped,
    /// Too few complete members are left to read its data.
    Unreadable,
}

/// What becomes of a PG at once if some slices go, on top of those that are down already.
pub fn fate_without(view: &View, pool: &Pool, record: &PgRecord, goes: &dyn Fn(SliceId) -> bool) -> Fate {
    let scheme = pool.scheme();
    let remains = |slice| view.serves(slice) && !goes(slice);
    if !scheme.suffice(record, remains) {
        return Fate::Unreadable;
    }

    let acting =
        Membership { view, pool, record, is_up: &remains, retained: None, planted: Planted::none() }.acting();
    let complete = acting.iter().copied().filter(|slice| record.in_sync.contains(slice));
    if !may_serve(&acting, record, pool) {
        Fate::Stopped
    } else if scheme.count(record, complete) < protected_minimum(view, pool, Planted::none()) {
        Fate::Unprotected
    } else {
        Fate::Protected
    }
}

/// Whether a slice is left out of a PG because its node is cut off. A node that is only slow comes back where it is needed.
pub fn is_cut_off(view: &View, record: &PgRecord, slice: SliceId) -> bool {
    view.home(slice).is_some_and(|home| has_cut_link(view, home.node)) && !record.acting.contains(&slice)
}

/// Whether a node is excluded for a link that carries nothing.
fn has_cut_link(view: &View, node: NodeId) -> bool {
    view.connectivity.verdict().excluded.get(&node).is_some_and(|exclusion| {
        !exclusion.is_on_probation && exclusion.evidence.links.iter().any(|link| link.fault.is_cut())
    })
}

/// Whether a node is excluded for links that carry something, but so badly that clients who depend on it mostly wait.
fn is_unreliable(view: &View, node: NodeId) -> bool {
    let is_grave = |fault| match fault {
        LinkFault::Lossy { percent } => percent >= GRAVE_LOSS_PERCENT,
        other => other == LinkFault::Flapping,
    };
    view.connectivity.verdict().excluded.get(&node).is_some_and(|exclusion| {
        !exclusion.is_on_probation && exclusion.evidence.links.iter().any(|link| is_grave(link.fault))
    })
}

/// Whether a node may be stopped now.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum StopVerdict {
    /// No client has to wait for it.
    Safe,
    /// Clients wait while it is stopped, and would do so in a healthy cluster too.
    Unavoidable,
    /// Clients wait while it is stopped, because something else is missing now.
    Unsafe,
}

/// What follows if a node that is up is stopped now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StopImpact {
    pub verdict: StopVerdict,
    /// The PGs that would not serve.
    pub stopped: usize,
    /// The PGs that would serve only with a suspect disk.
    pub on_suspects: usize,
    /// The PGs that would serve without redundancy.
    pub unprotected: usize,
    /// The metadata would have no majority.
    pub loses_majority: bool,
    /// Some PG, or the majority, would depend on an excluded node whose links hardly work.
    pub needs_unreliable_node: bool,
}

impl StopImpact {
    pub fn of(view: &View, roster: &Roster, node: NodeId) -> Self {
        let mut impact = Self {
            verdict: StopVerdict::Safe,
            stopped: 0,
            on_suspects: 0,
            unprotected: 0,
            loses_majority: false,
            needs_unreliable_node: false,
        };

        for pg in view.pgs_of_node(node) {
            let pool = view.pools().get(&pg.pool).filter(|pool| !pool.removing);
            if let Some((pool, entry)) = pool.zip(view.pgs().get(&pg)) {
                impact.add_pg(view, pool, &entry.record, node);
            }
        }
        impact.add_vote(view, roster, node);
        impact
    }

    fn add_pg(&mut self, view: &View, pool: &Pool, record: &PgRecord, node: NodeId) {
        let is_on_node = |slice| view.home(slice).is_some_and(|home| home.node == node);
        if !record.acting.iter().any(|slice| is_on_node(*slice)) {
            return;
        }

        let goes = |slice| is_on_node(slice) || is_cut_off(view, record, slice);
        let fate = fate_without(view, pool, record, &goes);
        if fate >= Fate::Stopped {
            let is_whole =
                record.is_whole(pool.copies) && record.acting.iter().all(|slice| view.serves(*slice));
            self.stopped += 1;
            self.raise_verdict(is_whole);
            return;
        }

        let is_idle_and_unreliable = |slice| {
            view.home(slice).is_some_and(|home| is_unreliable(view, home.node))
                && !record.acting.contains(&slice)
        };
        if fate_without(view, pool, record, &|slice| goes(slice) || is_idle_and_unreliable(slice))
            >= Fate::Stopped
        {
            self.depend_on_unreliable_node();
        }

        let goes_with_suspects =
            |slice| goes(slice) || (view.suspicion(slice).is_some() && !record.acting.contains(&slice));
        self.on_suspects +=
            usize::from(fate_without(view, pool, record, &goes_with_suspects) >= Fate::Stopped);
        self.unprotected += usize::from(fate == Fate::Unprotected);
    }

    fn add_vote(&mut self, view: &View, roster: &Roster, node: NodeId) {
        // A voter that is excluded as lossy or slow still votes.
        let votes = |voter: &NodeId| {
            !has_cut_link(view, *voter)
                && view.live().get(voter).is_some_and(|live| live.cannot_vote.is_none())
        };
        if !roster.voters.contains(&node) || !votes(&node) {
            return;
        }

        let remaining = roster.voters.iter().filter(|voter| **voter != node && votes(voter));
        let reliable = remaining.clone().filter(|voter| !is_unreliable(view, **voter)).count();
        if remaining.count() <= roster.voters.len() / 2 {
            self.loses_majority = true;
            self.raise_verdict(roster.voters.iter().all(votes));
        } else if reliable <= roster.voters.len() / 2 {
            self.depend_on_unreliable_node();
        }
    }

    fn depend_on_unreliable_node(&mut self) {
        self.needs_unreliable_node = true;
        self.verdict = StopVerdict::Unsafe;
    }

    /// Something would stop. If it `is_whole`, no repair would change that.
    fn raise_verdict(&mut self, is_whole: bool) {
        let verdict = if is_whole { StopVerdict::Unavoidable } else { StopVerdict::Unsafe };
        self.verdict = self.verdict.max(verdict);
    }
}

#[cfg(test)]
mod tests;
