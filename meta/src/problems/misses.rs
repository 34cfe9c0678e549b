//! Nodes and leaders that clients miss. One client's word makes the client the subject, as either end may be at fault.

use super::limits::MORE_FILES;
use super::network::what_to_check;
use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::client_misses::summarize;
use crate::names::{name_of, node_name};
use crate::txn::some_of;
use crate::view::View;
use placement::connectivity::LinkFault;
use placement::stalls::{ClientMiss, MissTarget, Reporter};
use std::collections::BTreeMap;
use wire::NodeId;

pub(super) fn check(&Facts { view, .. }: &Facts) -> Vec<Problem> {
    let current = view.troubles().client_misses().filter(|it| is_current(view, &it.miss.target));
    let misses = summarize(current.map(|it| (&it.reporter, &it.miss)));

    let mut problems = Vec::from_iter(misses.iter().map(|miss| of_client(view, miss)));
    problems.extend(unreachable_nodes(view, &misses));
    problems
}

/// Clients also report the hosts that a leader has left, and hear late of a node's end.
fn is_current(view: &View, target: &MissTarget) -> bool {
    match target {
        MissTarget::Cluster => true,
        MissTarget::Node { node } => view.takes_part(*node),
        MissTarget::Leader { volume, host } => {
            view.files.leaders.get(volume).is_some_and(|leader| leader.host == *host)
        }
    }
}

/// Whether primaries leave a node for its clients' sake.
fn is_avoided(view: &View, node: NodeId) -> bool {
    view.troubles().missed_nodes().contains_key(&node)
}

fn host_name(reporter: &Reporter) -> String {
    if reporter.host.is_empty() { reporter.address.to_string() } else { reporter.host.clone() }
}

/// What to do about a client's faulty link, which may lead to a node.
fn remedy_for(view: &View, node: Option<NodeId>, fault: LinkFault) -> &'static str {
    let is_exhausted = node.is_some_and(|node| view.connectivity.lacks_descriptors(node));
    if is_exhausted { MORE_FILES } else { what_to_check(fault) }
}

fn of_client(view: &View, ClientMiss { reporter, miss }: &ClientMiss) -> Problem {
    let fault = miss.fault;
    let what = match &miss.target {
        MissTarget::Cluster => format!("its link to most nodes {fault}"),
        MissTarget::Node { node } if is_avoided(view, *node) => format!(
            "its link to {} {fault}. Until its probes are good again, other members are the primaries where they can be",
            node_name(view, *node)
        ),
        MissTarget::Node { node } => format!("its link to {} {fault}", node_name(view, *node)),
        MissTarget::Leader { volume, host } => format!(
            "its link to the leader of {} on {host} {fault}. The leader moves if another service is better reached",
            name_of(view, *volume)
        ),
    };
    let kind = match (&miss.target, fault) {
        (MissTarget::Cluster, LinkFault::Late { .. }) => ProblemKind::ClientDistant,
        (MissTarget::Cluster, _) => ProblemKind::ClientIsolated,
        _ => ProblemKind::ClientLinkFaulty,
    };

    let host = host_name(reporter);
    let sentence = format!("host {host} ({}): {what}", reporter.address);
    let (subject, sentence) = match &reporter.restricted_key {
        Some(key) => (Subject::new(Scope::Key, key), format!("key {key} reports from {sentence}")),
        None => (Subject::new(Scope::Client, host), sentence),
    };

    let mut problem = Problem::new(kind, subject, sentence, remedy_for(view, miss.target.node(), fault));
    problem.stalled_images.extend(miss.target.volume());
    for own in view.nodes().values().filter(|node| node.control.ip() == reporter.address) {
        for cause in [ProblemKind::NodeExcluded, ProblemKind::NodeUnreachable, ProblemKind::NodeDown] {
            problem = problem.caused_by(cause, Scope::Node(own.id));
        }
    }
    match miss.target.node() {
        Some(node) => problem.caused_by(ProblemKind::NodeUnreachable, Scope::Node(node)),
        None => problem,
    }
}

/// The nodes that several hosts miss. If nodes report a faulty link of it too, the leader's verdict says which side is to blame.
fn unreachable_nodes(view: &View, misses: &[ClientMiss]) -> Vec<Problem> {
    let mut by_node: BTreeMap<NodeId, Vec<&ClientMiss>> = BTreeMap::new();
    for entry in misses.iter().filter(|entry| entry.reporter.restricted_key.is_none()) {
        if let Some(node) = entry.miss.target.node() {
            by_node.entry(node).or_default().push(entry);
        }
    }

    let mut problems = Vec::new();
    for (node, entries) in by_node {
        let [first, _, ..] = entries.as_slice() else { continue };
        if view.nodes().keys().any(|peer| view.connectivity.fault_between(node, *peer).is_some()) {
            continue;
        }

        let hosts = Vec::from_iter(entries.iter().map(|entry| host_name(&entry.reporter)));
        let sentence =
            format!("{} has faulty links to the clients on {}", node_name(view, node), some_of(&hosts));
        let remedy = remedy_for(view, Some(node), first.miss.fault);
        problems.push(Problem::new(
            ProblemKind::NodeUnreachable,
            Subject::node(view, node),
            sentence,
            remedy,
        ));
    }
    problems
}
