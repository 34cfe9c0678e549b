//! The ports that the cluster itself needs. A store that was given one would take it over while its owner restarts.

use super::mounting::NFS_PORT;
use crate::Error;
use crate::cluster::{Cluster, DEFAULT_CONTROL_PORT};
use meta::services::Record;
use placement::files::SERVICES;
use placement::{Node, key};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The default ports for control, data, metrics and the API, which a host that joins later will need.
const DEFAULT_PORTS: RangeInclusive<u16> = DEFAULT_CONTROL_PORT..=7790;
const PORTMAPPER_PORT: u16 = 111;

/// The ports that nodes and services use, each with the reason for refusing it to a store.
pub struct ReservedPorts(BTreeMap<u16, &'static str>);

impl ReservedPorts {
    pub fn new<'a>(
        nodes: impl IntoIterator<Item = &'a Node>,
        service_ports: impl IntoIterator<Item = u16>,
    ) -> Self {
        let mut ports = BTreeMap::new();
        for port in service_ports {
            ports.insert(port, "a service needs that port");
        }
        for node in nodes {
            for address in node.data_addresses().chain(&node.http).chain([&node.control]) {
                ports.insert(address.port(), "a node needs that port");
            }
        }
        Self(ports)
    }

    /// The reason why no store may have this port, or `None` if it is free.
    pub fn conflict(&self, port: u16) -> Option<&'static str> {
        self.0.get(&port).copied()
    }
}

/// Refuses to give a store one of the cluster's ports. A node may take the port later, so services repeat this check before they listen.
pub fn check_store_port(cluster: &mut Cluster, port: u16) -> Result<(), Error> {
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    let services: Vec<Record> = cluster.list(SERVICES)?;
    let service_ports = services.into_iter().flat_map(|record| record.details.ports);

    let is_default = DEFAULT_PORTS.contains(&port) || port == PORTMAPPER_PORT || port == NFS_PORT;
    let reason = match ReservedPorts::new(&nodes, service_ports).conflict(port) {
        Some(reason) => reason,
        None if is_default => "nodes and services use that port by default",
        None => return Ok(()),
    };
    Err(Error::refused(
        format!("give a store port {port}"),
        format!("{reason}; choose another, or `--port auto`"),
    ))
}
