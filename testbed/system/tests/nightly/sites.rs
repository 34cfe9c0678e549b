//! Backup jobs between two sites. These tests need root, and `make nightly-sites` runs them.

#![allow(clippy::disallowed_methods, reason = "the logs of programs go to files")]

mod drill;
mod faults;
