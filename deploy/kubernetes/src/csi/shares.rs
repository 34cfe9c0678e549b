//! Volumes that are Drystone's own file systems, which workers mount by NFS. A class asks for them with `networks`.

use super::clusters::Cluster;
use super::names;
use super::proto::VolumeCapability;
use super::proto::volume_capability::{AccessType, access_mode::Mode};
use super::request::{CLUSTER, POOL, Parameters, required};
use crate::drystone::{Image, Kind, except};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use tonic::{Result, Status};

/// The parameter of a class: who may mount, separated by commas.
pub const NETWORKS: &str = "networks";
/// In a publication's context: the service address, with the port of NFS.
pub const SERVER: &str = "server";
/// What the label of a node says.
pub const WORD: &str = "nfs";
/// Smallest quota.
pub const BYTES_MIN: i64 = 1 << 20;

/// What `drystone fs info` says.
#[derive(Deserialize)]
struct Shown {
    id: u64,
    name: String,
    pool_name: String,
    quota_bytes: Option<i64>,
    labels: BTreeMap<String, String>,
    mount: Option<Place>,
}

#[derive(Deserialize)]
struct Place {
    host: String,
    port: u16,
    moves: bool,
}

impl From<Shown> for Image {
    fn from(Shown { id, name, pool_name, quota_bytes, labels, .. }: Shown) -> Self {
        let name = format!("{}{name}", names::SHARE);
        Self { id, name, pool_name, disk_bytes: quota_bytes.unwrap_or(0), labels, ancestors: 0 }
    }
}

/// The mount options of a capability that a file system has. Its type is not looked at: sidecars fill in a default.
pub fn mount_flags(capability: Option<&VolumeCapability>) -> Result<Vec<String>> {
    let known = capability.and_then(|it| Some((it.access_type.as_ref()?, it.access_mode?.mode())));
    match known {
        Some((AccessType::Block(_), _)) => {
            Err(Status::invalid_argument("a class with networks makes file systems, and no raw volumes"))
        }
        None | Some((_, Mode::Unknown | Mode::MultiNodeSingleWriter)) => {
            Err(Status::invalid_argument("the access mode is missing or not supported"))
        }
        Some((AccessType::Mount(mount), mode)) => {
            let only_reads = matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
            Ok(mount.mount_flags.iter().cloned().chain(only_reads.then(|| "ro".into())).collect())
        }
    }
}

/// Checks what a claim and its classes ask for.
pub fn check(capabilities: &[VolumeCapability], class: &Parameters, attributes: &Parameters) -> Result<()> {
    mount_flags(capabilities.first())?;
    capabilities.iter().try_for_each(|capability| mount_flags(Some(capability)).map(drop))?;
    let is_known = |key: &&String| {
        [POOL, CLUSTER, NETWORKS].contains(&key.as_str()) || key.starts_with("csi.storage.k8s.io/")
    };
    match class.keys().find(|key| !is_known(key)).or(attributes.keys().next()) {
        Some(key) => Err(Status::invalid_argument(format!("file systems have no parameter {key:?}"))),
        None => Ok(()),
    }
}

fn is_network(text: &str) -> bool {
    let (address, bits) = text.split_once('/').unwrap_or((text, "0"));
    let both = address.parse::<IpAddr>().ok().zip(bits.parse::<u8>().ok());
    both.is_some_and(|(address, bits)| bits <= if address.is_ipv4() { 32 } else { 128 })
}

/// Checks the parameter, and returns it as `drystone fs export` takes it.
pub fn networks(parameter: &str) -> Result<String> {
    let networks: Vec<&str> =
        required("the parameter networks", parameter)?.split(',').map(str::trim).collect();
    match networks.iter().find(|text| !is_network(text)) {
        Some(bad) => Err(Status::invalid_argument(format!("networks: {bad:?} is not like 10.0.0.0/24"))),
        None => Ok(networks.join(",")),
    }
}

fn no_address() -> Status {
    Status::failed_precondition(
        "workers mount file systems at the service address, and the cluster has none: set one with `drystone cluster service-address`",
    )
}

impl Cluster {
    pub async fn find_share(&self, name: &str) -> Result<Option<Image>> {
        let found: Option<Shown> = except(Kind::NotFound, self.drystone.ask(&["fs", "info", name]).await)?;
        Ok(found.map(Image::from))
    }

    /// All file systems, as their images with their quotas for sizes.
    pub async fn shares(&self) -> Result<Vec<Image>> {
        let shares: Vec<Shown> = self.drystone.ask(&["fs", "ls"]).await?;
        Ok(shares.into_iter().map(Image::from).collect())
    }

    /// Never one service's own address: a mount could not follow when its host fails.
    pub async fn server(&self, name: &str) -> Result<SocketAddr> {
        let shown: Shown = self.drystone.ask(&["fs", "info", name]).await?;
        let place = shown.mount.filter(|place| place.moves);
        place.and_then(|place| format!("{}:{}", place.host, place.port).parse().ok()).ok_or_else(no_address)
    }

    pub async fn check_address(&self) -> Result<()> {
        let shown: serde_json::Value = self.drystone.ask(&["cluster", "service-address"]).await?;
        if shown["address"].is_null() { Err(no_address()) } else { Ok(()) }
    }

    pub async fn set_quota(&self, name: &str, bytes: i64) -> Result<()> {
        Ok(self.drystone.run(&["fs", "set", name, "--quota", &bytes.to_string()]).await?)
    }

    /// The kubelet gives the files to a pod's group, as root.
    pub async fn export(&self, name: &str, networks: &str) -> Result<()> {
        Ok(self.drystone.run(&["fs", "export", name, "--no-root-squash", "--to", networks]).await?)
    }
}
