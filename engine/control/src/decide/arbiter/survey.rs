//! Puts to `choice` what the map says of the nodes and their PGs.

use super::choice::{Choice, NetworkSituation, NodeTraits, ends};
use super::cover::Nodes;
use super::flapping::LostLeases;
use crate::view::View;
use meta::pg::may_serve;
use placement::connectivity::{FaultyLink, NetworkVerdict};
use placement::{Node, PgRecord, Pool};
use wire::{NodeId, SliceId};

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
            let stopped = sample.iter().filter(|(pool, record)| !self.serves_without(pool, record, excluded));
            let stale = sample.iter().filter(|(pool, record)| {
                !pool.scheme().suffice(record, |slice| self.remains(slice, excluded))
            });
            stopped.count() + stale.count()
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

        sample.retain(|(pool, record)| self.serves_without(pool, record, &Nodes::new()));
        sample
    }

    fn serves_without(&self, pool: &Pool, record: &PgRecord, excluded: &Nodes) -> bool {
        let members = record.slices().into_iter().filter(|slice| self.remains(*slice, excluded));
        may_serve(&Vec::from_iter(members), record, pool)
    }

    fn remains(&self, slice: SliceId, excluded: &Nodes) -> bool {
        self.view.serves(slice) && self.view.home(slice).is_some_and(|home| !excluded.contains(&home.node))
    }
}
