//! The records below `key::SEND_HISTORY`, which `backup::txn::send_history` writes and the `View` reads.

use serde::{Deserialize, Serialize};

/// The error of a run that has recorded no end.
pub const KILLED: &str = "it was killed, or lost the cluster";

/// The runs that take one route to one name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Destination {
    /// A checksum of the route and the name. A command that leads there may hold secrets, and is not stored.
    pub route: u32,
    /// The route and the name, as people are shown them.
    pub description: String,
    /// The `edit::target_checksum` of what the route last led to.
    pub target: Option<u32>,
    /// A run has started and not ended. It was killed unless it still has its turn.
    pub started: bool,
    /// The runs that have failed since the last success, not counting one that has only `started`.
    pub failures: u32,
    /// The error of the last failed run.
    pub error: String,
    /// When a run last succeeded, in milliseconds since 1970.
    pub succeeded_ms: Option<u64>,
}
