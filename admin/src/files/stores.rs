//! The description of an S3 store in the API and in `--json`, and the endpoints at which clients reach it.

use super::details::{VolumeMetadata, read_volume_images};
use super::services::{ServiceRecords, bracketed, reachable_host};
use super::{FsDetails, ImageAttributes, VolumeState, VolumeStatus};
use crate::Error;
use crate::cluster::Cluster;
use crate::family::ImageDetails;
use meta::problems::why_unanswered;
use meta::txn::last_word;
use meta::view::FileMap;
use placement::files::{KEEP_DELETED_S, Kind, ListenFailure, PolicyDialect, S3Service};
use schemars::JsonSchema;
use serde::Serialize;
use wire::ImageId;

/// An S3 store with its state and settings. Every field is always present.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ShownStore")]
pub struct StoreDetails {
    /// The store's name, without the prefix `s3/`.
    pub name: String,
    #[serde(flatten)]
    pub status: VolumeStatus,
    /// The TCP port on which the services answer for the store. If it is null, none does.
    pub port: Option<u16>,
    /// The store's domain names.
    pub domains: Vec<String>,
    /// The best URL to give to clients. Null if no service answers for the store.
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
    pub(crate) is_starting: bool,
    /// Whether some service has found the store's port in use on its host.
    #[serde(skip)]
    pub(crate) is_port_in_use: bool,
}

impl StoreDetails {
    pub fn read(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        let details = ImageDetails::read(cluster, image)?;
        let metadata = VolumeMetadata::read_for(cluster, image)?;
        Ok(Self::new(details, &metadata))
    }

    /// Reads all stores outside the trash, sorted by name.
    pub fn read_all(cluster: &mut Cluster) -> Result<Vec<Self>, Error> {
        let images = read_volume_images(cluster, Kind::Store)?;
        let metadata = VolumeMetadata::read_for_all(cluster)?;
        Ok(images.into_iter().map(|details| Self::new(details, &metadata)).collect())
    }

    fn new(details: ImageDetails, metadata: &VolumeMetadata) -> Self {
        // In the metadata a store has the records of a file system, and its objects count as files.
        let volume = FsDetails::new(details, metadata);
        let id = volume.status.id;
        let options = metadata.options(id);
        let map = &metadata.view.files;

        let can_be_served = matches!(volume.status.state, VolumeState::Served | VolumeState::Unserved)
            && volume.status.unserved_because.is_none();
        let awaits_leader = can_be_served && volume.status.state == VolumeState::Unserved;
        let mut awaits_listener = false;
        let mut is_port_in_use = false;
        let mut listen_problem = None;
        if can_be_served && let Some(port) = options.port {
            awaits_listener = !map.gateways().all(|(_, s3)| has_tried_to_listen(s3, id, port));
            is_port_in_use = map.gateways().any(|(_, s3)| has_found_in_use(s3, id, port));
            listen_problem = why_unanswered(&metadata.view, id, &last_word(&volume.name));
        }

        let domain = options.domains.first();
        Self {
            name: volume.name,
            status: volume.status,
            port: options.port,
            endpoint: options.port.and_then(|port| best_endpoint(map, &metadata.services, id, port, domain)),
            endpoints: options.port.map(|port| endpoints(map, id, port)).unwrap_or_default(),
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
            is_port_in_use,
        }
    }

    /// Says what keeps clients from the store, and what to do about it.
    pub fn obstacle(&self) -> Option<String> {
        let name = &self.name;
        let argument = last_word(name);

        if self.status.state == VolumeState::Stopped {
            return Some(format!("store {name} is stopped: see `drystone s3 start {argument}`"));
        }
        let Some(port) = self.port else {
            return Some(format!(
                "store {name} has no port: `drystone s3 set --port auto {argument}` gives it one"
            ));
        };

        let reason = self.status.unserved_because.as_ref().or(self.unanswered_because.as_ref())?;
        Some(format!("store {name} has port {port}, but {reason}"))
    }
}

/// Whether a service listens for a store, or has failed to.
fn has_tried_to_listen(s3: &S3Service, store: ImageId, port: u16) -> bool {
    match s3.listen_failure(store) {
        // The recorded failure may still be that of the store's previous port.
        Some(failure) => failure.port == port,
        None => s3.stores.contains(&store),
    }
}

fn has_found_in_use(s3: &S3Service, store: ImageId, port: u16) -> bool {
    s3.listen_failure(store) == Some(ListenFailure { port, is_in_use: true })
}

fn url(s3: &S3Service, host: &str, port: u16) -> String {
    let scheme = if s3.is_tls { "https" } else { "http" };
    format!("{scheme}://{host}:{port}")
}

/// The sorted URLs of the services that have not failed to listen on a store's port.
pub(crate) fn endpoints(map: &FileMap, store: ImageId, port: u16) -> Vec<String> {
    let mut urls = Vec::new();
    for (service, s3) in map.gateways() {
        if !s3.failures.contains_key(&store) {
            urls.push(url(s3, &reachable_host(service, s3.address), port));
        }
    }

    urls.sort();
    urls
}

/// A URL that survives the loss of a host if there is one, or else that of a single service.
fn best_endpoint(
    map: &FileMap,
    records: &ServiceRecords,
    store: ImageId,
    port: u16,
    domain: Option<&String>,
) -> Option<String> {
    let gateways = records.values().filter_map(|record| Some((record, record.s3.as_ref()?)));
    let mut listening = gateways.filter(|(_, s3)| s3.address.is_some() && !s3.failures.contains_key(&store));

    // With TLS, clients must use the domain, because that is what the certificate names.
    if let Some(domain) = domain
        && let Some((_, s3)) = listening.clone().find(|(_, s3)| s3.is_tls)
    {
        return Some(url(s3, domain, port));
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
        let mut best_with = |host: &str, bound: Option<&str>, s3: Value| {
            let record = json!({"host": host, "version": "", "s3": s3, "details": {"s3_bound": bound}});
            map.services.insert(host.into(), from_value(record.clone()).unwrap());
            map.s3.insert(host.into(), from_value(s3).unwrap());
            records.insert(host.into(), from_value(record).unwrap());
            best_endpoint(&map, &records, ImageId(7), 9000, Some(&"s3.example.com".to_owned()))
        };

        assert_eq!(best_with("off", None, json!({})), None);
        assert_eq!(
            best_with("failed", Some("::"), json!({"address": "::", "failures": {"7": "in use"}})),
            None
        );
        assert_eq!(
            best_with("bound", Some("fd00::1"), json!({"address": "fd00::1"})).unwrap(),
            "http://[fd00::1]:9000"
        );
        assert_eq!(
            best_with("host1", Some("::"), json!({"address": "10.1.0.1"})).unwrap(),
            "http://10.0.0.9:9000"
        );
        assert_eq!(
            best_with("host1", Some("::"), json!({"address": "::", "is_tls": true})).unwrap(),
            "https://s3.example.com:9000"
        );
        assert_eq!(endpoints(&map, ImageId(7), 9), ["http://[fd00::1]:9", "https://host1:9"]);
    }
}
