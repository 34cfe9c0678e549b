//! Checks what callers send.

use super::proto::volume_capability::{AccessType, access_mode::Mode};
use super::proto::{CapacityRange, VolumeCapability};
use std::collections::HashMap;
use std::ops::RangeInclusive;
use tonic::{Result, Status};

const DEFAULT_BYTES: i64 = 1 << 30;
/// The largest image.
pub const VOLUME_BYTES_MAX: i64 = 1 << 62;
/// Longer than any image's name, and short enough for a command line.
const TEXT_BYTES_MAX: usize = 4096;
/// Parameters that `drystone image set` takes as flags.
const LIMITS: [(&str, RangeInclusive<u64>); 3] =
    [("iops", 0..=1 << 30), ("bandwidth", 0..=1 << 40), ("burst", 1..=3600)];

/// Parameters of a StorageClass: the pool, the name of the cluster unless it is the default one, and whether to encrypt.
pub const POOL: &str = "pool";
pub const CLUSTER: &str = "cluster";
pub const ENCRYPTED: &str = "encrypted";

pub type Parameters = HashMap<String, String>;

pub fn required<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    match (1..=TEXT_BYTES_MAX).contains(&value.len()) && !value.contains('\0') {
        true => Ok(value),
        false => Err(Status::invalid_argument(format!("{field} is missing or malformed"))),
    }
}

pub fn is_encrypted(class: &Parameters) -> Result<bool> {
    match class.get(ENCRYPTED).map(String::as_str) {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => Err(Status::invalid_argument(format!("{ENCRYPTED}: {other:?} is not true or false"))),
    }
}

pub fn absolute(field: &str, path: String) -> Result<String> {
    match required(field, &path)?.starts_with('/') {
        true => Ok(path),
        false => Err(Status::invalid_argument(format!("{field} is not an absolute path"))),
    }
}

#[derive(Clone, Copy, PartialEq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// What `mkfs` needs for one with a journal.
    pub fn bytes_min(self) -> i64 {
        match self {
            Self::Ext4 => 16 << 20,
            Self::Xfs => 300 << 20,
        }
    }
}

/// How a host opens the image. There is an attach service for each way.
#[derive(Clone, Copy, PartialEq)]
pub enum Sharing {
    Exclusive,
    Shared,
    ReadOnly,
}

impl Sharing {
    pub fn socket(self) -> &'static str {
        match self {
            Self::Exclusive => "nbd.sock",
            Self::Shared => "shared.sock",
            Self::ReadOnly => "read-only.sock",
        }
    }
}

/// A capability that the driver supports.
pub struct Access {
    /// `None`: raw block.
    pub file_system: Option<FileSystem>,
    pub flags: Vec<String>,
    pub sharing: Sharing,
    pub one_node: bool,
    pub one_pod: bool,
}

impl Access {
    pub fn of(capability: Option<&VolumeCapability>) -> Result<Self> {
        let refuse = |why: &str| Err(Status::invalid_argument(why));
        let Some(VolumeCapability { access_type: Some(kind), access_mode: Some(mode) }) = capability else {
            return refuse("a volume capability with access type and mode is required");
        };
        let (file_system, flags) = match kind {
            AccessType::Block(_) => (None, Vec::new()),
            AccessType::Mount(mount) => match &*mount.fs_type {
                "" | "ext4" => (Some(FileSystem::Ext4), mount.mount_flags.clone()),
                "xfs" => (Some(FileSystem::Xfs), mount.mount_flags.clone()),
                _ => return refuse("the file system must be ext4 or xfs"),
            },
        };
        let (sharing, one_node) = match mode.mode() {
            Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter | Mode::SingleNodeMultiWriter => {
                (Sharing::Exclusive, true)
            }
            Mode::SingleNodeReaderOnly => (Sharing::ReadOnly, true),
            Mode::MultiNodeReaderOnly => (Sharing::ReadOnly, false),
            Mode::MultiNodeMultiWriter if file_system.is_none() => (Sharing::Shared, false),
            Mode::MultiNodeMultiWriter => {
                return refuse("ReadWriteMany needs volumeMode Block, or a class with networks");
            }
            Mode::MultiNodeSingleWriter | Mode::Unknown => {
                return refuse("this access mode is not supported");
            }
        };
        Ok(Self {
            file_system,
            flags,
            sharing,
            one_node,
            one_pod: mode.mode() == Mode::SingleNodeSingleWriter,
        })
    }

    pub fn all(capabilities: &[VolumeCapability]) -> Result<Vec<Self>> {
        Self::of(capabilities.first())?;
        capabilities.iter().map(|capability| Self::of(Some(capability))).collect()
    }

    /// What the image's label says of a node that has it in this way.
    pub fn word(&self) -> &'static str {
        match self.sharing {
            Sharing::Exclusive => "exclusive",
            Sharing::Shared => "shared",
            Sharing::ReadOnly if self.one_node => "sole-reader",
            Sharing::ReadOnly => "reader",
        }
    }
}

impl CapacityRange {
    fn bytes_max(&self) -> i64 {
        if self.limit_bytes == 0 { VOLUME_BYTES_MAX } else { self.limit_bytes.min(VOLUME_BYTES_MAX) }
    }

    pub fn admits(&self, bytes: i64) -> bool {
        (self.required_bytes..=self.bytes_max()).contains(&bytes)
    }

    /// The smallest size in whole sectors that is within the range, and `bytes_min` or more.
    pub fn fit(&self, bytes_min: i64, sector_bytes: i64) -> Result<i64> {
        if self.required_bytes < 0 || self.limit_bytes < 0 {
            return Err(Status::invalid_argument("the capacity is negative"));
        }
        let bytes = self.required_bytes.max(bytes_min).max(1).saturating_add(sector_bytes - 1) / sector_bytes
            * sector_bytes;
        match self.admits(bytes) {
            true => Ok(bytes),
            false => Err(Status::out_of_range(format!(
                "the volume needs {bytes} bytes, and may have {}",
                self.bytes_max()
            ))),
        }
    }

    /// The same for a blank volume, which has a default size.
    pub fn fit_blank(&self, bytes_min: i64, sector_bytes: i64) -> Result<i64> {
        let default = DEFAULT_BYTES.min(self.bytes_max()) / sector_bytes * sector_bytes;
        self.fit(if self.required_bytes == 0 { bytes_min.max(default) } else { bytes_min }, sector_bytes)
    }
}

/// The claim that a volume of this size was probably made for. Kubernetes restores a snapshot only into a claim of at least the
/// size that the snapshot reports, and a claim like `500M` was rounded up. A restored volume gets the snapshot's full size.
pub fn claimed_bytes(disk_bytes: i64) -> i64 {
    // Encrypted volumes are rounded up to 4096, as all were by version 0.3.0.
    let added = disk_bytes % 1_000_000;
    if disk_bytes > 1_000_000 && added < 4096 && disk_bytes % (1 << 20) != 0 {
        disk_bytes - added
    } else {
        disk_bytes
    }
}

/// A number, perhaps with a suffix as Kubernetes writes it.
fn quantity(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let units = [
        ("", 1),
        ("k", 1_000),
        ("M", 1_000_000),
        ("G", 1_000_000_000),
        ("Ki", 1 << 10),
        ("Mi", 1 << 20),
        ("Gi", 1 << 30),
    ];
    digits.parse::<u64>().ok()?.checked_mul(units.iter().find(|(name, _)| *name == unit)?.1)
}

/// The flags of `drystone image set` for a StorageClass and a VolumeAttributesClass, which wins.
pub fn limit_flags(class: &Parameters, attributes: &Parameters) -> Result<Vec<String>> {
    let is_limit = |key: &str| ![POOL, CLUSTER, ENCRYPTED].contains(&key);
    let class = class.iter().filter(|(key, _)| is_limit(key) && !attributes.contains_key(*key));
    let flag = |(key, value): (&String, &String)| {
        let known = LIMITS.iter().find(|(name, _)| name == key);
        let (_, range) = known
            .ok_or_else(|| Status::invalid_argument(format!("{key:?} is not iops, bandwidth or burst")))?;
        let flag =
            quantity(value).filter(|number| range.contains(number)).map(|number| format!("--{key}={number}"));
        flag.ok_or_else(|| {
            Status::invalid_argument(format!(
                "{key}: {value:?} is not a quantity like 20 or 100Mi, within {range:?}"
            ))
        })
    };
    class.chain(attributes).filter(|(key, _)| !key.starts_with("csi.storage.k8s.io/")).map(flag).collect()
}

/// The flags that label a volume with its claim.
pub fn claim_labels(class: &Parameters) -> impl Iterator<Item = String> {
    ["name", "namespace"].into_iter().filter_map(|key| {
        let value = class.get(&format!("csi.storage.k8s.io/pvc/{key}"))?;
        Some(format!("--label=csi.claim.{key}={value}"))
    })
}
