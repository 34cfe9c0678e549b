//! Rounds in which one host, the victim, is cut off and comes back, while the survivor takes over its files.
//!
//! `outage` keeps the workloads in step with the cut, and `targets` makes it.

mod archive;
mod evict;
mod outage;
mod overwrite;
mod reader;
mod scene;
pub mod targets;
