//! The record at `/services/SESSION`: the fields of `placement::files`, and `details`.

use placement::files::{FsOptions, Kind, S3Service, Service, ServiceRecord};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use wire::ImageId;

/// The format that every release can lead.
pub const FIRST_FORMAT: u32 = 1;
/// The most master keys that a service lists in its record.
pub const LISTED_MASTER_KEYS_MAX: usize = 128;

/// The newest volume formats that a service can lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Formats {
    pub files: u32,
    pub s3: u32,
}

impl Default for Formats {
    fn default() -> Self {
        Self { files: FIRST_FORMAT, s3: FIRST_FORMAT }
    }
}

/// What is wrong with a part of a service, such as NFS.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartFailure {
    /// The text that follows "the service on HOST".
    pub sentence: String,
    /// Nobody has asked for this part, so its absence is not a fault.
    pub is_optional: bool,
}

/// What a service says of itself for the election and for `status`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceDetails {
    pub formats: Formats,
    /// The address to which NFS is bound, which may be the wildcard.
    pub nfs_bound: Option<IpAddr>,
    /// The address to which S3 is bound, which may be the wildcard.
    pub s3_bound: Option<IpAddr>,
    /// The service address, if it could take that at once: it has a carrier there, and no other machine has the address.
    pub candidate_for: Option<IpAddr>,
    /// The ports of its NFS, portmapper, API and metrics.
    pub ports: Vec<u16>,
    /// Its parts that do not run, or would not start again.
    pub part_failures: Vec<PartFailure>,
    /// Why nothing expires in these stores, which it leads.
    pub clock_waits: BTreeMap<ImageId, String>,
    /// For each store, a bucket whose policy tests the client's address, if the service was not told whether it has proxies.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub source_ip_buckets: BTreeMap<ImageId, String>,
    /// For each store, a bucket whose policy repeats a key of its JSON.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub repeated_key_buckets: BTreeMap<ImageId, String>,
    /// The node on its host is excluded, or its own links to most nodes are faulty.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_excluded: bool,
    /// Whether it leaves volumes without a leader until they are needed: see `wanted`.
    pub leads_on_demand: bool,
    /// The IDs of the master keys that its S3 has. `None` without S3, and above [`LISTED_MASTER_KEYS_MAX`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub master_keys: Option<Vec<String>>,
    /// The ports of its S3. `None` without S3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub s3_ports: Option<S3Ports>,
}

/// The ports on which a service answers S3.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct S3Ports {
    /// The stores' own ports on which it listens.
    pub own: Vec<u16>,
    /// The shared port on which it listens, or has failed to.
    pub shared: Option<u16>,
    /// Why it does not listen there.
    pub shared_failure: Option<String>,
    /// Whether the reason is that the port is in use.
    pub is_shared_in_use: bool,
}

/// The whole record of a service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "serde_json::Value")]
pub struct Record {
    #[serde(flatten)]
    pub service: Service,
    /// A service without this part leads no stores.
    pub s3: Option<S3Service>,
    pub details: ServiceDetails,
}

// A flattened struct cannot read numbers that are keys.
impl TryFrom<serde_json::Value> for Record {
    type Error = serde_json::Error;

    fn try_from(value: serde_json::Value) -> Result<Self, serde_json::Error> {
        let details = Option::<ServiceDetails>::deserialize(&value["details"])?.unwrap_or_default();
        let ServiceRecord { service, s3, .. } = value.try_into()?;
        Ok(Self { service, s3, details })
    }
}

/// What is in use, and is not answered by a service at the service address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CoverageGaps {
    /// A file system is exported, and NFS does not listen there.
    pub nfs: bool,
    /// A store has a port, and S3 does not listen there.
    pub s3: bool,
    /// The stores whose ports are not open, although S3 listens there.
    pub ports: usize,
}

impl CoverageGaps {
    /// Less is better. Protocols come first, so that no tenant's choice of ports can take NFS from all others.
    pub fn weight(self) -> impl Ord {
        (u8::from(self.nfs) + u8::from(self.s3), self.ports)
    }
}

/// Whether a socket that is bound to one address takes connections to another. The wildcard of IPv6 takes both families.
fn covers(bound: IpAddr, address: IpAddr) -> bool {
    let is_wildcard_for_it = bound.is_unspecified() && (bound.is_ipv6() || address.is_ipv4());
    bound.to_canonical() == address || is_wildcard_for_it
}

impl Record {
    /// Whether it answers S3 for a store.
    pub fn serves_store(&self, store: ImageId) -> bool {
        self.shared_port().is_some() || self.s3.as_ref().is_some_and(|s3| s3.stores.contains(&store))
    }

    pub fn s3_ports(&self) -> Option<&S3Ports> {
        self.details.s3_ports.as_ref()
    }

    /// The shared port, if it listens there.
    pub fn shared_port(&self) -> Option<u16> {
        self.s3_ports().filter(|ports| ports.shared_failure.is_none())?.shared
    }

    /// The IDs of its master keys, if it says which it has.
    pub fn master_keys(&self) -> Option<&[String]> {
        self.details.master_keys.as_deref()
    }

    /// Whether it competes for volumes of a kind.
    pub fn may_lead(&self, kind: Kind) -> bool {
        self.service.may_lead && (kind != Kind::Store || self.s3.is_some())
    }

    /// The newest format of a kind that it can lead.
    pub fn format(&self, kind: Kind) -> u32 {
        let formats = self.details.formats;
        if kind == Kind::Store { formats.s3 } else { formats.files }
    }

    pub fn has_s3(&self) -> bool {
        self.s3.as_ref().is_some_and(|s3| s3.address.is_some())
    }

    /// Whether it answers NFS or S3 anywhere.
    pub fn is_gateway(&self) -> bool {
        self.service.nfs.is_some() || self.has_s3()
    }

    /// Whether NFS listens at an address.
    pub fn has_nfs_at(&self, address: IpAddr) -> bool {
        self.details.nfs_bound.is_some_and(|bound| covers(bound, address))
    }

    /// Like [`Self::has_nfs_at`], for S3.
    pub fn has_s3_at(&self, address: IpAddr) -> bool {
        self.details.s3_bound.is_some_and(|bound| covers(bound, address))
    }

    /// What the clients of these volumes would miss if this service had the address.
    pub fn gaps<'a>(
        &self,
        address: IpAddr,
        volumes: impl Iterator<Item = (ImageId, &'a FsOptions)>,
    ) -> CoverageGaps {
        let mut gaps = CoverageGaps::default();
        for (image, options) in volumes {
            gaps.nfs |= options.is_exported() && !self.has_nfs_at(address);
            if options.port.is_none() {
                continue;
            }
            match &self.s3 {
                Some(s3) if self.has_s3_at(address) => {
                    let is_open = s3.stores.contains(&image) || options.port == self.shared_port();
                    gaps.ports += usize::from(!is_open);
                }
                _ => gaps.s3 = true,
            }
        }
        gaps
    }

    pub fn is_excluded(&self) -> bool {
        self.details.is_excluded
    }

    pub fn is_candidate_for(&self, address: IpAddr) -> bool {
        self.details.candidate_for == Some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_survives_json_and_its_details_can_be_ignored() {
        let text = r#"{"host":"a","version":"0.14.0","may_lead":true,"failures":{"7":"why"},"s3":{}}"#;
        let mut record: Record = serde_json::from_str(text).unwrap();
        assert_eq!([Kind::FileSystem, Kind::Store].map(|kind| record.format(kind)), [1, 1]);

        record.details = ServiceDetails {
            formats: Formats { files: 2, s3: 3 },
            clock_waits: [(ImageId(7), "why".to_owned())].into(),
            ..ServiceDetails::default()
        };
        let new_text = serde_json::to_string(&record).unwrap();
        assert_eq!([Kind::FileSystem, Kind::Store].map(|kind| record.format(kind)), [2, 3]);
        // 0.14.0 gives fewer volumes to a service that leaves this field out.
        assert!(new_text.contains(r#""leads_on_demand":false"#));
        assert_eq!(serde_json::from_str::<Record>(&new_text).unwrap(), record);
        assert_eq!(
            serde_json::from_str::<ServiceRecord>(&new_text).unwrap(),
            serde_json::from_str(text).unwrap()
        );
    }

    #[test]
    fn only_the_wildcard_of_ipv6_covers_both_families() {
        for (bound, expected) in [
            ("::", [true, true]),
            ("0.0.0.0", [true, false]),
            ("10.0.0.1", [false, false]),
            ("fd00::9", [false, true]),
        ] {
            let covered =
                ["10.0.0.9", "fd00::9"].map(|ip| covers(bound.parse().unwrap(), ip.parse().unwrap()));
            assert_eq!(covered, expected, "{bound}");
        }
    }
}
