//! Administration of a cluster, as a library. The command line, nodes and the services of a host are built on it.
//!
//! Nothing here prints, prompts or catches signals. A [`context::Context`] receives progress and notes, and can cancel an
//! operation. Every error has a [`Kind`].
//!
//! - [`operations`] lists all changes to a cluster. Start reading there.
//! - [`cluster`] is the connection to a cluster.
//! - [`state`] is the metadata at one moment. [`health`], [`explain`], [`tasks`] and [`listings`] report on it.
//! - [`data`] moves the contents of images.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
pub mod audit;
pub mod bench;
pub mod cluster;
pub mod cluster_lock;
pub mod context;
pub mod data;
pub mod error;
pub mod explain;
pub mod family;
pub mod files;
pub mod formats;
pub mod headroom;
pub mod health;
pub mod layout;
pub mod links;
pub mod listings;
pub mod operations;
pub mod own_snapshots;
pub mod periodic;
mod pg_capacity;
pub mod plan;
pub mod present_access;
pub mod quotas;
pub mod rates;
pub mod repair_lock;
pub mod retirement;
pub mod s3_traffic;
pub mod salvage;
pub mod scrape;
pub mod secret_files;
pub mod standalone;
pub mod state;
pub mod tasks;
pub mod tree;
pub mod units;
pub mod usage;
pub mod users;
pub mod words;

pub use error::{Error, Failure, Kind};
pub use meta::disk_status;

/// This program, also when a newer one has taken its place since it was started.
pub const THIS_PROGRAM: &str = "/proc/self/exe";
