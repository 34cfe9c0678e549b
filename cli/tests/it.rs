//! Tests of the manual, the layout of the code and the set-up of a machine. Those with clusters are in `tests/testbed/system`.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod install_tools;
mod manual;
mod rooms;
mod sizing;
