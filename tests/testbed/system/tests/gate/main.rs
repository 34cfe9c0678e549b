//! Tests of whole clusters, a module for each subject: `make test SUBJECT=s3` runs one.
//!
//! They are one program, because each further one would link the whole product again.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod api;
mod attach;
mod backups;
mod cluster;
mod command_line;
mod disks;
mod files;
mod images;
mod library;
mod monitoring;
mod pools;
mod recovery;
mod released;
mod s3;
mod security;
mod start;
