//! Asks all nodes for their load, from one thread, on connections that stay open.

use super::{Absence, Sample};
use crate::Error;
use crate::cluster::{Cluster, Contact, decode};
use client::{AdminDone, AdminTicket, Options};
use drystone::{Client, Hosting, TransportChoice};
use meta::rates::{ASK_RATES, Report};
use placement::{Node, key};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::NodeId;
use wire::control::{MetaReply, MetaRequest};

/// How long the nodes may take to answer, connecting included. All are asked at once.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// How long one node is waited for before the others are looked after.
const TURN: Duration = Duration::from_millis(10);
/// The nodes' records are read again after this long, and whenever one comes or goes.
const NODES_AGE_MAX: Duration = Duration::from_secs(30);
/// Memory for one node's answers: less than a huge page, which the first answer would take whole.
const ARENA_BYTES: usize = 512 << 10;

/// See the module.
pub struct Meter {
    nodes: Vec<Node>,
    nodes_due: Deadline,
    /// The nodes that are up, each with its lease.
    live: BTreeMap<NodeId, Option<u64>>,
    clients: BTreeMap<(NodeId, SocketAddr), Client>,
}

impl Default for Meter {
    fn default() -> Self {
        let nodes_due = Deadline::after(Duration::ZERO);
        Self { nodes: Vec::new(), nodes_due, live: BTreeMap::new(), clients: BTreeMap::new() }
    }
}

impl Meter {
    /// The rates since the last call. In the first sample all nodes are missing.
    pub fn sample(&mut self, cluster: &mut Cluster) -> Result<Sample, Error> {
        self.follow_nodes(cluster)?;
        let mut answers: BTreeMap<NodeId, Result<Report, Absence>> = BTreeMap::new();
        let (mut before, mut waiting) = (std::mem::take(&mut self.clients), Vec::new());
        for node in &self.nodes {
            let place = (node.id, node.control);
            let why = if !self.live.contains_key(&node.id) {
                Absence::Down
            } else if !node.is_at_least(0, 7) {
                Absence::Old
            } else {
                if let Some(mut client) = before.remove(&place).or_else(|| connect(&cluster.contact, node)) {
                    let ticket = client.meta(MetaRequest::Range { prefix: ASK_RATES.to_owned(), limit: 1 });
                    waiting.push((place, ticket));
                    self.clients.insert(place, client);
                }
                Absence::Unreachable
            };
            answers.insert(node.id, Err(why));
        }
        let (deadline, mut wait) = (Deadline::after(ANSWER_LIMIT), None);
        while !waiting.is_empty() && !deadline.passed() {
            waiting.retain(|(place, ticket)| {
                let answer =
                    self.clients.get_mut(place).and_then(|client| hear(client, *ticket, wait.take()));
                let Some(answer) = answer else { return true };
                // Another node may have the address by now.
                let is_its = |report: Report| (report.node == place.0).then_some(report);
                answers.insert(place.0, answer.and_then(|report| is_its(report).ok_or(Absence::Unreachable)));
                false
            });
            wait = Some(TURN);
        }
        let of = |node: &Node| Some((node.id, node.host.clone(), answers.remove(&node.id)?));
        Ok(Sample::of(self.nodes.iter().filter_map(of)))
    }

    fn follow_nodes(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let items = cluster.range(key::LIVE)?;
        let live = items.iter().filter_map(|item| Some((key::parse_node(&item.key)?, item.lease))).collect();
        if live != self.live || self.nodes_due.passed() {
            self.nodes = cluster.list(key::NODES)?;
            (self.live, self.nodes_due) = (live, Deadline::after(NODES_AGE_MAX));
        }
        Ok(())
    }
}

/// A client of one node, with little memory and no RDMA device: there may be hundreds.
fn connect(contact: &Contact, node: &Node) -> Option<Client> {
    let options = Options { admin_timeout_ms: ANSWER_LIMIT.as_millis() as u64, ..Options::default() };
    let (spin, transport) = (Duration::ZERO, TransportChoice::Tcp);
    let hosting = Hosting { movable: false, spin, transport, arena_bytes: ARENA_BYTES };
    Client::with_key(&[node.control], options, hosting, contact.key.clone())
        .inspect_err(|error| tracing::warn!("node {} cannot be asked for its load: {error}", node.id))
        .ok()
}

/// Lets a client work; the answer, if it has come.
fn hear(client: &mut Client, asked: AdminTicket, wait: Option<Duration>) -> Option<Result<Report, Absence>> {
    if client.poll(wait).is_err() {
        return Some(Err(Absence::Unreachable));
    }
    std::iter::from_fn(|| client.next_admin()).find_map(|done| match done {
        AdminDone::Meta { ticket, result } if ticket == asked => Some(match result {
            Ok(MetaReply::Range { items, .. }) => {
                items.first().and_then(|item| decode(item).ok()).ok_or(Absence::Old)
            }
            _ => Err(Absence::Unreachable),
        }),
        _ => None,
    })
}
