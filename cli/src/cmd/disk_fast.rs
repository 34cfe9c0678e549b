//! `--fast`: the SSD in front of new disks.

use admin::units::ByteSize;
use clap::Args;
use node::disks::pairs::FastOptions;
use std::path::PathBuf;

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
