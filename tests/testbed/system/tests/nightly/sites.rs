//! Backup jobs between two sites. `make nightly PARTS=sites` runs these tests, of which all but the year need root.

#![allow(clippy::disallowed_methods, reason = "the logs of programs go to files")]

mod drill;
mod faults;
mod year;
