//! Which nodes run on the client's own machine.

use placement::Node;
use std::collections::BTreeSet;
use std::net::IpAddr;
use wire::NodeId;

/// The machine that a client runs on. The default is none of the cluster's.
#[derive(Clone, Debug, Default)]
pub struct Host {
    name: String,
    has_address: Option<fn(IpAddr) -> bool>,
}

impl Host {
    /// The host with this name in `node.host`.
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), has_address: None }
    }

    /// If no node has its name, the nodes that listen on its addresses count as local.
    pub fn or_with_address(self, has_address: fn(IpAddr) -> bool) -> Self {
        Self { has_address: Some(has_address), ..self }
    }

    /// The nodes that run on it.
    pub(crate) fn local_nodes<'a>(&self, nodes: impl Iterator<Item = &'a Node> + Clone) -> BTreeSet<NodeId> {
        let is_named = |node: &Node| !self.name.is_empty() && node.host.eq_ignore_ascii_case(&self.name);
        let listens =
            |node: &Node| self.has_address.zip(node.cores.first()).is_some_and(|(has, addr)| has(addr.ip()));
        let by_name = nodes.clone().any(is_named);
        nodes
            .filter(|node| if by_name { is_named(node) } else { listens(node) })
            .map(|node| node.id)
            .collect()
    }
}
