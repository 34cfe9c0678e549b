//! The last route of each PG that a fault of the network touches, and which PGs to decide again when the faults change.

use super::absentees;
use super::routing::{self, Route};
use crate::view::View;
use std::collections::{BTreeMap, BTreeSet};
use wire::{NodeId, PgId, SliceId};

/// What the routes of all PGs add up to. It becomes a part of the verdict.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RouteSummary {
    /// The excluded nodes that some PG needs.
    pub needed: BTreeSet<NodeId>,
    pub partitioned_pgs: u32,
}

#[derive(Default)]
pub(super) struct RouteTable {
    routes: BTreeMap<PgId, Route>,
    // What the routes were computed from.
    generation: u64,
    excluded: BTreeSet<NodeId>,
    missed: BTreeSet<NodeId>,
}

impl RouteTable {
    pub(super) fn set(&mut self, pg: PgId, route: Option<Route>) {
        match route {
            Some(route) => self.routes.insert(pg, route),
            None => self.routes.remove(&pg),
        };
    }

    pub(super) fn omits(&self, pg: PgId, slice: SliceId) -> bool {
        self.routes.get(&pg).is_some_and(|route| route.omitted.contains(&slice))
    }

    /// Returns the PGs whose routes may have changed since the last call.
    pub(super) fn follow(&mut self, view: &View) -> BTreeSet<PgId> {
        let mut excluded = BTreeSet::new();
        let mut missed = BTreeSet::new();
        if routing::is_in_force(view) {
            excluded.extend(view.connectivity.verdict().excluded.keys());
            missed.extend(view.troubles().missed_nodes().keys());
        }

        let generation = view.connectivity.generation();
        if generation == self.generation && excluded == self.excluded && missed == self.missed {
            return BTreeSet::new();
        }

        let mut outdated: Vec<PgId> = self.routes.keys().copied().collect();
        for node in excluded.difference(&self.excluded).chain(missed.difference(&self.missed)) {
            outdated.extend(view.pgs_of_node(*node));
        }
        if !self.excluded.is_subset(&excluded) {
            outdated.extend(absentees::pgs_with_unlisted(view));
        }

        self.generation = generation;
        self.excluded = excluded;
        self.missed = missed;
        outdated.into_iter().collect()
    }

    pub(super) fn summary(&self) -> RouteSummary {
        let mut summary = RouteSummary::default();
        for route in self.routes.values() {
            summary.needed.extend(&route.needed);
            summary.partitioned_pgs += u32::from(route.is_partitioned);
        }
        summary
    }
}
