//! The cluster network: a second network, in which the data cores of nodes reach each other and no client does.
//!
//! A data core always accepts peers at its public address too. So two nodes that do not share a cluster network still work together,
//! and the network can be added, changed and removed one node at a time.

use super::network::Network;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A node's place in its cluster network.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClusterNetwork {
    /// The node's own address, with the prefix length of the configured network.
    pub network: Network,
    /// Where each data core listens in it.
    pub cores: Vec<SocketAddr>,
}

impl ClusterNetwork {
    /// Whether each of the two nodes counts the other's address as a part of its network.
    pub fn is_shared_with(&self, other: &Self) -> bool {
        self.network.contains(other.network.address) && other.network.contains(self.network.address)
    }
}
