//! The services that run, and the address that moves between them.

use crate::Error;
use crate::cluster::Cluster;
use meta::view::FileMap;
use placement::files::{Network, Service};
use serde::Serialize;
use std::net::SocketAddr;

/// A running `drystone serve`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ShownService {
    /// Its host.
    pub host: String,
    /// Its release.
    pub version: String,
    /// Where clients reach its NFS.
    pub nfs: Option<SocketAddr>,
    /// Whether it may lead file systems.
    pub may_lead: bool,
    /// How many its host leads, of those that the key sees.
    pub leads: usize,
    /// Whether it has the service address.
    pub has_address: bool,
    /// Why it cannot take that, if so.
    pub address_failure: Option<String>,
}

/// See the module.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Services {
    /// The service address.
    pub address: Option<Network>,
    /// By host.
    pub services: Vec<ShownService>,
}

impl Services {
    /// Reads them.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        Ok(Self::of(&cluster.keys(&super::reads_serving())?.view()?.files))
    }

    pub(crate) fn of(map: &FileMap) -> Self {
        let show = |(session, service): (&String, &Service)| {
            let Service { host, version, nfs, may_lead, address_failure, .. } = service.clone();
            let leads = map.leaders.values().filter(|leader| leader.host == host).count();
            let has_address = map.address_holder.as_ref() == Some(session);
            ShownService { host, version, nfs, may_lead, leads, has_address, address_failure }
        };
        let mut services = Vec::from_iter(map.services.iter().map(show));
        services.sort_by(|one, other| one.host.cmp(&other.host));
        Self { address: map.address, services }
    }
}
