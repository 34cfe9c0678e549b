//! S3 stores on real clusters, with real services.

mod clients;
mod commands;
mod failover;
mod http;
mod http_bad_input;
