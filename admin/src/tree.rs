//! The hardware as one tree: sites, rooms, racks, hosts, disks.

use crate::disk_status::DiskStatus;
use crate::state::ClusterState;
use placement::Node;
use placement::layout::Level;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use wire::{DiskUuid, NodeId};

/// A part of the tree, with the sums of all that is in it.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct Branch {
    /// `site`, `room`, `rack`, `host` or `disk`.
    pub kind: &'static str,
    /// Its label, host name or path.
    pub name: String,
    /// The node of a host or a disk.
    pub node: Option<NodeId>,
    /// A disk's identity.
    pub disk: Option<DiskUuid>,
    /// A disk's class.
    pub class: Option<String>,
    /// A disk's weight.
    pub weight: Option<f64>,
    /// The SSD in front of a disk.
    pub behind: Option<DiskUuid>,
    /// Bytes that it can hold.
    pub size_bytes: u64,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Copies and shards of PGs.
    pub pgs: usize,
    /// For people.
    pub state: String,
    /// What is in it.
    pub children: Vec<Branch>,
}

impl Branch {
    fn around(kind: &'static str, name: &str, state: &str, children: Vec<Self>) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            size_bytes: children.iter().map(|child| child.size_bytes).sum(),
            used_bytes: children.iter().map(|child| child.used_bytes).sum(),
            pgs: children.iter().map(|child| child.pgs).sum(),
            state: state.to_owned(),
            children,
            ..Self::default()
        }
    }
}

/// The tree's roots. Hosts that lack a label stand beside the domains of that level.
pub fn tree(current: &ClusterState) -> Vec<Branch> {
    below(current, &current.disks(), current.view.nodes().values().collect(), &Level::ALL)
}

fn below(current: &ClusterState, disks: &[DiskStatus], nodes: Vec<&Node>, levels: &[Level]) -> Vec<Branch> {
    let Some((level, smaller)) = levels.split_last() else {
        return nodes.into_iter().map(|node| host(current, disks, node)).collect();
    };
    let mut domains: BTreeMap<Option<&String>, Vec<&Node>> = BTreeMap::new();
    for node in nodes {
        let label = current.view.layout.nodes.get(&node.id).and_then(|location| location.get(level));
        domains.entry(label).or_default().push(node);
    }
    let bare = below(current, disks, domains.remove(&None).unwrap_or_default(), smaller);
    let labelled = domains.into_iter().map(|(label, nodes)| {
        let state = state(current, &nodes);
        Branch::around(
            level.word(),
            label.map_or("", |label| label),
            state,
            below(current, disks, nodes, smaller),
        )
    });
    labelled.chain(bare).collect()
}

fn state(current: &ClusterState, nodes: &[&Node]) -> &'static str {
    let is_drained = nodes.iter().all(|node| current.view.drains().contains_key(&node.id));
    match nodes.iter().filter(|node| current.is_up(node.id)).count() {
        0 if is_drained => "DOWN, drained",
        0 => "DOWN",
        up if up < nodes.len() => "partly down",
        _ if is_drained => "up, drained",
        _ => "up",
    }
}

fn host(current: &ClusterState, disks: &[DiskStatus], node: &Node) -> Branch {
    let leaves = disks.iter().filter(|disk| disk.node == node.id).map(|disk| Branch {
        kind: "disk",
        name: disk.path.clone(),
        node: Some(node.id),
        disk: Some(disk.disk),
        class: disk.class.clone(),
        weight: Some(disk.weight),
        behind: disk.behind,
        size_bytes: disk.size_bytes,
        used_bytes: disk.used_bytes,
        pgs: current.copies_on(disk.disk),
        state: disk.state(),
        children: Vec::new(),
    });
    Branch {
        node: Some(node.id),
        ..Branch::around("host", &node.host, state(current, &[node]), leaves.collect())
    }
}
