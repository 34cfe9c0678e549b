//! The connection to a cluster, and what all administration shares. The command line, nodes and the services of a host are built on it.
//!
//! Nothing in `admin/` prints, prompts or catches signals. A [`context::Context`] receives progress and notes, and can cancel an
//! operation. Every error has a [`Kind`].
//!
//! - [`cluster`] is the connection. Start reading there.
//! - [`state`] is the metadata at one moment. [`family`] describes images and snapshots, [`files`] volumes, and [`access`] keys.
//! - [`operation`] has the trait of every change to a cluster, and [`plan`] what a change says before it is made.
//! - [`data`] reads, writes and scans the contents of images.
//! - [`units`] parses and formats sizes and times.
//!
//! Each of the other crates builds on those before it: `admin_reports`, `admin_operations`, `admin_volumes`, `admin_transfer`.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
pub mod cluster;
pub mod cluster_lock;
pub mod context;
pub mod copies;
pub mod data;
pub mod error;
pub mod family;
pub mod files;
pub mod formats;
pub mod operation;
pub mod own_snapshots;
pub mod periodic;
pub mod plan;
pub mod quotas;
pub mod scrape;
pub mod secret_files;
pub mod standalone;
pub mod state;
pub mod units;
pub mod users;
pub mod words;

pub use error::{Error, Failure, Kind};
pub use meta::disk_status;

/// This program, also when a newer one has taken its place since it was started.
pub const THIS_PROGRAM: &str = "/proc/self/exe";
