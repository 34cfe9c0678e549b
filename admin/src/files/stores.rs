//! Stores as administration sees them, and where their clients reach them.

use super::{OfImage, ShownFs, State, Status, read_all, read_one};
use crate::Error;
use crate::cluster::Cluster;
use crate::family::ShownImage;
use meta::admin::{last_word, some_of};
use meta::problems::why_unanswered;
use meta::view::{FileMap, View};
use placement::Image;
use placement::files::{KEEP_DELETED_S, Kind, ListenFailure, S3Service};
use schemars::JsonSchema;
use serde::Serialize;
use std::net::IpAddr;
use wire::ImageId;

/// A store with all that the metadata says of it. Programs rely on these fields: none is ever left out.
#[derive(Serialize, JsonSchema)]
#[non_exhaustive]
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

/// The best URL of a store, and those of the services that have not failed to listen at its port.
pub(crate) fn endpoints(
    map: &FileMap,
    store: ImageId,
    port: u16,
    domain: Option<&String>,
) -> (Option<String>, Vec<String>) {
    let url =
        |s3: &S3Service, host: String| format!("http{}://{host}:{port}", if s3.is_tls { "s" } else { "" });
    let text = |ip: IpAddr| if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
    let own = |s3: &S3Service| s3.address.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_canonical());
    let able = map.gateways().filter(|(_, s3)| !s3.failures.contains_key(&store));
    let mut each =
        Vec::from_iter(able.clone().map(|(it, s3)| url(s3, own(s3).map_or(it.host.clone(), text))));
    each.sort();
    // A certificate names the domain.
    let named =
        able.clone().find(|(_, s3)| s3.is_tls).zip(domain).map(|((_, s3), domain)| url(s3, domain.clone()));
    let moving = map.address.and_then(|moving| {
        let (_, s3) = able.clone().find(|(_, s3)| own(s3).is_none_or(|ip| ip == moving.address))?;
        Some(url(s3, text(moving.address)))
    });
    (named.or(moving).or(each.first().cloned()), each)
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

    fn new(about: ShownImage, view: &View) -> Self {
        let it = ShownFs::new(about, view);
        let Status { id, state, ref leader, ref unserved_because, .. } = it.status;
        let options = view.layers.options.get(&id).map(|options| options.fs.clone()).unwrap_or_default();
        let (endpoint, endpoints) = options
            .port
            .map(|port| endpoints(&view.files, id, port, options.domains.first()))
            .unwrap_or_default();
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
        let (mut map, domain) = (FileMap::default(), "s3.example.com".to_owned());
        let best = |map: &FileMap| endpoints(map, ImageId(7), 9000, Some(&domain)).0;
        let add = |map: &mut FileMap, host: &str, s3: Value| {
            map.services.insert(host.into(), from_value(json!({"host": host, "version": "0.6.0"})).unwrap());
            map.s3.insert(host.into(), from_value(s3).unwrap());
        };
        add(&mut map, "off", json!({}));
        add(&mut map, "failed", json!({"address": "::", "failures": {"7": "in use"}}));
        assert_eq!(best(&map), None);
        map.address = "10.0.0.9/24".parse().ok();
        add(&mut map, "bound", json!({"address": "fd00::1"}));
        assert_eq!(best(&map).unwrap(), "http://[fd00::1]:9000");
        add(&mut map, "host1", json!({"address": "::"}));
        assert_eq!(best(&map).unwrap(), "http://10.0.0.9:9000");
        add(&mut map, "host1", json!({"address": "::", "is_tls": true}));
        assert_eq!(best(&map).unwrap(), "https://s3.example.com:9000");
        assert_eq!(endpoints(&map, ImageId(7), 9, None).1, ["http://[fd00::1]:9", "https://host1:9"]);
    }
}
