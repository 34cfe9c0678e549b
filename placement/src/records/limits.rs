//! The limit that keeps a node from taking further connections.

use serde::{Deserialize, Serialize};

/// A limit for which a node has refused a connection in the last seconds, or could not make one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum LimitMet {
    /// Its process's limit on open files.
    OpenFiles { limit: usize },
    /// The bound on the connections of one core.
    Connections { limit: usize },
    /// One that a later release has added.
    #[serde(other)]
    Other,
}
