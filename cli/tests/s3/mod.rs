//! S3 stores on real clusters, with real services.

mod failover;
pub mod rig;
