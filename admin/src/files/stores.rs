//! Stores as administration sees them, and where their clients reach them.

use super::services::Records;
use super::{OfImage, ShownFs, State, Status, read_all, read_one};
use crate::Error;
use crate::cluster::Cluster;
use crate::family::ShownImage;
use meta::problems::why_unanswered;
use meta::txn::{last_word, some_of};
use meta::view::{FileMap, View};
use placement::Image;
use placement::files::{KEEP_DELETED_S, Kind, ListenFailure, S3Service};
use schemars::JsonSchema;
use serde::Serialize;
use std::net::IpAddr;
use wire::ImageId;

/// A store with all that the metadata says of it. Programs rely on these fields: none is ever left out.
#[derive(Serialize, JsonSchema)]
pub struct ShownStore {
    /// Without `s3/`.
    pub name: String,
    /// How it is.
    #[serde(flatten)]
    pub status: Status,
    /// Without one no service answers for it.
    pub port: Option<u16>,
    /// Its host names.
    pub domains: Vec<String>,
    /// The URL that clients are best given.
    pub endpoint: Option<String>,
    /// Those of the single services, for a balancer.
    pub endpoints: Vec<String>,
    /// Why some or all services do not answer at its port, and what to do.
    pub unanswered_because: Option<String>,
    /// What its objects took a few seconds ago. Only a leader knows.
    pub used_bytes: Option<u64>,
    /// How many there were, with old versions.
    pub objects: Option<u64>,
    /// The limit on the first.
    pub quota_bytes: Option<u64>,
    /// The limit on the second.
    pub quota_objects: Option<u64>,
    /// How long the data of a deleted object stays for downloads.
    pub keep_deleted_s: u64,
    /// What it has like any image.
    #[serde(flatten)]
    pub of_image: OfImage,
    /// Some service is about to lead it, or to listen for it.
    #[serde(skip)]
    pub(crate) is_awaited: bool,
}

fn url(s3: &S3Service, host: &str, port: u16) -> String {
    format!("http{}://{host}:{port}", if s3.is_tls { "s" } else { "" })
}

fn url_host(ip: IpAddr) -> String {
    if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() }
}

/// The URLs of the services that have not failed to listen at a store's port.
pub(crate) fn endpoints(map: &FileMap, store: ImageId, port: u16) -> Vec<String> {
    let mut all = Vec::new();
    for (service, s3) in map.gateways().filter(|(_, s3)| !s3.failures.contains_key(&store)) {
        let own = s3.address.filter(|ip| !ip.is_unspecified());
        all.push(url(s3, &own.map_or(service.host.clone(), |ip| url_host(ip.to_canonical())), port));
    }
    all.sort();
    all
}

/// The URL that outlives the loss of a host, if there is one.
fn best_endpoint(
    map: &FileMap,
    records: &Records,
    store: ImageId,
    port: u16,
    domain: Option<&String>,
) -> Option<String> {
    let gateways = records.values().filter_map(|record| Some((record, record.s3.as_ref()?)));
    let mut able = gateways.filter(|(_, s3)| s3.address.is_some() && !s3.failures.contains_key(&store));

    // A certificate names the domain.
    if let Some(domain) = domain
        && let Some((_, s3)) = able.clone().find(|(_, s3)| s3.is_tls)
    {
        return Some(url(s3, domain, port));
    }
    if let Some(moving) = map.address
        && let Some((_, s3)) = able.find(|(record, _)| record.has_s3_at(moving.address))
    {
        return Some(url(s3, &url_host(moving.address), port));
    }
    endpoints(map, store, port).into_iter().next()
}

impl ShownStore {
    /// Of one store.
    pub fn one(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        read_one(cluster, image, Self::new)
    }

    /// Of all outside the trash, by name.
    pub fn all(cluster: &mut Cluster) -> Result<Vec<Self>, Error> {
        read_all(cluster, Kind::Store, Self::new)
    }

    fn new(about: ShownImage, view: &View, records: &Records) -> Self {
        let it = ShownFs::new(about, view);
        let Status { id, state, ref leader, ref unserved_because, .. } = it.status;
        let options = view.layers.options.get(&id).map(|options| options.fs.clone()).unwrap_or_default();
        let endpoint = options
            .port
            .and_then(|port| best_endpoint(&view.files, records, id, port, options.domains.first()));
        let endpoints = options.port.map(|port| endpoints(&view.files, id, port)).unwrap_or_default();
        let is_wanted = matches!(state, State::Served | State::Unserved) && unserved_because.is_none();
        let offered = options.port.filter(|_| is_wanted);
        let why = offered.and_then(|_| why_unanswered(view, id, &last_word(&it.name)));
        // A failure may still be that of the port before.
        let is_of_port =
            |why: &String| ListenFailure::parse(why).is_some_and(|it| Some(it.address.port()) == offered);
        let has_tried = |s3: &S3Service| s3.failures.get(&id).map_or(s3.stores.contains(&id), is_of_port);
        Self {
            is_awaited: is_wanted && leader.is_none()
                || offered.is_some() && !view.files.gateways().all(|(_, s3)| has_tried(s3)),
            name: it.name,
            status: it.status,
            port: options.port,
            domains: options.domains,
            endpoint,
            endpoints,
            unanswered_because: why.map(|(why, advice)| format!("{why}; {advice}")),
            used_bytes: it.used_bytes,
            objects: it.files,
            quota_bytes: it.quota_bytes,
            quota_objects: it.quota_files,
            keep_deleted_s: options.keep_deleted_s.unwrap_or(KEEP_DELETED_S),
            of_image: it.of_image,
        }
    }

    /// What keeps clients from it, and what to do.
    pub fn obstacle(&self) -> Option<String> {
        let (name, word) = (&self.name, last_word(&self.name));
        match (self.port, self.status.unserved_because.as_ref().or(self.unanswered_because.as_ref())) {
            _ if self.status.state == State::Stopped => {
                Some(format!("store {name} is stopped: see `drystone s3 start {word}`"))
            }
            (None, _) => {
                Some(format!("store {name} has no port: `drystone s3 set --port auto {word}` gives it one"))
            }
            (Some(port), why) => why.map(|why| format!("store {name} has port {port}, but {why}")),
        }
    }
}

impl Cluster {
    /// The name of a store: this one, or that of the only store.
    pub fn store_name(&mut self, named: Option<&str>) -> Result<String, Error> {
        if let Some(name) = named {
            return Ok(name.to_owned());
        }
        let images: Vec<Image> = self.images()?;
        let why = match &Vec::from_iter(
            images.iter().filter_map(|it| it.name.strip_prefix(Kind::Store.prefix())),
        )[..]
        {
            [only] => return Ok((*only).to_owned()),
            [] => "there is none: `drystone s3 create main` makes one".to_owned(),
            all => format!("give --store: there are {}", some_of(all)),
        };
        Err(Error::refused("tell which store is meant", why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn clients_are_sent_to_the_address_that_lasts_and_that_the_certificate_names() {
        let mut map = FileMap::default();
        map.address = "10.0.0.9/24".parse().ok();
        let mut records = Records::new();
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
