//! A storage node and the files of its host.
//!
//! `run` puts a node together from reactor, transports, engine and control core. `config` is its configuration, `disks` and
//! `metadata_backup` are its disks and its copies of the metadata, and `secrets` is its file of those. `setup` makes a host a node, `doctor` and `check` examine one, and
//! `found` and `restore` give a stopped node its first metadata. `rescue` reads images from disks alone, and `report` collects a
//! bug report. Nothing here prints, asks or catches signals.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod check;
mod cluster_network;
pub mod config;
pub mod disks;
pub mod doctor;
pub mod drives;
pub mod error;
pub mod found;
pub mod layout;
mod mapper;
pub mod metadata_backup;
pub mod note;
pub mod parent;
pub mod report;
pub mod rescue;
pub mod restore;
pub mod run;
pub mod secrets;
pub mod services;
pub mod setup;

mod own_secret;
mod ownership;
mod systemd;

pub use error::Error;
