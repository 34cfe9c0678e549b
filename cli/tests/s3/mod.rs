//! S3 stores on real clusters, with real services.

mod clients;
mod clients_user;
mod commands;
mod failover;
mod http;
mod http_bad_input;
mod http_client;
pub mod rig;
