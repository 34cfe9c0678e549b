//! What guards data never loses it: the ways back, the trash, backups, `status` and its advice.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod accepting;
mod background;
mod backups;
mod commands;
#[path = "../common/mod.rs"]
mod common;
mod damage;
mod expiry;
#[path = "../common/nbd.rs"]
mod nbd;
mod protocols;
#[path = "../common/put_back.rs"]
mod put_back;
mod rebuilding;
mod reconnecting;
mod reserve;
