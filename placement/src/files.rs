//! The records of file systems, and of the services that lead and export them.
//!
//! A file system is one thin image, its *volume*: a database of names at the start, file data after it.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/holds/IMAGE/writer` | [`Leader`] | the service that holds the volume, under its lease |
//! | `/services/SESSION` | [`Service`] | each `drystone serve`, under its lease |
//! | `/service-address` | [`Network`]: an address with the length of its prefix | `fs address` |
//! | `/service-address/holder` | the session of the service that has it | that service, under its lease |

use crate::key;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use thiserror::Error;
use wire::{ImageId, SessionId};

/// How the name of a file system's image begins. No other image has a `/` in its name.
pub const PREFIX: &str = "fs/";
/// The size of that image. Addresses in it are never used twice.
pub const VOLUME_BYTES: u64 = 1 << 62;
/// Where its file data begins. Writes before that may pass the threshold `full`, so that files can be removed.
pub const DATA_AT: u64 = 16 << 40;
/// The first release whose nodes can keep a file system.
pub const SINCE_VERSION: (u32, u32) = (0, 5);
/// Exports of one file system.
pub const EXPORTS_MAX: usize = 64;

/// Prefix of [`Service`] keys.
pub const SERVICES: &str = "/services/";
/// The address that moves between services, and prefix of the next key.
pub const ADDRESS: &str = "/service-address";
/// Who has it.
pub const ADDRESS_HOLDER: &str = "/service-address/holder";

/// The image of a file system. A snapshot's name may follow.
pub fn image_name(name: &str) -> String {
    format!("{PREFIX}{name}")
}

/// Whether this is the name of a file system's image.
pub fn is_volume(image_name: &str) -> bool {
    image_name.starts_with(PREFIX)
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

/// What administrators have set for a file system. Clones and copies begin without.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FsOptions {
    /// The most that its files may take.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// The most files and directories.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_files: Option<u64>,
    /// Who may mount it by NFS.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exports: Vec<Export>,
    /// No service may open it. Its clients wait.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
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
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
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
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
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
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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

#[cfg(test)]
mod tests {
    use super::*;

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
