//! Racks, rooms and sites: which are down as a whole, and how voters spread over them.
//!
//! A domain that is down is a power cut or a switch far more often than a loss, and to re-replicate all its data would fill and slow down the rest.
//! So their nodes are not marked out.

use crate::view::View;
use placement::layout::Level;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::NodeId;

/// A domain none of whose nodes is up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Dark {
    /// Its kind.
    pub level: Level,
    /// Its name.
    pub label: String,
    /// Its nodes that are not out.
    pub nodes: Vec<NodeId>,
}

/// The domains that are down, without those inside another. One host alone is only a host, and one that is out was lost before.
pub fn dark(view: &View) -> Vec<Dark> {
    let mut domains: BTreeMap<(Level, &String), Vec<NodeId>> = BTreeMap::new();
    let counts = |node: &NodeId| view.live().contains_key(node) || !view.out().contains(node);
    for node in view.nodes().keys().filter(|node| counts(node)) {
        for (level, label) in view.layout.nodes.get(node).into_iter().flatten() {
            domains.entry((*level, label)).or_default().push(*node);
        }
    }
    let mut found: Vec<Dark> = Vec::new();
    for ((level, label), nodes) in domains.into_iter().rev() {
        let hosts: BTreeSet<_> =
            nodes.iter().filter_map(|node| Some(&view.nodes().get(node)?.host)).collect();
        let is_inside = |larger: &Dark| nodes.iter().all(|node| larger.nodes.contains(node));
        let is_down = !nodes.iter().any(|node| view.live().contains_key(node));
        if is_down && hosts.len() > 1 && !found.iter().any(is_inside) {
            found.push(Dark { level, label: label.clone(), nodes });
        }
    }
    found.reverse();
    found
}

/// In how many of these nodes' site, room and rack a node stands, too. One without a label may stand in any.
pub fn crowding(view: &View, node: NodeId, others: &[NodeId]) -> [usize; 3] {
    [Level::Site, Level::Room, Level::Rack].map(|level| {
        let label = |node: &NodeId| view.layout.nodes.get(node)?.get(&level);
        let may_share =
            |other: &&NodeId| label(&node).zip(label(other)).is_none_or(|(one, other)| one == other);
        others.iter().filter(|other| **other != node).filter(may_share).count()
    })
}

/// A voter, and the candidate that stands further from the other voters than it does.
pub fn better_voter(view: &View, voters: &[NodeId], candidates: &[NodeId]) -> Option<(NodeId, NodeId)> {
    if !voters.iter().all(|node| view.live().contains_key(node)) {
        return None;
    }
    let host = |node: &NodeId| view.nodes().get(node).map(|node| &node.host);
    let swap = |old: &NodeId| {
        let stay: Vec<NodeId> = voters.iter().copied().filter(|node| node != old).collect();
        let apart = candidates.iter().filter(|new| !stay.iter().any(|node| host(node) == host(new)));
        let new = *apart.min_by_key(|new| crowding(view, **new, &stay))?;
        (crowding(view, new, &stay) < crowding(view, *old, &stay)).then_some((*old, new))
    };
    // One that has no labels yet may be about to get them.
    voters.iter().rev().filter(|node| view.layout.nodes.contains_key(node)).find_map(swap)
}
