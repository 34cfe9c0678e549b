//! One program for all of them: each one more would compile the same helpers again.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod audit;
mod clocks;
mod core;
mod director;
mod disks;
mod fence;
mod floor;
mod folders;
mod half_faults;
mod layout;
mod overload;
mod rig;
mod secrets;
