//! Probes of the nodes themselves, for what the metadata cannot tell: what a node waits for, and which peers it cannot reach.

use super::{ClusterStatus, Health};
use crate::Error;
use crate::cluster::{Cluster, DEFAULT_CONTROL_PORT, DEFAULT_HTTP_PORT};
use crate::links::{self, LinkRow, NodeLinks};
use crate::scrape::{HttpResponse, PageClient, PageError, TOKEN_VARIABLE};
use collections::SortedMap;
use placement::Node;
use reactor::backend::{LinkLoss, LinkState};
use std::net::{SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::time::Duration;
use support_os::process::parallel_map;
use wire::NodeId;
use wire::pages::{HEALTHY, UNREGISTERED};

/// The longest wait for one node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many nodes are probed, all in parallel. Further nodes are skipped.
const TARGETS_MAX: usize = 128;
/// How many findings are returned.
const FINDINGS_MAX: usize = 10;

/// Probes the targets in parallel, and returns the first findings.
pub fn probe_all<T: Sync>(targets: &[T], probe: impl Fn(&T) -> Vec<String> + Sync) -> Vec<String> {
    let targets = targets.get(..TARGETS_MAX).unwrap_or(targets);
    parallel_map(targets, TARGETS_MAX, probe).into_iter().flatten().take(FINDINGS_MAX).collect()
}

/// Asks the node at this HTTP address what it waits for. A node that does not answer gives no reason.
pub fn wait_reason(reader: &PageClient, http: SocketAddr) -> Option<String> {
    let response = reader.get(http, "/healthz", PROBE_TIMEOUT).ok()?;
    parse_wait_reason(&response)
}

fn parse_wait_reason(response: &HttpResponse) -> Option<String> {
    // Another program may have the port, so both the status code and the first line must be a node's.
    let page = [HEALTHY, UNREGISTERED].into_iter().find(|(code, _)| *code == response.code)?;
    let (_, first_line) = page;
    let details = response.body.strip_prefix(first_line)?;

    match details.lines().next() {
        Some(line) => Some(line.replace(char::is_control, " ")),
        None if page == UNREGISTERED => Some(format!(
            "not registered (a node that has a metrics token says why only if {TOKEN_VARIABLE} names it)"
        )),
        None => None,
    }
}

fn firewall_finding(source: &str, target: &Node, address: SocketAddr, reason: &str) -> String {
    let Node { id, host, .. } = target;
    if target.cluster_network.as_ref().is_some_and(|network| network.cores.contains(&address)) {
        return format!(
            "{source} cannot reach node {id} ({host}) at {address} ({reason}): check the links and firewalls of the \
             cluster network, or restart the nodes without node.cluster_network"
        );
    }

    let control_port = target.control.port();
    let data_ports = match target.cores.as_slice() {
        [first, .., last] => format!("{} to {}", first.port(), last.port()),
        [only] => only.port().to_string(),
        [] => address.port().to_string(),
    };

    format!(
        "{source} cannot reach node {id} ({host}) at {address} ({reason}): a firewall must let TCP ports \
         {control_port} and {data_ports} through"
    )
}

/// Connects to each port of a node, and describes the first that this host cannot reach.
fn probe_ports(node: &Node) -> Option<String> {
    for address in std::iter::once(&node.control).chain(&node.cores) {
        if let Err(error) = TcpStream::connect_timeout(address, PROBE_TIMEOUT) {
            return Some(firewall_finding("this host", node, *address, &error.to_string()));
        }
    }
    None
}

/// Describes the nodes that have a port which this host cannot reach.
pub fn unreachable(nodes: &[Node]) -> Vec<String> {
    probe_all(nodes, |node| Vec::from_iter(probe_ports(node)))
}

/// A node of a cluster that does not answer.
#[derive(Clone)]
pub(super) struct ProbeTarget {
    name: String,
    control: SocketAddr,
    http: Option<SocketAddr>,
}

impl ProbeTarget {
    pub fn of(node: &Node) -> Self {
        Self {
            name: format!("{} at {}", node_name(node), node.control),
            control: node.control,
            http: node.http,
        }
    }

    /// Without the node's record, its pages are known only if it has the default ports.
    pub fn at(control: SocketAddr) -> Self {
        let has_default_ports = control.port() == DEFAULT_CONTROL_PORT;
        let http = has_default_ports.then(|| SocketAddr::new(control.ip(), DEFAULT_HTTP_PORT));
        Self { name: format!("the node at {control}"), control, http }
    }

    fn probe(&self, reader: &PageClient) -> NodeFinding {
        let name = &self.name;
        if let Err(error) = TcpStream::connect_timeout(&self.control, PROBE_TIMEOUT) {
            return NodeFinding::Silent(format!("{name} does not answer: {error}"));
        }

        match self.http.map(|http| reader.get(http, "/healthz", PROBE_TIMEOUT)) {
            None => NodeFinding::Running(format!("{name} accepts connections")),
            Some(Ok(response)) => NodeFinding::Running(match parse_wait_reason(&response) {
                Some(reason) => format!("{name} runs, and is {reason}"),
                None => format!("{name} runs"),
            }),
            Some(Err(_)) => NodeFinding::Silent(format!(
                "{name} accepts connections, but its health page does not answer: it may hang"
            )),
        }
    }
}

/// Silent nodes sort first, because they are what a person has to look at.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum NodeFinding {
    Silent(String),
    Running(String),
}

/// Describes the state of each node, without the metadata.
pub(super) fn diagnose(reader: &PageClient, targets: &[ProbeTarget]) -> Vec<String> {
    let targets = targets.get(..TARGETS_MAX).unwrap_or(targets);
    let mut findings = parallel_map(targets, TARGETS_MAX, |target| target.probe(reader));
    findings.sort();

    let first = findings.into_iter().take(FINDINGS_MAX);
    first.map(|(NodeFinding::Silent(text) | NodeFinding::Running(text))| text).collect()
}

/// What probes add to a status.
#[derive(Clone, Default)]
pub struct ProbeFindings {
    pub problems: Vec<String>,
    token_note: Option<String>,
}

impl ProbeFindings {
    pub fn add_to(self, status: &mut ClusterStatus) {
        status.problems.extend_from_slice(&self.problems);
        status.probe_findings = self.problems;
        status.notes.extend(self.token_note);
    }
}

/// Probes the nodes of an unhealthy cluster. A missing token becomes a note.
pub fn find(status: &ClusterStatus, cluster: &mut Cluster) -> Result<ProbeFindings, Error> {
    if status.health == Health::Ok {
        return Ok(ProbeFindings::default());
    }

    let reader = PageClient::new(cluster.contact.metrics_token.as_ref(), Some(status.cluster));
    let nodes: Vec<Node> = cluster.list(placement::key::NODES)?;
    let prober = NodeProber {
        status,
        nodes: &nodes,
        listeners: links::listeners(&nodes),
        partly_blocked: find_partly_blocked(status, &nodes),
        reader,
        token_note: OnceLock::new(),
    };

    let problems = probe_all(&nodes, |node| prober.probe(node));
    Ok(ProbeFindings { problems, token_note: prober.token_note.into_inner() })
}

/// The excluded nodes whose control port this host reaches, while a data port is closed to it.
fn find_partly_blocked(status: &ClusterStatus, nodes: &[Node]) -> Vec<NodeId> {
    let is_excluded = |node: &&Node| status.nodes.iter().any(|known| known.id == node.id && known.excluded);
    let excluded: Vec<&Node> = nodes.iter().filter(is_excluded).take(TARGETS_MAX).collect();

    let probe = |node: &&Node| {
        let has_control_port = TcpStream::connect_timeout(&node.control, PROBE_TIMEOUT).is_ok();
        (has_control_port && probe_ports(node).is_some()).then_some(node.id)
    };
    parallel_map(&excluded, TARGETS_MAX, probe).into_iter().flatten().collect()
}

/// The state that the probing threads share.
struct NodeProber<'a> {
    status: &'a ClusterStatus,
    nodes: &'a [Node],
    listeners: SortedMap<SocketAddr, NodeId>,
    /// The excluded nodes of which only some ports do not answer.
    partly_blocked: Vec<NodeId>,
    reader: PageClient,
    /// Set by the first probe that a node refuses for want of a token.
    token_note: OnceLock<String>,
}

impl NodeProber<'_> {
    fn is_up(&self, node: &Node) -> bool {
        self.status.nodes.iter().any(|status| status.id == node.id && status.up)
    }

    fn is_excluded(&self, node: &Node) -> bool {
        self.status.nodes.iter().any(|status| status.id == node.id && status.excluded)
    }

    /// An excluded node may be cut off as a whole. Only if some of its ports answer does that look like a firewall's work.
    fn may_have_blocked_port(&self, node: &Node) -> bool {
        !self.is_excluded(node) || self.partly_blocked.contains(&node.id)
    }

    fn probe(&self, node: &Node) -> Vec<String> {
        // The list of problems has the evidence. Such a node would answer late, and blame its sound peers.
        if self.is_excluded(node) {
            return Vec::new();
        }
        if !self.is_up(node) {
            return Vec::from_iter(self.probe_down_node(node));
        }

        let rows = match links::fetch(&self.reader, node.http, PROBE_TIMEOUT) {
            Ok(rows) => rows,
            Err(error) => {
                if let PageError::NeedsToken(advice) = error {
                    self.token_note.get_or_init(|| links::not_inspected_note(&advice));
                }
                return Vec::from_iter(probe_ports(node));
            }
        };

        let black_holes =
            links::black_hole_warnings(&[NodeLinks::new(node, Ok(rows.clone()), &self.listeners)]);
        if !black_holes.is_empty() {
            return black_holes;
        }

        let suspects = self.nodes.iter().filter(|peer| self.is_up(peer) && self.may_have_blocked_port(peer));
        suspects.filter_map(|peer| find_blocked_link(node, &rows, peer)).take(FINDINGS_MAX).collect()
    }

    /// A node that counts as down may be running, and unable to register.
    fn probe_down_node(&self, node: &Node) -> Option<String> {
        let reason = wait_reason(&self.reader, node.http?)?;

        let has_coded_pool = self.status.pools.iter().any(|pool| pool.code.is_some());
        let may_have_names_pool = self.status.pools.len() > 1;
        let upgrade_hint = if has_coded_pool || may_have_names_pool {
            ". If it runs an older release, upgrade it: an erasure-coded pool keeps out those before 0.4.0, \
             racks, classes and weights those before 0.6.0, and a names pool those up to 0.7.0"
        } else {
            ""
        };
        Some(format!("{} runs, and is {reason}{upgrade_hint}", node_name(node)))
    }
}

fn node_name(node: &Node) -> String {
    format!("node {} ({})", node.id, node.host)
}

/// Describes a connection from `node` to `peer` that a firewall seems to block. `rows` are the connections of `node`.
fn find_blocked_link(node: &Node, rows: &[LinkRow], peer: &Node) -> Option<String> {
    for row in rows {
        let is_down = LinkState::parse(&row.state) == Some(LinkState::Down);
        let is_to_peer = row.peer == peer.control || peer.cores_for(node).contains(&row.peer);
        if !is_down || !is_to_peer {
            continue;
        }
        let Some(reason) = &row.last_loss else { continue };

        // A connection is also down when it is no longer needed, or when its peer has just restarted.
        let never_connected = row.lost == 0;
        let packets_are_lost = matches!(LinkLoss::parse(reason), LinkLoss::Silence | LinkLoss::Unreachable);
        if never_connected || packets_are_lost || probe_ports(peer).is_some() {
            return Some(firewall_finding(&node_name(node), peer, row.peer, reason));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are literals, because released nodes send them.
    #[test]
    fn health_pages_of_all_versions_are_understood_and_other_programs_are_not() {
        let reason = |code: u16, body: &str| parse_wait_reason(&HttpResponse { code, body: body.to_owned() });
        assert_eq!(reason(503, "not registered\nstarting\n").as_deref(), Some("starting"));
        assert_eq!(reason(200, "ok\nwaiting\x1bfor\n").as_deref(), Some("waiting for"));
        assert!(reason(503, "not registered\n").unwrap().contains("DRYSTONE_METRICS_TOKEN_FILE"));

        for (code, body) in [(200, "ok\n"), (200, "<html>\n<body>\n"), (404, "ok\nwhat\n"), (503, "")] {
            assert_eq!(reason(code, body), None, "{code} {body}");
        }
    }
}
