//! Nodes that are down, drained or short of memory, and the flags and versions of all.

use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::domains::{DownDomain, down_domains};
use crate::drains::left_on_node;
use crate::names::node_name;
use crate::outlook::recovery_outlook;
use crate::txn::{format_bytes, format_seconds, some_of};
use crate::view::View;
use placement::{Drain, DrainScope, Memory, Node, NodeStats};
use wire::NodeId;

pub(super) fn check(&Facts { view, reports, .. }: &Facts) -> Vec<Problem> {
    let mut problems = Vec::from_iter(down_domains(view).iter().map(down_domain));
    problems.extend(view.nodes().values().flat_map(|node| faults(view, node)));
    problems.extend(view.drains().iter().map(|(node, drain)| drained(view, *node, drain)));
    problems.extend(reports.0.iter().filter_map(|(node, report)| memory_shortage(view, *node, report)));
    problems.extend(mixed_versions(view));
    problems.extend(without_io_uring(reports.0.iter().filter(|(_, report)| report.lacks_io_uring)));

    for (flag, _) in view.settings().flags().into_iter().filter(|(_, is_set)| *is_set) {
        let remedy = format!("`drystone unset {flag}` clears it");
        problems.push(Problem::new(
            ProblemKind::FlagSet,
            Subject::new(Scope::Cluster, flag),
            format!("{flag} is set"),
            remedy,
        ));
    }
    problems
}

/// This is not a part of `check`, because it reads the records of all of a node's placement groups.
pub(super) fn down(view: &View, node: NodeId) -> Option<Problem> {
    if view.live().contains_key(&node) {
        return None;
    }

    let sentence = format!("{} is down: {}", node_name(view, node), recovery_outlook(view, node));
    let remedy = if view.connectivity.is_excluded(node) {
        "repair its network first: it may be running, and unable to keep its lease".to_owned()
    } else {
        format!("start node {node}, or see `drystone explain node {node}` if it is lost for good")
    };

    let problem = Problem::new(ProblemKind::NodeDown, Subject::node(view, node), sentence, remedy)
        .caused_by(ProblemKind::NodeExcluded, Scope::Node(node));
    match down_domains(view).iter().find(|domain| domain.nodes.contains(&node)) {
        Some(domain) => Some(problem.caused_by(ProblemKind::DomainDown, scope_of(domain))),
        None => Some(problem),
    }
}

fn scope_of(domain: &DownDomain) -> Scope {
    domain.nodes.first().copied().map_or(Scope::Cluster, Scope::Domain)
}

fn down_domain(domain: &DownDomain) -> Problem {
    let name = format!("{} {}", domain.level, domain.label);
    let nodes = some_of(&domain.nodes);
    let sentence =
        format!("{name} is down, with nodes {nodes}. Their data is not re-replicated while all of them are");
    let remedy = "start them, or `drystone node rm` those that are lost";
    Problem::new(ProblemKind::DomainDown, Subject::new(scope_of(domain), name), sentence, remedy)
}

/// The problems that a node has registered itself.
fn faults(view: &View, node: &Node) -> impl Iterator<Item = Problem> {
    node.problems.iter().map(|fault| {
        let sentence = format!("{} has a problem: {fault}", node_name(view, node.id));
        Problem::new(ProblemKind::NodeFault, Subject::node(view, node.id), sentence, "its log says more")
    })
}

fn drained(view: &View, node: NodeId, drain: &Drain) -> Problem {
    let scope = match drain.scope {
        DrainScope::Primaries => "its primaries",
        DrainScope::Everything => "its primaries and copies",
    };
    let maintenance = match drain.downtime_s {
        Some(seconds) => format!(", for maintenance of up to {}", format_seconds(seconds)),
        None => String::new(),
    };

    let name = node_name(view, node);
    let sentence = match left_on_node(view, node) {
        Some(left) => format!("{name} is being drained of {scope}{maintenance}, with {left} to go"),
        None => format!("{name} is drained of {scope}{maintenance}"),
    };
    let remedy = format!("`drystone node undrain {node}` puts it back into service");
    Problem::new(ProblemKind::NodeDrained, Subject::node(view, node), sentence, remedy)
}

/// A memory budget that does not hold the index and all block maps.
fn memory_shortage(view: &View, node: NodeId, report: &NodeStats) -> Option<Problem> {
    let memory: Memory = report.slices.values().filter_map(|stat| stat.memory).sum();
    if memory.budget_bytes == 0 || (memory.percent() >= 100 && !memory.is_exceeded()) {
        return None;
    }

    let kind = if memory.is_exceeded() { ProblemKind::MemoryExceeded } else { ProblemKind::MemoryShort };
    let effect = if memory.is_exceeded() {
        format!("its index alone takes {}, and next to no block map fits", format_bytes(memory.index_bytes))
    } else {
        format!("{}% of its block maps fit, and reads of the rest read the drive twice", memory.percent())
    };

    let budget = format_bytes(memory.budget_bytes);
    let sentence = format!("{} has {budget} of memory for its data: {effect}", node_name(view, node));
    let remedy = format!("raise node.memory: all would take {}", format_bytes(memory.needed_bytes()));
    Some(Problem::new(kind, Subject::node(view, node), sentence, remedy))
}

fn mixed_versions(view: &View) -> Option<Problem> {
    let sentence = crate::versions::mixed(view)?;
    Some(Problem::new(ProblemKind::MixedVersions, Subject::cluster(), sentence, "finish the upgrade"))
}

fn without_io_uring<'a>(reports: impl Iterator<Item = (&'a NodeId, &'a NodeStats)>) -> Option<Problem> {
    let nodes = Vec::from_iter(reports.map(|(node, _)| *node));
    let subject = match nodes.as_slice() {
        [] => return None,
        [node] => format!("node {node} runs"),
        several => format!("nodes {} run", some_of(several)),
    };

    let sentence =
        format!("{subject} without io_uring, so small operations take up to three times the CPU time");
    let remedy = "`drystone doctor` on such a host tells how to allow io_uring";
    Some(Problem::new(ProblemKind::WithoutIoUring, Subject::cluster(), sentence, remedy))
}
