//! The services that run, and the address that moves between them.

use crate::Error;
use crate::cluster::Cluster;
use meta::admin::some_of;
use meta::view::{FileMap, View};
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

    fn of(map: &FileMap) -> Self {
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

/// What `status` says of file systems.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FilesStatus {
    /// How many there are outside the trash.
    pub file_systems: usize,
    /// Those that have a leader.
    pub served: usize,
    /// Who serves them.
    #[serde(flatten)]
    pub services: Services,
}

impl FilesStatus {
    pub(crate) fn of(view: &View) -> Self {
        let (file_systems, served) = (view.file_systems().count(), view.files.leaders.len());
        Self { file_systems, served, services: Services::of(&view.files) }
    }

    /// For a person; `None` in a cluster that has nothing of the kind.
    pub fn line(&self) -> Option<String> {
        let Services { address, services } = &self.services;
        let on = match Vec::from_iter(services.iter().map(|service| &service.host)) {
            hosts if hosts.is_empty() => "no `drystone serve` runs".to_owned(),
            hosts => format!("services on {}", some_of(&hosts)),
        };
        let holder =
            services.iter().find(|service| service.has_address).map_or("no host", |service| &service.host);
        let address = address.map(|address| format!("; {address} is on {holder}"));
        (self.file_systems > 0 || !services.is_empty() || address.is_some()).then(|| {
            format!(
                "{} file system(s), {} served; {on}{}",
                self.file_systems,
                self.served,
                address.unwrap_or_default()
            )
        })
    }
}
