//! Probes of nodes that cannot report through the metadata: there is no quorum, a node has not registered, or this host is about to join.
//! What is wrong between registered nodes is among the problems, from their own reports.

use super::ClusterStatus;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, DEFAULT_CONTROL_PORT, DEFAULT_HTTP_PORT};
use admin_cluster::scrape::{HttpResponse, PageClient, TOKEN_VARIABLE};
use placement::Node;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use support_os::process::parallel_map;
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

/// Connects to each port of a node, and describes the first that this host cannot reach.
fn probe_ports(node: &Node) -> Option<String> {
    for address in std::iter::once(&node.control).chain(&node.cores) {
        if let Err(error) = TcpStream::connect_timeout(address, PROBE_TIMEOUT) {
            return Some(format!(
                "this host cannot reach {} at {address} ({error}): a firewall must let {} through",
                node_name(node),
                meta::names::tcp_ports(node)
            ));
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
}

impl ProbeFindings {
    pub fn add_to(self, status: &mut ClusterStatus) {
        status.problems.extend_from_slice(&self.problems);
        status.probe_findings = self.problems;
    }
}

/// Asks the nodes that count as down what they wait for: one may be running, and unable to register.
pub fn find(status: &ClusterStatus, cluster: &mut Cluster) -> Result<ProbeFindings, Error> {
    // An excluded node would answer late, and its problem has the evidence.
    let down = status.nodes.iter().filter(|node| !node.up && !node.excluded);
    let mut nodes: Vec<Node> = Vec::new();
    for node in down.take(TARGETS_MAX) {
        nodes.extend(cluster.value(&placement::key::node(node.id))?);
    }

    let reader = PageClient::new(cluster.contact.metrics_token.as_ref(), Some(status.cluster));
    let probe = |node: &Node| {
        let reason = wait_reason(&reader, node.http?)?;
        Some(format!("{} runs, and is {reason}", node_name(node)))
    };
    Ok(ProbeFindings { problems: probe_all(&nodes, |node| Vec::from_iter(probe(node))) })
}

fn node_name(node: &Node) -> String {
    format!("node {} ({})", node.id, node.host)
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
