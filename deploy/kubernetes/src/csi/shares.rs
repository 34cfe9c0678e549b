//! Volumes that are Drystone's own file systems, which workers mount by NFS. A class asks for them with `networks`.

use super::proto::volume_capability::{AccessType, access_mode::Mode};
use super::proto::{CreateVolumeRequest, Volume, VolumeCapability};
use super::request::{Parameters, claim_labels, required};
use super::{Driver, names};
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
const BYTES_MIN: i64 = 1 << 20;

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
    let is_known =
        |key: &&String| ["pool", NETWORKS].contains(&key.as_str()) || key.starts_with("csi.storage.k8s.io/");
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

fn no_address() -> Status {
    Status::failed_precondition(
        "workers mount file systems at the service address, and the cluster has none: set one with `drystone cluster service-address`",
    )
}

pub fn no_snapshots() -> Status {
    Status::invalid_argument(
        "file systems have no snapshots or clones in Kubernetes: use `drystone snap` and `drystone fs clone`",
    )
}

impl Driver {
    pub async fn find_share(&self, name: &str) -> Result<Option<Image>> {
        let found: Option<Shown> = except(Kind::NotFound, self.drystone.ask(&["fs", "info", name]).await)?;
        Ok(found.map(Image::from))
    }

    /// All images and file systems.
    pub async fn volumes(&self) -> Result<Vec<Image>> {
        let shares: Vec<Shown> = self.drystone.ask(&["fs", "ls"]).await?;
        let images =
            self.drystone.images().await?.into_iter().filter(|image| names::share(&image.name).is_none());
        Ok(images.chain(shares.into_iter().map(Image::from)).collect())
    }

    /// Never one service's own address: a mount could not follow when its host fails.
    pub async fn server(&self, name: &str) -> Result<SocketAddr> {
        let shown: Shown = self.drystone.ask(&["fs", "info", name]).await?;
        let place = shown.mount.filter(|place| place.moves);
        place.and_then(|place| format!("{}:{}", place.host, place.port).parse().ok()).ok_or_else(no_address)
    }

    pub async fn create_share(
        &self,
        request: &CreateVolumeRequest,
        pool: &str,
        networks: &str,
    ) -> Result<Volume> {
        check(&request.volume_capabilities, &request.parameters, &request.mutable_parameters)?;
        if request.volume_content_source.is_some() {
            return Err(no_snapshots());
        }
        let networks: Vec<&str> =
            required("the parameter networks", networks)?.split(',').map(str::trim).collect();
        if let Some(bad) = networks.iter().find(|text| !is_network(text)) {
            return Err(Status::invalid_argument(format!("networks: {bad:?} is not like 10.0.0.0/24")));
        }
        let (name, range) =
            (names::derive(names::OWN, &request.name), request.capacity_range.unwrap_or_default());
        let id = format!("{}{name}", names::SHARE);
        let _turn = self.turns.wait(&id).await;
        if self.find_share(&name).await?.is_none() {
            self.check_room(pool).await?;
            if self.drystone.ask::<serde_json::Value>(&["fs", "address"]).await?["address"].is_null() {
                return Err(no_address());
            }
            let mut flags =
                vec![format!("--pool={pool}"), format!("--quota={}", range.fit_blank(BYTES_MIN)?)];
            flags.extend(claim_labels(&request.parameters));
            except(Kind::Exists, self.drystone.run_with(&["fs", "create", &name], &flags).await)?;
        }
        let image = self.volume(&id).await?;
        if image.pool_name != pool || !range.admits(image.disk_bytes) {
            return Err(Status::already_exists(format!("volume {id} has another size or pool")));
        }
        // The kubelet gives the files to a pod's group, as root.
        self.drystone.run(&["fs", "export", &name, "--no-root-squash", "--to", &networks.join(",")]).await?;
        Ok(image.volume())
    }
}
