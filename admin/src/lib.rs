//! Administration of a cluster, as a library. The command line, nodes and the services of a host are built on it.
//!
//! Nothing here prints, asks or catches signals: a [`context::Context`] takes progress and notes, and cancels. Every failure has
//! a [`Kind`]. Start reading at `operations`, the list of changes. `cluster` is the connection; `state`, `health`, `explain` and
//! `tasks` say how a cluster is; `data` moves the contents of images.

#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
pub mod audit;
pub mod bench;
pub mod cluster;
pub mod context;
pub mod data;
pub mod disk_status;
pub mod error;
pub mod explain;
pub mod family;
pub mod files;
pub mod formats;
pub mod health;
pub mod layout;
pub mod links;
pub mod listings;
pub mod operations;
mod pg_room;
pub mod plan;
pub mod rates;
pub mod restored;
pub mod retirement;
pub mod salvage;
pub mod scrape;
pub mod state;
pub mod tasks;
pub mod tree;
pub mod units;
pub mod usage;
pub mod users;
pub mod words;

pub use error::{Error, Failure, Kind};
