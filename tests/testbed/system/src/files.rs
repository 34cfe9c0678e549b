//! File systems: a cluster with services, mounts, and a user who calls the leader directly.

pub mod caches;
pub mod mounted;
pub mod rig;
pub mod user;
