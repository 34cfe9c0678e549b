//! The connections of nodes. Each node renders its own as the page `/links`, and commands combine the pages of all nodes.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::scrape::{self, PageClient, PageError};
use placement::{Node, key};
use reactor::backend::{CoreStats, Link};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use support_os::process::parallel_map;
use wire::{CONTROL_CORE, CoreId, NodeId};

/// How many connections a node's page lists. Rendering them takes its control core about three milliseconds. A node in a
/// cluster of a hundred has fewer, unless it has thousands of clients.
pub const LINKS_SHOWN_MAX: usize = 4096;
/// How many nodes are queried in parallel, each by its own thread.
pub(crate) const PARALLEL_QUERIES_MAX: usize = 32;

const IPV4_HEADER_BYTES: u32 = 20;
const IPV6_HEADER_BYTES: u32 = 40;
const ICMP_HEADER_BYTES: u32 = 8;

/// A connection, as a node's page lists it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LinkRow {
    /// The core that owns the connection: its number, or `control`.
    pub core: String,
    /// The remote address.
    pub peer: SocketAddr,
    /// Whether this node initiated the connection.
    pub outgoing: bool,
    /// The local address, while the connection is established.
    #[serde(default)]
    pub local: Option<SocketAddr>,
    /// The transport over which this node sends: `tcp`, `rdma`, or `none` if it cannot connect.
    pub transport: String,
    /// `tcp`, `negotiating`, `rdma` or `down`.
    pub state: String,
    /// The round-trip time: the kernel's figure for TCP, and that of the probe for RDMA.
    pub round_trip_us: Option<u64>,
    /// How many earlier outgoing connections to the peer have ended.
    #[serde(default)]
    pub lost: u32,
    /// Why the last connection ended, or why none can be made.
    #[serde(default)]
    pub last_loss: Option<String>,
    /// How often RDMA broke or failed to connect. An outgoing connection includes the count of its predecessors.
    pub failures: u32,
    /// Why RDMA failed the last time.
    #[serde(default)]
    pub last_failure: Option<String>,
    /// The local MTU, if the path to the peer's host drops large packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub black_hole_mtu: Option<u32>,
}

impl LinkRow {
    fn new(core: CoreId, link: &Link) -> Self {
        let last_loss = match link.black_hole_mtu {
            Some(mtu) => Some(format!("large packets are lost: path MTU below {mtu}")),
            None => link.last_loss.as_deref().map(str::to_owned),
        };

        Self {
            core: core_label(core),
            peer: link.peer,
            outgoing: link.outgoing,
            local: link.local(),
            transport: link.state.transport().to_owned(),
            state: link.state.name().to_owned(),
            round_trip_us: link.round_trip_us(),
            lost: link.lost,
            last_loss,
            failures: link.failures,
            last_failure: link.last_failure.as_deref().map(str::to_owned),
            black_hole_mtu: link.black_hole_mtu,
        }
    }
}

/// A core's name in labels: its number, or `control`.
pub fn core_label(core: CoreId) -> String {
    if core == CONTROL_CORE { "control".to_string() } else { core.to_string() }
}

/// Renders the page `/links` of a node with these cores.
pub fn render_page(cores: &[(CoreId, Arc<CoreStats>)]) -> String {
    let links =
        cores.iter().flat_map(|(core, stats)| stats.links.list().into_iter().map(|link| (*core, link)));
    let (outgoing, incoming): (Vec<_>, Vec<_>) = links.partition(|(_, link)| link.outgoing);

    // Outgoing connections come first, so that many clients cannot push them off the page.
    let listed = outgoing.iter().chain(&incoming).take(LINKS_SHOWN_MAX);
    let rows: Vec<LinkRow> = listed.map(|(core, link)| LinkRow::new(*core, link)).collect();

    // The rows hold only numbers and strings, so serialising them cannot fail.
    serde_json::to_string(&rows).unwrap_or_else(|_| "[]".to_owned())
}

/// A connection together with the node at its other end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ResolvedLink {
    /// The node that listens at the remote address, or that has connected from there. It is `None` for a client.
    pub peer_node: Option<NodeId>,
    #[serde(flatten)]
    pub row: LinkRow,
}

/// A node's connections.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct NodeLinks {
    pub node: NodeId,
    pub host: String,
    /// Why the node's page could not be read.
    pub problem: Option<String>,
    /// Whether the only problem is that the node wants a token. Then `problem` says how to give it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_token: bool,
    /// Whether the page may have been truncated.
    pub more: bool,
    pub links: Vec<ResolvedLink>,
}

impl NodeLinks {
    /// Resolves the peers of outgoing connections. Those of incoming ones need the pages of all nodes.
    fn new(
        node: &Node,
        page: Result<Vec<LinkRow>, PageError>,
        listeners: &BTreeMap<SocketAddr, NodeId>,
    ) -> Self {
        let needs_token = matches!(page, Err(PageError::NeedsToken(_)));

        let mut links = Vec::new();
        let mut problem = None;
        match page {
            Ok(rows) => {
                for row in rows {
                    let peer_node = if row.outgoing { listeners.get(&row.peer).copied() } else { None };
                    links.push(ResolvedLink { peer_node, row });
                }
            }
            Err(error) => problem = Some(error.to_string()),
        }

        let more = links.len() >= LINKS_SHOWN_MAX;
        Self { node: node.id, host: node.host.clone(), problem, needs_token, more, links }
    }

    /// The remote hosts to which large packets are lost, each with the local MTU.
    fn black_holes(&self) -> BTreeMap<IpAddr, u32> {
        self.links.iter().filter_map(|link| Some((link.row.peer.ip(), link.row.black_hole_mtu?))).collect()
    }

    fn peer_name(&self, ip: IpAddr) -> String {
        let mut links_to_host = self.links.iter().filter(|link| link.row.peer.ip() == ip);
        match links_to_host.find_map(|link| link.peer_node) {
            Some(peer) => format!("node {peer} ({ip})"),
            None => ip.to_string(),
        }
    }
}

/// Reads the connections of one node or of all. All nodes are queried in either case, because only the initiator of a
/// connection can tell whose it is.
pub fn read(cluster: &mut Cluster, only: Option<NodeId>) -> Result<Vec<NodeLinks>, Error> {
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    if let Some(id) = only
        && !nodes.iter().any(|node| node.id == id)
    {
        return Err(Error::not_found("node", id));
    }

    let cluster_id = cluster.id()?;
    let reader = PageClient::new(cluster.contact.metrics_token.as_ref(), Some(cluster_id));
    let listeners = listeners(&nodes);
    let mut all_links = parallel_map(&nodes, PARALLEL_QUERIES_MAX, |node| {
        NodeLinks::new(node, fetch(&reader, node.http, scrape::PAGE_TIMEOUT), &listeners)
    });

    resolve_incoming(&mut all_links);
    if let Some(id) = only {
        all_links.retain(|links| links.node == id);
    }
    Ok(all_links)
}

/// Maps each data and control address to the node that listens there.
fn listeners(nodes: &[Node]) -> BTreeMap<SocketAddr, NodeId> {
    let mut listeners = BTreeMap::new();
    for node in nodes {
        for address in node.data_addresses().chain([&node.control]) {
            listeners.insert(*address, node.id);
        }
    }
    listeners
}

/// Fetches and parses a node's page `/links`.
fn fetch(
    reader: &PageClient,
    http: Option<SocketAddr>,
    timeout: Duration,
) -> Result<Vec<LinkRow>, PageError> {
    let failed = |reason: String| PageError::Failed(std::io::Error::other(reason));
    let Some(http) = http else {
        return Err(failed("its record names no HTTP port".to_owned()));
    };

    let text = reader.page(http, "/links", timeout).map_err(|error| match error {
        PageError::Failed(source) => {
            failed(Error::io(format!("read http://{http}/links"), source).to_string())
        }
        PageError::NeedsToken(_) => error,
    })?;
    serde_json::from_str(&text).map_err(|error| failed(format!("http://{http}/links is not valid: {error}")))
}

/// What only the initiating side of a connection knows.
struct Initiator {
    node: NodeId,
    /// Over RDMA, the accepting side does not measure this.
    round_trip_us: Option<u64>,
}

/// Completes each incoming connection from the outgoing one that has the same two addresses.
fn resolve_incoming(nodes: &mut [NodeLinks]) {
    let mut initiators = BTreeMap::new();
    for node in nodes.iter() {
        for ResolvedLink { row, .. } in &node.links {
            if row.outgoing
                && let Some(local) = row.local
            {
                initiators.insert(
                    (local, row.peer),
                    Initiator { node: node.node, round_trip_us: row.round_trip_us },
                );
            }
        }
    }

    for link in nodes.iter_mut().flat_map(|node| &mut node.links) {
        if !link.row.outgoing
            && let Some(local) = link.row.local
            && let Some(initiator) = initiators.get(&(link.row.peer, local))
        {
            link.peer_node = Some(initiator.node);
            link.row.round_trip_us = link.row.round_trip_us.or(initiator.round_trip_us);
        }
    }
}

/// A note on how to give the token, if any of these nodes has refused its page for want of one.
pub fn missing_token_note(nodes: &[NodeLinks]) -> Option<String> {
    let refusing = nodes.iter().find(|node| node.needs_token)?;
    Some(format!("the connections between nodes were not looked at, as {}", refusing.problem.as_ref()?))
}

/// One warning for each node and each host to which its large packets are lost.
pub fn black_hole_warnings(nodes: &[NodeLinks]) -> Vec<String> {
    let mut warnings = Vec::new();
    for node in nodes {
        for (ip, mtu) in node.black_holes() {
            warnings.push(format!(
                "large packets from node {} ({}) to {} are lost while small ones arrive: a switch or router \
                 between them has an MTU below {mtu}; check with `{}`",
                node.node,
                node.host,
                node.peer_name(ip),
                full_size_ping(mtu, Some(ip))
            ));
        }
    }
    warnings
}

/// The command that tests whether packets of `mtu` bytes reach a host unfragmented.
pub fn full_size_ping(mtu: u32, target: Option<IpAddr>) -> String {
    let ip_header_bytes =
        if target.is_some_and(|ip| ip.is_ipv6()) { IPV6_HEADER_BYTES } else { IPV4_HEADER_BYTES };
    let payload_bytes = mtu.saturating_sub(ip_header_bytes + ICMP_HEADER_BYTES);
    let target = target.map_or("HOST".to_owned(), |ip| ip.to_string());
    format!("ping -M do -s {payload_bytes} {target}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use reactor::backend::SocketRef;
    use reactor::{CloseReason, ConnId};

    const OUTGOING: bool = true;
    const INCOMING: bool = false;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 2], port))
    }

    fn open(stats: &CoreStats, conn: u64, peer: SocketAddr, outgoing: bool) {
        stats.links.opened(ConnId(conn), peer, outgoing, SocketRef::default());
    }

    #[test]
    fn a_page_says_what_the_tables_hold_own_connections_first() {
        let data = Arc::<CoreStats>::default();
        let control = Arc::<CoreStats>::default();
        open(&data, 1, at(40_000), INCOMING);
        open(&data, 2, at(7710), OUTGOING);
        data.links.negotiating(ConnId(2));
        data.links.switched(ConnId(2), Some(9));
        open(&control, 1, at(7700), OUTGOING);
        control.links.gave_up(ConnId(1), "no probe");
        control.links.closed(ConnId(9), Some(at(7701)), CloseReason::Refused);
        let text = render_page(&[(CoreId(0), data), (CONTROL_CORE, control)]);
        let expected = concat!(
            r#"[{"core":"0","peer":"10.0.0.2:7710","outgoing":true,"local":null,"transport":"rdma","state":"rdma","#,
            r#""round_trip_us":9,"lost":0,"last_loss":null,"failures":0,"last_failure":null},"#,
            r#"{"core":"control","peer":"10.0.0.2:7700","outgoing":true,"local":null,"transport":"tcp","#,
            r#""state":"tcp","round_trip_us":null,"lost":0,"last_loss":null,"failures":1,"#,
            r#""last_failure":"no probe"},"#,
            r#"{"core":"control","peer":"10.0.0.2:7701","outgoing":true,"local":null,"transport":"none","#,
            r#""state":"down","round_trip_us":null,"lost":0,"last_loss":"connection refused","failures":0,"#,
            r#""last_failure":null},"#,
            r#"{"core":"0","peer":"10.0.0.2:40000","outgoing":false,"local":null,"transport":"tcp","#,
            r#""state":"tcp","round_trip_us":null,"lost":0,"last_loss":null,"failures":0,"last_failure":null}]"#,
        );
        assert_eq!(text, expected);

        let rows: Vec<LinkRow> = serde_json::from_str(&text).unwrap();
        assert_eq!(rows.len(), 4);
    }

    #[test]
    fn a_page_is_bounded_and_keeps_what_the_node_connected_to() {
        let stats = Arc::<CoreStats>::default();
        for conn in 0..LINKS_SHOWN_MAX as u64 {
            open(&stats, conn, at(40_000), INCOMING);
        }
        open(&stats, 1 << 40, at(7710), OUTGOING);
        let rows: Vec<LinkRow> = serde_json::from_str(&render_page(&[(CoreId(0), stats)])).unwrap();
        assert_eq!((rows.len(), rows[0].peer), (LINKS_SHOWN_MAX, at(7710)));
    }

    fn node(id: u64, cores: Vec<SocketAddr>) -> Node {
        Node {
            id: NodeId(id),
            host: "h".into(),
            control: at(7700 + id as u16),
            cores,
            cluster_network: None,
            meta_bytes: None,
            http: None,
            disks: Vec::new(),
            version: String::new(),
            problems: Vec::new(),
        }
    }

    #[test]
    fn a_node_without_a_page_is_named_with_the_reason() {
        let node = node(3, vec![at(7710)]);
        let answer = NodeLinks::new(
            &node,
            fetch(&PageClient::new(None, None), node.http, scrape::PAGE_TIMEOUT),
            &listeners(std::slice::from_ref(&node)),
        );
        assert!(answer.problem.as_ref().unwrap().contains("no HTTP port"), "{answer:?}");
    }

    #[test]
    fn both_sides_of_a_connection_know_whose_it_is_and_how_far() {
        let row = |ends: [u16; 2], outgoing: bool, round_trip_us: Option<u64>| LinkRow {
            core: "0".into(),
            peer: at(ends[1]),
            outgoing,
            local: Some(at(ends[0])),
            transport: "rdma".into(),
            state: "rdma".into(),
            round_trip_us,
            lost: 0,
            last_loss: None,
            failures: 0,
            last_failure: None,
            black_hole_mtu: None,
        };
        let nodes = [node(1, vec![at(7710)]), node(2, vec![at(7720)])];
        let listeners = listeners(&nodes);
        // A client may well have a port that a node listens on elsewhere.
        let made = vec![row([40_000, 7720], OUTGOING, Some(9))];
        let accepted = vec![row([7720, 40_000], INCOMING, None), row([7720, 7710], INCOMING, None)];
        let [one, two] = &nodes;
        let mut answers =
            [NodeLinks::new(one, Ok(made), &listeners), NodeLinks::new(two, Ok(accepted), &listeners)];
        resolve_incoming(&mut answers);
        let known = answers.iter().flat_map(|node| &node.links);
        let known: Vec<_> = known.map(|link| (link.peer_node, link.row.round_trip_us)).collect();
        assert_eq!(known, [(Some(NodeId(2)), Some(9)), (Some(NodeId(1)), Some(9)), (None, None)]);
    }

    #[test]
    fn a_black_hole_is_one_sentence_however_many_cores_meet_it() {
        let stats = CoreStats::default();
        open(&stats, 1, at(7720), OUTGOING);
        let warnings = |mtu: Option<u32>| {
            let mut link = stats.links.list().remove(0);
            link.black_hole_mtu = mtu;
            let rows = [0, 1].map(|core| LinkRow::new(CoreId(core), &link)).to_vec();
            black_hole_warnings(&[NodeLinks::new(
                &node(1, vec![]),
                Ok(rows),
                &listeners(&[node(2, vec![at(7720)])]),
            )])
        };
        assert!(warnings(None).is_empty());

        let [sentence]: [String; 1] = warnings(Some(9000)).try_into().unwrap();
        assert!(sentence.contains("from node 1 (h) to node 2 (10.0.0.2)"), "{sentence}");
        assert!(sentence.contains("ping -M do -s 8972 10.0.0.2"), "{sentence}");
    }
}
