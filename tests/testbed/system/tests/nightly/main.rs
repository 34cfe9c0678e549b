//! Ordinary misfortunes around a cluster in all their variants, for `make nightly`.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod admin;
mod api;
mod attach;
mod black_hole;
mod ceph;
mod coded;
mod demo;
mod files;
mod fio_versions;
mod foreign_disks;
mod founding;
mod images;
mod limits;
mod lost_data;
mod moves;
mod network;
mod old_copies;
mod ordinary;
mod outages;
mod renamed_disks;
mod restore;
mod s3;
mod s3_clients;
mod sending;
mod shares;
mod sites;
mod snapshots;
mod stalls;
mod upgrade;
mod year;
