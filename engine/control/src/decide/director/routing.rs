//! Routes one PG around the faults of the network: a pure function of the map and the verdict (`crate::decide::arbiter`).
//!
//! A member on an excluded node counts as down, unless the PG needs it for its redundancy (`meta::membership`). Data travels only between the primary and each member, so a PG
//! can serve wherever one member in sync reaches enough others. Among such primaries it prefers one that no client misses.
//!
//! # Invariants
//!
//! - The members that a route leaves may serve. A PG without such a route omits nobody.
//! - An excluded member that the primary reaches stays in sync until the protected minimum is in sync without it.
//! - A report counts only for a link that has an excluded end. The arbiter has yet to judge the others.

use crate::view::{Drawback, View};
use meta::membership::Shortfall;
use meta::pg::may_serve;
use placement::connectivity::LinkFault;
use placement::{PgRecord, Pool};
use std::collections::BTreeSet;
use wire::{NodeId, SliceId};

/// What the network means for a PG.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Route {
    /// The members that are up and do not act.
    pub omitted: BTreeSet<SliceId>,
    /// The members in sync that are not to be primary.
    pub avoided: BTreeSet<SliceId>,
    /// The excluded nodes that act all the same.
    pub needed: BTreeSet<NodeId>,
    /// Enough members are up, and none reaches enough of the others.
    pub is_partitioned: bool,
}

/// What speaks against a primary, the weightiest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PrimaryCost {
    is_excluded: bool,
    /// How many members in sync it lacks for the protected minimum.
    shortfall: usize,
    uses_slow_link: bool,
    excluded_nodes: usize,
    /// A client misses it, or it is drained or failing. So a client's word neither holds up a drain nor puts others on a bad disk.
    is_unwanted: bool,
    /// It acts only for as long as it leads.
    is_leaving: bool,
}

/// A possible primary, and the members that it would do without.
struct Candidate {
    primary: SliceId,
    cost: PrimaryCost,
    omitted: BTreeSet<SliceId>,
    needed: BTreeSet<NodeId>,
}

pub(super) struct Router<'a> {
    pub view: &'a View,
    pub pool: &'a Pool,
    pub record: &'a PgRecord,
    /// The members that would act if the given ones were down.
    pub acting_without: &'a dyn Fn(&BTreeSet<SliceId>) -> Vec<SliceId>,
    /// The primary that has just stepped down, and is not a candidate.
    pub resigned: Option<SliceId>,
    /// The result of `protected_minimum`.
    pub minimum: usize,
}

/// Whether any PG may need a route.
pub(super) fn is_in_force(view: &View) -> bool {
    !view.connectivity.verdict().excluded.is_empty() || !view.troubles().missed_nodes().is_empty()
}

impl Router<'_> {
    /// `None` if no fault touches the PG.
    pub(super) fn route(&self) -> Option<Route> {
        let record = self.record;
        let mut members = record.slices();
        members.extend(record.lapsed.iter().chain(&record.former).chain(&record.merging));
        members.extend(record.absentees.iter().map(|absentee| absentee.slice));
        members.retain(|slice| self.view.up(*slice).is_some());
        if !members.iter().any(|slice| self.is_excluded(*slice) || self.is_missed(*slice)) {
            return None;
        }

        let eligible = record.in_sync.iter().filter(|slice| Some(**slice) != self.resigned);
        let candidates: Vec<Candidate> =
            eligible.filter_map(|slice| self.candidate(*slice, &members)).collect();

        let present = record.primary.or(record.acting.first().copied());
        let rank = |candidate: &&Candidate| (candidate.cost, Some(candidate.primary) != present);
        let Some(best) = candidates.iter().min_by_key(rank) else {
            let is_partitioned = may_serve(&(self.acting_without)(&BTreeSet::new()), record, self.pool);
            return Some(Route { is_partitioned, ..Route::default() });
        };

        let mut avoided: BTreeSet<SliceId> = record.in_sync.iter().copied().collect();
        for equal in
            candidates.iter().filter(|other| other.cost == best.cost && other.omitted == best.omitted)
        {
            avoided.remove(&equal.primary);
        }
        Some(Route {
            omitted: best.omitted.clone(),
            avoided,
            needed: best.needed.clone(),
            is_partitioned: false,
        })
    }

    /// `None` if the PG cannot serve under this primary.
    fn candidate(&self, primary: SliceId, members: &BTreeSet<SliceId>) -> Option<Candidate> {
        let omitted = self.omitted_by(primary, members);
        let mut acting = (self.acting_without)(&omitted);

        // The present primary may be the only one that reaches all targets. If it left, one would lapse, and it would lead again.
        let is_leaving =
            self.record.primary == Some(primary) && members.contains(&primary) && !acting.contains(&primary);
        if is_leaving {
            acting.push(primary);
        }
        if !acting.contains(&primary) || !may_serve(&acting, self.record, self.pool) {
            return None;
        }

        let needed = self.excluded_nodes(&acting);

        // Nobody joins in a hand-over. If those who have yet to join counted, the director would reject each successor in turn.
        let in_sync: Vec<SliceId> =
            acting.iter().copied().filter(|slice| self.record.in_sync.contains(slice)).collect();
        let cost = PrimaryCost {
            is_excluded: self.is_excluded(primary),
            shortfall: self.shortfall(&acting).in_sync,
            uses_slow_link: in_sync.iter().any(|slice| self.fault_between(primary, *slice).is_some()),
            excluded_nodes: self.excluded_nodes(&in_sync).len(),
            is_unwanted: self.is_missed(primary) || self.view.drawback(primary) != Drawback::None,
            is_leaving,
        };
        Some(Candidate { primary, cost, omitted, needed })
    }

    /// The members that a primary cannot reach, and the excluded ones that it can spare.
    fn omitted_by(&self, primary: SliceId, members: &BTreeSet<SliceId>) -> BTreeSet<SliceId> {
        let record = self.record;
        let mut omitted = BTreeSet::new();
        let mut reserves = Vec::new();
        for &slice in members.iter().filter(|slice| **slice != primary) {
            let may_have_only_copy = record.merging.contains(&slice) || record.former.contains(&slice);
            if self.fault_between(primary, slice).is_some_and(LinkFault::is_cut) {
                omitted.insert(slice);
            } else if self.is_excluded(slice) && !may_have_only_copy {
                omitted.insert(slice);
                reserves.push(slice);
            }
        }

        reserves.sort_by_key(|slice| {
            let is_slow = self.fault_between(primary, *slice).is_some();
            (!record.in_sync.contains(slice), is_slow, !record.acting.contains(slice))
        });
        for slice in reserves {
            let before = self.shortfall(&(self.acting_without)(&omitted));
            if before == Shortfall::NONE {
                break;
            }

            omitted.remove(&slice);
            let after = self.shortfall(&(self.acting_without)(&omitted));

            // A move does not continue to a member that is cut from another: once it was complete, one of them would have to leave again.
            let is_cut =
                members.iter().any(|other| self.fault_between(slice, *other).is_some_and(LinkFault::is_cut));
            let helps = if is_cut { after.present() < before.present() } else { after < before };
            if !helps {
                omitted.insert(slice);
            }
        }
        omitted
    }

    fn excluded_nodes(&self, members: &[SliceId]) -> BTreeSet<NodeId> {
        let excluded = members.iter().filter(|slice| self.is_excluded(**slice));
        excluded.filter_map(|slice| self.node_of(*slice)).collect()
    }

    fn shortfall(&self, acting: &[SliceId]) -> Shortfall {
        Shortfall::of(self.pool.scheme(), self.record, acting, self.minimum)
    }

    fn fault_between(&self, one: SliceId, other: SliceId) -> Option<LinkFault> {
        if !self.is_excluded(one) && !self.is_excluded(other) {
            return None;
        }
        self.view.connectivity.fault_between(self.node_of(one)?, self.node_of(other)?)
    }

    fn node_of(&self, slice: SliceId) -> Option<NodeId> {
        self.view.home(slice).map(|home| home.node)
    }

    fn is_excluded(&self, slice: SliceId) -> bool {
        self.node_of(slice).is_some_and(|node| self.view.connectivity.is_excluded(node))
    }

    fn is_missed(&self, slice: SliceId) -> bool {
        self.node_of(slice).is_some_and(|node| self.view.troubles().missed_nodes().contains_key(&node))
    }
}
