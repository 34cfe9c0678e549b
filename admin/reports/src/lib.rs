//! What people and programs are told about a cluster. Most of it is derived from an [`admin_cluster::state::ClusterState`].
//!
//! - [`health`] is the cluster's status, and [`explain`] turns it into findings and advice. Start reading there.
//! - [`listings`] has the replies of `ls` and `info`, [`tasks`] the background work, and [`tree`] and [`layout`] the hardware.
//! - [`rates`], [`usage`], [`s3_traffic`] and [`links`] report load, space and connections, and [`mod@bench`] measures a pool.
//! - [`audit`] reads the log of changes.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod audit;
pub mod bench;
pub mod explain;
pub mod health;
pub mod layout;
pub mod links;
pub mod listings;
pub mod rates;
pub mod s3_traffic;
pub mod tasks;
pub mod tree;
pub mod usage;
