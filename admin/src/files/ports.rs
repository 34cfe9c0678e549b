//! The ports that the cluster itself needs. A store that had one would take it while its owner restarts.

use crate::Error;
use crate::cluster::{Cluster, DEFAULT_CONTROL_PORT};
use meta::services::Record;
use placement::files::SERVICES;
use placement::{Node, key};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The defaults for control, data, metrics and the API, which a host that joins later will need.
const DEFAULT_PORTS: RangeInclusive<u16> = DEFAULT_CONTROL_PORT..=7790;
/// The portmapper's and that of NFS.
const NFS_PORTS: [u16; 2] = [111, super::mounting::NFS_PORT];

/// Ports that are in use by nodes and services.
pub struct ReservedPorts(BTreeMap<u16, &'static str>);

impl ReservedPorts {
    /// Those of these nodes, and these ports of services.
    pub fn new<'a>(
        nodes: impl IntoIterator<Item = &'a Node>,
        of_services: impl IntoIterator<Item = u16>,
    ) -> Self {
        let mut ports =
            BTreeMap::from_iter(of_services.into_iter().map(|port| (port, "a service needs that port")));
        for node in nodes {
            let addresses = node.cores.iter().chain(&node.http).chain([&node.control]);
            ports.extend(addresses.map(|at| (at.port(), "a node needs that port")));
        }
        Self(ports)
    }

    /// Why no store may have a port.
    pub fn objection(&self, port: u16) -> Option<&'static str> {
        self.0.get(&port).copied()
    }
}

/// Refuses to give a store one of the cluster's ports. Older commands do not, so services check again before they listen.
pub(crate) fn check_store_port(cluster: &mut Cluster, port: u16) -> Result<(), Error> {
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    let services: Vec<Record> = cluster.list(SERVICES)?;
    let of_services = services.into_iter().filter_map(|it| it.details).flat_map(|details| details.ports);

    let why = match ReservedPorts::new(&nodes, of_services).objection(port) {
        Some(why) => why,
        None if DEFAULT_PORTS.contains(&port) || NFS_PORTS.contains(&port) => {
            "nodes and services use that port by default"
        }
        None => return Ok(()),
    };
    Err(Error::refused(
        format!("give a store port {port}"),
        format!("{why}; choose another, or `--port auto`"),
    ))
}
