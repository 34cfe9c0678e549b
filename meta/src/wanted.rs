//! Leaders on demand. A service leads a file system or a store while that is needed, and keeps some idle leaders as a cache: its *warm*
//! leaders. See the crate `serve_election`.
//!
//! A gateway whose calls find no leader says so to its node, which lists the volume in `/wanted/N` under its lease.

use wire::NodeId;

/// Prefix of the lists of wanted volumes.
pub const WANTED: &str = "/wanted/";
/// Volumes in one node's list.
pub const WANTED_MAX: usize = 2_048;

/// The key of a node's list.
pub fn key_of(node: NodeId) -> String {
    format!("{WANTED}{:010}", node.0)
}
