//! The repairs of volumes that nobody has accepted yet. Each is known by its snapshot.

pub use meta::problems::is_repair_snapshot;

pub const SNAPSHOT_PREFIX: &str = "repair";
