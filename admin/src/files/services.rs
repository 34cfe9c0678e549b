//! The services that run, and the address that moves between them.

use crate::Error;
use crate::cluster::Cluster;
use meta::services::Record;
use meta::txn::{Keys, some_of};
use meta::view::{FileMap, View};
use placement::files::{Kind, Network, SERVICES, Service};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The whole records of the services, by session. The view has only the fields that nodes need.
pub(super) type Records = BTreeMap<String, Record>;

/// As in the view, a record that cannot be read is left out.
pub(super) fn records(keys: &Keys, map: &FileMap) -> Records {
    let read = |session: &String| Some((session.clone(), keys.get(&format!("{SERVICES}{session}")).ok()??));
    map.services.keys().filter_map(read).collect()
}

/// A running `drystone serve`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ShownService {
    /// Its host.
    pub host: String,
    /// Its release.
    pub version: String,
    /// Where clients reach its NFS.
    pub nfs: Option<SocketAddr>,
    /// Where they reach its S3, at the port of each store.
    pub s3: Option<IpAddr>,
    /// Whether it may lead file systems and stores.
    pub may_lead: bool,
    /// How many its host leads, of those that the key sees.
    pub leads: usize,
    /// Whether it has the service address.
    pub has_address: bool,
    /// Why it cannot take that, if so.
    pub address_failure: Option<String>,
}

/// See the module.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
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
            let s3 = map.s3.get(session).and_then(|s3| s3.address);
            ShownService { host, version, nfs, s3, may_lead, leads, has_address, address_failure }
        };
        let mut services = Vec::from_iter(map.services.iter().map(show));
        services.sort_by(|one, other| one.host.cmp(&other.host));
        Self { address: map.address, services }
    }
}

/// What `status` says of file systems and stores.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FilesStatus {
    /// How many there are outside the trash.
    pub file_systems: usize,
    /// Those that have a leader.
    pub served: usize,
    /// How many stores there are outside the trash.
    pub stores: usize,
    /// Those that have a leader.
    pub stores_served: usize,
    /// Who serves them.
    #[serde(flatten)]
    pub services: Services,
}

impl FilesStatus {
    pub(crate) fn of(view: &View) -> Self {
        let [(file_systems, served), (stores, stores_served)] = [Kind::FileSystem, Kind::Store].map(|kind| {
            let led = view.volumes(kind).filter(|(image, _)| view.files.leaders.contains_key(&image.id));
            (view.volumes(kind).count(), led.count())
        });
        Self { file_systems, served, stores, stores_served, services: Services::of(&view.files) }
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
        let files = (self.file_systems > 0 || self.stores == 0)
            .then(|| format!("{} file system(s), {} served; ", self.file_systems, self.served));
        let stores = (self.stores > 0)
            .then(|| format!("{} S3 store(s), {} served; ", self.stores, self.stores_served));
        (self.file_systems + self.stores > 0 || !services.is_empty() || address.is_some())
            .then(|| [files, stores, Some(on), address].into_iter().flatten().collect())
    }
}
