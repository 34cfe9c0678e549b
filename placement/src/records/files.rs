//! The records of file systems and S3 stores, and of the services that lead and export them.
//!
//! Each is one thin image, its *volume*: a database of names at the start, data after it.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/holds/IMAGE/writer` | [`Leader`] | the service that holds the volume, under its lease |
//! | `/services/SESSION` | [`Service`] | each `drystone serve`, under its lease |
//! | `/service-address` | [`Network`]: an address with the length of its prefix | `cluster service-address` |
//! | `/service-address/holder` | the session of the service that has it | that service, under its lease |
//! | `/service-connections` | the clients' ports, by the server's port and the client's address | that service, under a lease that outlasts it |

pub use super::directory_export::{ExportPath, ExportedDirectory, HandleKey, InvalidExportPath};
pub use super::network::{Network, NotANetwork};

use super::map::key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use wire::{ImageId, SessionId};

/// How the name of a file system's image begins. Only volumes have a `/` in their names.
pub const PREFIX: &str = "fs/";
/// The size of every volume's image. Addresses in it are never used twice.
pub const VOLUME_BYTES: u64 = 1 << 62;
/// Where a volume's file data begins. Writes before that may pass the threshold `full`, so that files can be removed.
pub const DATA_AT: u64 = 16 << 40;
/// Where a volume keeps the copies of its log and of its vital pages. Slices store these far from the rest of its names.
pub const COPIES: std::ops::Range<u64> = 260 << 20..560 << 20;
/// Exports of one file system, with those of its directories.
pub const EXPORTS_MAX: usize = 64;

/// The most volumes that one service leads.
pub const LEADS_MAX: usize = 256;
/// The volumes that a service leads by default whether they are used or not.
pub const WARM_LEADERS: usize = 64;

/// The port of the first store.
pub const STORE_PORT: u16 = 9000;
/// How long a store keeps the data of a deleted object for downloads in flight, by default.
pub const KEEP_DELETED_S: u64 = 15 * 60;
/// How long a file system's silent client keeps the locks and open files that nobody else wants, by default.
pub const KEEP_EXPIRED_S: u64 = 24 * 3600;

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
    pub const ALL: &[Self] = &[Self::FileSystem, Self::Store];

    /// The kind of the image with this name; `None` for a disk.
    pub fn of(image_name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| image_name.starts_with(kind.prefix()))
    }

    /// How the names of this kind's images begin.
    pub const fn prefix(self) -> &'static str {
        match self {
            Self::FileSystem => PREFIX,
            Self::Store => "s3/",
        }
    }

    /// What messages call a volume of this kind.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::FileSystem => "file system",
            Self::Store => "store",
        }
    }

    /// The word after `drystone` in this kind's commands.
    pub const fn command(self) -> &'static str {
        match self {
            Self::FileSystem => "fs",
            Self::Store => "s3",
        }
    }

    /// The name of the image of the volume `name`. A snapshot's name may follow.
    pub fn image_name(self, name: &str) -> String {
        format!("{}{name}", self.prefix())
    }
}

/// Prefix of [`Service`] keys.
pub const SERVICES: &str = "/services/";
/// Key of the address that moves between services. It is also a prefix of [`ADDRESS_HOLDER`].
pub const ADDRESS: &str = "/service-address";
/// Key of the session of the service that holds that address.
pub const ADDRESS_HOLDER: &str = "/service-address/holder";
/// Key of the connections at that address. Unlike those below [`ADDRESS`], it is hidden from tenants.
pub const CONNECTIONS: &str = "/service-connections";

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

/// The inverse of [`leader_key`].
pub fn parse_leader_key(name: &str) -> Option<ImageId> {
    name.strip_prefix(key::HOLDS)?.strip_suffix("/writer")?.parse().ok()
}

/// Key of a [`Service`].
pub fn service_key(session: SessionId) -> String {
    format!("{SERVICES}{session}")
}

/// What administrators have set for a file system or a store. Clones and copies begin with the policy dialect alone.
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
    /// Who may mount only a directory. These are apart from `exports`, so that a release which does not know them admits nobody.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<ExportedDirectory>,
    /// No service may open it. Its clients wait.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// It was stopped with a user's key, not by an administrator.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped_by_user: bool,
    /// Its quota was set with a user's key, not by an administrator.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub quota_by_user: bool,
    /// The port at which every service answers for a store. Without one none does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// A store's host names. `BUCKET.NAME` means that bucket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// The store is a clone that nobody has given a port or a domain yet, so it does not answer on the shared port either.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unlisted: bool,
    /// The store's contents are of the past. It stays stopped until it has got today's access keys and grants from there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_from: Option<AccessSource>,
    /// How long a store keeps the data of deleted objects; [`KEEP_DELETED_S`] if not set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_deleted_s: Option<u64>,
    /// How long a file system keeps what a silent client holds; [`KEEP_EXPIRED_S`] if not set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_expired_s: Option<u64>,
    /// How a store's policies are judged. `None` is the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy_dialect: Option<PolicyDialect>,
}

/// Where a store's present access is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AccessSource {
    /// In its own snapshot of this name.
    Snapshot(String),
    /// In the older store from which it was cloned or restored.
    Store(wire::ImageId),
}

/// Whose rules a store's policies are judged by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PolicyDialect {
    /// Those of AWS.
    #[default]
    Aws,
    /// Those of both AWS and MinIO, so that nothing is allowed that either denies.
    Minio,
}

impl PolicyDialect {
    /// As flags and JSON spell it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Aws => "aws",
            Self::Minio => "minio",
        }
    }
}

impl FsOptions {
    /// Whether nothing is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// The exports of the whole file system, and then those of its directories.
    pub fn all_exports(&self) -> impl Iterator<Item = (Option<&ExportPath>, &Export)> {
        flatten_exports(&self.exports, self.directories.iter().map(|each| (&each.path, &each.exports[..])))
    }

    /// The exports of a directory, or with `None` those of the whole file system.
    pub fn exports_of(&self, path: Option<&ExportPath>) -> &[Export] {
        let Some(path) = path else { return &self.exports };
        let directory = self.directories.iter().find(|directory| directory.path == *path);
        directory.map_or(&[], |directory| &directory.exports)
    }

    /// Whether some host may mount the file system, or a directory of it.
    pub fn is_exported(&self) -> bool {
        self.all_exports().next().is_some()
    }
}

/// The exports of a whole file system, and then those of its directories with their paths.
pub fn flatten_exports<'a>(
    whole: &'a [Export],
    directories: impl Iterator<Item = (&'a ExportPath, &'a [Export])>,
) -> impl Iterator<Item = (Option<&'a ExportPath>, &'a Export)> {
    let of_directories =
        directories.flat_map(|(path, exports)| exports.iter().map(move |export| (Some(path), export)));
    whole.iter().map(|export| (None, export)).chain(of_directories)
}

/// What some hosts may do with a file system by NFS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Export {
    /// The network of the hosts that may mount the file system.
    pub to: Network,
    /// The hosts may only read.
    #[serde(default)]
    pub read_only: bool,
    /// Root on the hosts is root in the file system, too. Otherwise it is mapped to user and group 65534.
    #[serde(default)]
    pub no_root_squash: bool,
    /// A user's groups are those that the service's host knows, if it knows the user.
    #[serde(default)]
    pub look_up_groups: bool,
    /// Clients may connect from any port. Otherwise they need a port below 1024, as kernels use.
    #[serde(default)]
    pub any_port: bool,
    /// A write may be acknowledged before it is durable. The client then commits it at `fsync` and `close`.
    #[serde(default)]
    pub unstable_writes: bool,
    /// NFS 4 clients get read delegations. One that is cut off then sees old data, and loses its read locks after 3 seconds.
    #[serde(default)]
    pub delegations: bool,
    /// Services of 0.8.0 and 0.9.0 grant no read delegations either.
    #[serde(default)]
    pub no_delegations: bool,
}

impl Export {
    /// The export for a client: of all that name it, the one with the longest prefix.
    pub fn narrowest(exports: &[Self], client: IpAddr) -> Option<&Self> {
        exports.iter().filter(|export| export.to.contains(client)).max_by_key(|export| export.to.bits)
    }

    /// Whether this export of a directory replaces one of a directory above, for the hosts that both name.
    pub fn overrides(&self, outer: &Self) -> bool {
        self.to.bits >= outer.to.bits
    }

    /// An export to a network, with the default options.
    pub fn to(to: Network) -> Self {
        Self {
            to,
            read_only: false,
            no_root_squash: false,
            look_up_groups: false,
            any_port: false,
            unstable_writes: false,
            delegations: false,
            no_delegations: false,
        }
    }
}

/// The service that answers for a file system.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Leader {
    /// The host that the leader runs on.
    pub host: String,
    /// The address at which gateways reach the leader.
    pub address: SocketAddr,
    /// The bytes that the files took a few seconds ago.
    #[serde(default)]
    pub used_bytes: u64,
    /// The number of files a few seconds ago.
    #[serde(default)]
    pub files: u64,
    /// The leader has met a part of the database that cannot be read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_damaged_names: bool,
}

/// A running `drystone serve`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Service {
    /// The host that the service runs on.
    pub host: String,
    /// The release that the service runs.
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
    /// The address at which clients reach the service; null if it does not answer S3.
    pub address: Option<IpAddr>,
    /// Whether clients have to use TLS.
    pub is_tls: bool,
    /// The stores at whose ports it listens.
    pub stores: Vec<ImageId>,
    /// For each store at whose port it does not listen, the reason.
    pub failures: BTreeMap<ImageId, String>,
    /// The same failures, for programs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failure_codes: BTreeMap<ImageId, ListenFailure>,
}

impl S3Service {
    /// How it has failed to listen at a store's port, if it has.
    pub fn listen_failure(&self, store: ImageId) -> Option<ListenFailure> {
        self.failure_codes.get(&store).copied()
    }
}

/// A service's failure to listen at a store's port.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ListenFailure {
    /// The port that it has tried.
    pub port: u16,
    /// Whether another program has that port.
    pub is_in_use: bool,
}

/// The whole record of a service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "serde_json::Value")]
pub struct ServiceRecord {
    /// The fields that every release writes.
    #[serde(flatten)]
    pub service: Service,
    /// How the service answers S3; null if its release knows no stores, and so leads none.
    pub s3: Option<S3Service>,
}

// A flattened struct cannot read numbers that are keys.
impl TryFrom<serde_json::Value> for ServiceRecord {
    type Error = serde_json::Error;

    fn try_from(value: serde_json::Value) -> Result<Self, serde_json::Error> {
        let service = Service::deserialize(&value)?;
        let s3 = Deserialize::deserialize(&value["s3"])?;
        Ok(Self { service, s3 })
    }
}

impl ServiceRecord {
    /// The record of a service whose release knows stores.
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
    fn the_narrowest_export_counts() {
        let export = |text: &str| Export::to(text.parse().unwrap());
        let exports = ["0.0.0.0/0", "10.0.0.7", " 10.0.0.9/24", "[fd00::]/64"].map(export);

        let bits =
            |client: &str| Export::narrowest(&exports, client.parse().unwrap()).map(|export| export.to.bits);
        let found = ["10.0.0.7", "::ffff:10.0.0.8", "10.0.1.7", "fd00::1", "fd01::1"].map(bits);
        assert_eq!(found, [Some(32), Some(24), Some(0), Some(64), None]);

        for wrong in ["", "host1", "10.0.0.0/33", "10.0.0.0/", "*"] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong}");
        }
    }
}
