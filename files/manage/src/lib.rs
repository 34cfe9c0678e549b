//! `manage`: administration of what lies inside a file system, not in the cluster's metadata: quotas, locks, and the check of
//! its database. It asks the file system's leader, as root, so `admin` itself needs no gateway.

#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod check;
mod leader;
pub mod locks;
pub mod quota;
