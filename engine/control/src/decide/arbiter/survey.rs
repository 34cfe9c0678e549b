//! Puts to `choice` what the map says of the nodes and their PGs.

use super::choice::{Choice, NetworkSituation, NodeTraits, ends};
use super::cover::Nodes;
use super::flapping::LostLeases;
use crate::view::View;
use meta::what_if::{Fate, fate_without};
use placement::connectivity::{FaultyLink, NetworkVerdict};
use placement::{Node, PgRecord, Pool};
use wire::NodeId;

/// About this many PGs show whether a part can serve, and at least one of each pool. One that is overlooked still gets the members
/// that it needs, from `director::routing`.
const SAMPLED_PGS: usize = 256;

/// What the leader knows besides the reports.
pub(super) struct Survey<'a> {
    pub view: &'a View,
    pub lost_leases: &'a LostLeases,
    pub leader: NodeId,
    pub voters: &'a [NodeId],
}

impl Survey<'_> {
    pub(super) fn choose(&self, links: &[FaultyLink], verdict: &NetworkVerdict) -> Choice {
        let present: Nodes = self.view.live().keys().copied().chain(links.iter().flat_map(ends)).collect();
        let records = present.iter().filter_map(|node| self.view.nodes().get(node));
        let nodes = records.map(|node| (node.id, self.traits_of(node, verdict))).collect();

        let sample = self.sample_pgs();
        let unserved_without = &|excluded: &Nodes| {
            let weight = |(pool, record): &(&Pool, &PgRecord)| match self.fate_without(pool, record, excluded)
            {
                Fate::Protected | Fate::Unprotected => 0,
                Fate::Stopped => 1,
                Fate::Unreadable => 2,
            };
            sample.iter().map(weight).sum()
        };
        NetworkSituation { nodes: &nodes, links, unserved_without }.choose()
    }

    fn traits_of(&self, node: &Node, verdict: &NetworkVerdict) -> NodeTraits {
        NodeTraits {
            host: node.host.clone(),
            location: self.view.layout.nodes.get(&node.id).cloned().unwrap_or_default(),
            serves_data: self.view.live().contains_key(&node.id) && !node.disks.is_empty(),
            is_drained: self.view.drains().contains_key(&node.id),
            is_excluded: verdict.excluded.contains_key(&node.id),
            has_history: verdict.returned.contains_key(&node.id)
                || self.lost_leases.count(node.id) > 0
                || self.view.troubles().missed_nodes().contains_key(&node.id),
            lacks_descriptors: self.view.connectivity.lacks_descriptors(node.id),
            is_voter: self.voters.contains(&node.id),
            is_leader: node.id == self.leader,
        }
    }

    /// Only PGs that could serve in a sound network.
    fn sample_pgs(&self) -> Vec<(&Pool, &PgRecord)> {
        let stride = self.view.pgs().len().div_ceil(SAMPLED_PGS).max(1);
        let mut sample = Vec::new();
        for pool in self.view.pools().values().filter(|pool| !pool.removing) {
            sample.extend(
                self.view.pgs_of_pool(pool.id).step_by(stride).map(|(_, entry)| (pool, &entry.record)),
            );
        }

        sample.retain(|(pool, record)| self.fate_without(pool, record, &Nodes::new()) < Fate::Stopped);
        sample
    }

    fn fate_without(&self, pool: &Pool, record: &PgRecord, excluded: &Nodes) -> Fate {
        let goes = |slice| self.view.home(slice).is_some_and(|home| excluded.contains(&home.node));
        fate_without(self.view, pool, record, &goes)
    }
}
