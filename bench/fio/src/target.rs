//! Finds a job's cluster and key in the same places, and in the same order, as the `drystone` command.

use drystone::{AddressError, KeySource, NodeAddresses, OwnNode};
use std::fmt;
use std::net::SocketAddr;

const CLUSTER_VARIABLE: &str = "DRYSTONE_CLUSTER";

/// Why a job has no cluster.
#[derive(Debug)]
pub enum TargetError {
    /// Nothing names one.
    Missing,
    /// The list of nodes in this option or variable gives no address.
    Address { place: &'static str, list: String, error: AddressError },
}

impl fmt::Display for TargetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => write!(
                f,
                "no cluster is named, and this host has no node: give --cluster=HOST[:PORT], or set {CLUSTER_VARIABLE}"
            ),
            Self::Address { place, list, error } => write!(f, "{place}={list}: {error}"),
        }
    }
}

/// A cluster, and the key for it.
pub struct Target {
    pub addresses: Vec<SocketAddr>,
    pub key: KeySource,
}

impl Target {
    /// The arguments are the options `cluster` and `key_file`.
    pub fn find(cluster: Option<&str>, key_file: Option<&str>) -> Result<Self, TargetError> {
        let own_node = OwnNode::read();
        let variable = std::env::var(CLUSTER_VARIABLE).ok().filter(|list| !list.is_empty());
        let addresses = match (cluster, &variable, &own_node) {
            (Some(list), ..) => resolve("--cluster", list)?,
            (None, Some(list), _) => resolve(CLUSTER_VARIABLE, list)?,
            (None, None, Some(node)) if !node.contacts.is_empty() => node.contacts.clone(),
            (None, None, _) => return Err(TargetError::Missing),
        };

        let named = key_file.map(KeySource::file).or_else(KeySource::named);
        let key = named.or_else(|| own_node?.key_for(&addresses)).unwrap_or_default();
        Ok(Self { addresses, key })
    }
}

fn resolve(place: &'static str, list: &str) -> Result<Vec<SocketAddr>, TargetError> {
    let addresses = NodeAddresses::resolve_with_default_port(list).map_err(|error| TargetError::Address {
        place,
        list: list.to_owned(),
        error,
    })?;

    for error in addresses.skipped() {
        eprintln!("drystone: {error}; using the other addresses");
    }
    Ok(addresses.current())
}
