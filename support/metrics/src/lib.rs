//! The metrics page of nodes and services: Prometheus families, and a small HTTP server that is a state machine.

#![forbid(unsafe_code)]

pub mod family;
pub mod http;
mod pseudonyms;
pub mod summed;
