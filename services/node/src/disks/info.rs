//! What is on a disk that a node may be using. Programs rely on these fields.

use super::pairs::{self, Search};
use crate::error::DiskProblem;
use crate::{Error, disks};
use admin_cluster::disk_status::unused_bytes;
use engine_store::{DiskSuper, Share, SsdSuper};
use reactor::backend::{Device, DiskFile};
use serde::Serialize;
use std::path::{Path, PathBuf};
use support_os::signatures::Signature;
use wire::{ClusterId, DiskUuid, NodeId, SliceId};

/// A device of either kind.
#[derive(Serialize)]
#[serde(untagged)]
pub enum View<'a> {
    /// It has slices.
    Disk(Box<DiskView<'a>>),
    /// It has shares.
    Ssd(SsdView<'a>),
}

impl<'a> View<'a> {
    /// Reads it, without its lock.
    pub fn read(path: &'a Path) -> Result<Self, Error> {
        let device = DiskFile::device_at(path)?.map(DeviceView);
        let superblock = match disks::peek(path) {
            Err(Error::Disk { problem: DiskProblem::IsSsd(table), .. }) => {
                return Ok(Self::Ssd(SsdView::of(path, &table)));
            }
            superblock => superblock?,
        };
        let leftovers = disks::leftovers(path, &superblock)?;
        Ok(Self::Disk(DiskView { device, leftovers, ..DiskView::of(path, &superblock, None) }.into()))
    }
}

/// A prepared disk.
#[derive(Serialize)]
pub struct DiskView<'a> {
    /// As it was named.
    pub path: &'a Path,
    /// Its identity.
    pub disk: DiskUuid,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its node, once one has claimed it.
    pub node: Option<NodeId>,
    /// Its size when it was prepared.
    pub size_bytes: u64,
    /// What it has gained since.
    pub unused_bytes: u64,
    /// By offset.
    pub slices: Vec<SliceView>,
    /// The SSD in front of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fast: Option<FastView>,
    /// After a preparation: whether that has written anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<bool>,
    /// What the kernel says of a block device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<DeviceView>,
    /// What others have left beside the slices.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<Signature>,
}

impl<'a> DiskView<'a> {
    /// From its superblock.
    pub fn of(path: &'a Path, superblock: &DiskSuper, changed: Option<bool>) -> Self {
        let slices = superblock.slices.iter();
        Self {
            path,
            disk: superblock.disk,
            cluster: superblock.cluster,
            node: superblock.node,
            size_bytes: superblock.disk_bytes,
            unused_bytes: unused_bytes(superblock.disk_bytes, disks::size_of(path).unwrap_or(0)),
            slices: slices
                .map(|entry| SliceView { slice: entry.slice, offset: entry.offset, size_bytes: entry.len })
                .collect(),
            fast: superblock.fast.as_ref().map(|fast| FastView {
                ssd: fast.ssd,
                path: pairs::find(path, fast, &[], Search::Everywhere).ok(),
                offset: fast.share.offset,
                size_bytes: fast.share.len,
            }),
            changed,
            device: None,
            leftovers: Vec::new(),
        }
    }
}

/// A slice.
#[derive(Serialize)]
pub struct SliceView {
    /// Its identity.
    pub slice: SliceId,
    /// Its first byte on the disk.
    pub offset: u64,
    /// Its length.
    pub size_bytes: u64,
}

/// The SSD in front of a disk.
#[derive(Serialize)]
pub struct FastView {
    /// Its identity.
    pub ssd: DiskUuid,
    /// Where it is, if it was found.
    pub path: Option<PathBuf>,
    offset: u64,
    /// The disk's share.
    pub size_bytes: u64,
}

/// What the kernel says of a block device.
#[derive(Serialize)]
pub struct DeviceView(#[serde(with = "ShownFields")] pub Device);

/// Those of its fields that are shown.
#[derive(Serialize)]
#[serde(remote = "Device")]
struct ShownFields {
    logical_block_bytes: u32,
    physical_block_bytes: u32,
    atomic_write_bytes: u32,
    volatile_cache: bool,
    fua: bool,
    discard_max_bytes: u64,
    discard_granularity_bytes: u32,
    polls: bool,
}

/// A disk's share of an SSD.
#[derive(Serialize)]
pub struct ShareView {
    /// Whose.
    pub disk: DiskUuid,
    /// Its first byte on the SSD.
    pub offset: u64,
    /// Its length.
    pub size_bytes: u64,
}

/// An SSD that has shares.
#[derive(Serialize)]
pub struct SsdView<'a> {
    /// As it was named.
    pub path: &'a Path,
    /// Its identity.
    pub ssd: DiskUuid,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its size.
    pub size_bytes: u64,
    /// What no share has.
    pub free_bytes: u64,
    /// By offset.
    pub shares: Vec<ShareView>,
}

impl<'a> SsdView<'a> {
    fn of(path: &'a Path, table: &SsdSuper) -> Self {
        let share = |&Share { disk, offset, len }: &Share| ShareView { disk, offset, size_bytes: len };
        Self {
            path,
            ssd: table.ssd,
            cluster: table.cluster,
            size_bytes: table.ssd_bytes,
            free_bytes: table.gaps().map(|(_, len)| len).sum(),
            shares: table.shares.iter().map(share).collect(),
        }
    }
}
