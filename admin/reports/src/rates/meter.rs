//! Polls all nodes for their load, from one thread, over connections that stay open.

use super::aggregate::{NodeReply, aggregate};
use super::{MissingReason, RateSample};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact, decode};
use client::{AdminDone, AdminTicket, Options};
use drystone::{Client, Hosting, TransportChoice};
use meta::rates::LoadReport;
use placement::{Node, key};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::NodeId;
use wire::control::{MetaReply, MetaRequest};
use wire::query::Query;

/// How long the nodes may take to reply, including the time to connect. All are asked at once.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the thread blocks on one node before it polls the others.
const POLL_WAIT: Duration = Duration::from_millis(10);
/// The nodes' records are read again after this time, and whenever a node comes or goes.
const NODES_AGE_MAX: Duration = Duration::from_secs(30);
/// The memory for one node's replies. It is less than a huge page, which the first reply would take whole.
const ARENA_BYTES: usize = 512 << 10;

/// Measures the rates between one call of [`Self::sample`] and the next.
pub struct RateMeter {
    nodes: Vec<Node>,
    nodes_expiry: Deadline,
    /// The lease of each node that is up.
    leases: BTreeMap<NodeId, Option<u64>>,
    clients: BTreeMap<NodeEndpoint, Client>,
}

/// The key of a connection. It includes the address, so that a node which has moved gets a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NodeEndpoint {
    node: NodeId,
    control: SocketAddr,
}

struct PendingRequest {
    endpoint: NodeEndpoint,
    ticket: AdminTicket,
}

impl Default for RateMeter {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            nodes_expiry: Deadline::after(Duration::ZERO),
            leases: BTreeMap::new(),
            clients: BTreeMap::new(),
        }
    }
}

impl RateMeter {
    /// Returns the rates since the last call. In the first sample all nodes are missing.
    pub fn sample(&mut self, cluster: &mut Cluster) -> Result<RateSample, Error> {
        self.refresh_nodes(cluster)?;

        // The clients that are not taken back are closed at the end, so that closing them delays no request.
        let mut old_clients = std::mem::take(&mut self.clients);
        let pending = self.send_requests(&cluster.contact, &mut old_clients);
        let mut received = self.receive_reports(pending);

        let mut replies = Vec::new();
        for node in &self.nodes {
            let report = match self.reason_to_skip(node) {
                Some(reason) => Err(reason),
                None => received.remove(&node.id).unwrap_or(Err(MissingReason::Unreachable)),
            };
            replies.push(NodeReply { node: node.id, host: node.host.clone(), report });
        }
        Ok(aggregate(replies))
    }

    fn refresh_nodes(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let items = cluster.range(key::LIVE)?;
        let leases =
            items.iter().filter_map(|item| Some((key::parse_node(&item.key)?, item.lease))).collect();

        if leases != self.leases || self.nodes_expiry.passed() {
            self.nodes = cluster.list(key::NODES)?;
            self.leases = leases;
            self.nodes_expiry = Deadline::after(NODES_AGE_MAX);
        }
        Ok(())
    }

    fn reason_to_skip(&self, node: &Node) -> Option<MissingReason> {
        (!self.leases.contains_key(&node.id)).then_some(MissingReason::Down)
    }

    fn send_requests(
        &mut self,
        contact: &Contact,
        old_clients: &mut BTreeMap<NodeEndpoint, Client>,
    ) -> Vec<PendingRequest> {
        let mut pending = Vec::new();
        for node in &self.nodes {
            if self.reason_to_skip(node).is_some() {
                continue;
            }

            let endpoint = NodeEndpoint { node: node.id, control: node.control };
            let Some(mut client) = old_clients.remove(&endpoint).or_else(|| connect(contact, node)) else {
                continue;
            };

            let ticket = client.meta(MetaRequest::Range { prefix: Query::Rates.key().to_owned(), limit: 1 });
            pending.push(PendingRequest { endpoint, ticket });
            self.clients.insert(endpoint, client);
        }
        pending
    }

    /// Polls the clients in rounds until all have a reply or the time is over.
    fn receive_reports(
        &mut self,
        mut pending: Vec<PendingRequest>,
    ) -> BTreeMap<NodeId, Result<LoadReport, MissingReason>> {
        let deadline = Deadline::after(REPLY_TIMEOUT);
        let mut reports = BTreeMap::new();

        // The first round does not block, so that all requests go out. Each later round blocks only on its first client.
        let mut wait = None;
        while !pending.is_empty() && !deadline.passed() {
            pending.retain(|request| {
                let Some(client) = self.clients.get_mut(&request.endpoint) else { return true };
                let Some(report) = poll_report(client, request, wait.take()) else { return true };

                reports.insert(request.endpoint.node, report);
                false
            });
            wait = Some(POLL_WAIT);
        }
        reports
    }
}

/// Creates a client of one node. It has little memory and no RDMA device, because there may be hundreds.
fn connect(contact: &Contact, node: &Node) -> Option<Client> {
    let options = Options { admin_timeout_ms: REPLY_TIMEOUT.as_millis() as u64, ..Options::default() };
    let hosting = Hosting {
        movable: false,
        spin: Duration::ZERO,
        transport: TransportChoice::Tcp,
        arena_bytes: ARENA_BYTES,
    };

    match Client::with_key(&[node.control], options, hosting, contact.key.clone()) {
        Ok(client) => Some(client),
        Err(error) => {
            tracing::warn!("node {} cannot be asked for its load: {error}", node.id);
            None
        }
    }
}

/// Polls a client once. Returns `None` while the request is in flight. Late replies to earlier requests are dropped.
fn poll_report(
    client: &mut Client,
    request: &PendingRequest,
    wait: Option<Duration>,
) -> Option<Result<LoadReport, MissingReason>> {
    if client.poll(wait).is_err() {
        return Some(Err(MissingReason::Unreachable));
    }

    while let Some(done) = client.next_admin() {
        if let AdminDone::Meta { ticket, result } = done
            && ticket == request.ticket
        {
            return Some(parse_report(result, request.endpoint.node));
        }
    }
    None
}

fn parse_report(
    reply: Result<MetaReply, client::AdminError>,
    node: NodeId,
) -> Result<LoadReport, MissingReason> {
    let Ok(MetaReply::Range { items, .. }) = reply else { return Err(MissingReason::Unreachable) };
    let item = items.first().ok_or(MissingReason::Unreachable)?;
    let report: LoadReport = decode(item).map_err(|_| MissingReason::Unreachable)?;

    // Another node may have the address by now.
    if report.node != node {
        return Err(MissingReason::Unreachable);
    }
    Ok(report)
}
