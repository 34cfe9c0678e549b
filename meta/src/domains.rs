//! Racks, rooms and sites: which are down as a whole, and how voters spread over them.
//!
//! A domain that is down is a power cut or a switch far more often than a loss, and to re-replicate all its data would fill and slow down the rest.
//! So its nodes are not marked out.

use crate::view::View;
use placement::layout::Level;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::NodeId;

/// A domain none of whose nodes is up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct DownDomain {
    pub level: Level,
    pub label: String,
    /// Its nodes that are not out.
    pub nodes: Vec<NodeId>,
}

/// The domains that are down, without those inside another. One host alone is only a host, and one that is out was lost before.
pub fn down_domains(view: &View) -> Vec<DownDomain> {
    domains_without(view, |node| view.live().contains_key(&node))
}

/// Like `down_domains`, for another meaning of being up.
pub fn domains_without(view: &View, is_up: impl Fn(NodeId) -> bool) -> Vec<DownDomain> {
    let mut domains: BTreeMap<(Level, &String), Vec<NodeId>> = BTreeMap::new();
    for node in view.nodes().keys() {
        if view.out().contains(node) && !is_up(*node) {
            continue;
        }
        for (level, label) in view.layout.nodes.get(node).into_iter().flatten() {
            domains.entry((*level, label)).or_default().push(*node);
        }
    }

    // The largest domains come first, so that those inside them can be left out.
    let mut found: Vec<DownDomain> = Vec::new();
    for ((level, label), nodes) in domains.into_iter().rev() {
        let hosts: BTreeSet<_> =
            nodes.iter().filter_map(|node| Some(&view.nodes().get(node)?.host)).collect();
        let is_inside = |larger: &DownDomain| nodes.iter().all(|node| larger.nodes.contains(node));
        let is_down = !nodes.iter().any(|node| is_up(*node));
        if is_down && hosts.len() > 1 && !found.iter().any(is_inside) {
            found.push(DownDomain { level, label: label.clone(), nodes });
        }
    }

    found.reverse();
    found
}

/// How many of `others` share a node's site, its room and its rack. A node without a label may share any.
pub fn crowding(view: &View, node: NodeId, others: &[NodeId]) -> [usize; 3] {
    [Level::Site, Level::Room, Level::Rack].map(|level| {
        others.iter().filter(|other| **other != node && may_share(view, level, node, **other)).count()
    })
}

fn may_share(view: &View, level: Level, one: NodeId, other: NodeId) -> bool {
    let label_of = |node: NodeId| view.layout.nodes.get(&node)?.get(&level);
    match (label_of(one), label_of(other)) {
        (Some(one), Some(other)) => one == other,
        _ => true,
    }
}

pub(crate) struct VoterSwap {
    pub old: NodeId,
    pub new: NodeId,
}

/// Finds a voter, and a candidate that shares fewer domains with the other voters than it does.
pub(crate) fn better_voter(view: &View, voters: &[NodeId], candidates: &[NodeId]) -> Option<VoterSwap> {
    if !voters.iter().all(|node| view.live().contains_key(node)) {
        return None;
    }

    let host_of = |node: &NodeId| view.nodes().get(node).map(|node| &node.host);
    for &old in voters.iter().rev() {
        // A voter that has no labels yet may be about to get them.
        if !view.layout.nodes.contains_key(&old) {
            continue;
        }

        let staying: Vec<NodeId> = voters.iter().copied().filter(|node| *node != old).collect();
        let on_other_hosts =
            candidates.iter().filter(|new| !staying.iter().any(|node| host_of(node) == host_of(new)));
        if let Some(&new) = on_other_hosts.min_by_key(|new| crowding(view, **new, &staying))
            && crowding(view, new, &staying) < crowding(view, old, &staying)
        {
            return Some(VoterSwap { old, new });
        }
    }
    None
}
