//! The nodes' reports on their slices and PGs.

use crate::view::View;
use placement::{NodeStats, PgRecord, PgStat, SliceStat};
use std::collections::BTreeMap;
use wire::{NodeId, OBJECT_BYTES, PgId, SliceId};

/// What the nodes report of themselves.
#[derive(Clone, Debug, Default)]
pub struct NodeReports(pub BTreeMap<NodeId, NodeStats>);

impl NodeReports {
    /// What is reported of all slices.
    pub fn slices(&self) -> impl Iterator<Item = (SliceId, &SliceStat)> {
        let named = self.0.values().flat_map(|stats| &stats.slices);
        named.filter_map(|(slice, stat)| Some((slice.parse().ok()?, stat)))
    }

    /// The latest report of a PG, of whichever epoch.
    pub fn latest(&self, pg: PgId) -> Option<&PgStat> {
        let name = pg.to_string();
        self.0.values().filter_map(|stats| stats.pgs.get(&name)).max_by_key(|stat| stat.epoch)
    }

    /// What the primary of this very record reports.
    pub fn pg(&self, pg: PgId, record: &PgRecord) -> Option<&PgStat> {
        self.latest(pg).filter(|stat| stat.epoch == record.epoch && record.primary.is_some())
    }

    /// Like [`Self::pg`], without a search through the reports of all nodes.
    pub fn of_primary(&self, view: &View, pg: PgId, record: &PgRecord) -> Option<&PgStat> {
        let node = view.home(record.primary?)?.node;
        self.0.get(&node)?.pgs.get(&pg.to_string()).filter(|stat| stat.epoch == record.epoch)
    }

    /// What a slice's node reports.
    pub fn slice(&self, node: NodeId, slice: SliceId) -> Option<&SliceStat> {
        self.0.get(&node)?.slices.get(&slice.to_string())
    }

    /// Bytes of the average object: few are written in full.
    pub fn object_bytes(&self) -> u64 {
        let mut used_bytes = 0;
        let mut objects: u64 = 0;
        for stat in self.0.values().flat_map(|stats| stats.slices.values()) {
            used_bytes += stat.used_bytes;
            objects += stat.objects;
        }
        (used_bytes / objects.max(1)).min(OBJECT_BYTES as u64)
    }
}
