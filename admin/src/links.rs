//! The connections of nodes: the page `/links` that each shows, and all nodes' pages together.

use crate::Error;
use crate::cluster::Cluster;
use crate::scrape::{self, PageError, Reader};
use placement::{Node, key};
use reactor::backend::{CoreStats, Link};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use support_os::process::ask_each;
use wire::{CONTROL_CORE, CoreId, NodeId};

/// Connections on a node's page: some three milliseconds of its control core. A node of a hundred-node cluster has
/// fewer, unless it has thousands of clients; what it connected to itself comes first.
pub const LINKS_SHOWN_MAX: usize = 4096;
/// Nodes asked at once: a thread each.
pub(crate) const NODES_AT_ONCE: usize = 32;

/// A connection, as a node's page shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LinkRow {
    /// The core that has it: its number, or `control`.
    pub core: String,
    /// The other side: where this node connected to, or where it was connected from.
    pub peer: SocketAddr,
    /// Made by this node.
    pub outgoing: bool,
    /// This side's address, where there is a connection.
    #[serde(default)]
    pub local: Option<SocketAddr>,
    /// `tcp` or `rdma`: what this node sends over; `none` where connecting to the peer fails.
    pub transport: String,
    /// `tcp`, `negotiating`, `rdma` or `down`.
    pub state: String,
    /// Time there and back: the kernel's figure over TCP, that of the probe over RDMA.
    pub round_trip_us: Option<u64>,
    /// How many connections to the peer have ended before, where this node makes them.
    #[serde(default)]
    pub lost: u32,
    /// Why the last one did, or why there is none.
    #[serde(default)]
    pub last_loss: Option<String>,
    /// How often RDMA failed to connect or broke: on it and, where this node made it, on those before it to the peer.
    pub failures: u32,
    /// Why it did so last.
    #[serde(default)]
    pub last_failure: Option<String>,
    /// This side's MTU, if the path to the peer's host drops large packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub black_hole_mtu: Option<u32>,
}

impl LinkRow {
    fn of(core: CoreId, link: &Link) -> Self {
        let black_hole =
            link.black_hole_mtu.map(|mtu| format!("large packets are lost: path MTU below {mtu}"));
        Self {
            core: core_label(core),
            peer: link.peer,
            outgoing: link.outgoing,
            local: link.local(),
            transport: link.state.transport().to_owned(),
            state: link.state.name().to_owned(),
            round_trip_us: link.round_trip_us(),
            lost: link.lost,
            last_loss: black_hole.or_else(|| link.last_loss.as_deref().map(str::to_owned)),
            black_hole_mtu: link.black_hole_mtu,
            failures: link.failures,
            last_failure: link.last_failure.as_deref().map(str::to_owned),
        }
    }
}

/// The page of a node with these cores.
pub fn page(cores: &[(CoreId, Arc<CoreStats>)]) -> String {
    let all = cores.iter().flat_map(|(core, stats)| stats.links.list().into_iter().map(|link| (*core, link)));
    let (mut shown, incoming): (Vec<_>, Vec<_>) = all.partition(|(_, link)| link.outgoing);
    shown.extend(incoming);
    shown.truncate(LINKS_SHOWN_MAX);
    let rows: Vec<LinkRow> = shown.iter().map(|(core, link)| LinkRow::of(*core, link)).collect();
    // Numbers and names always can be written.
    serde_json::to_string(&rows).unwrap_or_else(|_| "[]".to_owned())
}

/// A connection, and whose address the other side's is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SeenLink {
    /// The node that listens at the peer's address, or that says it has connected from there. Clients are none.
    pub peer_node: Option<NodeId>,
    /// The rest.
    #[serde(flatten)]
    pub row: LinkRow,
}

/// A node's connections.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct NodeLinks {
    /// The node.
    pub node: NodeId,
    /// Its host.
    pub host: String,
    /// Why there is no answer.
    pub problem: Option<String>,
    /// That is no fault of the node: it wants a token, and `problem` says how to give it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_token: bool,
    /// There may be more than it shows.
    pub more: bool,
    /// What it shows.
    pub links: Vec<SeenLink>,
}

/// Asks all nodes, and shows all or one: who has connected to a node is told by the others.
pub fn read(cluster: &mut Cluster, only: Option<NodeId>) -> Result<Vec<NodeLinks>, Error> {
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    let listening = listening(&nodes);
    if let Some(id) = only.filter(|id| nodes.iter().all(|node| node.id != *id)) {
        return Err(Error::not_found("node", id));
    }
    let id = cluster.id()?;
    let reader = Reader::new(cluster.contact.metrics_token.as_ref(), Some(id));
    let mut answers = ask_each(&nodes, NODES_AT_ONCE, |node| {
        seen(node, fetch(&reader, node.http, scrape::LIMIT), &listening)
    });
    name_callers(&mut answers);
    answers.retain(|node| only.is_none_or(|id| id == node.node));
    Ok(answers)
}

/// What is needed to see the connections of all these nodes, if that is a token.
pub fn lacking_token(nodes: &[NodeLinks]) -> Option<String> {
    nodes.iter().find(|node| node.needs_token)?.problem.as_deref().map(not_seen)
}

pub(crate) fn not_seen(advice: &str) -> String {
    format!("the connections between nodes were not looked at, as {advice}")
}

/// What is wrong with the network: a sentence for each node and each host to which its large packets are lost.
pub fn findings(nodes: &[NodeLinks]) -> Vec<String> {
    let mut found = Vec::new();
    for node in nodes {
        let holes = node.links.iter().filter_map(|link| Some((link.row.peer.ip(), link.row.black_hole_mtu?)));
        for (host, mtu) in holes.collect::<BTreeMap<IpAddr, u32>>() {
            let peer =
                node.links.iter().filter(|link| link.row.peer.ip() == host).find_map(|link| link.peer_node);
            let peer = peer.map_or(host.to_string(), |peer| format!("node {peer} ({host})"));
            found.push(format!(
                "large packets from node {} ({}) to {peer} are lost while small ones arrive: a switch or router \
                 between them has an MTU below {mtu}; check with `{}`",
                node.node,
                node.host,
                full_size_ping(mtu, Some(host))
            ));
        }
    }
    found
}

/// The command that tries whether packets of this size reach a host.
pub fn full_size_ping(mtu: u32, to: Option<IpAddr>) -> String {
    let ip_and_icmp_headers = if to.is_some_and(|ip| ip.is_ipv6()) { 48 } else { 28 };
    let to = to.map_or("HOST".to_owned(), |ip| ip.to_string());
    format!("ping -M do -s {} {to}", mtu.saturating_sub(ip_and_icmp_headers))
}

/// Both ends of a connection show the same two addresses: so who accepted it learns whose it is, and the round trip over
/// RDMA, which only the side that connected has measured.
fn name_callers(nodes: &mut [NodeLinks]) {
    let made = nodes.iter().flat_map(|node| node.links.iter().map(move |link| (node.node, &link.row)));
    let callers: BTreeMap<(SocketAddr, SocketAddr), (NodeId, Option<u64>)> = made
        .filter(|(_, row)| row.outgoing)
        .filter_map(|(node, row)| Some(((row.local?, row.peer), (node, row.round_trip_us))))
        .collect();
    for link in nodes.iter_mut().flat_map(|node| &mut node.links).filter(|link| !link.row.outgoing) {
        let ends = link.row.local.map(|local| (link.row.peer, local));
        if let Some((node, round_trip_us)) = ends.and_then(|ends| callers.get(&ends)) {
            link.peer_node = Some(*node);
            link.row.round_trip_us = link.row.round_trip_us.or(*round_trip_us);
        }
    }
}

/// Who listens where.
pub(crate) fn listening(nodes: &[Node]) -> BTreeMap<SocketAddr, NodeId> {
    nodes
        .iter()
        .flat_map(|node| node.cores.iter().chain([&node.control]).map(|address| (*address, node.id)))
        .collect()
}

pub(crate) fn fetch(
    reader: &Reader,
    http: Option<SocketAddr>,
    limit: Duration,
) -> Result<Vec<LinkRow>, PageError> {
    let failed = |why: String| PageError::Failed(std::io::Error::other(why));
    let Some(http) = http else {
        return Err(failed("its record names no HTTP port: an older version registered it".to_owned()));
    };
    let text = reader.page(http, "/links", limit).map_err(|error| match error {
        PageError::Failed(source) => {
            failed(Error::io(format!("read http://{http}/links"), source).to_string())
        }
        needs_token => needs_token,
    })?;
    serde_json::from_str(&text).map_err(|error| failed(format!("http://{http}/links is not valid: {error}")))
}

pub(crate) fn seen(
    node: &Node,
    answer: Result<Vec<LinkRow>, PageError>,
    listening: &BTreeMap<SocketAddr, NodeId>,
) -> NodeLinks {
    let needs_token = matches!(answer, Err(PageError::NeedsToken(_)));
    let (rows, problem) = match answer {
        Ok(rows) => (rows, None),
        Err(why) => (Vec::new(), Some(why.to_string())),
    };
    let more = rows.len() >= LINKS_SHOWN_MAX;
    let whose = |row: &LinkRow| listening.get(&row.peer).copied().filter(|_| row.outgoing);
    let links = rows.into_iter().map(|row| SeenLink { peer_node: whose(&row), row }).collect();
    NodeLinks { node: node.id, host: node.host.clone(), problem, needs_token, more, links }
}

/// How a core is called in labels: its number, or `control`.
pub fn core_label(core: CoreId) -> String {
    if core == CONTROL_CORE { "control".to_string() } else { core.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reactor::backend::SocketRef;
    use reactor::{CloseReason, ConnId};
    use wire::CONTROL_CORE;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 2], port))
    }

    fn open(stats: &CoreStats, conn: u64, peer: SocketAddr, outgoing: bool) {
        stats.links.opened(ConnId(conn), peer, outgoing, SocketRef::default());
    }

    #[test]
    fn a_page_says_what_the_tables_hold_own_connections_first() {
        let (data, control) = (Arc::<CoreStats>::default(), Arc::<CoreStats>::default());
        open(&data, 1, at(40_000), false);
        open(&data, 2, at(7710), true);
        data.links.negotiating(ConnId(2));
        data.links.switched(ConnId(2), Some(9));
        open(&control, 1, at(7700), true);
        control.links.gave_up(ConnId(1), "no probe");
        control.links.closed(ConnId(9), Some(at(7701)), CloseReason::Refused);
        let text = page(&[(CoreId(0), data), (CONTROL_CORE, control)]);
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
            open(&stats, conn, at(40_000), false);
        }
        open(&stats, 1 << 40, at(7710), true);
        let rows: Vec<LinkRow> = serde_json::from_str(&page(&[(CoreId(0), stats)])).unwrap();
        assert_eq!((rows.len(), rows[0].peer), (LINKS_SHOWN_MAX, at(7710)));
    }

    fn node(id: u64, cores: Vec<SocketAddr>) -> Node {
        Node {
            id: NodeId(id),
            host: "h".into(),
            control: at(7700 + id as u16),
            cores,
            http: None,
            disks: Vec::new(),
            version: String::new(),
            problems: Vec::new(),
        }
    }

    #[test]
    fn a_node_without_a_page_is_named_with_the_reason() {
        let node = node(3, vec![at(7710)]);
        let answer = seen(
            &node,
            fetch(&Reader::new(None, None), node.http, scrape::LIMIT),
            &listening(std::slice::from_ref(&node)),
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
        let listening = listening(&nodes);
        // A client may well have a port that a node listens on elsewhere.
        let made = vec![row([40_000, 7720], true, Some(9))];
        let accepted = vec![row([7720, 40_000], false, None), row([7720, 7710], false, None)];
        let [one, two] = &nodes;
        let mut answers = [seen(one, Ok(made), &listening), seen(two, Ok(accepted), &listening)];
        name_callers(&mut answers);
        let known = answers.iter().flat_map(|node| &node.links);
        let known: Vec<_> = known.map(|link| (link.peer_node, link.row.round_trip_us)).collect();
        assert_eq!(known, [(Some(NodeId(2)), Some(9)), (Some(NodeId(1)), Some(9)), (None, None)]);
    }

    #[test]
    fn a_black_hole_is_one_sentence_however_many_cores_meet_it() {
        let stats = CoreStats::default();
        open(&stats, 1, at(7720), true);
        let said = |mtu: Option<u32>| {
            let mut link = stats.links.list().remove(0);
            link.black_hole_mtu = mtu;
            let rows = [0, 1].map(|core| LinkRow::of(CoreId(core), &link)).to_vec();
            findings(&[seen(&node(1, vec![]), Ok(rows), &listening(&[node(2, vec![at(7720)])]))])
        };
        assert!(said(None).is_empty());
        let [sentence]: [String; 1] = said(Some(9000)).try_into().unwrap();
        assert!(sentence.contains("from node 1 (h) to node 2 (10.0.0.2)"), "{sentence}");
        assert!(sentence.contains("ping -M do -s 8972 10.0.0.2"), "{sentence}");
    }
}
