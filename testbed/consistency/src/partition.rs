//! Rounds in which one host, the victim, is cut off and comes back, while the survivor takes over its files.
//!
//! `outage` keeps the workloads in step with the cut, `targets` makes it, and `network` has the namespaces for that.

mod archive;
mod evict;
mod network;
mod outage;
mod overwrite;
mod reader;
mod scene;
pub mod targets;
