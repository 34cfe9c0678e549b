//! The leader's verdict on the network between the nodes: who is excluded and why, or why that would not help.

use super::limits::MORE_FILES;
use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::names::{node_name, tcp_ports};
use crate::txn::{counted, format_seconds, some_of};
use crate::view::View;
use placement::PgRecord;
use placement::connectivity::{EVIDENCE_LINKS_MAX, Evidence, Exclusion, FaultyLink, LinkFault, LinkPath};
use std::collections::BTreeMap;
use wire::{NodeId, SliceId};

const RECOVERY_ADVICE: &str =
    "recovery may be filling the links: `drystone set recovery_rate RATE` limits it";

pub(super) fn check(&Facts { view, .. }: &Facts) -> Vec<Problem> {
    let verdict = view.connectivity.verdict();
    let mut problems = Vec::from_iter(excluded_domain(view));
    problems.extend(verdict.excluded.iter().map(|(node, exclusion)| excluded_node(view, *node, exclusion)));
    problems.extend(partition(view));

    if let Some(evidence) = &verdict.widespread {
        let sentence =
            format!("the network is slow between too many hosts to exclude any: {}", describe(evidence));
        let advice = "check the switches that they share, and their load: `drystone status --links`";
        let remedy = if is_recovering(view) {
            format!("{RECOVERY_ADVICE}. Otherwise {advice}")
        } else {
            advice.to_owned()
        };
        problems.push(Problem::new(ProblemKind::NetworkDegraded, Subject::cluster(), sentence, remedy));
    }
    problems
}

/// What usually causes a fault.
pub(super) fn what_to_check(fault: LinkFault) -> &'static str {
    match fault {
        LinkFault::Silent => "check cables, routes and firewalls",
        LinkFault::NoLargePackets { .. } => "check the MTU of cards and switch ports",
        LinkFault::Unresponsive => "check the host's load, and the MTU",
        LinkFault::Flapping | LinkFault::Lossy { .. } => "check cables, optics and the ports' error counters",
        LinkFault::Late { stalled_percent: Some(_), .. } => {
            "check whether the host swaps or is short of CPU time, and the speed of its link"
        }
        LinkFault::Late { .. } => "check routes and the load of the links",
    }
}

/// What to check, with the ports or the address of the link's far end.
fn remedy_for(view: &View, link: &FaultyLink) -> String {
    if let Some(end) =
        [link.reporter, link.peer].into_iter().find(|end| view.connectivity.lacks_descriptors(*end))
    {
        return format!("{} has run out of file descriptors: {MORE_FILES}", node_name(view, end));
    }

    let advice = what_to_check(link.fault);
    let Some(peer) = view.nodes().get(&link.peer) else { return advice.to_owned() };
    let name = node_name(view, link.peer);

    match (link.fault, link.path) {
        (LinkFault::Silent, LinkPath::Public) => {
            format!("{advice}: {name} must be reachable at {} on {}", peer.control.ip(), tcp_ports(peer))
        }
        (LinkFault::Silent, LinkPath::Cluster) => {
            format!("{advice} of the cluster network, or restart the nodes without node.cluster_network")
        }
        (LinkFault::NoLargePackets { .. }, _) => {
            format!("{advice}: `drystone status --links` names the paths")
        }
        (LinkFault::Lossy { .. } | LinkFault::Late { .. }, _) if is_recovering(view) => {
            format!("{RECOVERY_ADVICE}. If the fault outlasts the recovery, {advice}")
        }
        _ => advice.to_owned(),
    }
}

/// Whether copies are being made between nodes that take part.
fn is_recovering(view: &View) -> bool {
    let takes_part = |slice: &SliceId| view.home(*slice).is_some_and(|home| view.takes_part(home.node));
    let is_filling = |record: &PgRecord| {
        record.acting.iter().any(|slice| !record.in_sync.contains(slice) && takes_part(slice))
    };
    view.pgs().values().any(|entry| entry.record.primary.is_some() && is_filling(&entry.record))
}

fn describe(evidence: &Evidence) -> String {
    let describe_link = |link: &FaultyLink| {
        let noun = match link.path {
            LinkPath::Public => "link",
            LinkPath::Cluster => "cluster network's link",
            LinkPath::Rdma => "RDMA link",
        };
        format!("the {noun} between nodes {} and {} {}", link.reporter, link.peer, link.fault)
    };

    let text = evidence.links.iter().map(describe_link).collect::<Vec<_>>().join(", ");
    match (evidence.link_count as usize).saturating_sub(evidence.links.len()) {
        0 => text,
        more => format!("{text}, and {} faulty", counted(more, "more link is", "more links are")),
    }
}

fn excluded_node(view: &View, node: NodeId, exclusion: &Exclusion) -> Problem {
    let Exclusion { evidence, lost_leases, lacked_descriptors, .. } = exclusion;
    let mut reasons = Vec::new();
    if *lost_leases > 0 {
        reasons.push(format!("it is flapping, and has lost its lease {lost_leases} times"));
    }
    let slowness =
        evidence.links.first().filter(|link| link.peer == node).and_then(|link| match link.fault {
            LinkFault::Late { stalled_percent, .. } => stalled_percent,
            _ => None,
        });
    if *lacked_descriptors {
        reasons.push("it ran out of file descriptors, and could not connect to other nodes".to_owned());
    } else if let Some(percent) = slowness {
        reasons.push(format!("it is slow, and has answered late for {percent} % of the time"));
    } else if !evidence.links.is_empty() {
        reasons.push(describe(evidence));
    } else if reasons.is_empty() {
        // A large verdict has no room for every node's links.
        reasons.push("it has faulty links".to_owned());
    }

    let mut sentence = format!("{} is excluded: {}", node_name(view, node), reasons.join(", and "));
    if evidence.link_count == 1 && *lost_leases == 0 && slowness.is_none() && !lacked_descriptors {
        sentence += ". Either end may be at fault";
    }
    if view.connectivity.verdict().needed.contains(&node) {
        sentence += ". It still serves the PGs that would stop or have no redundancy without it";
    }

    let probation = format_seconds(exclusion.probation_ms.div_ceil(1_000));
    sentence += &if exclusion.is_on_probation {
        format!(". Its probes are good now, and it returns within {probation} if they stay so")
    } else if slowness.is_some() {
        ". It is tried again after a time without late answers, or when its node restarts".to_owned()
    } else {
        format!(". It returns once its probes have been good for {probation}")
    };

    let remedy = match evidence.links.first() {
        _ if *lacked_descriptors => MORE_FILES.to_owned(),
        Some(link) => remedy_for(view, link),
        None => what_to_check(LinkFault::Flapping).to_owned(),
    };
    let problem = Problem::new(ProblemKind::NodeExcluded, Subject::node(view, node), sentence, remedy);
    let members = domain_members(view);
    match members.first() {
        _ if *lacked_descriptors => problem.caused_by(ProblemKind::ConnectionLimit, Scope::Node(node)),
        Some(first) if members.contains(&node) => {
            problem.caused_by(ProblemKind::DomainExcluded, Scope::Domain(*first))
        }
        _ => problem,
    }
}

/// The nodes of the excluded domain.
fn domain_members(view: &View) -> Vec<NodeId> {
    let Some(domain) = &view.connectivity.verdict().domain else { return Vec::new() };
    let members =
        view.layout.nodes.iter().filter(|(_, labels)| labels.get(&domain.level) == Some(&domain.label));
    members.map(|(node, _)| *node).collect()
}

fn excluded_domain(view: &View) -> Option<Problem> {
    let domain = view.connectivity.verdict().domain.as_ref()?;
    let members = domain_members(view);
    let name = format!("{} {}", domain.level, domain.label);

    let sentence = format!(
        "{name} is excluded, with nodes {}: its links to the other nodes are faulty",
        some_of(&members)
    );
    let remedy = "repair its uplink, and it returns by itself; until then, run its clients elsewhere";
    let subject = Subject::new(Scope::Domain(*members.first()?), name);
    Some(Problem::new(ProblemKind::DomainExcluded, subject, sentence, remedy))
}

fn partition(view: &View) -> Option<Problem> {
    let pgs = view.connectivity.verdict().partitioned_pgs;
    if pgs == 0 {
        return None;
    }

    let mut cuts = BTreeMap::new();
    for (&reporter, report) in view.connectivity.reports() {
        for (&peer, measured) in report.peers.iter().filter(|(_, measured)| measured.fault.is_cut()) {
            let link = FaultyLink { reporter, peer, fault: measured.fault, path: measured.path };
            cuts.entry((reporter.min(peer), reporter.max(peer))).or_insert(link);
        }
    }
    let evidence = Evidence {
        link_count: cuts.len() as u32,
        links: cuts.into_values().take(EVIDENCE_LINKS_MAX).collect(),
    };

    let remedy = remedy_for(view, evidence.links.first()?);
    let sentence = format!(
        "the network is partitioned, and no part has enough members for {}: {}",
        counted(pgs, "PG", "PGs"),
        describe(&evidence)
    );
    Some(Problem::new(ProblemKind::NetworkPartitioned, Subject::cluster(), sentence, remedy))
}
