//! S3 stores: a cluster with gateways, requests of our own, and a user with the usual programs.

pub mod http_client;
pub mod rig;
pub mod user;
