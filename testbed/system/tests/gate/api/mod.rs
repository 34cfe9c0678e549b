//! The HTTP API, of a real service on a real cluster.

mod bad_input;
mod keys;
mod operations;
mod plans;
mod reading;
mod tasks;
