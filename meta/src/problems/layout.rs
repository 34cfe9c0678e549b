//! Labels and classes that probably do not have the effect which their owner expects.

use super::{Problem, ProblemKind, Scope, Subject};
use crate::txn::layout::HARD_DISKS;
use crate::txn::{listed, plural};
use crate::view::View;
use placement::layout::{Layout, Level, Spread};
use placement::{Pool, Topology};
use std::collections::{BTreeMap, BTreeSet};
use wire::NodeId;

/// Notes on the disks and hosts that pools leave unused, and on pools that mix hard disks with faster ones.
pub fn of_layout(view: &View) -> Vec<Problem> {
    let topology = view.topology();
    let pools: Vec<&Pool> = view.pools().values().filter(|pool| !pool.removing).collect();
    let spreads: Vec<Spread> = pools.iter().map(|pool| topology.spread(pool.id)).collect();

    let mut notes = partial_label_notes(&view.layout, Level::Rack, Level::Room);
    notes.extend(partial_label_notes(&view.layout, Level::Rack, Level::Site));
    notes.extend(partial_label_notes(&view.layout, Level::Room, Level::Site));

    for class in topology.classes() {
        if !spreads.is_empty() && !spreads.iter().any(|spread| spread.takes(Some(class))) {
            notes.push(unused_class(class));
        }
    }

    for level in Level::ALL {
        notes.extend(unlabelled_nodes_note(&topology, &spreads, level));
    }

    for (pool, spread) in pools.iter().zip(&spreads) {
        if spread.classes.len() > 1 && spread.takes(Some(HARD_DISKS)) && spread.primary_class.is_none() {
            let what = "mixes hard disks with others: its writes wait for the hard disks";
            notes.push(Problem::of_pool(
                ProblemKind::ClassesMixed,
                pool,
                what,
                "unless that is intended, give it one class",
            ));
        }
    }
    notes
}

/// Notes on the domains of the level `inner` in which only some nodes have a label for `outer`. Such a layout is not refused,
/// because hosts are labelled one by one.
fn partial_label_notes(layout: &Layout, inner: Level, outer: Level) -> Vec<Problem> {
    let mut outer_labels: BTreeMap<&String, &String> = BTreeMap::new();
    let mut unlabelled_nodes: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for (node, location) in &layout.nodes {
        let Some(inner_label) = location.get(&inner) else { continue };
        if let Some(outer_label) = location.get(&outer) {
            outer_labels.entry(inner_label).or_insert(outer_label);
        } else {
            unlabelled_nodes.entry(inner_label).or_default().push(node.to_string());
        }
    }

    let mut notes = Vec::new();
    for (inner_label, nodes) in unlabelled_nodes {
        let Some(outer_label) = outer_labels.get(inner_label) else { continue };
        let sentence = format!(
            "only a part of {inner} {inner_label} stands in {outer} {outer_label}, so maintenance and pools \
             leave the rest out of that {outer}"
        );
        let remedy = format!("`drystone node set {} --{outer} {outer_label}` ends that", nodes.join(" "));
        notes.push(Problem::new(ProblemKind::LabelMissing, Subject::cluster(), sentence, remedy));
    }
    notes
}

/// A note on the nodes that some pool would use if they had a label for `level`.
fn unlabelled_nodes_note(topology: &Topology, spreads: &[Spread], level: Level) -> Option<Problem> {
    let unlabelled = topology.only(|spot| topology.label(spot, level).is_none());

    let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
    for spot in unlabelled.spots() {
        let class = topology.class(spot);
        if spreads.iter().any(|spread| spread.level == Some(level) && spread.takes(class)) {
            nodes.insert(spot.node);
        }
    }

    let first = nodes.first()?;
    let sentence = format!(
        "{} {} no {level}, and will get no data of the pools that spread over {level}s",
        listed(&Vec::from_iter(&nodes), "node", "nodes"),
        plural(nodes.len(), "has", "have")
    );
    let remedy = format!("`drystone node set {first} --{level} LABEL` gives it one");
    Some(Problem::new(ProblemKind::LabelMissing, Subject::cluster(), sentence, remedy))
}

pub fn unused_class(class: &str) -> Problem {
    let sentence = format!("no pool uses the disks of the class {class}");
    let remedy = format!("`drystone pool create NAME --class {class}` makes one");
    Problem::new(ProblemKind::ClassUnused, Subject::new(Scope::Cluster, class), sentence, remedy)
}
