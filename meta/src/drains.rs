//! What a drained node or disk has yet to give away. Everything that calls one "drained" asks here, and not for the order that was given.

use crate::txn::counted;
use crate::txn::disks::slices_of;
use crate::view::View;
use placement::DrainScope;
use placement::layout::Weight;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use wire::{DiskUuid, NodeId, PgId};

/// The number of placement groups on a node.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct PgCounts {
    /// The number of placement groups whose primary is on the node, including those that it is about to hand over.
    pub primaries: usize,
    /// The number of placement groups of which the node has a copy, or is to get one.
    pub copies: usize,
}

impl PgCounts {
    pub fn of_node(view: &View, node: NodeId) -> Self {
        let is_led_here = |pg: &&PgId| {
            let Some(record) = view.pgs().get(pg).map(|entry| &entry.record) else { return false };
            let is_handing_over = record.primary.is_none() && record.primary_session.is_some();
            let primary = if is_handing_over { record.acting.first().copied() } else { record.primary };
            primary.and_then(|slice| view.home(slice)).is_some_and(|home| home.node == node)
        };

        let pgs = view.pgs_of_node(node);
        Self { primaries: pgs.iter().filter(is_led_here).count(), copies: pgs.len() }
    }
}

impl fmt::Display for PgCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let primaries = counted(self.primaries, "primary", "primaries");
        write!(f, "{primaries} and {}", counted(self.copies, "copy", "copies"))
    }
}

/// What a node still has of that which it is drained of. `None` if that is nothing, or if it has no drain.
pub fn left_on_node(view: &View, node: NodeId) -> Option<PgCounts> {
    let scope = view.drains().get(&node)?.scope;
    let counts = PgCounts::of_node(view, node);
    let left = match scope {
        DrainScope::Primaries => PgCounts { copies: 0, ..counts },
        DrainScope::Everything => counts,
    };
    (left != PgCounts::default()).then_some(left)
}

/// The copies that a disk has, or is to get.
pub fn copies_on_disk(view: &View, disk: DiskUuid) -> usize {
    slices_of(view, disk).flat_map(|slice| view.pgs_of_slice(slice)).count()
}

/// The nodes and disks that still have some of what they are drained of, for a caller that does not read the PGs itself.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Draining {
    pub nodes: BTreeSet<NodeId>,
    pub disks: BTreeSet<DiskUuid>,
}

impl Draining {
    pub fn of(view: &View) -> Self {
        let nodes = view.drains().keys().copied();
        let disks = view.layout.disks.iter().filter(|(_, traits)| traits.weight == Weight::NONE);
        Self {
            nodes: nodes.filter(|node| left_on_node(view, *node).is_some()).collect(),
            disks: disks.map(|(disk, _)| *disk).filter(|disk| copies_on_disk(view, *disk) > 0).collect(),
        }
    }
}
