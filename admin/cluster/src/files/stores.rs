//! The description of an S3 store in the API and in `--json`, and the endpoints at which clients reach it.

use super::details::{VolumeMetadata, read_volume_images};
use super::services::{ServiceRecords, bracketed, reachable_host};
use super::{FsDetails, ImageAttributes, VolumeState, VolumeStatus};
use crate::Error;
use crate::cluster::Cluster;
use crate::family::ImageDetails;
use meta::problems::{why_shared_port_unanswered, why_unanswered};
use meta::s3_endpoint::{DomainOwners, ProxyAddress};
use meta::services::Record;
use meta::txn::last_word;
use meta::view::FileMap;
use placement::files::{KEEP_DELETED_S, Kind, ListenFailure, PolicyDialect, S3Service};
use schemars::JsonSchema;
use serde::Serialize;
use wire::ImageId;

pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;

/// An S3 store with its state and settings. Every field is always present.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ShownStore")]
pub struct StoreDetails {
    /// The store's name, without the prefix `s3/`.
    pub name: String,
    #[serde(flatten)]
    pub status: VolumeStatus,
    /// The TCP port on which the services answer for the store. If it is null, none does, except on `shared_port`.
    pub port: Option<u16>,
    /// The port that all stores share, if the store has a host name there. Otherwise null.
    pub shared_port: Option<u16>,
    /// The store's URL on the shared port, or at the proxy in front of it. Null if it has none.
    pub shared_endpoint: Option<String>,
    /// The domains for which it does not answer on the shared port, because they overlap those of another store.
    pub contested_domains: Vec<String>,
    /// The store's domain names.
    pub domains: Vec<String>,
    /// The URL for clients and links: on the shared port if the store has a name there, and by its first domain if it has one. Null if no service answers for the store.
    pub endpoint: Option<String>,
    /// The URL of each service, for a load balancer.
    pub endpoints: Vec<String>,
    /// Why some or all services do not answer on the store's port, and what to do about it.
    pub unanswered_because: Option<String>,
    /// The space that the objects took a few seconds ago, in bytes. Null while there is no leader.
    pub used_bytes: Option<u64>,
    /// The number of objects a few seconds ago, including old versions. Null while there is no leader.
    pub objects: Option<u64>,
    /// The limit on `used_bytes`. Null if there is none.
    pub quota_bytes: Option<u64>,
    /// The limit on `objects`. Null if there is none.
    pub quota_objects: Option<u64>,
    /// How long the data of a deleted object is kept for downloads in flight, in seconds.
    pub keep_deleted_s: u64,
    /// Whose rules its policies are judged by.
    pub policy_dialect: PolicyDialect,
    #[serde(flatten)]
    pub attributes: ImageAttributes,
    /// Whether some service is about to lead the store, or to listen for it.
    #[serde(skip)]
    pub is_starting: bool,
    /// The hosts on which another program has the store's port.
    #[serde(skip)]
    pub port_in_use_on: Vec<String>,
}

impl StoreDetails {
    pub fn read(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        let details = ImageDetails::read(cluster, image)?;
        let mut metadata = VolumeMetadata::read_for(cluster, &details.image)?;

        // Whether a domain is contested depends on all other stores.
        if metadata.view.files.s3_endpoint.port.is_some() && !metadata.options(image).domains.is_empty() {
            metadata = VolumeMetadata::read_for_all(cluster)?;
        }
        Ok(Self::new(details, &metadata, &metadata.view.domain_owners()))
    }

    /// Reads all stores outside the trash, sorted by name.
    pub fn read_all(cluster: &mut Cluster) -> Result<Vec<Self>, Error> {
        let images = read_volume_images(cluster, Kind::Store)?;
        let metadata = VolumeMetadata::read_for_all(cluster)?;
        let owners = metadata.view.domain_owners();
        Ok(images.into_iter().map(|details| Self::new(details, &metadata, &owners)).collect())
    }

    fn new(details: ImageDetails, metadata: &VolumeMetadata, owners: &DomainOwners) -> Self {
        // In the metadata a store has the records of a file system, and its objects count as files.
        let volume = FsDetails::new(details, metadata);
        let id = volume.status.id;
        let options = metadata.options(id);
        let map = &metadata.view.files;

        let can_be_served = matches!(volume.status.state, VolumeState::Served | VolumeState::Unserved)
            && volume.status.unserved_because.is_none();
        let awaits_leader = can_be_served && volume.status.state == VolumeState::Unserved;
        let shared_port = map.s3_endpoint.shared_port_of(&options);
        let awaits_listener = options.port.is_some_and(|port| {
            map.records.values().any(|record| record.has_s3() && !has_tried_to_listen(record, id, port))
        });

        let mut listen_problem = None;
        if can_be_served && options.port.or(shared_port).is_some() {
            listen_problem = why_unanswered(&metadata.view, id, &last_word(&volume.name));
        }
        if can_be_served && shared_port.is_some() && listen_problem.is_none() {
            listen_problem =
                why_shared_port_unanswered(&metadata.view).map(|(why, advice)| (why, advice.to_owned()));
        }

        let lost = owners.lost.iter().filter(|claim| claim.store == id && shared_port.is_some());
        let contested_domains = Vec::from_iter(lost.map(|claim| claim.domain.clone()));
        let own_domain = options.domains.iter().find(|domain| !contested_domains.contains(domain));
        let base_host = map.s3_endpoint.host_of(id, &volume.name);
        let shared_url = |host: Option<&String>| shared_endpoint(map, host.filter(|_| !options.unlisted)?);
        let shared = shared_url(own_domain.or(base_host.as_ref()));

        let domain = options.domains.first();
        let own = options.port.and_then(|port| own_endpoint(map, &metadata.services, id, port, domain));
        let shared_endpoint = shared_url(base_host.as_ref().or(own_domain));
        let is_shared_answered = !shared_endpoints(map).is_empty();
        Self {
            name: volume.name,
            status: volume.status,
            port: options.port,
            shared_port,
            contested_domains,
            endpoint: if is_shared_answered { shared.or(own) } else { own.or(shared) },
            shared_endpoint,
            endpoints: match options.port {
                Some(port) => endpoints(map, id, port),
                None => shared_port.map(|_| shared_endpoints(map)).unwrap_or_default(),
            },
            port_in_use_on: options.port.map(|port| hosts_using(map, id, port)).unwrap_or_default(),
            domains: options.domains,
            unanswered_because: listen_problem.map(|(reason, advice)| format!("{reason}; {advice}")),
            used_bytes: volume.used_bytes,
            objects: volume.files,
            quota_bytes: volume.quota_bytes,
            quota_objects: volume.quota_files,
            keep_deleted_s: options.keep_deleted_s.unwrap_or(KEEP_DELETED_S),
            policy_dialect: options.policy_dialect.unwrap_or_default(),
            attributes: volume.attributes,
            is_starting: awaits_leader || awaits_listener,
        }
    }

    /// Says what keeps clients from the store, and what to do about it.
    pub fn obstacle(&self) -> Option<String> {
        let name = &self.name;
        let argument = last_word(name);

        if self.status.closed {
            return Some(format!("store {name} is closed, as its tenant is suspended or removed"));
        }
        if self.status.state == VolumeState::Stopped {
            return Some(format!("store {name} is stopped: see `drystone s3 start {argument}`"));
        }
        let Some(port) = self.port.or(self.shared_port) else {
            return Some(format!(
                "store {name} has no port: `drystone s3 set --port auto {argument}` gives it one"
            ));
        };

        if let Some(reason) = self.status.unserved_because.as_ref().or(self.unanswered_because.as_ref()) {
            return Some(format!("store {name} has port {port}, but {reason}"));
        }

        let domain = self.contested_domains.first()?;
        Some(format!(
            "store {name} does not answer for {domain} on the shared port: that overlaps another store's domain"
        ))
    }
}

/// Whether a service listens for a store, or has failed to.
fn has_tried_to_listen(record: &Record, store: ImageId, port: u16) -> bool {
    let Some(s3) = &record.s3 else { return true };

    // The record may still be about the store's previous port.
    match s3.listen_failure(store) {
        Some(failure) => failure.port == port,
        None => s3.stores.contains(&store) && record.s3_ports().is_none_or(|ports| ports.own.contains(&port)),
    }
}

/// The hosts on which a store's port is in use, other than by a second service.
fn hosts_using(map: &FileMap, store: ImageId, port: u16) -> Vec<String> {
    let is_answered_at =
        |address| map.gateways().any(|(_, s3)| s3.address == address && s3.stores.contains(&store));

    let in_use = Some(ListenFailure { port, is_in_use: true });
    let failed =
        map.gateways().filter(|(_, s3)| s3.listen_failure(store) == in_use && !is_answered_at(s3.address));
    failed.map(|(service, _)| service.host.clone()).collect()
}

/// The URL of a host name on the shared port, or at its proxy.
fn shared_endpoint(map: &FileMap, host: &str) -> Option<String> {
    let direct =
        ProxyAddress { is_tls: map.gateways().any(|(_, s3)| s3.is_tls), port: map.s3_endpoint.port? };

    Some(url_at(map.s3_endpoint.proxy.unwrap_or(direct), host))
}

/// A URL without the port that its scheme implies.
fn url_at(address: ProxyAddress, host: &str) -> String {
    match address {
        ProxyAddress { is_tls: true, port: HTTPS_PORT } => format!("https://{host}"),
        ProxyAddress { is_tls: false, port: HTTP_PORT } => format!("http://{host}"),
        ProxyAddress { is_tls: true, port } => format!("https://{host}:{port}"),
        ProxyAddress { is_tls: false, port } => format!("http://{host}:{port}"),
    }
}

/// The sorted URLs of the services that listen on the shared port.
pub fn shared_endpoints(map: &FileMap) -> Vec<String> {
    let mut urls = Vec::new();
    for record in map.records.values() {
        if let Some((s3, port)) = record.s3.as_ref().zip(record.shared_port()) {
            urls.push(url(s3, &reachable_host(&record.service, s3.address), port));
        }
    }

    urls.sort();
    urls
}

fn url(s3: &S3Service, host: &str, port: u16) -> String {
    let scheme = if s3.is_tls { "https" } else { "http" };
    format!("{scheme}://{host}:{port}")
}

/// The sorted URLs of the services that have not failed to listen on a store's port.
pub fn endpoints(map: &FileMap, store: ImageId, port: u16) -> Vec<String> {
    let mut urls = Vec::new();
    for (service, s3) in map.gateways() {
        if !s3.failures.contains_key(&store) {
            urls.push(url(s3, &reachable_host(service, s3.address), port));
        }
    }

    urls.sort();
    urls
}

/// The URL of a store's own port: one that survives the loss of a host if there is one, or else that of a single service.
fn own_endpoint(
    map: &FileMap,
    records: &ServiceRecords,
    store: ImageId,
    port: u16,
    domain: Option<&String>,
) -> Option<String> {
    let gateways = records.values().filter_map(|record| Some((record, record.s3.as_ref()?)));
    let mut listening = gateways.filter(|(_, s3)| s3.address.is_some() && !s3.failures.contains_key(&store));

    // Outsiders may not reach the addresses, and a certificate names the domain.
    if let Some(domain) = domain
        && let Some((_, s3)) = listening.clone().max_by_key(|(_, s3)| s3.is_tls)
    {
        return Some(
            map.s3_endpoint.proxy.map_or_else(|| url(s3, domain, port), |proxy| url_at(proxy, domain)),
        );
    }

    if let Some(service_address) = map.address
        && let Some((_, s3)) = listening.find(|(record, _)| record.has_s3_at(service_address.address))
    {
        return Some(url(s3, &bracketed(service_address.address), port));
    }

    endpoints(map, store, port).into_iter().next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn clients_are_sent_to_the_address_that_lasts_and_that_the_certificate_names() {
        let mut map = FileMap::default();
        map.address = "10.0.0.9/24".parse().ok();
        let mut records = ServiceRecords::new();
        let domain = "s3.example.com".to_owned();
        let mut best_with = |host: &str, bound: Option<&str>, s3: Value| {
            let record = json!({"host": host, "version": "", "s3": s3, "details": {"s3_bound": bound}});
            map.services.insert(host.into(), from_value(record.clone()).unwrap());
            map.s3.insert(host.into(), from_value(s3).unwrap());
            records.insert(host.into(), from_value(record).unwrap());
            [None, Some(&domain)].map(|domain| own_endpoint(&map, &records, ImageId(7), 9000, domain))
        };

        assert_eq!(best_with("off", None, json!({})), [None, None]);
        assert_eq!(
            best_with("failed", Some("::"), json!({"address": "::", "failures": {"7": "in use"}})),
            [None, None]
        );
        assert_eq!(
            best_with("bound", Some("fd00::1"), json!({"address": "fd00::1"})).map(Option::unwrap),
            ["http://[fd00::1]:9000", "http://s3.example.com:9000"]
        );
        assert_eq!(
            best_with("host1", Some("::"), json!({"address": "10.1.0.1"})).map(Option::unwrap),
            ["http://10.0.0.9:9000", "http://s3.example.com:9000"]
        );
        assert_eq!(
            best_with("host1", Some("::"), json!({"address": "::", "is_tls": true})).map(Option::unwrap),
            ["https://10.0.0.9:9000", "https://s3.example.com:9000"]
        );

        map.s3_endpoint.proxy = Some(ProxyAddress { is_tls: true, port: HTTPS_PORT });
        let proxied = own_endpoint(&map, &records, ImageId(7), 9000, Some(&domain));
        assert_eq!(proxied.unwrap(), "https://s3.example.com");
        assert_eq!(endpoints(&map, ImageId(7), 9), ["http://[fd00::1]:9", "https://host1:9"]);
    }
}
