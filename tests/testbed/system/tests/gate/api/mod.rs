//! The HTTP API, of a real service on a real cluster.

mod bad_input;
mod keys;
mod objects;
mod operations;
mod plans;
mod proxies;
mod reading;
mod tasks;
