//! `--fast`: the SSD in front of new disks, and what `disk info` says of one.

use crate::output::Table;
use admin::units::ByteSize;
use clap::Args;
use node::disks::pairs::FastOptions;
use serde::Serialize;
use std::path::{Path, PathBuf};
use store::{Share, SsdSuper};
use wire::{ClusterId, DiskUuid};

/// The SSD in front of a new disk.
#[derive(Args, Clone, Debug)]
pub struct FastArgs {
    /// An SSD to put in front of each new disk, for its log, index and new writes. Several disks can share one
    #[arg(long, value_name = "SSD")]
    fast: Option<PathBuf>,
    /// Each disk's share of that SSD [default: 0.3 % of the disk, and 8GiB for writes]
    #[arg(long, value_name = "SIZE", requires = "fast")]
    fast_size: Option<ByteSize>,
    /// Make room in the share for the index of coded pools with this many data shards
    #[arg(long, value_name = "N", requires = "fast", conflicts_with = "fast_size", value_parser = clap::value_parser!(u8).range(1..=15))]
    fast_shards: Option<u8>,
}

impl FastArgs {
    /// What was asked for, if anything.
    pub fn options(self) -> Option<FastOptions> {
        Some(FastOptions { ssd: self.fast?, size: self.fast_size, shards: self.fast_shards.unwrap_or(1) })
    }
}

/// A disk's share of an SSD.
#[derive(Serialize)]
pub struct ShareView {
    disk: DiskUuid,
    offset: u64,
    size_bytes: u64,
}

/// An SSD that has shares.
#[derive(Serialize)]
pub struct SsdView<'a> {
    path: &'a Path,
    ssd: DiskUuid,
    cluster: ClusterId,
    size_bytes: u64,
    free_bytes: u64,
    shares: Vec<ShareView>,
}

impl<'a> SsdView<'a> {
    /// Of the SSD at `path`.
    pub fn of(path: &'a Path, table: &SsdSuper) -> Self {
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

    /// For a person.
    pub fn text(&self) -> String {
        let Self { path, ssd, cluster, .. } = *self;
        let (path, size, free) = (path.display(), ByteSize(self.size_bytes), ByteSize(self.free_bytes));
        let table = Table::of(&self.shares)
            .with("  SHARE OF DISK", |one| format!("  {}", one.disk))
            .with(">OFFSET", |one| one.offset)
            .with(">SIZE", |one| ByteSize(one.size_bytes));
        format!(
            "{path}\n  ssd      {ssd}\n  cluster  {cluster}\n  size     {size}\n  free     {free}\n{}",
            table.text()
        )
    }
}
