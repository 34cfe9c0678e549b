//! The identifiers that Kubernetes stores, so none of this may change.
//!
//! | of | form |
//! |---|---|
//! | a volume | `[CLUSTER:/][luks/]IMAGE`, where the image of a share is `fs/NAME` |
//! | a snapshot | `VOLUME@SNAPSHOT` |
//! | a group of snapshots | `[CLUSTER:/]SNAPSHOT` |
//!
//! Many calls bring nothing but an identifier, so it says where the volume is and how it is opened. Both prefixes have a slash, which
//! no disk's name has. A driver that does not know them therefore finds no such volume, and cannot use an encrypted one as a plain one.

use super::request::required;
use super::{luks, names};
use std::fmt;
use tonic::{Result, Status};

const AFTER_CLUSTER: &str = ":/";
const ENCRYPTED: &str = "luks/";
/// With the names that Kubernetes makes, the longest identifier then has 127 of the 128 bytes that it may have.
pub const CLUSTER_BYTES_MAX: usize = 16;
/// Of a volume that is not encrypted.
const SECTOR_BYTES: i64 = 512;

/// `None` is the default cluster.
pub type ClusterName = Option<String>;

pub fn is_cluster(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=CLUSTER_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

pub fn split_cluster(id: &str) -> (ClusterName, &str) {
    match id.split_once(AFTER_CLUSTER) {
        Some((cluster, rest)) if is_cluster(cluster) => (Some(cluster.to_owned()), rest),
        _ => (None, id),
    }
}

pub fn in_cluster(cluster: &ClusterName, rest: &str) -> String {
    match cluster {
        Some(cluster) => format!("{cluster}{AFTER_CLUSTER}{rest}"),
        None => rest.to_owned(),
    }
}

#[derive(Clone, PartialEq)]
pub struct VolumeId {
    pub cluster: ClusterName,
    pub encrypted: bool,
    /// Any text: see `can_exist`.
    pub image: String,
}

impl VolumeId {
    pub fn parse(text: &str) -> Result<Self> {
        Ok(Self::split(required("volume_id", text)?))
    }

    fn split(text: &str) -> Self {
        let (cluster, rest) = split_cluster(text);
        let image = rest.strip_prefix(ENCRYPTED).filter(|image| names::is_volume(image));
        Self { cluster, encrypted: image.is_some(), image: image.unwrap_or(rest).to_owned() }
    }

    /// Only then is the image's name safe as an argument.
    pub fn can_exist(&self) -> bool {
        self.share().is_some() || !self.image.is_empty() && names::is_volume(&self.image)
    }

    pub fn not_found(&self) -> Status {
        Status::not_found(format!("there is no volume {:?}", self.to_string()))
    }

    /// The name of its file system, if it is a share.
    pub fn share(&self) -> Option<&str> {
        names::share(&self.image)
    }

    /// The volume's size is a multiple of this.
    pub fn sector_bytes(&self) -> i64 {
        if self.encrypted { luks::SECTOR_BYTES } else { SECTOR_BYTES }
    }

    fn header_bytes(&self) -> i64 {
        if self.encrypted { luks::HEADER_BYTES } else { 0 }
    }

    /// What a pod can use of an image of this size.
    pub fn capacity_bytes(&self, disk_bytes: i64) -> i64 {
        (disk_bytes - self.header_bytes()).max(0)
    }

    pub fn disk_bytes(&self, capacity_bytes: i64) -> i64 {
        capacity_bytes + self.header_bytes()
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.encrypted { ENCRYPTED } else { "" };
        write!(out, "{}{}", in_cluster(&self.cluster, prefix), self.image)
    }
}

#[derive(Clone)]
pub struct SnapshotId {
    pub volume: VolumeId,
    /// Empty if the identifier has no `@`.
    pub name: String,
}

impl SnapshotId {
    pub fn parse(text: &str) -> Result<Self> {
        let (volume, name) = required("snapshot_id", text)?.split_once('@').unwrap_or((text, ""));
        Ok(Self { volume: VolumeId::split(volume), name: name.to_owned() })
    }

    pub fn can_exist(&self) -> bool {
        self.volume.can_exist() && !self.name.is_empty()
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}@{}", self.volume, self.name)
    }
}
