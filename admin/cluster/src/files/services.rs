//! The running instances of `drystone serve`, and the service address that fails over between them.

use crate::Error;
use crate::cluster::Cluster;
use meta::s3_endpoint::S3_ENDPOINT;
use meta::selection::ImageSet;
use meta::services::Record;
use meta::txn::{counted, some_of};
use meta::view::{FileMap, View};
use placement::files::{ADDRESS, Kind, Network, SERVICES, Service};
use placement::key;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The complete records of the services, by session.
pub(super) type ServiceRecords = BTreeMap<String, Record>;

/// The prefixes of the keys that say which services run, and what they lead.
pub(crate) fn reads_serving() -> Vec<String> {
    vec![
        ImageSet::Volumes.in_table(key::HOLDS),
        SERVICES.to_owned(),
        ADDRESS.to_owned(),
        S3_ENDPOINT.to_owned(),
    ]
}

/// An IP address as it stands before a colon in a URL or in the source of a mount.
pub(super) fn bracketed(ip: IpAddr) -> String {
    if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() }
}

/// The host by which clients reach a service: its IP address, or its host name if it names no particular address.
pub(super) fn reachable_host(service: &Service, ip: Option<IpAddr>) -> String {
    match ip {
        Some(ip) if !ip.is_unspecified() => bracketed(ip.to_canonical()),
        _ => service.host.clone(),
    }
}

/// A running instance of `drystone serve`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "ShownService")]
pub struct ServiceDetails {
    /// The service's host name.
    pub host: String,
    /// The release of Drystone that the service runs.
    pub version: String,
    /// The address at which the service answers NFS. Null if it does not.
    pub nfs: Option<SocketAddr>,
    /// The IP address at which the service answers S3, on the port of each store. Null if it does not.
    pub s3: Option<IpAddr>,
    /// Whether the service may lead file systems and stores.
    pub may_lead: bool,
    /// The number of file systems and stores that are led on this host, among those that the caller may see.
    pub leads: usize,
    /// Whether the service holds the service address.
    pub has_address: bool,
    /// Why the service cannot take the service address. Null if nothing is in the way.
    pub address_failure: Option<String>,
}

/// The running services, and the address that fails over between them.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub struct Services {
    /// The service address with its prefix length. Null if none is set.
    pub address: Option<Network>,
    /// The running services, sorted by host name.
    pub services: Vec<ServiceDetails>,
}

impl Services {
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        let view = cluster.keys(&reads_serving())?.view()?;
        Ok(Self::new(&view.files))
    }

    fn new(map: &FileMap) -> Self {
        let mut services = Vec::new();
        for (session, service) in &map.services {
            services.push(ServiceDetails {
                host: service.host.clone(),
                version: service.version.clone(),
                nfs: service.nfs,
                s3: map.s3.get(session).and_then(|s3| s3.address),
                may_lead: service.may_lead,
                leads: map.leaders.values().filter(|leader| leader.host == service.host).count(),
                has_address: map.address_holder.as_ref() == Some(session),
                address_failure: service.address_failure.clone(),
            });
        }

        services.sort_by(|left, right| left.host.cmp(&right.host));
        Self { address: map.address, services }
    }
}

/// A summary of the file systems, the S3 stores and their services.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FilesStatus {
    /// The number of file systems outside the trash.
    pub file_systems: usize,
    /// The number of file systems that have a leader.
    pub served: usize,
    /// The number of file systems that have no leader because nobody uses them. Each gets one with its first request.
    pub idle: usize,
    /// The number of stores outside the trash.
    pub stores: usize,
    /// The number of stores that have a leader.
    pub stores_served: usize,
    /// The number of stores that have no leader because nobody uses them.
    pub stores_idle: usize,
    #[serde(flatten)]
    pub services: Services,
}

impl FilesStatus {
    pub fn new(view: &View) -> Self {
        Self {
            file_systems: view.volumes(Kind::FileSystem).count(),
            served: count_served(view, Kind::FileSystem),
            idle: count_idle(view, Kind::FileSystem),
            stores: view.volumes(Kind::Store).count(),
            stores_served: count_served(view, Kind::Store),
            stores_idle: count_idle(view, Kind::Store),
            services: Services::new(&view.files),
        }
    }

    /// The line for `drystone status`, or `None` if the cluster has no volumes, no services and no service address.
    pub fn summary(&self) -> Option<String> {
        let Services { address, services } = &self.services;
        if self.file_systems == 0 && self.stores == 0 && services.is_empty() && address.is_none() {
            return None;
        }

        let mut parts = Vec::new();
        if self.file_systems > 0 || self.stores == 0 {
            parts.push(format!(
                "{}, {} served",
                counted(self.file_systems, "file system", "file systems"),
                self.served
            ));
        }
        if self.idle > 0 {
            parts.push(format!("{} idle", self.idle));
        }
        if self.stores > 0 {
            parts.push(format!(
                "{}, {} served",
                counted(self.stores, "S3 store", "S3 stores"),
                self.stores_served
            ));
        }
        if self.stores_idle > 0 {
            parts.push(format!("{} idle", self.stores_idle));
        }

        if services.is_empty() {
            parts.push("no `drystone serve` runs".to_owned());
        } else {
            let hosts: Vec<&String> = services.iter().map(|service| &service.host).collect();
            parts.push(format!("services on {}", some_of(&hosts)));
        }

        if let Some(address) = address {
            let holder = services.iter().find(|service| service.has_address);
            let host = holder.map_or("no host", |service| &service.host);
            parts.push(format!("{address} is on {host}"));
        }
        Some(parts.join("; "))
    }
}

fn count_served(view: &View, kind: Kind) -> usize {
    view.volumes(kind).filter(|(image, _)| view.files.leaders.contains_key(&image.id)).count()
}

fn count_idle(view: &View, kind: Kind) -> usize {
    view.volumes(kind).filter(|(image, options)| !options.stopped && view.is_idle(image.id)).count()
}
