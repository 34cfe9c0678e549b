//! Backup jobs between two sites. These tests need root, and `make nightly-sites` runs them.

mod drill;
mod faults;
mod stepwise;
