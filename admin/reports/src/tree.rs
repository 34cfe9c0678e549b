//! The cluster's hardware as a tree of sites, rooms, racks, hosts and disks.

use admin_cluster::disk_status::DiskStatus;
use admin_cluster::state::ClusterState;
use meta::drains::left_on_node;
use placement::Node;
use placement::layout::Level;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use wire::{DiskUuid, NodeId};

/// A site, room, rack, host or disk, with totals over all the disks in it.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Branch {
    /// One of `site`, `room`, `rack`, `host` and `disk`.
    pub kind: &'static str,
    /// The label of a site, room or rack, the name of a host, or the path of a disk.
    pub name: String,
    /// The ID of the node. Set only for hosts and disks.
    pub node: Option<NodeId>,
    /// The UUID of a disk. Null for other kinds.
    pub disk: Option<DiskUuid>,
    /// The class of a disk, if it has one.
    pub class: Option<String>,
    /// The weight of a disk. Null for other kinds.
    pub weight: Option<f64>,
    /// The UUID of the SSD in front of a disk, if there is one.
    pub behind: Option<DiskUuid>,
    /// The capacity, in bytes.
    pub size_bytes: u64,
    /// The used space, in bytes.
    pub used_bytes: u64,
    /// The number of copies and shards of placement groups.
    pub pgs: usize,
    /// The state as text for a person, such as `up` or `partly down`.
    pub state: String,
    /// The branches one level down. Empty for a disk.
    pub children: Vec<Branch>,
}

impl Branch {
    fn group(kind: &'static str, name: &str, state: &str, children: Vec<Self>) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            node: None,
            disk: None,
            class: None,
            weight: None,
            behind: None,
            size_bytes: children.iter().map(|child| child.size_bytes).sum(),
            used_bytes: children.iter().map(|child| child.used_bytes).sum(),
            pgs: children.iter().map(|child| child.pgs).sum(),
            state: state.to_owned(),
            children,
        }
    }

    fn for_host(state: &ClusterState, disks: &[DiskStatus], node: &Node) -> Self {
        let node_disks = disks.iter().filter(|disk| disk.node == node.id);
        let children = node_disks.map(|disk| Self::for_disk(state, disk)).collect();
        Self { node: Some(node.id), ..Self::group("host", &node.host, group_state(state, &[node]), children) }
    }

    fn for_disk(state: &ClusterState, disk: &DiskStatus) -> Self {
        Self {
            kind: "disk",
            name: disk.path.clone(),
            node: Some(disk.node),
            disk: Some(disk.disk),
            class: disk.class.clone(),
            weight: Some(disk.weight),
            behind: disk.behind,
            size_bytes: disk.size_bytes,
            used_bytes: disk.used_bytes,
            pgs: state.copies_on(disk.disk),
            state: disk.state(),
            children: Vec::new(),
        }
    }
}

/// Returns the roots of the tree. Hosts without a label for some level are listed after the domains of that level.
pub fn tree(state: &ClusterState) -> Vec<Branch> {
    let nodes: Vec<&Node> = state.view.nodes().values().collect();
    group_nodes(state, &state.disks(), &nodes, &Level::ALL)
}

/// Groups nodes by the last of `levels`, which is the largest, and each group by the remaining levels.
fn group_nodes(state: &ClusterState, disks: &[DiskStatus], nodes: &[&Node], levels: &[Level]) -> Vec<Branch> {
    let Some((level, lower_levels)) = levels.split_last() else {
        return nodes.iter().map(|node| Branch::for_host(state, disks, node)).collect();
    };

    let mut nodes_by_label: BTreeMap<&String, Vec<&Node>> = BTreeMap::new();
    let mut unlabelled = Vec::new();
    for &node in nodes {
        match state.view.layout.nodes.get(&node.id).and_then(|location| location.get(level)) {
            Some(label) => nodes_by_label.entry(label).or_default().push(node),
            None => unlabelled.push(node),
        }
    }

    let mut branches = Vec::new();
    for (label, members) in nodes_by_label {
        let children = group_nodes(state, disks, &members, lower_levels);
        branches.push(Branch::group(level.word(), label, group_state(state, &members), children));
    }
    branches.extend(group_nodes(state, disks, &unlabelled, lower_levels));
    branches
}

fn group_state(state: &ClusterState, nodes: &[&Node]) -> &'static str {
    let is_drained = nodes.iter().all(|node| state.view.drains().contains_key(&node.id));
    let is_draining = nodes.iter().any(|node| left_on_node(&state.view, node.id).is_some());
    let up_count = nodes.iter().filter(|node| state.is_up(node.id)).count();

    if up_count == 0 {
        if is_drained && !is_draining { "DOWN, drained" } else { "DOWN" }
    } else if up_count < nodes.len() {
        "partly down"
    } else if nodes.iter().all(|node| state.view.connectivity.is_excluded(node.id)) {
        "up, EXCLUDED"
    } else if is_drained && is_draining {
        "up, draining"
    } else if is_drained {
        "up, drained"
    } else {
        "up"
    }
}
