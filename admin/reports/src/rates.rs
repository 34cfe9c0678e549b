//! Operations, bandwidth and latency of the cluster, of its nodes and of its busiest images.
//!
//! The nodes do the counting, so clients of every kind are included. A meter (`meter`) collects their reports (`meta::rates`),
//! and `aggregate` turns them into a sample. A service's [`Sampler`] keeps the last hour of samples (`history`), and records
//! the used space of the last months (`capacity`).

mod aggregate;
pub mod capacity;
pub mod history;
mod meter;
mod sampler;

pub use meter::RateMeter;
pub use sampler::Sampler;

use aggregate::RateSum;
use client::Work;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use wire::{ImageId, NodeId};

/// A sample lists this many images with the most bytes, and as many of the others with the most operations.
pub const IMAGES_MAX: usize = 128;

/// The throughput and latency of reads or of writes.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, JsonSchema)]
pub struct Rate {
    /// Operations per second.
    pub operations: f64,
    /// Bytes per second.
    pub bytes: f64,
    /// The mean latency, in milliseconds. Null if there were no operations.
    pub mean_ms: Option<f64>,
    /// The 99th percentile of the latency, in milliseconds. Null if there were no operations.
    pub p99_ms: Option<f64>,
}

impl Rate {
    /// The rate of work that was done in `seconds`.
    pub fn from_work(work: &Work, seconds: f64) -> Self {
        let mut sum = RateSum::default();
        sum.add(work, seconds);
        sum.rate()
    }
}

/// The throughput and latency of reads and writes.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, JsonSchema)]
pub struct Rates {
    /// The throughput and latency of reads.
    pub reads: Rate,
    /// The throughput and latency of writes. Discards count as writes without bytes.
    pub writes: Rate,
}

impl Rates {
    /// The rates of work that was done in `seconds`.
    pub fn from_work(reads: &Work, writes: &Work, seconds: f64) -> Self {
        Self { reads: Rate::from_work(reads, seconds), writes: Rate::from_work(writes, seconds) }
    }

    /// The operations or the bytes per second of reads and writes together.
    pub fn total(&self, metric: RateMetric) -> f64 {
        match metric {
            RateMetric::Operations => self.reads.operations + self.writes.operations,
            RateMetric::Bytes => self.reads.bytes + self.writes.bytes,
        }
    }
}

/// The figure by which images are sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, JsonSchema)]
#[schemars(rename = "Order")]
#[serde(rename_all = "lowercase")]
pub enum RateMetric {
    /// Operations per second.
    #[default]
    Operations,
    /// Bytes per second.
    Bytes,
}

impl FromStr for RateMetric {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "operations" => Ok(Self::Operations),
            "bytes" => Ok(Self::Bytes),
            _ => Err("images are sorted by 'operations' or 'bytes'".to_owned()),
        }
    }
}

/// The client I/O that one node has served.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct NodeRates {
    /// The node's ID.
    pub node: NodeId,
    /// The node's host name.
    pub name: String,
    /// The length of the interval that the rates cover, in seconds.
    pub seconds: f64,
    #[serde(flatten)]
    pub rates: Rates,
}

/// The client I/O of one image, summed over all nodes.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct ImageRates {
    /// The image's name.
    pub image: String,
    /// The image's ID.
    pub id: ImageId,
    /// The name of the image's pool.
    pub pool: String,
    #[serde(flatten)]
    pub rates: Rates,
}

/// Why a node is missing from a sample.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Absence")]
#[serde(rename_all = "lowercase")]
pub enum MissingReason {
    /// The node is down.
    Down,
    /// The node is up, but did not answer in time.
    Unreachable,
    /// The node has answered for the first time. Its rates come with the next sample.
    New,
}

/// A node whose I/O is missing from a sample.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct MissingNode {
    /// The node's ID.
    pub node: NodeId,
    /// The node's host name.
    pub name: String,
    /// Why the node is missing.
    pub why: MissingReason,
}

impl fmt::Display for MissingNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.why {
            MissingReason::Down => "is down",
            MissingReason::Unreachable => "does not answer",
            MissingReason::New => "has only just answered",
        };
        write!(f, "node {} ({}) {reason}", self.node, self.name)
    }
}

/// The rates between two polls of the nodes.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct RateSample {
    /// The longest interval that the rates of any node cover.
    pub seconds: f64,
    /// The sum over all nodes but the missing ones.
    #[serde(flatten)]
    pub rates: Rates,
    /// Whether the caller has a user's key, so that all figures cover only that user's images.
    pub own_images_only: bool,
    pub nodes: Vec<NodeRates>,
    /// The busiest images. At first they are sorted by operations.
    pub images: Vec<ImageRates>,
    pub missing: Vec<MissingNode>,
}

impl RateSample {
    /// Sorts the images, the busiest first.
    pub fn sort(&mut self, metric: RateMetric) {
        sort_busiest_first(&mut self.images, metric);
    }
}

fn sort_busiest_first(images: &mut [ImageRates], metric: RateMetric) {
    images.sort_by(|left, right| {
        let by_load = right.rates.total(metric).total_cmp(&left.rates.total(metric));
        by_load.then(left.id.cmp(&right.id))
    });
}
