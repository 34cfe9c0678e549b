//! Which nodes to exclude so that the rest works together: a pure function of the faulty links.
//!
//! # Invariants
//!
//! - No link that passes no packets is left among the rest, and no other faulty link unless the choice tolerates it.
//! - Every excluded node has a faulty link to the rest.
//! - A cut link with one end that lacks descriptors counts against that end alone.
//! - Slowness excludes only a minority of the hosts, one of two, or one side of the border of a rack, room or site.

use super::cover::{FaultGraph, Nodes};
use placement::connectivity::{FaultyLink, LinkFault};
use placement::layout::{Level, Location};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use wire::NodeId;

/// What the choice knows of a node.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeTraits {
    pub host: String,
    pub location: Location,
    /// It is up, and has disks.
    pub serves_data: bool,
    pub is_drained: bool,
    pub is_excluded: bool,
    /// It has lately been excluded or lost a lease, or a client misses it.
    pub has_history: bool,
    pub lacks_descriptors: bool,
    pub is_voter: bool,
    pub is_leader: bool,
}

pub(super) struct NetworkSituation<'a> {
    /// The nodes that are up, or have a faulty link.
    pub nodes: &'a BTreeMap<NodeId, NodeTraits>,
    /// One for each pair of nodes.
    pub links: &'a [FaultyLink],
    /// How many PGs could not serve if these nodes were down. One that would also lack current data counts twice.
    pub unserved_without: &'a dyn Fn(&Nodes) -> usize,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Choice {
    pub excluded: Nodes,
    pub tolerance: Tolerance,
}

/// The faults that are so widespread that no host can be blamed for them. Each includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Tolerance {
    None,
    Delay,
    Loss,
    /// All that can stem from load.
    Overload,
}

impl Choice {
    pub(super) fn is_widespread(&self) -> bool {
        self.tolerance != Tolerance::None
    }
}

impl Tolerance {
    /// `None` for a fault that is never tolerated.
    pub(super) fn least_for(fault: LinkFault) -> Option<Self> {
        match fault {
            LinkFault::Late { .. } => Some(Self::Delay),
            LinkFault::Lossy { .. } | LinkFault::Flapping => Some(Self::Loss),
            LinkFault::Unresponsive => Some(Self::Overload),
            LinkFault::NoLargePackets { .. } | LinkFault::Silent => None,
        }
    }

    pub(super) fn includes(self, fault: LinkFault) -> bool {
        Self::least_for(fault).is_some_and(|least| least <= self)
    }
}

/// What speaks against excluding some nodes, the weightiest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ExclusionCost {
    /// Such a report says which end is at fault.
    keeps_blamed_node: bool,
    unserved_pgs: usize,
    /// A drained host may be switched off at any time, so it should not come to hold the only current data.
    undrained_hosts: usize,
    data_hosts: usize,
    hosts: usize,
    nodes: usize,
    newly_excluded: usize,
    without_history: usize,
    voters: usize,
    has_leader: bool,
    /// Low numbers stay.
    numbers: Reverse<Nodes>,
}

/// The lower number first.
pub(super) fn ends(link: &FaultyLink) -> [NodeId; 2] {
    [link.reporter.min(link.peer), link.reporter.max(link.peer)]
}

impl NetworkSituation<'_> {
    pub(super) fn choose(&self) -> Choice {
        let exhausted: Nodes = self.links.iter().filter_map(|link| self.exhausted_end(link)).collect();
        let is_unexplained = |link: &&FaultyLink| !ends(link).iter().any(|end| exhausted.contains(end));
        let links = Vec::from_iter(self.links.iter().filter(is_unexplained).copied());

        let mut choice = NetworkSituation { links: &links, ..*self }.choose_by_links();
        choice.excluded.extend(exhausted);
        choice
    }

    /// The end of a cut link that lacks descriptors, if only one does.
    fn exhausted_end(&self, link: &FaultyLink) -> Option<NodeId> {
        let lacks_descriptors = |end| self.nodes.get(&end).is_some_and(|node| node.lacks_descriptors);
        match [link.reporter, link.peer].map(lacks_descriptors) {
            _ if !link.fault.is_cut() => None,
            [true, false] => Some(link.reporter),
            [false, true] => Some(link.peer),
            _ => None,
        }
    }

    fn choose_by_links(&self) -> Choice {
        let cheapest = |covers: BTreeSet<Nodes>| covers.into_iter().min_by_key(|cover| self.cost(cover));
        let severed = self.links_beyond(Tolerance::Overload);
        let unavoidable = cheapest(self.covers(&severed)).unwrap_or_default();

        // The nodes that go in any case count neither as slow nor as sound.
        let others = self.nodes.len() - unavoidable.len();
        let other_hosts = self.hosts(self.nodes.keys()) - self.hosts(&unavoidable);
        let is_minority = |cover: &Nodes| {
            // A cluster on one or two hosts has no minority of hosts.
            if other_hosts <= 2 {
                return 2 * cover.len().saturating_sub(unavoidable.len()) <= others;
            }
            2 * self.hosts(cover).saturating_sub(self.hosts(&unavoidable)) < other_hosts
        };

        for tolerance in [Tolerance::None, Tolerance::Delay, Tolerance::Loss] {
            let links = self.links_beyond(tolerance);
            if links == severed {
                return Choice { excluded: unavoidable, tolerance };
            }

            let mut covers = self.covers(&links);
            covers.retain(|cover| is_minority(cover) || self.is_one_side(cover, &links));
            if let Some(excluded) = cheapest(covers) {
                return Choice { excluded, tolerance };
            }
        }
        Choice { excluded: unavoidable, tolerance: Tolerance::Overload }
    }

    fn links_beyond(&self, tolerance: Tolerance) -> Vec<[NodeId; 2]> {
        self.links.iter().filter(|link| !tolerance.includes(link.fault)).map(ends).collect()
    }

    fn covers(&self, links: &[[NodeId; 2]]) -> BTreeSet<Nodes> {
        let mut seeds = vec![self.select(|node| node.is_excluded)];

        // A host or domain that covers all links has an end of the first.
        for end in self.traits(links.first().into_iter().flatten()) {
            seeds.push(self.select(|node| node.host == end.host));
            seeds.extend(self.domains_of(end));
        }
        FaultGraph::new(links).minimal_covers(&seeds)
    }

    /// Whether the nodes lie in one domain, and every link crosses its border.
    fn is_one_side(&self, cover: &Nodes, links: &[[NodeId; 2]]) -> bool {
        self.traits(cover.first()).flat_map(|node| self.domains_of(node)).any(|domain| {
            cover.is_subset(&domain)
                && links.iter().all(|[one, other]| domain.contains(one) != domain.contains(other))
        })
    }

    fn domains_of(&self, node: &NodeTraits) -> Vec<Nodes> {
        let members =
            |(level, label): (&Level, &String)| self.select(|other| other.location.get(level) == Some(label));
        node.location.iter().map(members).collect()
    }

    fn cost(&self, cover: &Nodes) -> ExclusionCost {
        let count = |test: fn(&NodeTraits) -> bool| self.traits(cover).filter(|node| test(node)).count();
        let data_nodes = self.select(|node| node.serves_data);
        let undrained = self.select(|node| node.serves_data && !node.is_drained);
        let mut blaming =
            self.links.iter().filter(|link| link.fault.blames_peer() && data_nodes.contains(&link.reporter));

        ExclusionCost {
            keeps_blamed_node: blaming.any(|link| !cover.contains(&link.peer)),
            unserved_pgs: (self.unserved_without)(cover),
            undrained_hosts: self.hosts(cover.intersection(&undrained)),
            data_hosts: self.hosts(cover.intersection(&data_nodes)),
            hosts: self.hosts(cover),
            nodes: cover.len(),
            newly_excluded: count(|node| !node.is_excluded),
            without_history: count(|node| !node.has_history),
            voters: count(|node| node.is_voter),
            has_leader: count(|node| node.is_leader) > 0,
            numbers: Reverse(cover.clone()),
        }
    }

    fn select(&self, test: impl Fn(&NodeTraits) -> bool) -> Nodes {
        self.nodes.iter().filter(|(_, node)| test(node)).map(|(id, _)| *id).collect()
    }

    fn traits<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeId>) -> impl Iterator<Item = &NodeTraits> {
        nodes.into_iter().filter_map(|node| self.nodes.get(node))
    }

    fn hosts<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeId>) -> usize {
        self.traits(nodes).map(|node| &node.host).collect::<BTreeSet<_>>().len()
    }
}

#[cfg(test)]
mod tests;
