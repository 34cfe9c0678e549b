//! The port that all stores share, and which store a host name belongs to there.
//!
//! Each store has a name of its own below the base domain, and may claim further domains. A domain includes all names below it.
//! Transactions refuse a claim that overlaps another store's, but stored claims may overlap, so [`DomainOwners`] decides in any case.

use placement::files::FsOptions;
use placement::tenants::SEPARATOR;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use wire::ImageId;

/// Key of the [`EndpointSettings`]. Every user sees it.
pub const S3_ENDPOINT: &str = "/s3-endpoint";

/// The longest label of a host name, in bytes.
pub const LABEL_BYTES_MAX: usize = 63;
/// Stands for the dot in a store's name, because a wildcard certificate covers only one label.
const LABEL_SEPARATOR: &str = "--";
/// Labels that begin like this are decoded as Punycode.
const PUNYCODE_PREFIX: &str = "xn--";

/// How clients reach the stores of a cluster. With the defaults, each store has only a port of its own.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EndpointSettings {
    /// The port on which every service answers for all stores, chosen by host name. Null if there is none.
    pub port: Option<u16>,
    /// The base domain, below which each store has a host name. Null if there is none.
    pub domain: Option<String>,
    /// How clients reach a proxy in front of the shared port. Null if they connect to the services.
    pub proxy: Option<ProxyAddress>,
    /// The ports that keys other than an administrator's may give to a store.
    pub tenant_ports: TenantPorts,
}

/// Some of the addresses at which a store answers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Addresses {
    pub port: Option<u16>,
    pub domains: Vec<String>,
}

impl Addresses {
    pub fn is_empty(&self) -> bool {
        self.port.is_none() && self.domains.is_empty()
    }

    /// Each address in words, such as `port 9000`.
    pub fn describe(&self) -> Vec<String> {
        let port = self.port.map(|port| format!("port {port}"));
        port.into_iter().chain(self.domains.iter().map(|domain| format!("domain {domain}"))).collect()
    }
}

/// The scheme and port of a proxy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ProxyAddress {
    /// Whether clients use HTTPS.
    pub is_tls: bool,
    /// The port that clients connect to.
    pub port: u16,
}

/// The ports that tenants may give to their stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TenantPorts {
    /// Every port from 1024 on.
    #[default]
    Any,
    /// No port at all.
    None,
    /// The ports of a range.
    Range(PortRange),
}

// It has a name of its own, because generators of clients fail on an anonymous object inside a variant.
/// Consecutive ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PortRange {
    /// The lowest port.
    pub first: u16,
    /// The highest port.
    pub last: u16,
}

impl TenantPorts {
    /// The range, if one is set.
    pub fn range(self) -> Option<RangeInclusive<u16>> {
        match self {
            Self::Range(PortRange { first, last }) => Some(first..=last),
            Self::Any | Self::None => None,
        }
    }

    pub fn allows(self, port: u16) -> bool {
        self == Self::Any || self.range().is_some_and(|range| range.contains(&port))
    }
}

impl std::fmt::Display for TenantPorts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::None => f.write_str("none"),
            Self::Range(PortRange { first, last }) => write!(f, "{first}-{last}"),
        }
    }
}

impl EndpointSettings {
    /// Whether every store is reached on the shared port, without any setting of its own.
    pub fn names_all_stores(&self) -> bool {
        self.port.is_some() && self.domain.is_some()
    }

    /// The shared port, if a store with these options has a host name there.
    pub fn shared_port_of(&self, options: &FsOptions) -> Option<u16> {
        self.port.filter(|_| !options.unlisted && (self.domain.is_some() || !options.domains.is_empty()))
    }

    /// A port on which a store is offered: its own, or else the shared one.
    pub fn port_of(&self, options: &FsOptions) -> Option<u16> {
        options.port.or(self.shared_port_of(options))
    }

    /// A store's host name below the base domain. `name` is without the prefix `s3/`.
    pub fn host_of(&self, store: ImageId, name: &str) -> Option<String> {
        let domain = self.domain.as_ref()?;
        Some(format!("{}.{domain}", host_label(store, name)))
    }
}

/// No two stores get the same label: no part of a name that is used has a hyphen at an end, or two in a row.
fn host_label(store: ImageId, name: &str) -> String {
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };

    let label = name.replace(SEPARATOR, LABEL_SEPARATOR);
    let is_usable = name.split([SEPARATOR, '-']).all(is_word)
        && label.len() <= LABEL_BYTES_MAX
        && !label.starts_with(PUNYCODE_PREFIX);
    if is_usable { label } else { format!("store---{}", store.0) }
}

/// A host name, and then each domain above it.
pub fn enclosing_domains(host: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(host), |name| Some(name.split_once('.')?.1))
}

/// The claims that would include a domain. A claim of `com` includes nothing below it, or it would lock out everybody else.
fn including_claims(domain: &str) -> impl Iterator<Item = &str> {
    enclosing_domains(domain).filter(move |outer| *outer == domain || outer.contains('.'))
}

/// Whether a claim of `outer` includes `inner`.
pub fn includes(outer: &str, inner: &str) -> bool {
    including_claims(inner).any(|claim| claim == outer)
}

/// A store with the domains that it claims.
#[derive(Clone, Copy)]
pub struct Claimant<'a> {
    pub store: ImageId,
    /// The name without the prefix `s3/`.
    pub name: &'a str,
    pub domains: &'a [String],
}

/// A claim that does not count on the shared port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostClaim {
    pub store: ImageId,
    pub domain: String,
    /// The store that has this domain, or one above or below it.
    pub owner: ImageId,
}

/// The one owner of each domain. The names below the base domain come first, and then the claims of the oldest store.
#[derive(Debug, Default)]
pub struct DomainOwners {
    owners: BTreeMap<String, ImageId>,
    /// For each domain, the stores that own it or a name below it.
    occupants: BTreeMap<String, BTreeSet<ImageId>>,
    pub lost: Vec<LostClaim>,
}

impl DomainOwners {
    pub fn new<'a>(settings: &EndpointSettings, stores: impl IntoIterator<Item = Claimant<'a>>) -> Self {
        let mut stores = Vec::from_iter(stores);
        stores.sort_by_key(|claimant| claimant.store);

        let mut all = Self::default();
        for claimant in &stores {
            if let Some(host) = settings.host_of(claimant.store, claimant.name) {
                all.grant(claimant.store, &host);
            }
        }

        for Claimant { store, domains, .. } in stores {
            for domain in domains {
                match all.rival(store, domain) {
                    Some(owner) => all.lost.push(LostClaim { store, domain: domain.clone(), owner }),
                    None => all.grant(store, domain),
                }
            }
        }
        all
    }

    fn grant(&mut self, store: ImageId, domain: &str) {
        self.owners.insert(domain.to_owned(), store);
        for outer in including_claims(domain) {
            self.occupants.entry(outer.to_owned()).or_default().insert(store);
        }
    }

    /// Another store that owns this domain, or one above or below it.
    pub fn rival(&self, store: ImageId, domain: &str) -> Option<ImageId> {
        let above = including_claims(domain).filter_map(|outer| self.owners.get(outer));
        let below = self.occupants.get(domain).into_iter().flatten();
        above.chain(below).copied().find(|other| *other != store)
    }

    /// The store that answers for a host name, which has to be in lower case.
    pub fn owner_of(&self, host: &str) -> Option<ImageId> {
        enclosing_domains(host).find_map(|domain| self.owners.get(domain)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_names_of_stores_get_the_same_label() {
        let long = "a".repeat(LABEL_BYTES_MAX + 1);
        let names =
            ["a.b-c", "a-b.c", "a--b-c", "a-.b", "a.-b", "A.b-c", "a..b", "xn.a", "store---3", "ä", &long];
        let labels = Vec::from_iter((1..).zip(names).map(|(id, name)| host_label(ImageId(id), name)));

        assert_eq!(labels[..3], ["a--b-c", "a-b--c", "store---3"]);
        assert!(labels[2..].iter().all(|label| label.starts_with("store---")), "{labels:?}");
        assert_eq!(BTreeSet::from_iter(&labels).len(), names.len());
    }

    #[test]
    fn of_overlapping_claims_the_own_name_counts_and_then_the_oldest_store() {
        let settings = EndpointSettings { domain: Some("s3.test".into()), ..EndpointSettings::default() };
        let claims = [
            (3, "c", vec!["shop.test", "x.bob.test", "c.test", "x.c.test"]),
            (1, "a", vec!["img.shop.test", "bob--web.s3.test", "test"]),
            (2, "bob.web", vec!["bob.test", "s3.test"]),
        ];
        let claims = claims
            .map(|(id, name, domains)| (id, name, Vec::from_iter(domains.into_iter().map(String::from))));
        let stores = claims.iter().map(|(id, name, domains)| Claimant { store: ImageId(*id), name, domains });
        let owners = DomainOwners::new(&settings, stores);

        let lost = Vec::from_iter(owners.lost.iter().map(|it| (it.store.0, it.domain.as_str(), it.owner.0)));
        let expected =
            [(1, "bob--web.s3.test", 2), (2, "s3.test", 1), (3, "shop.test", 1), (3, "x.bob.test", 2)];
        assert_eq!(lost, expected);

        for (host, owner) in [("pics.bob--web.s3.test", 2), ("x.bob.test", 2), ("x.c.test", 3)] {
            assert_eq!(owners.owner_of(host), Some(ImageId(owner)), "{host}");
        }
        assert_eq!(owners.owner_of("bob.test.example"), None);
    }
}
