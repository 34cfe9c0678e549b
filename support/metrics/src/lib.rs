//! The metrics page of nodes and services: Prometheus families, and a small HTTP server that is a state machine.

pub mod family;
pub mod http;
