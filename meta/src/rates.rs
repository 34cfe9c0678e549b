//! What a node says when it is asked for its load. These figures are in no store: each node answers a range of `Query::Rates` by
//! itself, with what has happened since that connection asked last. So a reader keeps no counters that a restart could undo.

use serde::{Deserialize, Serialize};
use wire::{ImageId, NodeId};

/// Key of the history of used space, which `drystone serve` keeps.
pub const CAPACITY_HISTORY: &str = "/capacity-history";
/// A report has this many of the images with the most operations, and as many with the most bytes.
pub const IMAGES_REPORTED_MAX: usize = 100;

/// Operations of one kind: their bytes, their nanoseconds, and how many fell into each class of `client::Work`. Empty classes at
/// the end are left out.
pub type Counts = (u64, u64, Vec<u64>);

/// The load of one image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImageReport {
    pub id: ImageId,
    pub name: String,
    /// The name of its pool.
    pub pool: String,
    /// Reads and writes.
    pub load: [Counts; 2],
}

/// A node's load since the same connection asked last.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LoadReport {
    pub node: NodeId,
    /// The time that it covers, by the node's monotonic clock. A connection's first report covers none.
    pub span_ns: Option<u64>,
    /// Whether `load` is all of the node's. For a user's key it is that of the key's images.
    pub is_whole: bool,
    /// Reads and writes.
    pub load: [Counts; 2],
    /// The busiest of the images that the caller sees.
    pub images: Vec<ImageReport>,
}
