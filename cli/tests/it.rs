//! Tests with real processes. One program: each one more would compile the same helpers again.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod aged;
mod alerts;
mod api;
mod attach;
mod audit;
mod backup_tools;
mod bad_input;
mod broken_disks;
mod capacity;
mod closed;
mod coded;
mod coded_attach;
mod common;
mod demo;
mod discard;
mod disk_loss;
mod disk_replace;
mod doctor;
mod drain;
mod faults;
mod fencing;
mod files;
mod fio;
mod full;
mod growing;
mod guards;
mod hard_disks;
mod holds;
mod joining;
mod keys;
mod known_failures;
mod layout;
mod links;
mod manual;
mod memlock;
mod messages;
mod metrics_token;
mod native;
#[path = "common/nbd.rs"]
mod nbd;
mod near;
mod operations;
mod pairs;
#[path = "common/put_back.rs"]
mod put_back;
mod recount;
mod released;
mod rescue;
mod rights;
mod rooms;
mod s3;
mod scrub;
mod settings;
mod single_node;
mod slow_peers;
mod snapshots;
mod streams;
mod three_nodes;
mod tls;
mod top;
mod voters;
