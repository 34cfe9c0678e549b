//! The records of file systems and S3 stores, and of the services that lead and export them.
//!
//! Each is one thin image, its *volume*: a database of names at the start, data after it.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/holds/IMAGE/writer` | [`Leader`] | the service that holds the volume, under its lease |
//! | `/services/SESSION` | [`Service`] | each `drystone serve`, under its lease |
//! | `/service-address` | [`Network`]: an address with the length of its prefix | `fs address` |
//! | `/service-address/holder` | the session of the service that has it | that service, under its lease |

use crate::key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use thiserror::Error;
use wire::{ImageId, SessionId};

/// How the name of a file system's image begins. Only volumes have a `/` in their names.
pub const PREFIX: &str = "fs/";
/// The size of that image. Addresses in it are never used twice.
pub const VOLUME_BYTES: u64 = 1 << 62;
/// Where its file data begins. Writes before that may pass the threshold `full`, so that files can be removed.
pub const DATA_AT: u64 = 16 << 40;
/// The first release whose nodes can keep a file system.
pub const SINCE_VERSION: (u32, u32) = (0, 5);
/// Exports of one file system.
pub const EXPORTS_MAX: usize = 64;

/// The port of the first store.
pub const STORE_PORT: u16 = 9000;
/// How long a store keeps the data of a deleted object for downloads in flight, by default.
pub const KEEP_DELETED_S: u64 = 15 * 60;

/// What a volume holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Files and directories.
    FileSystem,
    /// S3's buckets, objects and access keys.
    Store,
}

impl Kind {
    /// All of them.
    pub const ALL: &[Self] = &[Self::FileSystem, Self::Store];

    /// That of the image of this name. `None`: a disk.
    pub fn of(image_name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| image_name.starts_with(kind.prefix()))
    }

    /// Prefix, noun, command and first release.
    const fn facts(self) -> (&'static str, &'static str, &'static str, (u32, u32)) {
        match self {
            Self::FileSystem => (PREFIX, "file system", "fs", SINCE_VERSION),
            Self::Store => ("s3/", "store", "s3", (0, 6)),
        }
    }

    /// How the name of its image begins.
    pub const fn prefix(self) -> &'static str {
        self.facts().0
    }

    /// What people call it.
    pub const fn noun(self) -> &'static str {
        self.facts().1
    }

    /// The word after `drystone` in its commands.
    pub const fn command(self) -> &'static str {
        self.facts().2
    }

    /// The first release whose nodes can keep one.
    pub const fn since_version(self) -> (u32, u32) {
        self.facts().3
    }

    /// The image of the one that has this name. A snapshot's name may follow.
    pub fn image_name(self, name: &str) -> String {
        format!("{}{name}", self.prefix())
    }
}

/// Prefix of [`Service`] keys.
pub const SERVICES: &str = "/services/";
/// The address that moves between services, and prefix of the next key.
pub const ADDRESS: &str = "/service-address";
/// Who has it.
pub const ADDRESS_HOLDER: &str = "/service-address/holder";

/// The image of a file system. A snapshot's name may follow.
pub fn image_name(name: &str) -> String {
    Kind::FileSystem.image_name(name)
}

/// Whether this is the name of the image of a file system or a store.
pub fn is_volume(image_name: &str) -> bool {
    Kind::of(image_name).is_some()
}

/// Key of a file system's [`Leader`]. It sorts after the keys that clients read to take an image.
pub fn leader_key(image: ImageId) -> String {
    format!("{}/writer", key::hold(image))
}

/// The image of such a key.
pub fn parse_leader_key(name: &str) -> Option<ImageId> {
    name.strip_prefix(key::HOLDS)?.strip_suffix("/writer")?.parse().ok()
}

/// Key of a [`Service`].
pub fn service_key(session: SessionId) -> String {
    format!("{SERVICES}{session}")
}

/// What administrators have set for a file system or a store. Clones and copies begin without.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FsOptions {
    /// The most that its files may take.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// The most files and directories, or objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_files: Option<u64>,
    /// Who may mount it by NFS.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exports: Vec<Export>,
    /// No service may open it. Its clients wait.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The port at which every service answers for a store. Without one none does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// A store's host names. `BUCKET.NAME` means that bucket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// In place of [`KEEP_DELETED_S`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_deleted_s: Option<u64>,
}

impl FsOptions {
    /// Whether nothing is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// The export for a client: of all that name it, the one with the longest prefix.
    pub fn export_for(&self, client: IpAddr) -> Option<&Export> {
        self.exports.iter().filter(|export| export.to.contains(client)).max_by_key(|export| export.to.bits)
    }
}

/// What some hosts may do with a file system by NFS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Export {
    /// Their addresses.
    pub to: Network,
    /// They change nothing.
    #[serde(default)]
    pub read_only: bool,
    /// Their root is root here, too. Else it is user and group 65534.
    #[serde(default)]
    pub no_root_squash: bool,
    /// A user's groups are those that the service's host knows, if it knows the user.
    #[serde(default)]
    pub look_up_groups: bool,
    /// Any program there may connect. Else only those that use a port below 1024, as kernels do.
    #[serde(default)]
    pub any_port: bool,
}

impl Export {
    /// With the defaults.
    pub fn to(to: Network) -> Self {
        Self { to, read_only: false, no_root_squash: false, look_up_groups: false, any_port: false }
    }
}

/// An address with the length of a prefix, as `10.0.0.0/24`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    /// As it was given.
    pub address: IpAddr,
    /// How many of its bits count.
    pub bits: u8,
}

/// The text is no [`Network`].
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error(
    "{0:?} is no address or network such as 10.0.0.7, 10.0.0.0/24 or fd00::/64; host names do not work here"
)]
pub struct NotANetwork(String);

/// An address as a number that begins at the top bit, and how many bits it has.
fn left_aligned(address: IpAddr) -> (u128, u8) {
    match address {
        IpAddr::V4(v4) => (u128::from(v4.to_bits()) << 96, 32),
        IpAddr::V6(v6) => (v6.to_bits(), 128),
    }
}

impl Network {
    /// Whether an address lies in it.
    pub fn contains(&self, address: IpAddr) -> bool {
        let ((own, width), (other, other_width)) =
            (left_aligned(self.address), left_aligned(address.to_canonical()));
        width == other_width && (own ^ other).leading_zeros() >= u32::from(self.bits)
    }
}

impl FromStr for Network {
    type Err = NotANetwork;

    fn from_str(text: &str) -> Result<Self, NotANetwork> {
        let read = || {
            let (address, bits) =
                text.trim().split_once('/').map_or((text.trim(), None), |(a, b)| (a, Some(b)));
            let address: IpAddr = address.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
            let width = left_aligned(address).1;
            let bits = bits.map_or(Some(width), |bits| bits.parse().ok())?;
            (bits <= width).then_some(Self { address, bits })
        };
        read().ok_or_else(|| NotANetwork(text.to_owned()))
    }
}

impl TryFrom<String> for Network {
    type Error = NotANetwork;

    fn try_from(text: String) -> Result<Self, NotANetwork> {
        text.parse()
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.bits)
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

/// The service that answers for a file system.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Leader {
    /// Its host.
    pub host: String,
    /// Where gateways reach it.
    pub address: SocketAddr,
    /// What the files took a few seconds ago.
    #[serde(default)]
    pub used_bytes: u64,
    /// How many there were.
    #[serde(default)]
    pub files: u64,
}

/// A running `drystone serve`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Service {
    /// Its host.
    pub host: String,
    /// Its release.
    pub version: String,
    /// Where clients reach its NFS.
    #[serde(default)]
    pub nfs: Option<SocketAddr>,
    /// Whether it may lead. In a cluster with keys that takes the cluster's secret.
    #[serde(default)]
    pub may_lead: bool,
    /// Why it has failed to lead these file systems.
    #[serde(default)]
    pub failures: BTreeMap<ImageId, String>,
    /// Why it cannot take the service address, if so.
    #[serde(default)]
    pub address_failure: Option<String>,
}

/// How a service answers S3: the field `s3` in the record of a [`Service`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct S3Service {
    /// Where clients reach it. `None`: it answers no S3.
    pub address: Option<IpAddr>,
    /// They have to use TLS.
    pub is_tls: bool,
    /// The stores at whose ports it listens.
    pub stores: Vec<ImageId>,
    /// Why it does not listen for these.
    pub failures: BTreeMap<ImageId, String>,
}

/// A value of [`S3Service::failures`]. Services of all releases publish it as text, so the words never change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListenFailure<'a> {
    /// Where it has tried.
    pub address: SocketAddr,
    /// What the system has said.
    pub why: &'a str,
}

impl<'a> ListenFailure<'a> {
    const START: &'static str = "cannot listen at ";

    /// From its parts.
    pub fn new(address: SocketAddr, why: &'a str) -> Self {
        Self { address, why }
    }

    /// Reads what `Display` writes.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (address, why) = text.strip_prefix(Self::START)?.split_once(": ")?;
        Some(Self::new(address.parse().ok()?, why))
    }
}

impl fmt::Display for ListenFailure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}: {}", Self::START, self.address, self.why)
    }
}

/// The whole record of a service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "serde_json::Value")]
pub struct ServiceRecord {
    /// What every release says.
    #[serde(flatten)]
    pub service: Service,
    /// `None`: its release knows no stores, and leads none.
    pub s3: Option<S3Service>,
}

// A flattened struct cannot read numbers that are keys.
impl TryFrom<serde_json::Value> for ServiceRecord {
    type Error = serde_json::Error;

    fn try_from(value: serde_json::Value) -> Result<Self, serde_json::Error> {
        Ok(Self { service: Service::deserialize(&value)?, s3: Deserialize::deserialize(&value["s3"])? })
    }
}

impl ServiceRecord {
    /// That of a service of this release.
    pub fn new(service: Service, s3: S3Service) -> Self {
        Self { service, s3: Some(s3) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_read_whole_by_both_releases() {
        let text = r#"{"host":"a","version":"0.5.0","failures":{"7":"why"}}"#;
        let old: ServiceRecord = serde_json::from_str(text).unwrap();
        assert_eq!((old.service.failures.len(), &old.s3), (1, &None));
        let s3 = S3Service { failures: old.service.failures.clone(), ..S3Service::default() };
        let new = ServiceRecord::new(old.service.clone(), s3);
        let text = serde_json::to_string(&new).unwrap();
        assert_eq!(serde_json::from_str::<Service>(&text).unwrap(), old.service);
        assert_eq!(serde_json::from_str::<ServiceRecord>(&text).unwrap(), new);
    }

    #[test]
    fn failures_to_listen_keep_their_words() {
        for address in ["0.0.0.0:9000", "[::]:9000", "[fd00::9001:1]:9000"] {
            let (failure, text) = (
                ListenFailure::new(address.parse().unwrap(), "in use: 98"),
                format!("cannot listen at {address}: in use: 98"),
            );
            assert_eq!(ListenFailure::parse(&text), Some(failure));
            assert_eq!(failure.to_string(), text);
        }
    }

    #[test]
    fn the_narrowest_export_counts() {
        let export = |text: &str| Export::to(text.parse().unwrap());
        let exports = ["0.0.0.0/0", "10.0.0.7", " 10.0.0.9/24", "[fd00::]/64"].map(export).to_vec();
        let options = FsOptions { exports, ..FsOptions::default() };
        let bits = |client: &str| options.export_for(client.parse().unwrap()).map(|export| export.to.bits);
        let found = ["10.0.0.7", "::ffff:10.0.0.8", "10.0.1.7", "fd00::1", "fd01::1"].map(bits);
        assert_eq!(found, [Some(32), Some(24), Some(0), Some(64), None]);
        for wrong in ["", "host1", "10.0.0.0/33", "10.0.0.0/", "*"] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong}");
        }
    }
}
