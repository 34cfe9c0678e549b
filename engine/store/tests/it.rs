//! One program for all of them but what counts allocations: each one more would compile the same helpers again.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod bands;
mod basics;
mod check;
mod common;
mod crash;
mod damage;
mod decode;
mod discard;
mod distances;
mod equal_crcs;
mod failures;
mod figures;
mod flushes;
mod full;
mod groups;
mod homes;
mod journal;
mod large;
mod listing;
mod memory;
mod order;
mod pair;
mod planted;
mod removals;
mod scans;
mod shards;
mod spindle;
mod stretches;
mod unreadable;
mod write_back;
